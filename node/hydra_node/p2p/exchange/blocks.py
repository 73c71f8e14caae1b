"""Block exchange: provider discovery in the DHT, block requests, and verification against CIDs.

In `blocks/1`, a Want lists CIDs. The response gives each block's size, or marks it as absent or not sent, and its
payload concatenates the blocks. Only roots have provider records; a child block is requested from the peers that had
its parent. See download.py for downloading whole DAGs.
"""

import asyncio
import contextlib
import hashlib
import itertools
import logging
import random
import weakref
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec
from cachetools import FIFOCache

from hydra_node.ipfs.blockstore.fetching import first_error
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import (
    BlockNotFoundError,
    ContentNotFoundError,
    CorruptBlockError,
    InvalidCidError,
    MalformedNodeError,
    StorageError,
)
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.ipfs.threads import to_store_thread
from hydra_node.p2p.errors import BlockUnavailableError, MalformedFrameError, PeerBusyError, PeerError, RemoteError
from hydra_node.p2p.exchange.banlist import BanList
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Message
from hydra_node.p2p.transport.upload_scheduler import UploadScheduler

log = logging.getLogger(__name__)

PROTOCOL = "blocks/1"
PROVIDER_TTL = 3600.0
MAX_WANTED = 64
MAX_RESPONSE = 8 * 1024 * 1024
BATCH_SIZE = 4
"""Sibling blocks per request. Larger batches would time out on slow links."""
MAX_PARENTS = 65536
MAX_FALLBACK_PEERS = 16
LOOKUP_SECONDS = 10.0
MIN_PROGRESS = 32 * 1024
"""Bytes per second from a provider at which it is not hedged, since duplicates would only load other slow uplinks."""
ABSENT = -1
NOT_SENT = -2


class Want(msgspec.Struct, frozen=True, array_like=True):
    """A want list of binary CIDs."""

    cids: Annotated[list[Annotated[bytes, msgspec.Meta(max_length=64)]], msgspec.Meta(max_length=MAX_WANTED)]


class BlockSizes(msgspec.Struct, frozen=True, array_like=True):
    """Each wanted block's size in the payload, or ABSENT, or NOT_SENT (request it again separately)."""

    sizes: Annotated[
        list[Annotated[int, msgspec.Meta(ge=NOT_SENT, le=MAX_BLOCK_BYTES)]], msgspec.Meta(max_length=MAX_WANTED)
    ]


_want = msgspec.msgpack.Decoder(Want)
_sizes = msgspec.msgpack.Decoder(BlockSizes)
_encode = msgspec.msgpack.encode


@dataclass(frozen=True, slots=True)
class ExchangeOptions:
    """Block exchange settings. Times are in seconds; `upload` is a total limit in bytes per second, or None.

    `timeout` limits a fetch and `request_timeout` one request. After `hedge` without progress, another provider is
    tried in parallel. The delay between provider searches doubles from `retry` to `max_retry`.
    """

    timeout: float = 30.0
    request_timeout: float = 15.0
    hedge: float = 1.0
    retry: float = 0.25
    max_retry: float = 4.0
    upload: float | None = None


class BlockExchange:
    """Serves local blocks and fetches missing ones. `received` (verified) and `uploads.sent` count block bytes."""

    def __init__(
        self, node: PeerNode, store: BlockStore, options: ExchangeOptions | None = None, banlist: BanList | None = None
    ) -> None:
        self._node = node
        self._store = store
        self._options = options or ExchangeOptions()
        self.banlist = BanList() if banlist is None else banlist
        self.uploads = UploadScheduler(self._options.upload)
        self.received = 0
        self._parents = FIFOCache[bytes, tuple[PeerId, ...]](MAX_PARENTS)
        self._recent: OrderedDict[PeerId, None] = OrderedDict()
        self._provided: Counter[Cid] = Counter()
        self._locks: weakref.WeakValueDictionary[Cid, asyncio.Lock] = weakref.WeakValueDictionary()
        self._rotation = itertools.count()
        self._serving = HandlerThreads(PROTOCOL, node.subnet, threads=8, share=4)
        node.handle(PROTOCOL, self._serve)

    async def provide(self, cid: Cid) -> None:
        """Publish a provider record for the DAG rooted at `cid` while the node runs. Does nothing in client mode."""
        if self._node.client_mode:
            return
        self._provided[cid] += 1
        await self._node.dht.publish(provider_key(cid), b"", PROVIDER_TTL)

    def withdraw(self, cid: Cid) -> None:
        """Undo one `provide` call, and stop republishing when the reference count reaches zero."""
        self._provided[cid] -= 1
        if self._provided[cid] <= 0:
            del self._provided[cid]
            self._node.dht.withdraw(provider_key(cid))

    async def providers(self, cid: Cid) -> list[PeerId]:
        """Return the providers of a root, excluding this node."""
        records = await self._node.dht.find(provider_key(cid))
        return [record.peer_id for record in records if record.peer_id != self._node.peer_id]

    async def fetch(self, *cids: Cid, timeout: float | None = None) -> None:
        """Fetch, verify and store blocks, retrying for up to `timeout` seconds. Raises ContentNotFoundError."""
        remaining = await self._fetch_siblings(cids) if len(cids) > 1 else cids
        try:
            async with asyncio.TaskGroup() as tasks:
                for cid in remaining:
                    tasks.create_task(self._fetch_one(cid, timeout))
        except ExceptionGroup as group:
            raise first_error(group) from group

    async def _fetch_one(self, cid: Cid, timeout: float | None) -> None:
        limit = self._options.timeout if timeout is None else timeout
        lock = self._locks.setdefault(cid, asyncio.Lock())
        try:
            async with asyncio.timeout(limit), lock:
                await self._fetch_with_retry(cid)
        except TimeoutError as error:
            raise ContentNotFoundError(
                f"block {cid} was not found",
                expected=f"a provider within {limit:g} s",
                remedy="check that a provider is online",
            ) from error

    async def candidates(self, cid: Cid, *, exhaustive: bool = True) -> AsyncIterator[Sequence[PeerId]]:
        """Yield groups of peers to try: holders of the parent block, providers, then recent and connected peers.

        If `exhaustive`, these include every connection, since Sybils could fill any shorter list.
        """
        asked: set[PeerId] = set()

        def fresh(peers: Iterable[PeerId]) -> list[PeerId]:
            found = [p for p in dict.fromkeys(peers) if p not in asked and p not in self.banlist]
            asked.update(found)
            return found

        if parent_holders := fresh(self._parents.get(cid.digest, ())):
            yield self._rotated(parent_holders)
        announced: list[PeerId] = []
        with contextlib.suppress(TimeoutError):  # Sybils can prolong a lookup
            # Not `wait_for`, which before Python 3.12 drops a cancellation that coincides with the result.
            async with asyncio.timeout(LOOKUP_SECONDS):
                announced = fresh(await self.providers(cid))
        if announced:
            yield self._rotated(announced)
        connected = self._node.peers
        if fallback := fresh((*reversed(self._recent), *random.sample(connected, len(connected)))):
            yield fallback if exhaustive else fallback[:MAX_FALLBACK_PEERS]

    async def pause(self, seconds: float) -> None:
        """Wait between exhaustive searches, longer with many connections, so that the request rate stays bounded."""
        await asyncio.sleep(seconds * max(1, len(self._node.peers) / MAX_FALLBACK_PEERS))

    async def request_block(self, peer: PeerId, cid: Cid) -> bytes:
        """Request and verify one block from a peer.

        Raises BlockUnavailableError, PeerBusyError or PeerError. CorruptBlockError and MalformedFrameError also ban it.
        """
        blocks = await self._request(peer, [cid])
        if not blocks:
            raise BlockUnavailableError(f"peer {peer} has no block {cid}")
        return blocks[cid]

    async def _request(self, peer: PeerId, cids: Sequence[Cid]) -> dict[Cid, bytes]:
        """Return the verified blocks that the peer has and that fit in one response. Raises like `request_block`."""
        want = _encode(Want([bytes(cid) for cid in cids]))
        try:
            response = await self._node.request(peer, PROTOCOL, want, timeout=self._options.request_timeout)
            sent = zip(cids, _blocks(response, len(cids)), strict=True)
            blocks = {cid: block for cid, block in sent if block is not None}
            await to_store_thread(_verify, blocks)
        except RemoteError as error:
            if error.name == PeerBusyError.__name__:
                raise PeerBusyError(f"peer {peer} is busy", remedy="retry later") from error
            raise
        except (CorruptBlockError, MalformedFrameError) as error:
            log.warning("banning peer %s for sending an invalid block: %s", peer, error)
            await to_store_thread(self.banlist.add, peer)
            raise
        self.received += sum(map(len, blocks.values()))
        return blocks

    # Fetching

    async def _fetch_siblings(self, cids: Sequence[Cid]) -> list[Cid]:
        """Request blocks in batches from the holders of their parent, and return the CIDs still missing."""
        groups: dict[tuple[PeerId, ...], list[Cid]] = {}
        for cid in cids:
            groups.setdefault(self._parents.get(cid.digest, ()), []).append(cid)
        requests = [
            self._fetch_from(self._rotated(sources), siblings[at : at + BATCH_SIZE])
            for peers, siblings in groups.items()
            if (sources := [peer for peer in peers if peer not in self.banlist])
            for at in range(0, len(siblings), BATCH_SIZE)
        ]
        fetched = set().union(*await asyncio.gather(*requests))
        return [cid for cid in cids if cid not in fetched]

    async def _fetch_with_retry(self, cid: Cid) -> None:
        if await to_store_thread(self._store.has, cid):
            return
        delay = self._options.retry
        while not await self._search(cid):
            await self.pause(delay)
            delay = min(delay * 2, self._options.max_retry)

    async def _search(self, cid: Cid) -> bool:
        """Ask each candidate once. Groups overlap, so that silent providers cannot use up the caller's timeout."""
        races: list[asyncio.Task[Collection[Cid]]] = []
        try:
            async for providers in self.candidates(cid):
                races.append(asyncio.create_task(self._fetch_from(providers, [cid])))
                running = [race for race in races if not race.done() or race.result()]
                done, _ = await asyncio.wait(
                    running, timeout=self._options.request_timeout / 3, return_when=asyncio.FIRST_COMPLETED
                )
                if any(race.result() for race in done):
                    return True
            for finished in asyncio.as_completed(races):
                if await finished:
                    return True
            return False
        finally:
            for race in races:
                race.cancel()
            await asyncio.gather(*races, return_exceptions=True)

    async def _fetch_from(self, providers: Sequence[PeerId], cids: Sequence[Cid]) -> Collection[Cid]:
        """Store the blocks of the first provider that has any of them, and return their CIDs."""
        source, blocks = await self._race(cids, providers)
        if blocks:
            await self._save(blocks, source, providers)
        return blocks.keys()

    def _rotated(self, peers: list[PeerId]) -> list[PeerId]:
        """Rotate the list on every call to spread load across providers."""
        start = next(self._rotation) % len(peers)
        return peers[start:] + peers[:start]

    async def _race(self, cids: Sequence[Cid], providers: Sequence[PeerId]) -> tuple[PeerId, dict[Cid, bytes]]:
        """Send hedged requests, trying the next provider when one fails or stalls. The first valid response wins."""
        loop, timeout = asyncio.get_running_loop(), self._options.request_timeout
        deadline, progressing = loop.time() + timeout, False
        waiting = list(reversed(providers))
        requests: dict[asyncio.Task[dict[Cid, bytes]], PeerId] = {}
        try:
            while waiting or requests:
                if waiting and not (progressing and loop.time() < deadline - timeout / 2):
                    peer = waiting.pop()
                    requests[asyncio.create_task(self._try_request(peer, cids))] = peer
                # However many providers are silent or trickle, the last one is asked within one request timeout.
                delay = min(self._options.hedge, (deadline - loop.time()) / (len(waiting) + 1)) if waiting else None
                before = sum(map(self._node.bytes_received, requests.values()))
                done, _ = await asyncio.wait(requests, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
                received = sum(map(self._node.bytes_received, requests.values())) - before
                progressing = not done and received > MIN_PROGRESS * (delay or 0.0)
                for task in done:
                    peer = requests.pop(task)
                    if blocks := task.result():
                        return peer, blocks
            return providers[0], {}
        finally:
            for task in requests:
                task.cancel()
            await asyncio.gather(*requests, return_exceptions=True)

    async def _try_request(self, peer: PeerId, cids: Sequence[Cid]) -> dict[Cid, bytes]:
        """Request blocks from one peer, returning an empty result on any peer failure."""
        try:
            return await self._request(peer, cids)
        except (CorruptBlockError, PeerError) as error:
            log.debug("no block %s from %s: %s", cids[0], peer, error)
        except (OSError, MemoryError):
            raise
        except Exception:  # one peer's input must not abort the requests to all others
            log.exception("unexpected failure of a block request to %s", peer)
        return {}

    async def _save(self, blocks: Mapping[Cid, bytes], source: PeerId, providers: Sequence[PeerId]) -> None:
        children = await to_store_thread(_store_blocks, self._store, blocks)
        self._recent[source] = None
        self._recent.move_to_end(source)
        while len(self._recent) > 16:
            self._recent.popitem(last=False)
        # In a long list of candidates, most are mere connections that would delay every child block.
        others = providers if len(providers) <= MAX_FALLBACK_PEERS else ()
        peers = (source, *(peer for peer in others if peer != source))
        for child in children:
            self._parents[child.digest] = peers
        for cid in blocks:
            self._parents.pop(cid.digest, None)

    # Serving

    async def _serve(self, peer: PeerId, message: Message) -> Message:
        try:
            wanted = [Cid.from_bytes(data) for data in _want.decode(message.body).cids]
        except (msgspec.DecodeError, RecursionError, InvalidCidError) as error:
            raise MalformedFrameError(f"malformed want list: {error}") from error
        await self.uploads.acquire(peer, await self._serving.run(peer, _size, self._store, wanted))
        return await self._serving.run(peer, _build_response, self._store, wanted)


def provider_key(cid: Cid) -> str:
    """Return the DHT key of a root's providers. It hides the CID, with which DHT nodes could fetch the content."""
    return "provider/" + hashlib.sha256(bytes(cid)).hexdigest()


def _verify(blocks: Mapping[Cid, bytes]) -> None:
    for cid, block in blocks.items():
        cid.verify(block)


def _store_blocks(store: BlockStore, blocks: Mapping[Cid, bytes]) -> list[Cid]:
    """Store verified blocks and return their child CIDs, skipping blocks that cannot be decoded."""
    store.put_all(blocks)
    children: list[Cid] = []
    for cid, block in blocks.items():
        with contextlib.suppress(MalformedNodeError):
            children += decode_links(cid, block)
    return children


def _size(store: BlockStore, wanted: Sequence[Cid]) -> int:
    """Return an upper bound on the response size, in bytes."""
    size = 0
    for cid in wanted:
        with contextlib.suppress(BlockNotFoundError):
            size += store.size(cid)
    return min(size, MAX_RESPONSE)


def _build_response(store: BlockStore, wanted: Sequence[Cid]) -> Message:
    sizes: list[int] = []
    payload = bytearray()
    for cid in wanted:
        try:
            if not store.has(cid):
                sizes.append(ABSENT)
            elif payload and len(payload) + store.size(cid) > MAX_RESPONSE:  # before reading, which hashes the block
                sizes.append(NOT_SENT)
            else:
                payload += (block := store.get(cid))
                sizes.append(len(block))
        except StorageError as error:
            log.warning("block %s cannot be served: %s", cid, error)
            sizes.append(ABSENT)
    return Message(_encode(BlockSizes(sizes)), payload)


def _blocks(response: Message, count: int) -> list[bytes | None]:
    """Split a response into unverified blocks. Raises MalformedFrameError if the sizes and payload disagree."""
    try:
        sizes = _sizes.decode(response.body).sizes
    except (msgspec.DecodeError, RecursionError) as error:
        raise MalformedFrameError(f"malformed block response: {error}") from error
    if len(sizes) != count or sum(size for size in sizes if size > 0) != len(response.payload):
        raise MalformedFrameError("block sizes in the response do not match its payload")
    blocks: list[bytes | None] = []
    position = 0
    for size in sizes:
        blocks.append(bytes(response.payload[position : position + size]) if size >= 0 else None)
        position += max(size, 0)
    return blocks
