"""Carry listeners' votes and texts from a host's page to a member who is the sponsor, and its decisions back.

Each side has a collection of its own. The page's record owns what people say, and the sponsor's what the sponsor
decides, so each kind of entry travels in one direction.

The sponsor always asks, since it may be offline for long. It finds the page in the DHT. Any member can advertise itself
there, so the sponsor believes only a peer of the host, and the page answers only a peer of the campaign's sponsor. The
handshake has proved whose peer each side is; see `p2p.admission`.

A request has the sponsor's *position* in the page's list of changes, and the response has all that people have said
about each submission that has changed since. A discarded vote thus disappears at the sponsor too. The response also has
a digest of the decisions that the page knows. If that differs from the sponsor's, the next request carries them all.
"""

import asyncio
import hashlib
import logging
import secrets
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.chain.events.store import EventStore
from hydra_node.collection.entries import ClipVote, Decided, Decision, Entry, Terms, Voted, Written
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.following import RecordFollower
from hydra_node.collection.review.decisions import drop_items
from hydra_node.collection.review.submissions import check_correction
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.collection.status import DROP_REASONS, ItemVerdict, counted_votes
from hydra_node.collection.texts import clean_text
from hydra_node.datasets.campaign_manifest import correctable_columns
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.admission import MemberEntry
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.transport.frames import Message

PROTOCOL = "listening/2"
PAGE = Cid.of(Multicodec.RAW, PROTOCOL.encode())
"""A made-up CID that the host's page advertises in the DHT, so that sponsors can find the page's peer."""
_CHANGES_AT_ONCE = 512
_Integer = Annotated[int, Meta(ge=0, le=2**63 - 1)]
_Position = tuple[Annotated[str, Meta(max_length=32)], _Integer]  # the name of a list of changes, and a place in it
_Decisions = dict[_Integer, Decided]  # by submission ID

_log = logging.getLogger(__name__)
_positions: dict[Collection, _Position] = {}  # a process that starts anew asks for everything


class _Heard(msgspec.Struct, array_like=True):
    """All that counts of what people have said about a submission, with each listener's `texts` by the item's index.

    `decided` is what the page has carried over from an earlier submission, of which this one has the remaining items.
    """

    submission: _Integer
    votes: list[ClipVote]
    texts: dict[_Integer, dict[str, str | None]]
    decided: Decided | None


class _News(msgspec.Struct, array_like=True):
    heard: list[_Heard]
    position: _Position
    has_more: bool


class _ChangeList(RecordFollower):
    """Lists the uploads of the page's collection in the order in which they change."""

    def since(self, position: _Position, campaign: int) -> _News:
        with self._current():
            start = position[1] if position[0] == self._name else 0
            changed = self._numbers[start : start + _CHANGES_AT_ONCE]
            uploads = map(self._state.uploads.__getitem__, dict.fromkeys(changed))
            heard = filter(None, (_heard(self._state, each, campaign) for each in uploads))
            return _News(list(heard), (self._name, start + len(changed)), start + len(changed) < len(self._numbers))

    def _reset(self) -> None:
        self._name, self._numbers = secrets.token_hex(16), list[int]()

    def _follow(self, uploads: Sequence[int], _clips: Sequence[str]) -> None:
        self._numbers += uploads


async def serve_reviews(host: Host, history: EventStore, collections: Collections) -> None:
    """On the host's page, start answering sponsors' requests for votes and texts, and accepting their decisions.

    This returns at once. The handler stays registered for as long as the node runs. Sponsors call `exchange_reviews`.
    """
    serving = HandlerThreads(PROTOCOL, host.node.subnet, threads=1)
    changes_of = lru_cache(maxsize=16)(_ChangeList)
    digests: dict[int, bytes] = {}

    def answer(member: MemberEntry, message: Message) -> Message:
        campaign, position = msgspec.msgpack.decode(message.body, type=tuple[_Integer, _Position])
        if member.confirmed_account != opening_event(history, campaign).sponsor:
            raise HydraError(f"only its sponsor can review campaign {campaign}")
        collection = collections.get(campaign)
        if collection is None:
            raise HydraError(f"the page has no collection for campaign {campaign} yet")
        if message.payload:
            decisions = msgspec.msgpack.decode(message.payload, type=_Decisions)
            # The page may not have seen a submission yet. The sponsor then sends its decisions again.
            is_complete = _take_decisions(collection, campaign, decisions)
            digests[campaign] = hashlib.sha256(message.payload).digest() if is_complete else b""
        news = changes_of(collection).since(position, campaign)
        return Message(digests.get(campaign, b""), msgspec.msgpack.encode(news))

    async def respond(peer: PeerId, message: Message) -> Message:
        try:
            return await serving.run(peer, answer, _member(host, peer), message)
        except (msgspec.DecodeError, RecursionError) as error:
            raise MalformedFrameError(f"a request for votes is malformed: {error}") from None

    host.node.handle(PROTOCOL, respond)
    await host.exchange.provide(PAGE)


async def exchange_reviews(host: Host, collection: Collection, campaign: int) -> bool:
    """As a campaign's sponsor, record the new votes and texts of the host's page, and send it the sponsor's decisions.

    Returns:
        Whether the page was reached.
    """
    decisions = await asyncio.to_thread(_encode_decisions, collection)

    for peer in sorted(await host.exchange.providers(PAGE), key=lambda each: not _member(host, each).is_host):
        try:
            if await _exchange_with(host, peer, collection, campaign, decisions):
                return True
        except (PeerError, msgspec.DecodeError, RecursionError) as error:
            _log.info("no votes of campaign %d from %s: %s", campaign, peer, error)
    return False


async def _exchange_with(host: Host, peer: PeerId, collection: Collection, campaign: int, decisions: bytes) -> bool:
    """Exchange with one peer if that is the host's, and return whether it is."""

    async def ask(position: _Position, payload: bytes = b"") -> Message:
        return await host.node.request(peer, PROTOCOL, msgspec.msgpack.encode((campaign, position)), payload)

    position, is_complete = _positions.get(collection, ("", 0)), True
    reply = await ask(position)  # the first request discloses nothing, and tells whose peer this is
    if not _member(host, peer).is_host:
        return False
    if reply.body != hashlib.sha256(decisions).digest():
        reply = await ask(position, decisions)
    while True:
        news = msgspec.msgpack.decode(reply.payload, type=_News)
        is_complete &= await asyncio.to_thread(_take_heard, collection, news.heard)
        if is_complete:  # otherwise the page is ahead of this node, and the next exchange continues from there
            _positions[collection] = news.position
        if not news.has_more:
            return True
        reply = await ask(news.position)


def _member(host: Host, peer: PeerId) -> MemberEntry:
    """Return the member that runs a connected peer, or an entry without any rights."""
    admission = host.node.admission
    return (admission.entry_of(peer) if admission else None) or MemberEntry()


def _encode_decisions(collection: Collection) -> bytes:
    """Encode the sponsor's decisions. A withdrawal erases them, so only its dropped or corrected items are named."""
    decisions = {}
    for upload in collection.uploads():
        gone = (
            tuple(Decision(each, ItemVerdict.OTHER) for each in upload.withdrawn.left_out) if upload.withdrawn else ()
        )
        if upload.submitted and (upload.decided or gone):
            decisions[upload.submitted.submission] = upload.decided or Decided(upload=upload.number, items=gone)
    return msgspec.msgpack.encode(decisions)


def _take_decisions(collection: Collection, campaign: int, decisions: _Decisions) -> bool:
    """Record a sponsor's decisions in the page's collection, and return whether none needs to be sent again."""
    own = {submission: each for submission, each in decisions.items() if submission >> 32 == campaign}

    def uploads(state: CollectionState) -> list[tuple[Upload, Decided]]:
        return [(upload, each) for submission, each in own.items() if (upload := state.submitted_as(submission))]

    def entries(state: CollectionState) -> list[Decided]:
        found = [(upload, _fitted(collection.terms, upload, each)) for upload, each in uploads(state) if upload.rows]
        return [decided for upload, decided in found if decided != upload.decided]

    collection.record(entries)
    withdrawn = [(upload, each) for upload, each in uploads(collection.state) if upload.withdrawn]
    for upload, decided in withdrawn:
        collection.record(partial(_passed_on, upload, decided))
    may_return = any(collection.undo_until(upload) for upload, _ in withdrawn)
    return all(map(collection.state.submitted_as, own)) and not may_return


def _passed_on(withdrawn: Upload, decided: Decided, state: CollectionState) -> list[Decided]:
    """Drop what the sponsor has dropped or corrected of a withdrawn upload, where it has moved without a decision."""
    changed = (each.item for each in decided.items if each.corrections or each.verdict in DROP_REASONS)
    places = set(range(withdrawn.received.items) if decided.drop_all else changed)
    origins = {origin for place, origin in enumerate(withdrawn.origins) if place in places}
    later = (each for each in state.given_by(withdrawn.received.contributor) if each.rows)
    undecided = [
        (
            each,
            [
                at
                for at, origin in enumerate(each.origins)
                if origin in origins and each.decision_on(at) == Decision(at)
            ],
        )
        for each in later
        if not (each.decided and each.decided.drop_all)
    ]
    return [drop_items(upload, found, ItemVerdict.OTHER.value) for upload, found in undecided if found]


def _fitted(terms: Terms, upload: Upload, decided: Decided) -> Decided:
    """Return another machine's decisions as an entry about an `upload`. Raises HydraError unless they fit its items."""
    columns, rows, decisions = correctable_columns(terms.columns), dict(enumerate(upload.rows)), dict[int, Decision]()
    for each in decided.items:
        is_valid = 0 <= each.item < upload.received.items and each.verdict in (None, ItemVerdict.KEEP, *DROP_REASONS)
        if not is_valid or any(correction.column not in columns for correction in each.corrections):
            raise HydraError(f"a decision about item {each.item} is invalid")
        for correction in each.corrections:
            check_correction(columns[correction.column], correction.value)
        row = rows.get(each.item)
        fitted = {at.column: at._replace(original=row[at.column] or "") for at in each.corrections if row}
        decisions[each.item] = replace(each, corrections=tuple(sorted(fitted.values())))
    if decided.drop_all not in (None, *DROP_REASONS):
        raise HydraError("the reason for dropping a submission is invalid")
    return replace(decided, upload=upload.number, items=tuple(decisions[each] for each in sorted(decisions)))


def _clips(state: CollectionState, upload: Upload) -> dict[int, str]:
    """Return the file of each item's recording by its index, if the collection's recordings are of sentences."""
    sound = state.terms.recording_column if state.terms and state.terms.text_column else None
    return {place: row[sound.name] for place, row in enumerate(upload.rows) if row and sound}


def _heard(state: CollectionState, upload: Upload, campaign: int) -> _Heard | None:
    if upload.withdrawn or not upload.submitted or upload.submitted.submission >> 32 != campaign:
        return None
    written = {place: clip for place, clip in _clips(state, upload).items() if clip in state.texts.entries}
    texts = {at: {each.author: each.text for each in state.texts.of(clip).writings} for at, clip in written.items()}
    carried = upload.decided if upload.received.origins else None
    is_heard = upload.voted or texts or carried
    return _Heard(upload.submitted.submission, counted_votes(state, upload), texts, carried) if is_heard else None


def _take_heard(collection: Collection, heard: Sequence[_Heard]) -> bool:
    """Record what people have said in the sponsor's collection, and return whether that has all their submissions."""
    is_complete = True

    def entries(state: CollectionState) -> Iterator[Entry]:
        nonlocal is_complete
        for each in heard:
            upload = state.submitted_as(each.submission)
            if upload is None or ((each.texts or each.decided) and not (upload.rows or upload.withdrawn)):
                is_complete = False
            elif not upload.withdrawn:
                yield from _entries_for(state, collection.terms, upload, each)

    collection.record(lambda state: list(entries(state)), is_atomic=True)
    return is_complete


def _entries_for(state: CollectionState, terms: Terms, upload: Upload, heard: _Heard) -> Iterator[Entry]:
    if tuple(heard.votes) != (upload.voted.votes if upload.voted else ()):
        yield Voted(upload=upload.number, votes=tuple(heard.votes))
    if heard.decided and not upload.decided:
        yield _fitted(terms, upload, heard.decided)
    for place, clip in _clips(state, upload).items():
        known = {each.author: each.text for each in state.texts.of(clip).writings}
        for author, text in (dict.fromkeys(known) | heard.texts.get(place, {})).items():
            if text and terms.text_column:
                check_correction(terms.text_column, clean_text(text))
            if text != known.get(author):
                yield Written(clip=clip, author=author, text=text and clean_text(text), time=upload.received.time)
