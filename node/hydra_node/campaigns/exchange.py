"""Carry votes on recordings from a host's page to the sponsor, and the sponsor's decisions back.

The sponsor always asks, since it may be offline for long. It finds the page in the DHT. Any member can advertise itself
there, so the sponsor believes only a peer of the host, and the page answers only a peer of the campaign's sponsor. The
handshake has proved whose peer each side is; see `p2p.admission`.

Whenever a submission's votes change, it gets a higher *mark*. A request says up to which mark the sponsor has the
votes, and the response has all votes of each submission that has changed since. A discarded vote thus disappears at the
sponsor too. The response also has a digest of the decisions that the page knows. If that differs from the sponsor's,
the next request carries all decisions.
"""

import asyncio
import hashlib
import logging
from typing import Annotated

import msgspec
from msgspec import Meta

from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.chain.events.store import EventStore
from hydra_node.collection.review import recording
from hydra_node.collection.review.ledger import ItemVerdict, ReviewLedger
from hydra_node.collection.review.votes import count_votes
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.admission import MemberEntry
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.transport.frames import Message

PROTOCOL = "listening/1"
PAGE = Cid.of(Multicodec.RAW, PROTOCOL.encode())
"""A made-up CID that the host's page advertises in the DHT, so that sponsors can find the page's peer."""
_SUBMISSIONS_AT_ONCE = 512
_Integer = Annotated[int, Meta(ge=0, le=2**63 - 1)]
_Request = tuple[_Integer, _Integer]  # the campaign, and the mark up to which the sponsor has its votes
_Decision = tuple[ItemVerdict | None, _Integer, _Integer]  # the verdict, the submission and the item
_Vote = tuple[_Integer, str, ItemVerdict]  # the item, the listener and the verdict
_Voted = tuple[_Integer, _Integer, list[_Vote]]  # the submission, its mark and all of its votes

_log = logging.getLogger(__name__)


async def serve_votes(host: Host, history: EventStore, ledger: ReviewLedger) -> None:
    """On the host's page, start answering sponsors' requests for votes on recordings, and accepting their decisions.

    This returns at once. The handler stays registered for as long as the node runs. Sponsors call `exchange_votes`.
    """
    serving = HandlerThreads(PROTOCOL, host.node.subnet, threads=1)
    digests: dict[int, bytes] = {}

    def answer(member: MemberEntry, message: Message) -> Message:
        campaign, since = msgspec.msgpack.decode(message.body, type=_Request)
        if member.confirmed_account != opening_event(history, campaign).sponsor:
            raise HydraError(f"only its sponsor can review campaign {campaign}")
        if message.payload:
            decisions = msgspec.msgpack.decode(message.payload, type=list[_Decision])
            # The page may not have seen a submission yet. The sponsor then sends its decisions again.
            is_complete = _add_decisions(ledger, campaign, decisions)
            digests[campaign] = hashlib.sha256(message.payload).digest() if is_complete else b""
        return Message(digests.get(campaign, b""), msgspec.msgpack.encode(_read_votes(ledger, campaign, since)))

    async def respond(peer: PeerId, message: Message) -> Message:
        try:
            return await serving.run(peer, answer, _member(host, peer), message)
        except (msgspec.DecodeError, RecursionError) as error:
            raise MalformedFrameError(f"a request for votes is malformed: {error}") from None

    host.node.handle(PROTOCOL, respond)
    await host.exchange.provide(PAGE)


async def exchange_votes(host: Host, ledger: ReviewLedger, campaign: int) -> bool:
    """As a campaign's sponsor, fetch new votes on recordings from the host's page, and send it the sponsor's decisions.

    Returns:
        Whether the page was reached.
    """
    decisions = await asyncio.to_thread(_read_decisions, ledger, campaign)

    async def ask(peer: PeerId, payload: bytes = b"") -> Message:
        [row] = await asyncio.to_thread(ledger.read, "SELECT votes_until FROM campaigns WHERE campaign = ?", campaign)
        return await host.node.request(peer, PROTOCOL, msgspec.msgpack.encode((campaign, row["votes_until"])), payload)

    for peer in sorted(await host.exchange.providers(PAGE), key=lambda each: not _member(host, each).is_host):
        try:
            reply = await ask(peer)  # the first request discloses nothing, and tells whose peer this is
            if not _member(host, peer).is_host:
                continue
            if reply.body != hashlib.sha256(decisions).digest():
                reply = await ask(peer, decisions)
            while await asyncio.to_thread(_add_votes, ledger, campaign, reply):
                reply = await ask(peer)
        except (PeerError, msgspec.DecodeError, RecursionError) as error:
            _log.info("no votes of campaign %d from %s: %s", campaign, peer, error)
        else:
            return True
    return False


def _member(host: Host, peer: PeerId) -> MemberEntry:
    """Return the member that runs a connected peer, or an entry without any rights."""
    admission = host.node.admission
    return (admission.entry_of(peer) if admission else None) or MemberEntry()


def _read_decisions(ledger: ReviewLedger, campaign: int) -> bytes:
    """Encode a `_Decision` for each item of the reviewed submissions. To listeners, a correction settles a clip."""
    query = """SELECT coalesce(drop_all, decision, CASE WHEN corrections NOT NULL THEN 'keep' END), submission, item
        FROM reviewed WHERE campaign = ? AND is_reviewed ORDER BY submission, item"""
    return msgspec.msgpack.encode([tuple(row) for row in ledger.read(query, campaign)])


def _add_decisions(ledger: ReviewLedger, campaign: int, decisions: list[_Decision]) -> bool:
    """Store a sponsor's decisions, also in the campaign's collection, and return whether all their items are known."""
    with ledger.writing() as database:
        rows = database.execute("SELECT submission, item, decision FROM items WHERE campaign = ?", (campaign,))
        known = {(submission, item): decision for submission, item, decision in rows}
        changes = [each for each in decisions if known.get(each[1:], each[0]) != each[0]]
        database.executemany("UPDATE items SET decision = ? WHERE submission = ? AND item = ?", changes)
        changed = {submission for _, submission, _ in changes}
        database.executemany("UPDATE submissions SET is_reviewed = 1 WHERE submission = ?", zip(changed))
        recording.record_change(ledger, database, changed, recording.decisions)
    return all(each[1:] in known for each in decisions)


def _read_votes(ledger: ReviewLedger, campaign: int, since: int) -> list[_Voted]:
    query = """SELECT submission, voted_at, (SELECT json_group_array(json_array(item, listener, verdict)) FROM votes
        WHERE submission = submissions.submission AND verdict != 'skip')
        FROM submissions WHERE campaign = ? AND voted_at > ? ORDER BY voted_at LIMIT ?"""
    rows = ledger.read(query, campaign, since, _SUBMISSIONS_AT_ONCE)
    return [(submission, mark, msgspec.json.decode(votes)) for submission, mark, votes in rows]


def _add_votes(ledger: ReviewLedger, campaign: int, reply: Message) -> bool:
    """Store the votes in a response, and return whether to ask for more."""
    changed = msgspec.msgpack.decode(reply.payload, type=list[_Voted])
    with ledger.writing() as database:
        for submission, mark, votes in changed:
            query = "SELECT 1 FROM submissions WHERE campaign = ? AND submission = ?"
            if not database.execute(query, (campaign, submission)).fetchone():
                return False  # the page is ahead of this node on the chain, so the next exchange continues here
            database.execute("DELETE FROM votes WHERE submission = ?", (submission,))
            insert = "REPLACE INTO votes (campaign, submission, item, listener, verdict) VALUES (?, ?, ?, ?, ?)"
            database.executemany(insert, [(campaign, submission, *vote) for vote in votes])
            count_votes(database, [submission])
            database.execute("UPDATE campaigns SET votes_until = ? WHERE campaign = ?", (mark, campaign))
    return len(changed) == _SUBMISSIONS_AT_ONCE
