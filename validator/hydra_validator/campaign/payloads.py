"""Fetching, validation and retention of a campaign's submissions.

A validator *holds* a submission when it can judge it and can relay whatever another validator needs to reach the same
judgment: the blocks, and the keys if it is sealed. So a malformed payload is held, and one without valid keys is not.
Nor is one that its sandbox does not survive: that need not happen on other machines, so it is not a fault.
"""

import asyncio
import contextlib
import hashlib
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Self, TypeVar

from hydra_node.chain.bindings.events import Revealed
from hydra_node.datasets import sealing
from hydra_node.datasets.errors import KeyMissingError, MalformedSubmissionError, WrongKeyError
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.fetching import FetchingReader, first_error
from hydra_node.ipfs.errors import ContentNotFoundError, InvalidCidError, MalformedNodeError, TooLargeError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import cancel_all
from hydra_node.protocol.campaigns.capacity import FETCHES_PER_SECOND, payload_limit
from hydra_node.protocol.campaigns.keys import KeyExchange
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.system.sandbox.process import CallLimits, CouldNotCheckError
from hydra_validator.campaign import sandboxed
from hydra_validator.campaign.sandboxed import StoredSubmission
from hydra_validator.committee.retention import keep
from hydra_validator.committee.workers import BASE_BYTES, Turns, Workers

UNAVAILABLE = "payload-unavailable"
MALFORMED = "payload-malformed"
TOO_LARGE = "payload-too-large"
ROOT_DIFFERS = "items-root-differs"
COUNT_DIFFERS = "item-count-differs"
TOO_MANY = "too-many-items"
LICENCE = "licence-not-accepted"
CONSENT = "consent-differs"

_READ_AHEAD = 4
_BLOCK_OVERHEAD = 256
DECODING_SECONDS = 120.0  # the largest payload takes a few
_TURN_SECONDS = 10.0
_MAX_UNCHECKED = 3

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Reveal:
    """What a submission revealed on chain. `contributor` is lowercase."""

    id: int
    contributor: str
    items_root: bytes
    item_count: int
    cid: str
    licence_hash: bytes
    consent_hash: bytes

    @classmethod
    def of(cls, event: Revealed) -> Self:
        values = (event.items_root, event.item_count, event.cid, event.licence_hash, event.consent_hash)
        return cls(event.submission_id, event.contributor.lower(), *values)

    def rejected(self, fault: str) -> StoredSubmission:
        return StoredSubmission(self.id, self.contributor, fault=fault)


async def read_file(host: Host, cid: Cid, limit: int, stall_seconds: float, blocks: list[Cid]) -> bytes:
    """Return the whole file that `read_chunks` yields."""
    return b"".join([chunk async for chunk in read_chunks(host, cid, limit, stall_seconds, blocks)])


async def read_chunks(
    host: Host, cid: Cid, limit: int, stall_seconds: float, blocks: list[Cid]
) -> AsyncIterator[bytes]:
    """Fetch a file of at most `limit` bytes, appending each block that was read to `blocks`.

    Raises:
        ContentNotFoundError: No block arrived for `stall_seconds`. Another call resumes the transfer.
        TooLargeError: The file is too large, or has tiny or padded blocks, which could prolong the transfer.
        MalformedNodeError: It is not a UnixFS file. Like the previous error, this follows from `blocks` alone.
    """
    reader = FetchingReader(host.store, partial(host.fetch, timeout=stall_seconds))
    walk = unixfs.FileWalk(cid, limit)
    max_blocks = 2 * (limit // unixfs.CHUNK_BYTES + 1)
    allowance = limit + _BLOCK_OVERHEAD * max_blocks
    ahead: dict[Cid, asyncio.Task[None]] = {}
    try:
        while (wanted := walk.wanted) is not None:
            if wanted.codec is Multicodec.DAG_CBOR:  # merely storing such a block can take seconds, to decode its links
                raise MalformedNodeError(f"{wanted} is not part of a file")
            # Never wait for a later block: a validator that relays a malformed file has none beyond the fault.
            for each in walk.upcoming(_READ_AHEAD)[1:]:
                if each not in ahead and each.codec is not Multicodec.DAG_CBOR and not host.store.has(each):
                    ahead[each] = asyncio.create_task(reader.prefetch([each]))
            if ahead:  # on a slow link, the others may use up the time of the first request
                with contextlib.suppress(ContentNotFoundError):
                    await (ahead.pop(wanted, None) or reader.prefetch([wanted]))
            block = await reader.get(wanted)
            blocks.append(wanted)
            allowance -= len(block)
            if allowance < 0 or len(blocks) > max_blocks:
                raise TooLargeError(f"{cid} is too large", expected=f"at most {limit} bytes in {max_blocks} blocks")
            yield walk.feed(block)
    finally:
        await cancel_all(ahead.values())


def fault_tag(job_id: int) -> str:
    """Return the tag that keeps a campaign's invalid payloads until it ends."""
    return f"campaign-{job_id}-faults"


class Payloads:
    """The submissions of one campaign.

    Attempts start at a fixed rate and then run independently, each until it stalls. They share no slots or threads, so
    a dead or slow CID delays the others by one start interval. Each payload is decoded by itself in a sandbox.

    Attributes:
        held: The submissions that this node holds.
        attempted: Those for which an attempt has started.
        unchecked: Those whose latest decoding crashed or was cut short, and how often in a row that happened.
    """

    def __init__(
        self,
        host: Host,
        keys: KeyExchange,
        job_id: int,
        policy: CampaignPolicy,
        stall_seconds: float,
        *,
        workers: Workers,
    ) -> None:
        self.held: set[Reveal] = set()
        self.attempted: set[Reveal] = set()
        self.unchecked = Counter[Reveal]()
        self._workers = workers
        self._decoding = Turns(_TURN_SECONDS)
        self._host = host
        self._keys = keys
        self._job_id = job_id
        self._policy = policy
        self._licences = {hashlib.sha256(text.encode()).digest() for text in policy.licences}
        self._stall_seconds = stall_seconds
        self._announced: list[Cid] = []
        self._blocks: dict[Reveal, list[Cid]] = {}

    def worth_fetching(self, reveals: Sequence[Reveal]) -> list[Reveal]:
        """Return the submissions to fetch between votes. One that keeps breaking its sandbox waits for the vote."""
        return [each for each in reveals if each not in self.held and self.unchecked[each] < _MAX_UNCHECKED]

    async def fetch(self, reveals: Sequence[Reveal]) -> None:
        """Make one attempt at each submission that is not held yet. Local errors propagate."""
        try:
            async with asyncio.TaskGroup() as group:
                for reveal in sorted(reveals, key=self.attempted.__contains__):
                    if reveal not in self.held:
                        self.attempted.add(reveal)
                        await asyncio.wait([group.create_task(self._attempt(reveal))], timeout=1 / FETCHES_PER_SECOND)
        except ExceptionGroup as failed:
            raise first_error(failed) from failed

    async def recheck(self) -> None:
        """Forget the submissions that have lost a block, so that `fetch` requests them again."""
        blocks = {reveal: self._blocks[reveal] for reveal in self.held}
        has = self._host.store.has
        lost = await asyncio.to_thread(lambda: {reveal for reveal in blocks if not all(map(has, blocks[reveal]))})
        self.held -= lost
        self.attempted -= lost

    async def load(self, reveal: Reveal, blocks: list[Cid] | None = None) -> StoredSubmission:
        """Fetch and validate a submission. Raises ContentNotFoundError, KeyMissingError or CouldNotCheckError."""
        fault = self._fault_on_chain(reveal)
        if fault:
            return reveal.rejected(fault)
        cid = Cid.parse(reveal.cid)
        limit = payload_limit(self._policy.item_schema, reveal.item_count)
        try:
            packed = await read_file(self._host, cid, limit, self._stall_seconds, [] if blocks is None else blocks)
            keys = await self._obtain_keys(reveal, packed) if self._policy.sealed else None
            found = await self._inspect(reveal, packed, keys)
        except TooLargeError:
            return reveal.rejected(TOO_LARGE)
        except (InvalidCidError, MalformedNodeError, MalformedSubmissionError):
            return reveal.rejected(MALFORMED)
        if found.item_count != reveal.item_count:
            return reveal.rejected(COUNT_DIFFERS)
        if found.items_root != reveal.items_root:
            return reveal.rejected(ROOT_DIFFERS)
        return StoredSubmission(reveal.id, reveal.contributor, reveal.cid, reveal.item_count, keys)

    def close(self) -> None:
        """Stop announcing invalid payloads."""
        while self._announced:
            self._host.exchange.withdraw(self._announced.pop())

    async def _attempt(self, reveal: Reveal) -> None:
        blocks: list[Cid] = []
        try:
            submission = await self.load(reveal, blocks)
        except (ContentNotFoundError, KeyMissingError, CouldNotCheckError):
            return
        if not submission.fault:
            # This pin outlasts the campaign, since the contributor may be offline when the dataset is built.
            await asyncio.to_thread(keep, self._host, self._job_id, blocks[0])
        elif blocks:
            await self._keep_invalid(blocks)
        self._blocks[reveal] = blocks
        self.held.add(reveal)

    async def _keep_invalid(self, blocks: Sequence[Cid]) -> None:
        # Raw links keep the same blocks without following their children, which may be missing or undecodable.
        ipfs = self._host.ipfs
        proof = await asyncio.to_thread(
            ipfs.put_node, [Cid(Multicodec.RAW, block.digest) for block in blocks], pin=False
        )
        await asyncio.to_thread(ipfs.put_node, tags.node(fault_tag(self._job_id), proof))
        self._announced.append(blocks[0])
        await self._host.exchange.provide(blocks[0])

    def _fault_on_chain(self, reveal: Reveal) -> str:
        policy = self._policy
        if reveal.item_count > policy.max_items:
            return TOO_MANY
        if reveal.licence_hash not in self._licences:
            return LICENCE
        if reveal.consent_hash != hashlib.sha256(policy.consent.encode()).digest():
            return CONSENT
        try:
            # Key holders find a payload's submissions by the canonical spelling of its CID.
            return "" if str(Cid.parse(reveal.cid)) == reveal.cid else MALFORMED
        except InvalidCidError:
            return MALFORMED

    async def _obtain_keys(self, reveal: Reveal, packed: bytes) -> sealing.Keys:
        cid = Cid.parse(reveal.cid)

        async def verify(keys: sealing.Keys) -> bytes:
            # Each box commits to its key, so all keys that pass this check yield the same items.
            if keys.items or len(keys.master) != sealing.KEY_BYTES:
                raise WrongKeyError(f"the keys for {cid} are not a master key")
            return (await self._inspect(reveal, packed, keys)).items_root

        record = await asyncio.to_thread(self._keys.ring.get, cid, self._job_id)
        if record:
            return record.keys
        await self._decode(reveal, partial(sandboxed.check_boxes, self._policy, packed, reveal.item_count))
        return await self._keys.obtain(self._job_id, cid, self._stall_seconds, verify)

    async def _inspect(self, reveal: Reveal, packed: bytes, keys: sealing.Keys | None) -> sandboxed.PayloadContents:
        return await self._decode(reveal, partial(sandboxed.inspect, self._policy, packed, reveal.item_count, keys))

    async def _decode(self, reveal: Reveal, call: partial[T]) -> T:
        async with self._decoding.take():  # or each submission would start a process of its own
            failures = self.unchecked.pop(reveal, 0)
            try:
                return await self._workers.run(
                    f"submission {reveal.id}", call, CallLimits(DECODING_SECONDS, BASE_BYTES)
                )
            except (CouldNotCheckError, asyncio.CancelledError):
                self.unchecked[reveal] = failures + 1
                raise
