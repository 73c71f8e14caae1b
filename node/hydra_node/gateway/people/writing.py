"""Let the confirmed people of a hosted network hear the recordings that wait for a text, and write or correct it.

Nobody can browse the recordings. The page chooses one part at a time, never the person's own, and gives another only
after an answer, of which a day allows only so many. An answer must show the part's *ticket*, which the page has signed
for this person, and which is valid from the moment at which the part can have been played to its end. The page stores
no tickets, so a text that is being typed outlasts a restart of the host. A person can also get their last few
parts again, in order to mend their answers.
"""

import asyncio
import base64
import hmac
import time
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from threading import Lock
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from aiohttp import web
from cachetools import TTLCache

from hydra_node.campaigns import intake
from hydra_node.campaigns.rounds import has_nothing_to_score
from hydra_node.collection import files, parts
from hydra_node.collection.entries import Written
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.collection.review.recording import upload_of
from hydra_node.collection.review.submissions import IN_DATASET
from hydra_node.collection.review.votes import MAX_DAILY_CLIPS, MAX_DAILY_SKIPS, PLAYED_SHARE
from hydra_node.collection.texts import TextState, Transcript, clean_text
from hydra_node.datasets import audio
from hydra_node.errors import HydraError
from hydra_node.gateway.data.campaigns import MAX_WORKERS, CampaignNumber
from hydra_node.gateway.people.access import person_of, reload_person
from hydra_node.gateway.people.offers import first_instructions
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.web.server import read_json

SECOND_HEARING_EVERY = 5
"""One in this many of a person's parts has somebody else's text, so that careless work soon shows as disagreement."""
RESERVED_SECONDS = 900
"""For how long a part that one person has been given goes to nobody else."""
MENDABLE_ANSWERS = 5
"""How many of a person's last answers in a collection the person can still change."""
MAX_VERSIONS = 10
"""How often one person can answer one part. Without a limit, a single ticket could fill the record."""
TICKET_SECONDS = 30 * 86_400
"""For how long a text that was begun can still be sent."""
MAX_LETTERS = 40
PLAY_FIRST = "First play the recording to its end."
_MANY_SKIPS = 3  # after which a part comes last, since the least certain ones are often unintelligible
_DAY_SECONDS = 86_400
_SAMPLED_TEXTS = 2000  # of each kind, in which the letters are counted
_FEW_TEXTS = 200  # which may still lack some letters of their language
_NOT_WAITING = "This recording is no longer waiting for your answer."
_KEPT = "SELECT contributor, commitment, item FROM reviewed WHERE campaign = ? AND state IN (?, ?) AND NOT is_withdrawn"

_letters = TTLCache[Collection, list[str]](maxsize=64, ttl=60)
_letters_lock = Lock()


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    action: Literal["status", "next", "recent", "again", "write"]
    collection: CampaignNumber = 1
    ticket: Annotated[str, msgspec.Meta(max_length=300)] = ""
    clip: Annotated[str, msgspec.Meta(max_length=300)] = ""  # of a recent answer, in place of a ticket
    text: str | None = None  # as in `Written`


class _Held(NamedTuple):
    """The `clip` that a person has been given, at the Unix time `since`."""

    clip: str
    since: float


class WritingApi:
    """The HTTP route /texts, with which a confirmed person gets a part of a collection, and gives it a text.

    Args:
        collections: The host's collections.
        ledger: The page's index of them, which tells the answers that their review keeps.
        book: The network's people.
    """

    def __init__(self, collections: Collections, ledger: ReviewLedger, book: PeopleStore) -> None:
        self._collections = collections
        self._ledger = ledger
        self._book = book
        self._workers = asyncio.Semaphore(MAX_WORKERS)
        self._choosing = Lock()
        self._held: dict[tuple[int, str], _Held] = {}  # by the collection's number and the account
        self._damaged: set[str] = set()

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for the gateway's server."""
        return [web.post("/texts", self._respond)]

    async def run(self) -> None:
        """Until canceled, keep the texts of the people whom the organizer has removed from counting."""
        await intake.repeat_update(lambda: asyncio.to_thread(self.ignore_removed), is_over=lambda: False)

    def ignore_removed(self) -> None:
        """Note in each collection whose texts do not count. Blocking."""
        removed = [each.account for each in self._book.everybody() if each.state is PersonState.REMOVED]
        for collection in self._collections.all():
            parts.ignore_authors(collection, removed)

    async def _respond(self, request: web.Request) -> web.StreamResponse:
        asked = await read_json(request, _Request)
        async with self._workers:
            return web.json_response(await asyncio.to_thread(self._answer, person_of(request), asked))

    def _answer(self, person: Person, asked: _Request) -> dict[str, Any]:
        person = reload_person(self._book, person)
        is_confirmed = person.state is PersonState.CONFIRMED
        if asked.action == "status":
            offered = [each for each in self._collections.all() if is_confirmed and _has_parts(each)]
            listed = [{"number": each.number, "title": each.terms.title} for each in offered]
            return {"collections": listed, "written": self._count(person)}
        if not is_confirmed:
            raise web.HTTPForbidden(text="The organizer has to confirm you first.")
        collection = self._collections.get(asked.collection)
        if collection is None:
            raise web.HTTPNotFound(text="The host no longer has this.")
        if asked.action == "next":
            return self._offer(collection, person)
        if asked.action == "recent":
            return {"answers": [{"clip": each.clip, "text": each.text} for each in self._recent(collection, person)]}
        if asked.action == "again":
            return self._offer_again(collection, person, asked)
        self._write(collection, person, asked)
        return {"written": self._count(person)}

    def _count(self, person: Person) -> int:
        return sum(each.state.texts.count_by(person.account) for each in self._collections.all())

    def _offer(self, collection: Collection, person: Person) -> dict[str, Any]:
        while held := self._assign(collection, person.account):
            try:
                sound = files.read_clip(collection.path, held.clip)
            except files.DamagedFileError:  # the organizer is told when a dataset or a backup is made
                self._damaged.add(held.clip)
                continue
            return self._describe(collection, person, held, sound)
        return {}

    def _offer_again(self, collection: Collection, person: Person, asked: _Request) -> dict[str, Any]:
        """Return the part of a ticket, as after a reload, or that of one of the person's recent answers."""
        clip = asked.clip or _read_ticket(person, collection, asked.ticket)[0]
        earlier = collection.state.texts.by_author.get(person.account, {}).get(clip)
        if earlier or asked.clip:
            is_offered = earlier in self._recent(collection, person)
        else:
            is_offered = clip in self._clips(collection, person.account)
        if not is_offered:
            raise web.HTTPGone(text=_NOT_WAITING)
        try:
            sound = files.read_clip(collection.path, clip)
        except files.DamagedFileError:  # whose message names the host's folders
            raise web.HTTPGone(text=_NOT_WAITING) from None
        is_heard = earlier is not None and earlier.text is not None
        since = time.time() - (len(sound) / audio.SAMPLE_RATE if is_heard else 0)
        part = self._describe(collection, person, _Held(clip, since), sound)
        return part | {"is_heard": is_heard, "own_text": earlier.text if earlier else None}

    def _describe(self, collection: Collection, person: Person, held: _Held, sound: audio.Clip) -> dict[str, Any]:
        transcript = collection.state.texts.of(held.clip)
        valid_from = int(1000 * (held.since + PLAYED_SHARE * len(sound) / audio.SAMPLE_RATE))
        return {
            "ticket": _ticket(person, collection, held.clip, valid_from),
            "clip": base64.b64encode(audio.to_bytes(sound)).decode(),
            "text": transcript.text or transcript.draft,
            "is_draft": not transcript.text,
            "letters": special_letters(collection, self._collections.all()),
            # Where people also speak, the instructions are meant for the speakers.
            "instructions": first_instructions(collection.state) if has_nothing_to_score(collection) else "",
        }

    def _recent(self, collection: Collection, person: Person) -> list[Written]:
        """Return the answers that a person can still change, the latest first."""
        texts = collection.state.texts
        last = list(texts.by_author.get(person.account, {}).values())[-MENDABLE_ANSWERS:]
        clips = set(self._clips(collection, person.account)) if last else set()

        def is_open(answer: Written) -> bool:
            is_undecided = answer.clip in clips and not texts.of(answer.clip).is_settled
            return is_undecided and has_versions_left(collection, answer.clip, person.account)

        return list(filter(is_open, reversed(last)))

    def _clips(self, collection: Collection, account: str) -> list[str]:
        """Return the clips of all parts that a person may be given."""
        return [*collection.state.texts.archive_clips(), *self._answers(collection, account)]

    def _assign(self, collection: Collection, account: str) -> _Held | None:
        """Return the part that a person has not answered yet, or else the one that needs the person most, if any."""
        texts, now = collection.state.texts, time.time()
        own = list(texts.by_author.get(account, {}).values())
        today = [each for each in own if each.time > now - _DAY_SECONDS]
        if len(today) >= MAX_DAILY_CLIPS or sum(each.text is None for each in today) >= MAX_DAILY_SKIPS:
            raise HydraError("you have checked or skipped enough recordings for one day", remedy="continue tomorrow")
        clips = self._clips(collection, account)
        with self._choosing:
            held = self._held.pop((collection.number, account), None)
            reserved = {each.clip for each in self._held.values() if each.since > now - RESERVED_SECONDS}
            wanted = [each for each in clips if texts.of(each).needs(account) and each not in self._damaged]
            if held is None or held.clip not in wanted or held.since < now - _DAY_SECONDS / 2:
                is_second = (len(own) + 1) % SECOND_HEARING_EVERY == 0
                free = (each for each in wanted if each not in reserved)
                clip = min(free, key=lambda each: _rank(each, texts.of(each), is_second=is_second), default=None)
                held = _Held(clip, now) if clip else None
            if held:
                self._held[collection.number, account] = held
            return held

    def _answers(self, collection: Collection, account: str) -> Iterator[str]:
        """Yield the clips of other people's free answers that a validator has checked, and nobody has dropped."""
        column, state = collection.terms.recording_column, collection.state
        if column is None or not collection.terms.has_free_speech:
            return
        for review in self._ledger.read(_KEPT, collection.number, *IN_DATASET):
            upload = upload_of(state, review)
            is_offered = upload and not upload.withdrawn and upload.received.contributor != account
            if upload and is_offered and (row := upload.rows[review["item"]]):
                yield row[column.name]

    def _write(self, collection: Collection, person: Person, asked: _Request) -> None:
        clip, age = _read_ticket(person, collection, asked.ticket)
        if age < 0 and asked.text is not None:
            raise web.HTTPBadRequest(text=PLAY_FIRST)
        if clip not in collection.state.clips():
            raise web.HTTPGone(text="This recording has been withdrawn.")
        earlier = collection.state.texts.by_author.get(person.account, {}).get(clip)
        is_change = earlier is not None and earlier.text != (asked.text and clean_text(asked.text))
        if is_change and earlier not in self._recent(collection, person):
            raise web.HTTPGone(text="Your answer to this recording can no longer be changed.")
        parts.write_texts(collection, clip, {person.account: asked.text})
        with self._choosing:
            if self._held.get((collection.number, person.account), _Held("", 0)).clip == clip:
                del self._held[collection.number, person.account]


def has_versions_left(collection: Collection, clip: str, account: str) -> bool:
    """Return whether a person has given a clip fewer than `MAX_VERSIONS` answers."""
    entries = collection.state.texts.entries.get(clip, ())
    return sum(isinstance(each, Written) and each.author == account for each in entries) < MAX_VERSIONS


def _has_parts(collection: Collection) -> bool:
    state = collection.state
    return bool(state.texts.recordings or (collection.terms.has_free_speech and state.uploads))


def _rank(clip: str, transcript: Transcript, *, is_second: bool) -> tuple[bool, bool, float | str]:
    """Return a key that is lowest for the part that a person is to hear next. Equal keys keep the parts' order."""
    is_answered = transcript.state is not TextState.WAITING
    is_hopeless = sum(each.text is None for each in transcript.writings) >= _MANY_SKIPS
    if is_answered:
        return is_hopeless, not is_second, clip  # a hash, so the parts that are heard twice are a random sample
    # Parts without a draft come after those with one, which a model may be about to give them.
    doubt = transcript.confidence if transcript.confidence is not None else 2.0 if transcript.draft else 3.0
    return is_hopeless, is_second, doubt


def _ticket(person: Person, collection: Collection, clip: str, valid_from: int) -> str:
    """Return the ticket with which a person answers a clip, from a Unix time in milliseconds."""
    signed = f"text {person.secret} {collection.number} {clip} {valid_from}".encode()
    return f"{clip} {valid_from} {hmac.digest(person.key, signed, 'sha256').hex()[:32]}"


def _read_ticket(person: Person, collection: Collection, ticket: str) -> tuple[str, float]:
    """Return a ticket's clip, and for how many seconds the ticket has been valid. Raises HTTPGone if forged or old."""
    clip, _, rest = ticket.partition(" ")
    moment = rest.partition(" ")[0]
    valid_from = int(moment) if moment.isascii() and moment.isdecimal() else 0
    expected = _ticket(person, collection, clip, valid_from)
    age = time.time() - valid_from / 1000
    if not hmac.compare_digest(ticket.encode(), expected.encode()) or age > TICKET_SECONDS:
        raise web.HTTPGone(text=_NOT_WAITING)
    return clip, age


def special_letters(collection: Collection, others: Iterable[Collection] = ()) -> list[str]:
    """Return the letters, with their marks, that a collection's writers need and an English keyboard lacks.

    They are those that stand alone in the collection's instructions, and the most common ones in its texts. While it
    has few texts, those of the group's `others` add theirs.
    """
    with _letters_lock:
        if not _letters.get(collection):
            own = list(_sample_texts(collection))
            borrowed = chain.from_iterable(map(_sample_texts, others)) if len(own) < _FEW_TEXTS else ()
            found = [*_listed_letters(collection), *_letters_by_frequency(own), *_letters_by_frequency(borrowed)]
            special = (each for each in dict.fromkeys(found) if not each.isascii())
            common = list(islice(special, MAX_LETTERS))
            _letters[collection] = sorted(common, key=lambda each: unicodedata.normalize("NFD", each))
        return _letters[collection]


def _listed_letters(collection: Collection) -> list[str]:
    words = map(_split_letters, first_instructions(collection.state).replace(",", " ").split())
    return [letters[0] for letters in words if len(letters) == 1]


def _letters_by_frequency(texts: Iterable[str]) -> list[str]:
    counts = Counter(letter for text in texts for letter in _split_letters(text.lower()))
    return [letter for letter, _ in counts.most_common()]


def _sample_texts(collection: Collection) -> Iterator[str]:
    state = collection.state
    names = [each.name for each in collection.terms.columns if each.kind == "text"]
    rows = [*state.prompts[:_SAMPLED_TEXTS], *(state.examples.rows[:_SAMPLED_TEXTS] if state.examples else ())]
    latest = chain.from_iterable(list(state.texts.entries.values())[-_SAMPLED_TEXTS:])
    return filter(None, chain((row.get(name) for row in rows if row for name in names), (each.text for each in latest)))


def _split_letters(text: str) -> list[str]:
    """Return a text's letters, each with its accents. The vowel signs of Indic scripts are letters of their own."""
    letters = [""]
    for character in unicodedata.normalize("NFC", text):
        if unicodedata.name(character, "").startswith("COMBINING") and 0 < len(letters[-1]) < 4:
            letters[-1] += character
        else:
            letters.append(character if unicodedata.category(character)[0] in "LM" or character == "’" else "")
    return list(filter(None, letters))
