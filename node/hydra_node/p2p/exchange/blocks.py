"""Blocks between peers: who has them (DHT), asking for them, and checking every one against its CID.

Protocol `blocks/1`: a Want names CIDs; the answer gives for each its size, or that the block is not here, or that it
did not fit, and the payload holds the blocks one after the other. Only roots are announced in the DHT; what hangs
below a root is asked of the peers that had the block above it. Many blocks below one root: see download.py.
"""

import asyncio
import contextlib
import itertools
import logging
import weakref
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec

from hydra_node.p2p.errors import BlockUnavailableError, MalformedFrameError, PeerBusyError, PeerError, RemoteError
from hydra_node.p2p.exchange.banlist import BanList
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Message
from hydra_node.p2p.transport.upload_scheduler import Uploads
from hydra_node.storage.blockstore.fetching import first_error
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import (
    BlockNotFoundError,
    ContentNotFoundError,
    CorruptBlockError,
    InvalidCidError,
    MalformedNodeError,
    StorageError,
)
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.ipld.layout import MAX_BLOCK_BYTES
from hydra_node.storage.ipld.links import links_of

log = logging.getLogger(__name__)

PROTOCOL = "blocks/1"
PROVIDER_PREFIX = "provider/"
PROVIDER_TTL = 3600.0
MAX_WANTED = 64
MAX_ANSWER = 8 * 1024 * 1024
TOGETHER = 4
"""Blocks of a file that one request asks for: more would come too late over a slow link."""
MAX_PARENTS = 65536
MAX_AT_HAND = 16
ABSENT = -1
NOT_SENT = -2


class Want(msgspec.Struct, frozen=True, array_like=True):
    """Send me these blocks: CIDs in binary form."""

    cids: Annotated[list[Annotated[bytes, msgspec.Meta(max_length=64)]], msgspec.Meta(max_length=MAX_WANTED)]


class Have(msgspec.Struct, frozen=True, array_like=True):
    """For each wanted block its size in the payload, or ABSENT, or NOT_SENT (ask again for it alone)."""

    sizes: Annotated[
        list[Annotated[int, msgspec.Meta(ge=NOT_SENT, le=MAX_BLOCK_BYTES)]], msgspec.Meta(max_length=MAX_WANTED)
    ]


_want = msgspec.msgpack.Decoder(Want)
_have = msgspec.msgpack.Decoder(Have)
_encode = msgspec.msgpack.encode


@dataclass(frozen=True, slots=True)
class ExchangeOptions:
    """Times in seconds: `timeout` of a fetch, `answer` of one request, `hedge` before a second provider is asked too,
    `retry` the first pause before providers are looked for again (it doubles up to `longest_retry`).

    `upload` bounds what is sent to all peers together, in bytes a second; None for no bound.
    """

    timeout: float = 30.0
    answer: float = 15.0
    hedge: float = 1.0
    retry: float = 0.25
    longest_retry: float = 4.0
    upload: float | None = None


class BlockExchange:
    """Serves the store's blocks to peers and fetches missing ones into it.

    `received` counts the bytes of good blocks that came, `uploads.sent` those that were sent.
    """

    def __init__(
        self, node: PeerNode, store: BlockStore, options: ExchangeOptions | None = None, liars: BanList | None = None
    ) -> None:
        self._node = node
        self._store = store
        self._options = options or ExchangeOptions()
        self.liars = BanList() if liars is None else liars
        self.uploads = Uploads(self._options.upload)
        self.received = 0
        self._parents: OrderedDict[bytes, tuple[PeerId, ...]] = OrderedDict()
        self._recent: OrderedDict[PeerId, None] = OrderedDict()
        self._provided: Counter[Cid] = Counter()
        self._locks: weakref.WeakValueDictionary[bytes, asyncio.Lock] = weakref.WeakValueDictionary()
        self._turn = itertools.count()
        node.handle(PROTOCOL, self._serve)

    async def provide(self, cid: Cid) -> None:
        """Announce in the DHT that this node has `cid` and what hangs below it, as long as the node runs.

        A visiting node does not: nobody could come to it.
        """
        if self._node.visiting:
            return
        self._provided[cid] += 1
        await self._node.dht.publish(PROVIDER_PREFIX + str(cid), b"", PROVIDER_TTL)

    def withdraw(self, cid: Cid) -> None:
        """Announce it no longer, once it was withdrawn as often as it was provided."""
        self._provided[cid] -= 1
        if self._provided[cid] <= 0:
            del self._provided[cid]
            self._node.dht.withdraw(PROVIDER_PREFIX + str(cid))

    async def providers(self, cid: Cid) -> list[PeerId]:
        """The peers that announced a root, this node left out."""
        records = await self._node.dht.find(PROVIDER_PREFIX + str(cid))
        return [record.peer_id for record in records if record.peer_id != self._node.peer_id]

    async def fetch(self, *cids: Cid, timeout: float | None = None) -> None:
        """Bring blocks into the store, verified. Looks for providers again until `timeout` (seconds) is over.

        Raises ContentNotFoundError.
        """
        alone = await self._fetch_siblings(cids) if len(cids) > 1 else cids
        try:
            async with asyncio.TaskGroup() as tasks:
                for cid in alone:
                    tasks.create_task(self._fetch_one(cid, timeout))
        except ExceptionGroup as group:
            raise first_error(group) from group

    async def _fetch_one(self, cid: Cid, timeout: float | None) -> None:
        limit = self._options.timeout if timeout is None else timeout
        lock = self._locks.setdefault(cid.digest, asyncio.Lock())
        try:
            async with asyncio.timeout(limit), lock:
                await self._bring(cid)
        except TimeoutError as error:
            raise ContentNotFoundError(
                f"block {cid} was not found",
                expected=f"a peer that has it, within {limit:g} s",
                remedy="check that whoever published it still runs",
            ) from error

    async def candidates(self, cid: Cid) -> AsyncIterator[Sequence[PeerId]]:
        """Whom to ask, best first: who had the block above it; who announced it; who is at hand."""
        asked: set[PeerId] = set()

        def fresh(peers: Iterable[PeerId]) -> list[PeerId]:
            found = [p for p in dict.fromkeys(peers) if p not in asked and p not in self.liars]
            asked.update(found)
            return found

        if above := fresh(self._parents.get(cid.digest, ())):
            yield self._rotated(above)
        if announced := fresh(await self.providers(cid)):
            yield self._rotated(announced)
        if at_hand := fresh((*reversed(self._recent), *self._node.peers)):
            yield at_hand[:MAX_AT_HAND]

    async def ask(self, peer: PeerId, cid: Cid) -> bytes:
        """The block from one peer, verified; who sends anything else is remembered as a liar.

        Raises BlockUnavailableError (the peer has it not), PeerBusyError, CorruptBlockError or MalformedFrameError (a lie), PeerError.
        """
        blocks = await self._request(peer, [cid])
        if not blocks:
            raise BlockUnavailableError(f"peer {peer} has no block {cid}")
        return blocks[cid]

    async def _request(self, peer: PeerId, cids: Sequence[Cid]) -> dict[Cid, bytes]:
        """Those of the blocks that the peer has and that fit into one answer, verified. Raises as `ask` does."""
        want = _encode(Want([bytes(cid) for cid in cids]))
        try:
            answer = await self._node.request(peer, PROTOCOL, want, timeout=self._options.answer)
            sent = zip(cids, _blocks(answer, len(cids)), strict=True)
            blocks = {cid: block for cid, block in sent if block is not None}
            await asyncio.to_thread(_verify, blocks)
        except RemoteError as error:
            if error.name == PeerBusyError.__name__:
                raise PeerBusyError(f"peer {peer} has much to send", remedy="ask later") from error
            raise
        except (CorruptBlockError, MalformedFrameError) as error:
            log.warning("peer %s sent a false block and is not asked again: %s", peer, error)
            await asyncio.to_thread(self.liars.add, peer)
            raise
        self.received += sum(map(len, blocks.values()))
        return blocks

    # fetching

    async def _fetch_siblings(self, cids: Sequence[Cid]) -> list[Cid]:
        """Ask who had the block above them for several blocks at once; returns those that did not come."""
        below: dict[tuple[PeerId, ...], list[Cid]] = {}
        for cid in cids:
            below.setdefault(self._parents.get(cid.digest, ()), []).append(cid)
        asking = [
            self._bring_from(self._rotated(givers), siblings[at : at + TOGETHER])
            for peers, siblings in below.items()
            if (givers := [peer for peer in peers if peer not in self.liars])
            for at in range(0, len(siblings), TOGETHER)
        ]
        came = set().union(*await asyncio.gather(*asking))
        return [cid for cid in cids if cid not in came]

    async def _bring(self, cid: Cid) -> None:
        if await asyncio.to_thread(self._store.has, cid):
            return
        pause = self._options.retry
        while True:
            async for providers in self.candidates(cid):
                if await self._bring_from(providers, [cid]):
                    return
            await asyncio.sleep(pause)
            pause = min(pause * 2, self._options.longest_retry)

    async def _bring_from(self, providers: Sequence[PeerId], cids: Sequence[Cid]) -> Collection[Cid]:
        """Store what the first of these peers has that has any of the blocks; returns which came."""
        giver, blocks = await self._race(cids, providers)
        if blocks:
            await self._keep(blocks, giver, providers)
        return blocks.keys()

    def _rotated(self, peers: list[PeerId]) -> list[PeerId]:
        """The same peers from another start each time, so that all donors carry the load."""
        start = next(self._turn) % len(peers)
        return peers[start:] + peers[:start]

    async def _race(self, cids: Sequence[Cid], providers: Sequence[PeerId]) -> tuple[PeerId, dict[Cid, bytes]]:
        """Ask one provider; the next at once if it fails, or besides it if it is slow. The first good answer wins."""
        waiting = list(reversed(providers))
        asking: dict[asyncio.Task[dict[Cid, bytes]], PeerId] = {}
        try:
            while waiting or asking:
                if waiting:
                    peer = waiting.pop()
                    asking[asyncio.create_task(self._ask(peer, cids))] = peer
                patience = self._options.hedge if waiting else None
                done, _ = await asyncio.wait(asking, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    peer = asking.pop(task)
                    if blocks := task.result():
                        return peer, blocks
            return providers[0], {}
        finally:
            for task in asking:
                task.cancel()
            await asyncio.gather(*asking, return_exceptions=True)

    async def _ask(self, peer: PeerId, cids: Sequence[Cid]) -> dict[Cid, bytes]:
        """The blocks from one peer; none if it has none, is away, busy or lies."""
        try:
            return await self._request(peer, cids)
        except (CorruptBlockError, PeerError) as error:
            log.debug("no block %s from %s: %s", cids[0], peer, error)
            return {}

    async def _keep(self, blocks: Mapping[Cid, bytes], giver: PeerId, providers: Sequence[PeerId]) -> None:
        children = await asyncio.to_thread(_store_blocks, self._store, blocks)
        self._recent[giver] = None
        self._recent.move_to_end(giver)
        while len(self._recent) > 16:
            self._recent.popitem(last=False)
        peers = (giver, *(peer for peer in providers if peer != giver))
        for child in children:
            self._parents[child.digest] = peers
            self._parents.move_to_end(child.digest)
        for cid in blocks:
            self._parents.pop(cid.digest, None)
        while len(self._parents) > MAX_PARENTS:
            self._parents.popitem(last=False)

    # serving

    async def _serve(self, peer: PeerId, message: Message) -> Message:
        try:
            wanted = [Cid.from_bytes(data) for data in _want.decode(message.body).cids]
        except (msgspec.DecodeError, InvalidCidError) as error:
            raise MalformedFrameError(f"a want list that cannot be read: {error}") from error
        await self.uploads.turn(peer, await asyncio.to_thread(_size, self._store, wanted))
        return await asyncio.to_thread(_answer, self._store, wanted)


def _verify(blocks: Mapping[Cid, bytes]) -> None:
    for cid, block in blocks.items():
        cid.verify(block)


def _store_blocks(store: BlockStore, blocks: Mapping[Cid, bytes]) -> list[Cid]:
    """Keep verified blocks; the CIDs that they link to, as far as they can be read."""
    store.put_all(blocks)
    children: list[Cid] = []
    for cid, block in blocks.items():
        with contextlib.suppress(MalformedNodeError):
            children += links_of(cid, block)
    return children


def _size(store: BlockStore, wanted: Sequence[Cid]) -> int:
    """How many bytes the answer may have."""
    size = 0
    for cid in wanted:
        with contextlib.suppress(BlockNotFoundError):
            size += store.size(cid)
    return min(size, MAX_ANSWER)


def _answer(store: BlockStore, wanted: Sequence[Cid]) -> Message:
    sizes: list[int] = []
    payload = bytearray()
    for cid in wanted:
        try:
            block = store.get(cid) if store.has(cid) else None
        except StorageError as error:
            log.warning("block %s cannot be served: %s", cid, error)
            block = None
        if block is None:
            sizes.append(ABSENT)
        elif payload and len(payload) + len(block) > MAX_ANSWER:
            sizes.append(NOT_SENT)
        else:
            sizes.append(len(block))
            payload += block
    return Message(_encode(Have(sizes)), payload)


def _blocks(answer: Message, count: int) -> list[bytes | None]:
    """The blocks of an answer, unverified; raises MalformedFrameError if sizes and payload do not agree."""
    try:
        sizes = _have.decode(answer.body).sizes
    except msgspec.DecodeError as error:
        raise MalformedFrameError(f"a block answer that cannot be read: {error}") from error
    if len(sizes) != count or sum(size for size in sizes if size > 0) != len(answer.payload):
        raise MalformedFrameError("a block answer whose sizes do not fit its payload")
    blocks: list[bytes | None] = []
    position = 0
    for size in sizes:
        blocks.append(bytes(answer.payload[position : position + size]) if size >= 0 else None)
        position += max(size, 0)
    return blocks
