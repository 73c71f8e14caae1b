"""BitTorrent-style download of a DAG's leaves from many peers, scheduled by a PiecePicker.

In `swarm/1`, a Join names a root and a segment of its leaves (inventory.py) and carries the sender's bitmap; the
JoinResponse carries the receiver's. Peers downloading the same segment then announce new blocks to each other with
one-way `gained/1` messages. Blocks are transferred with `blocks/1`. Downloaders also publish provider records, so that
partial copies take load off the seeders.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from collections.abc import AsyncIterator, Iterable
from typing import Annotated

import msgspec
import numpy as np

from hydra_node.ipfs.blockstore.fetching import first_error
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, CorruptBlockError, InvalidCidError, StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.threads import to_store_thread
from hydra_node.p2p.errors import BlockUnavailableError, FrameError, MalformedFrameError, PeerBusyError, PeerError
from hydra_node.p2p.exchange import inventory
from hydra_node.p2p.exchange.blocks import BlockExchange
from hydra_node.p2p.exchange.inventory import SEGMENT, Inventory, Segment
from hydra_node.p2p.exchange.piece_picker import PiecePicker, Request
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Message

log = logging.getLogger(__name__)

JOIN = "swarm/1"
HAVE = "gained/1"
MAX_PEERS = 32
"""Peers that one download contacts. Up to twice as many may subscribe to its Have messages."""
MAX_IN_FLIGHT = 64
MAX_UNWRITTEN = 64
DISCOVERY_INTERVAL = 2.0
"""Seconds between provider searches."""
REFRESH_SECONDS = 10.0
"""Seconds between refreshes of a peer's bitmap."""
FLUSH_DELAY = 0.1
"""Seconds to batch received blocks, so that they share one disk sync and one Have message."""
TICK_SECONDS = 0.5
BUSY_SECONDS = 2.0
JOIN_TIMEOUT = 10.0
HAVE_TIMEOUT = 2.0


class Join(msgspec.Struct, frozen=True, array_like=True):
    """A request to join the swarm for a segment of `count` blocks. The payload is the sender's bitmap."""

    root: Annotated[bytes, msgspec.Meta(max_length=64)]
    segment: Annotated[int, msgspec.Meta(ge=0, lt=inventory.MAX_SEGMENTS)]
    count: Annotated[int, msgspec.Meta(ge=1, le=SEGMENT)]


class JoinResponse(msgspec.Struct, frozen=True, array_like=True):
    """Whether the responder can enumerate the root's leaves. If so, the payload is its bitmap."""

    known: bool


class Have(msgspec.Struct, frozen=True, array_like=True):
    """An announcement of newly stored blocks, like BitTorrent's HAVE."""

    root: Annotated[bytes, msgspec.Meta(max_length=64)]
    segment: Annotated[int, msgspec.Meta(ge=0, lt=inventory.MAX_SEGMENTS)]
    blocks: Annotated[
        list[Annotated[int, msgspec.Meta(ge=0, lt=SEGMENT)]], msgspec.Meta(max_length=MAX_UNWRITTEN + MAX_IN_FLIGHT)
    ]


_join = msgspec.msgpack.Decoder(Join)
_join_response = msgspec.msgpack.Decoder(JoinResponse)
_have = msgspec.msgpack.Decoder(Have)
_encode = msgspec.msgpack.encode


class Downloads:
    """Runs this node's downloads and serves swarm requests. `stall_timeout` is the seconds allowed without progress."""

    def __init__(
        self, node: PeerNode, store: BlockStore, exchange: BlockExchange, *, stall_timeout: float = 30.0
    ) -> None:
        self._node = node
        self._store = store
        self._exchange = exchange
        self._stall_timeout = stall_timeout
        # An inventory has one lock, and peers choose which roots to list.
        self._inventory, self._served = Inventory(store), Inventory(store)
        self._serving = HandlerThreads(JOIN, node.subnet, threads=1)
        self._running: dict[tuple[Cid, int], _Download] = {}
        self._locks: weakref.WeakValueDictionary[Cid, asyncio.Lock] = weakref.WeakValueDictionary()
        node.handle(JOIN, self._on_join)
        node.handle(HAVE, self._on_have)

    async def fetch_below(self, root: Cid) -> None:
        """Fetch the raw leaves under `root`, whose interior nodes must be stored. Raises ContentNotFoundError."""
        lock = self._locks.setdefault(root, asyncio.Lock())
        async with lock, self._announced(root):
            for number in range(inventory.MAX_SEGMENTS):
                segment = await to_store_thread(self._inventory.segment, root, number)
                held = await to_store_thread(self._inventory.held, segment)
                if len(held) < len(segment):
                    await self._run(segment, held)
                if len(segment) < SEGMENT:
                    return

    @contextlib.asynccontextmanager
    async def _announced(self, root: Cid) -> AsyncIterator[None]:
        announcing = asyncio.create_task(self._exchange.provide(root))
        try:
            yield
        finally:
            announcing.cancel()
            await asyncio.gather(announcing, return_exceptions=True)
            self._exchange.withdraw(root)

    async def _run(self, segment: Segment, held: set[int]) -> None:
        download = _Download(self._node, self._store, self._exchange, segment, held)
        self._running[segment.root, segment.number] = download
        try:
            await download.run(self._stall_timeout)
        except ExceptionGroup as group:
            raise first_error(group) from group
        finally:
            del self._running[segment.root, segment.number]

    async def _on_join(self, peer: PeerId, message: Message) -> Message:
        try:
            join = _join.decode(message.body)
            root = Cid.from_bytes(join.root)
        except (msgspec.DecodeError, RecursionError, InvalidCidError) as error:
            raise MalformedFrameError(f"malformed join request: {error}") from error
        theirs = inventory.from_bitmap(message.payload, join.count)
        download = self._running.get((root, join.segment))
        if download is not None:
            count, held = len(download.segment), download.held
        else:
            try:
                count, held = await self._serving.run(peer, self._stored, root, join.segment)
            except StorageError as error:
                log.debug("peer %s requested unavailable content: %s", peer, error)
                return Message(_encode(JoinResponse(known=False)))
        if count != join.count:
            raise MalformedFrameError(f"join request specifies {join.count} blocks", expected=f"{count}")
        if download is not None:
            download.on_have(peer, theirs)
        return Message(_encode(JoinResponse(known=True)), inventory.to_bitmap(held, count))

    def _stored(self, root: Cid, number: int) -> tuple[int, set[int]]:
        segment = self._served.segment(root, number)
        return len(segment), self._served.held(segment)

    async def _on_have(self, peer: PeerId, message: Message) -> None:
        try:
            have = _have.decode(message.body)
            download = self._running.get((Cid.from_bytes(have.root), have.segment))
        except (msgspec.DecodeError, RecursionError, InvalidCidError) as error:
            raise MalformedFrameError(f"malformed have message: {error}") from error
        if download is not None:
            download.on_have(peer, [block for block in have.blocks if block < len(download.segment)])


class _Download:
    """The download of one segment. `held` contains the indices of the stored blocks."""

    def __init__(
        self, node: PeerNode, store: BlockStore, exchange: BlockExchange, segment: Segment, held: set[int]
    ) -> None:
        self._node = node
        self._store = store
        self._exchange = exchange
        self.segment = segment
        self.held = held
        self._picker = PiecePicker(len(segment), held, np.random.default_rng())
        self._last_join: dict[PeerId, float] = {}
        self._subscribers: set[PeerId] = set()
        self._unwritten: dict[int, bytes] = {}
        self._changed = asyncio.Event()
        self._arrived = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._progress = self._loop.time()

    async def run(self, stall_timeout: float) -> None:
        """Download all blocks. Raises ContentNotFoundError after `stall_timeout` seconds without progress."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._write())
            others = {tasks.create_task(self._discover())}
            while len(self.held) < len(self.segment):
                if self._loop.time() - self._progress > stall_timeout:
                    raise self._stall_error(stall_timeout)
                self._changed.clear()
                for request in self._picker.requests(self._loop.time(), self._free_slots()):
                    task = tasks.create_task(self._get(request))
                    others.add(task)
                    task.add_done_callback(others.discard)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(TICK_SECONDS):
                        await self._changed.wait()
            for task in others:
                task.cancel()

    def on_have(self, peer: PeerId, blocks: Iterable[int]) -> None:
        """Record the blocks a peer announced, adding the peer to the swarm if there is capacity."""
        if peer in self._exchange.banlist:
            return
        if len(self._subscribers) < 2 * MAX_PEERS:
            self._subscribers.add(peer)
        if len(self._picker.sources) < 2 * MAX_PEERS:
            self._picker.add_peer(peer)
        self._picker.on_have(peer, blocks)
        self._changed.set()

    def _free_slots(self) -> int:
        if len(self._unwritten) >= MAX_UNWRITTEN:
            return 0
        return MAX_IN_FLIGHT - self._picker.in_flight

    def _stall_error(self, stall_timeout: float) -> ContentNotFoundError:
        missing = len(self.segment) - len(self.held)
        return ContentNotFoundError(
            f"{missing} of {len(self.segment)} blocks below {self.segment.root} were not found",
            expected=f"a new block every {stall_timeout:g} s",
            remedy="check that a provider is online",
        )

    # Peer discovery

    async def _discover(self) -> None:
        """Join candidate peers periodically, since new peers appear and Have messages can be lost."""
        async with asyncio.TaskGroup() as joins:
            while True:
                async for peers in self._exchange.candidates(self.segment.root, exhaustive=False):
                    for peer in peers:
                        if self._is_due(peer):
                            self._last_join[peer] = self._loop.time()
                            joins.create_task(self._join(peer))
                await asyncio.sleep(DISCOVERY_INTERVAL)

    def _is_due(self, peer: PeerId) -> bool:
        if peer in self._picker.sources:
            return self._loop.time() - self._last_join.get(peer, 0.0) >= REFRESH_SECONDS
        return len(self._picker.sources) < MAX_PEERS

    async def _join(self, peer: PeerId) -> None:
        count = len(self.segment)
        body = _encode(Join(bytes(self.segment.root), self.segment.number, count))
        try:
            response = await self._node.request(
                peer, JOIN, body, inventory.to_bitmap(self.held, count), timeout=JOIN_TIMEOUT
            )
            if _join_response.decode(response.body).known:
                self.on_have(peer, inventory.from_bitmap(response.payload, count))
        except (PeerError, msgspec.DecodeError, RecursionError) as error:
            log.debug("join request to peer %s for %s failed: %s", peer, self.segment.root, error)

    # Block transfer

    async def _get(self, request: Request) -> None:
        peer, block = request.peer, request.block
        try:
            data = await self._exchange.request_block(peer, self.segment.leaves[block])
        except (CorruptBlockError, FrameError):
            self._picker.remove_peer(peer)
            self._subscribers.discard(peer)
        except PeerBusyError:
            self._picker.on_busy(block, peer, self._loop.time() + BUSY_SECONDS)
        except BlockUnavailableError:
            self._picker.on_absent(block, peer)
        except PeerError as error:
            log.debug("no block from %s: %s", peer, error)
            self._picker.on_timeout(block, peer)
        else:
            if self._picker.on_block(block, peer, self._loop.time()):
                self._unwritten[block] = data
                self._arrived.set()
        self._changed.set()

    async def _write(self) -> None:
        """Store received blocks in batches and announce them to the swarm."""
        async with asyncio.TaskGroup() as messages:
            while len(self.held) < len(self.segment):
                await self._arrived.wait()
                await asyncio.sleep(FLUSH_DELAY)
                self._arrived.clear()
                written = dict(self._unwritten)
                await to_store_thread(self._store_all, written)
                for block in written:
                    del self._unwritten[block]
                self.held |= written.keys()
                self._progress = self._loop.time()
                self._changed.set()
                have = _encode(Have(bytes(self.segment.root), self.segment.number, sorted(written)))
                for peer in self._subscribers:
                    messages.create_task(self._send_have(peer, have))

    def _store_all(self, blocks: dict[int, bytes]) -> None:
        with self._store.batch() as batch:
            for block, data in blocks.items():
                batch.put_verified(self.segment.leaves[block], data)

    async def _send_have(self, peer: PeerId, have: bytes) -> None:
        try:
            await self._node.send(peer, HAVE, have, timeout=HAVE_TIMEOUT)
        except PeerError as error:
            log.debug("unsubscribing peer %s from %s: %s", peer, self.segment.root, error)
            self._subscribers.discard(peer)
