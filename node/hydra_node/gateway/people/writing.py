"""Let the confirmed people of a hosted network hear the recordings that wait for a text, and write or correct it.

Nobody can browse the recordings. The page chooses one part at a time, never the person's own, and gives another only
after an answer, of which a day allows only so many. An answer must show the part's ticket; see `tickets`. A person can
also get their last few parts again, in order to mend their answers.
"""

import asyncio
import base64
import time
from threading import Lock
from typing import Annotated, Any, Literal

import msgspec
from aiohttp import web

from hydra_node.campaigns.rounds import has_nothing_to_score
from hydra_node.collection import files, parts
from hydra_node.collection.entries import Written
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.index import IndexOf
from hydra_node.collection.part_index import part_index_of
from hydra_node.collection.review.votes import DAY_SECONDS, HeldClip, require_rested
from hydra_node.collection.status import IN_DATASET
from hydra_node.collection.texts import clean_text
from hydra_node.datasets import audio
from hydra_node.gateway.data.campaigns import MAX_WORKERS, CampaignNumber
from hydra_node.gateway.people.access import person_of, reload_person
from hydra_node.gateway.people.letters import special_letters
from hydra_node.gateway.people.offers import first_instructions
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.gateway.people.tickets import PLAY_FIRST, TicketSigner
from hydra_node.web.server import read_json

SECOND_HEARING_EVERY = 5
"""One in this many of a person's parts has somebody else's text, so that careless work soon shows as disagreement."""
RESERVED_SECONDS = 900
"""For how long a part that one person has been given goes to nobody else."""
MENDABLE_ANSWERS = 5
"""How many of a person's last answers in a collection the person can still change."""
MAX_VERSIONS = 10
"""How often one person can answer one part. Without a limit, a single ticket could fill the record."""
_NOT_WAITING = "This recording is no longer waiting for your answer."


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    action: Literal["status", "next", "recent", "again", "write"]
    collection: CampaignNumber = 1
    ticket: Annotated[str, msgspec.Meta(max_length=300)] = ""
    clip: Annotated[str, msgspec.Meta(max_length=300)] = ""  # of a recent answer, in place of a ticket
    text: str | None = None  # as in `Written`


class WritingApi:
    """The HTTP route /texts, with which a confirmed person gets a part of a collection, and gives it a text.

    Args:
        collections: The host's collections.
        index_of: Tells which answers their review keeps.
        book: The network's people.
    """

    def __init__(self, collections: Collections, index_of: IndexOf, book: PeopleStore) -> None:
        self._collections = collections
        self._index_of = index_of
        self._book = book
        self._workers = asyncio.Semaphore(MAX_WORKERS)
        self._choosing = Lock()
        self._held: dict[tuple[int, str], HeldClip] = {}  # by the collection's number and the account
        self._damaged: set[str] = set()

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for the gateway's server."""
        return [web.post("/texts", self._respond)]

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
            is_offered = self._may_hear(collection, person.account, clip)
        if not is_offered:
            raise web.HTTPGone(text=_NOT_WAITING)
        try:
            sound = files.read_clip(collection.path, clip)
        except files.DamagedFileError:  # whose message names the host's folders
            raise web.HTTPGone(text=_NOT_WAITING) from None
        is_heard = earlier is not None and earlier.text is not None
        since = time.time() - (len(sound) / audio.SAMPLE_RATE if is_heard else 0)
        part = self._describe(collection, person, HeldClip(clip, since), sound)
        return part | {"is_heard": is_heard, "own_text": earlier.text if earlier else None}

    def _describe(self, collection: Collection, person: Person, held: HeldClip, sound: audio.Clip) -> dict[str, Any]:
        transcript = collection.state.texts.of(held.clip)
        return {
            "ticket": TicketSigner("text", person, collection).issue(*held, len(sound) / audio.SAMPLE_RATE),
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

        def is_open(answer: Written) -> bool:
            is_undecided = (
                self._may_hear(collection, person.account, answer.clip) and not texts.of(answer.clip).is_settled
            )
            return is_undecided and has_versions_left(collection, answer.clip, person.account)

        return list(filter(is_open, reversed(last)))

    def _may_hear(self, collection: Collection, account: str, clip: str) -> bool:
        """Return whether a clip is of the archive, or another person's free answer that the review keeps."""
        state = collection.state
        if clip in state.texts.places or not collection.terms.has_free_speech:
            return clip in state.texts.places
        index = self._index_of(collection)
        others = (
            (index.get(each.number), at) for each, at in state.items_with(clip) if each.received.contributor != account
        )
        return any(indexed.items[place].state in IN_DATASET for indexed, place in others if indexed)

    def _assign(self, collection: Collection, account: str) -> HeldClip | None:
        """Return the part that a person has not answered yet, or else the one that needs the person most, if any."""
        texts, now = collection.state.texts, time.time()
        own = list(texts.by_author.get(account, {}).values())
        require_rested([each.text is None for each in own if each.time > now - DAY_SECONDS])

        def is_wanted(clip: str) -> bool:
            is_needed = texts.of(clip).needs(account) and clip not in self._damaged
            return is_needed and self._may_hear(collection, account, clip)

        with self._choosing:
            held = self._held.pop((collection.number, account), None)
            reserved = {each.clip for each in self._held.values() if each.since > now - RESERVED_SECONDS}
            if held is None or not is_wanted(held.clip) or held.since < now - DAY_SECONDS / 2:
                part = part_index_of(collection).next_to_write(
                    lambda each: each.clip not in reserved and is_wanted(each.clip),
                    is_second=(len(own) + 1) % SECOND_HEARING_EVERY == 0,
                )
                held = HeldClip(part.clip, now) if part else None
            if held:
                self._held[collection.number, account] = held
            return held

    def _write(self, collection: Collection, person: Person, asked: _Request) -> None:
        clip, age = _read_ticket(person, collection, asked.ticket)
        if age < 0 and asked.text is not None:
            raise web.HTTPBadRequest(text=PLAY_FIRST)
        if not collection.state.has_clip(clip):
            raise web.HTTPGone(text="This recording has been withdrawn.")
        earlier = collection.state.texts.by_author.get(person.account, {}).get(clip)
        is_change = earlier is not None and earlier.text != (asked.text and clean_text(asked.text))
        if is_change and earlier not in self._recent(collection, person):
            raise web.HTTPGone(text="Your answer to this recording can no longer be changed.")
        parts.write_texts(collection, clip, {person.account: asked.text})
        with self._choosing:
            if self._held.get((collection.number, person.account), HeldClip("", 0)).clip == clip:
                del self._held[collection.number, person.account]


def has_versions_left(collection: Collection, clip: str, account: str) -> bool:
    """Return whether a person has given a clip fewer than `MAX_VERSIONS` answers."""
    entries = collection.state.texts.entries.get(clip, ())
    return sum(isinstance(each, Written) and each.author == account for each in entries) < MAX_VERSIONS


def _has_parts(collection: Collection) -> bool:
    state = collection.state
    return bool(state.texts.recordings or (collection.terms.has_free_speech and state.uploads))


def _read_ticket(person: Person, collection: Collection, ticket: str) -> tuple[str, float]:
    if read := TicketSigner("text", person, collection).read(ticket):
        return read
    raise web.HTTPGone(text=_NOT_WAITING)
