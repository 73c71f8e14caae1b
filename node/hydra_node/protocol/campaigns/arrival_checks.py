"""Share a validator's preliminary checks of submissions while a campaign is still open (protocol `checks/1`).

A validator checks each submission when it arrives, so that people can review a campaign before it closes. A check is
one validator's advice, and decides no pay: the final scores use a seed that is drawn only after the campaign closes.
The validator keeps its checks for as long as it keeps the campaign's data.

A request names submissions, and the response holds the checks that the validator has of them. Neither side keeps a
session, so a caller can turn to another validator at any time.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from itertools import islice
from typing import Annotated

import msgspec
from msgspec import Meta

from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.transport.frames import Message
from hydra_node.protocol.campaigns.clip_quality import ClipMeasures
from hydra_node.protocol.campaigns.scores import MAX_ITEMS
from hydra_node.system.schema import Document

PROTOCOL = "checks/1"
REQUEST_SECONDS = 30.0
TURN_SECONDS = 120.0
"""The total seconds of waiting after which one call of `fetch_checks` stops asking a validator, and turns to the next.

A dishonest validator could otherwise prolong the call for days, by answering each of many requests slowly.
"""
SUBMISSIONS_AT_ONCE = 256
_MAX_REPLY_BYTES = 8 * 2**20  # decoding takes up to forty times as much memory

_log = logging.getLogger(__name__)


class CheckedItem(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A validator's preliminary check of one submitted item, made when the submission arrived.

    Attributes:
        reason: Why the validator would reject the item, such as "near-duplicate", or "" if it would accept the item.
        anomaly: How unlike the reference set the item is, according to the anomaly detector. It is 0 without a
            detector.
        clip: The acoustic measures of a recording, for `clip_quality.assess_clips`. Other items and malformed ones have
            none.
    """

    reason: Annotated[str, Meta(max_length=100)]
    anomaly: Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)] = 0
    clip: ClipMeasures | None = None


class CheckedSubmission(Document, frozen=True, kw_only=True):
    """A validator's preliminary check of one submission, made on arrival. It is advice, and decides no pay.

    Attributes:
        id: The submission's ID on chain.
        fault: Why the whole submission would be rejected, or "".
        items: The check of each item. It is empty if there is a `fault`.
    """

    id: Annotated[int, Meta(ge=0)]
    fault: Annotated[str, Meta(max_length=200)] = ""
    items: Annotated[tuple[CheckedItem, ...], Meta(max_length=MAX_ITEMS)] = ()


class _Request(Document, frozen=True, kw_only=True):
    campaign: Annotated[int, Meta(ge=1, lt=2**31)]
    submissions: Annotated[tuple[Annotated[int, Meta(ge=0, le=2**63 - 1)], ...], Meta(max_length=SUBMISSIONS_AT_ONCE)]


def serve_checks(
    host: Host, read: Callable[[int, Sequence[int]], list[CheckedSubmission]], may_read: Callable[[int, PeerId], bool]
) -> None:
    """As a validator, answer peers' requests for its preliminary checks of submissions, for as long as the node runs.

    Args:
        host: The validator's node.
        read: Returns the stored checks, given a campaign and IDs of submissions. It is called in a thread, and may
            return only the first few checks if they are large.
        may_read: Returns whether a peer may read a campaign's data. Other peers get an empty answer.
    """
    serving = HandlerThreads("checks", host.node.subnet, threads=1)

    def answer(peer: PeerId, request: _Request) -> bytes:
        found = read(request.campaign, request.submissions)
        is_entitled = bool(found) and may_read(request.campaign, peer)
        return msgspec.msgpack.encode(found if is_entitled else [])

    async def respond(peer: PeerId, message: Message) -> Message:
        try:
            request = msgspec.msgpack.decode(message.body, type=_Request)
        except (msgspec.DecodeError, RecursionError) as error:
            raise MalformedFrameError(f"a request for checks is malformed: {error}") from None
        return Message(payload=await serving.run(peer, answer, peer, request))

    host.node.handle(PROTOCOL, respond)


async def fetch_checks(
    host: Host, validators: Iterable[PeerId], campaign: int, submissions: Iterable[int]
) -> AsyncIterator[list[CheckedSubmission]]:
    """Ask a campaign's `validators` for their preliminary checks of the `submissions` with these IDs, in batches.

    A submission is left out if no validator that can be reached has checked it yet. Ask for it again later.
    """
    missing = dict.fromkeys(submissions)
    for peer in validators:
        unasked = missing.copy()
        waited = 0.0
        while waited < TURN_SECONDS and (asked := tuple(islice(unasked, SUBMISSIONS_AT_ONCE))):
            started = time.monotonic()
            try:
                found = await _request(host, peer, _Request(campaign=campaign, submissions=asked))
            except (PeerError, msgspec.DecodeError, RecursionError) as error:
                _log.info("no checks of campaign %d from %s: %s", campaign, peer, error)
                break
            waited += time.monotonic() - started
            # A validator may answer only a part at a time, so the rest is asked for until an answer is empty.
            for submission in found or asked:
                del unasked[submission]
            for submission in found:
                del missing[submission]
            if found:
                yield list(found.values())


async def _request(host: Host, peer: PeerId, request: _Request) -> dict[int, CheckedSubmission]:
    """Return the checks with which a validator answers, by ID. Those that were not asked for are ignored."""
    reply = await host.node.request(peer, PROTOCOL, msgspec.msgpack.encode(request), timeout=REQUEST_SECONDS)
    if len(reply.payload) > _MAX_REPLY_BYTES:
        raise MalformedFrameError(f"an answer with checks has {len(reply.payload):,} bytes")
    decode = msgspec.msgpack.Decoder(list[CheckedSubmission]).decode
    found = await asyncio.to_thread(decode, reply.payload)
    return {check.id: check for check in found if check.id in request.submissions}
