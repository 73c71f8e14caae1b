"""What hangs below a root, from many peers at once: the driver of a Swarm (swarm.py).

Protocol `swarm/1`: a Join names a root and a segment of the blocks below it (shares.py), its payload the bitmap of what
the sender has; the answer is a Holding with the other side's bitmap. Who downloads the same is a partner from then on,
both ways: one-way `gained/1` messages tell it the numbers of new blocks. The blocks themselves go by `blocks/1`. A
downloader announces the root like those that have all of it, so that what is here in part already relieves them.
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

from hydra_node.p2p.errors import BlockUnavailableError, FrameError, MalformedFrameError, PeerBusyError, PeerError
from hydra_node.p2p.exchange import inventory
from hydra_node.p2p.exchange.blocks import BlockExchange
from hydra_node.p2p.exchange.inventory import SEGMENT, Inventory, Segment
from hydra_node.p2p.exchange.piece_picker import PiecePicker, Request
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Message
from hydra_node.storage.blockstore.fetching import first_error
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import ContentNotFoundError, CorruptBlockError, InvalidCidError, StorageError
from hydra_node.storage.ipld.cid import Cid

log = logging.getLogger(__name__)

JOIN = "swarm/1"
GAINED = "gained/1"
MAX_PARTNERS = 32
"""Peers that one download asks; twice as many may ask to be told of gains."""
MAX_UNDER_WAY = 64
MAX_UNWRITTEN = 64
LOOK_SECONDS = 2.0
"""How often peers that have part of it are looked for."""
REFRESH_SECONDS = 10.0
"""How often a peer that takes part is asked anew what it has."""
GATHER_SECONDS = 0.1
"""How long arrived blocks gather, to reach the disk at one barrier and the partners in one message."""
TICK_SECONDS = 0.5
BUSY_SECONDS = 2.0
JOIN_SECONDS = 10.0
TELL_SECONDS = 2.0


class Join(msgspec.Struct, frozen=True, array_like=True):
    """I download this segment of `count` blocks below `root`; the payload is the bitmap of what I have of it."""

    root: Annotated[bytes, msgspec.Meta(max_length=64)]
    segment: Annotated[int, msgspec.Meta(ge=0, lt=inventory.MAX_SEGMENTS)]
    count: Annotated[int, msgspec.Meta(ge=1, le=SEGMENT)]


class Holding(msgspec.Struct, frozen=True, array_like=True):
    """Whether I know what hangs below the root; if so, the payload is the bitmap of what I have of it."""

    known: bool


class Gained(msgspec.Struct, frozen=True, array_like=True):
    """I have these blocks too."""

    root: Annotated[bytes, msgspec.Meta(max_length=64)]
    segment: Annotated[int, msgspec.Meta(ge=0, lt=inventory.MAX_SEGMENTS)]
    blocks: Annotated[
        list[Annotated[int, msgspec.Meta(ge=0, lt=SEGMENT)]], msgspec.Meta(max_length=MAX_UNWRITTEN + MAX_UNDER_WAY)
    ]


_join = msgspec.msgpack.Decoder(Join)
_holding = msgspec.msgpack.Decoder(Holding)
_gained = msgspec.msgpack.Decoder(Gained)
_encode = msgspec.msgpack.encode


class Downloads:
    """All downloads of one node, and its answers to those of others.

    `patience` is how long, in seconds, a download goes on without a new block.
    """

    def __init__(self, node: PeerNode, store: BlockStore, exchange: BlockExchange, *, patience: float = 30.0) -> None:
        self._node = node
        self._store = store
        self._exchange = exchange
        self._patience = patience
        self._shares = Inventory(store)
        self._running: dict[tuple[Cid, int], _Download] = {}
        self._locks: weakref.WeakValueDictionary[Cid, asyncio.Lock] = weakref.WeakValueDictionary()
        node.handle(JOIN, self._answer)
        node.handle(GAINED, self._told)

    async def fetch_below(self, root: Cid) -> None:
        """Bring the raw blocks below `root` into the store, which has all above them. Raises ContentNotFoundError."""
        lock = self._locks.setdefault(root, asyncio.Lock())
        async with lock, self._announced(root):
            for number in range(inventory.MAX_SEGMENTS):
                segment = await asyncio.to_thread(self._shares.segment, root, number)
                held = await asyncio.to_thread(self._shares.held, segment)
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
            await download.run(self._patience)
        except ExceptionGroup as group:
            raise first_error(group) from group
        finally:
            del self._running[segment.root, segment.number]

    async def _answer(self, peer: PeerId, message: Message) -> Message:
        try:
            join = _join.decode(message.body)
            root = Cid.from_bytes(join.root)
        except (msgspec.DecodeError, InvalidCidError) as error:
            raise MalformedFrameError(f"a join that cannot be read: {error}") from error
        theirs = inventory.from_bitmap(message.payload, join.count)
        download = self._running.get((root, join.segment))
        if download is not None:
            count, held = len(download.segment), download.held
        else:
            try:
                count, held = await asyncio.to_thread(self._stored, root, join.segment)
            except StorageError as error:
                log.debug("peer %s asks for what is not here: %s", peer, error)
                return Message(_encode(Holding(known=False)))
        if count != join.count:
            raise MalformedFrameError(f"a join to {join.count} blocks", expected=f"{count}")
        if download is not None:
            download.met(peer, theirs)
        return Message(_encode(Holding(known=True)), inventory.to_bitmap(held, count))

    def _stored(self, root: Cid, number: int) -> tuple[int, set[int]]:
        segment = self._shares.segment(root, number)
        return len(segment), self._shares.held(segment)

    async def _told(self, peer: PeerId, message: Message) -> None:
        try:
            gained = _gained.decode(message.body)
            download = self._running.get((Cid.from_bytes(gained.root), gained.segment))
        except (msgspec.DecodeError, InvalidCidError) as error:
            raise MalformedFrameError(f"a message of gains that cannot be read: {error}") from error
        if download is not None:
            download.met(peer, [block for block in gained.blocks if block < len(download.segment)])


class _Download:
    """One segment's download. `held` are the numbers of the blocks in the store."""

    def __init__(
        self, node: PeerNode, store: BlockStore, exchange: BlockExchange, segment: Segment, held: set[int]
    ) -> None:
        self._node = node
        self._store = store
        self._exchange = exchange
        self.segment = segment
        self.held = held
        self._swarm = PiecePicker(len(segment), held, np.random.default_rng())
        self._heard: dict[PeerId, float] = {}
        self._partners: set[PeerId] = set()
        self._unwritten: dict[int, bytes] = {}
        self._changed = asyncio.Event()
        self._arrived = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._progress = self._loop.time()

    async def run(self, patience: float) -> None:
        """Return when every block is in the store; raises ContentNotFoundError after `patience` s without a new one."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._write())
            others = {tasks.create_task(self._look())}
            while len(self.held) < len(self.segment):
                if self._loop.time() - self._progress > patience:
                    raise self._stuck(patience)
                self._changed.clear()
                for request in self._swarm.requests(self._loop.time(), self._room()):
                    task = tasks.create_task(self._get(request))
                    others.add(task)
                    task.add_done_callback(others.discard)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(TICK_SECONDS):
                        await self._changed.wait()
            for task in others:
                task.cancel()

    def met(self, peer: PeerId, blocks: Iterable[int]) -> None:
        """A peer says that it has these blocks; if it is new and there is room, it is a partner from now on."""
        if peer in self._exchange.liars:
            return
        if len(self._partners) < 2 * MAX_PARTNERS:
            self._partners.add(peer)
        if len(self._swarm.sources) < 2 * MAX_PARTNERS:
            self._swarm.joined(peer)
        self._swarm.holds(peer, blocks)
        self._changed.set()

    def _room(self) -> int:
        if len(self._unwritten) >= MAX_UNWRITTEN:
            return 0
        return MAX_UNDER_WAY - self._swarm.under_way

    def _stuck(self, patience: float) -> ContentNotFoundError:
        missing = len(self.segment) - len(self.held)
        return ContentNotFoundError(
            f"{missing} of {len(self.segment)} blocks below {self.segment.root} were not found",
            expected=f"a new one every {patience:g} s",
            remedy="check that whoever published it still runs",
        )

    # finding peers

    async def _look(self) -> None:
        """Join whoever may have part of it, again and again: peers come, get more, and say so in vain at times."""
        async with asyncio.TaskGroup() as joins:
            while True:
                async for peers in self._exchange.candidates(self.segment.root):
                    for peer in peers:
                        if self._is_due(peer):
                            self._heard[peer] = self._loop.time()
                            joins.create_task(self._join(peer))
                await asyncio.sleep(LOOK_SECONDS)

    def _is_due(self, peer: PeerId) -> bool:
        if peer in self._swarm.sources:
            return self._loop.time() - self._heard.get(peer, 0.0) >= REFRESH_SECONDS
        return len(self._swarm.sources) < MAX_PARTNERS

    async def _join(self, peer: PeerId) -> None:
        count = len(self.segment)
        body = _encode(Join(bytes(self.segment.root), self.segment.number, count))
        try:
            answer = await self._node.request(
                peer, JOIN, body, inventory.to_bitmap(self.held, count), timeout=JOIN_SECONDS
            )
            if _holding.decode(answer.body).known:
                self.met(peer, inventory.from_bitmap(answer.payload, count))
        except (PeerError, msgspec.DecodeError) as error:
            log.debug("peer %s takes no part in %s: %s", peer, self.segment.root, error)

    # getting blocks

    async def _get(self, request: Request) -> None:
        peer, block = request.peer, request.block
        try:
            data = await self._exchange.ask(peer, self.segment.leaves[block])
        except (CorruptBlockError, FrameError):
            self._swarm.left(peer)
            self._partners.discard(peer)
        except PeerBusyError:
            self._swarm.busy(block, peer, self._loop.time() + BUSY_SECONDS)
        except BlockUnavailableError:
            self._swarm.absent(block, peer)
        except PeerError as error:
            log.debug("no block from %s: %s", peer, error)
            self._swarm.unanswered(block, peer)
        else:
            if self._swarm.arrived(block, peer, self._loop.time()):
                self._unwritten[block] = data
                self._arrived.set()
        self._changed.set()

    async def _write(self) -> None:
        """Store what arrived, many blocks at one barrier, and say so to the partners."""
        async with asyncio.TaskGroup() as messages:
            while len(self.held) < len(self.segment):
                await self._arrived.wait()
                await asyncio.sleep(GATHER_SECONDS)
                self._arrived.clear()
                written = dict(self._unwritten)
                await asyncio.to_thread(self._store_all, written)
                for block in written:
                    del self._unwritten[block]
                self.held |= written.keys()
                self._progress = self._loop.time()
                self._changed.set()
                gained = _encode(Gained(bytes(self.segment.root), self.segment.number, sorted(written)))
                for peer in self._partners:
                    messages.create_task(self._tell(peer, gained))

    def _store_all(self, blocks: dict[int, bytes]) -> None:
        with self._store.batch() as batch:
            for block, data in blocks.items():
                batch.put_verified(self.segment.leaves[block], data)

    async def _tell(self, peer: PeerId, gained: bytes) -> None:
        try:
            await self._node.send(peer, GAINED, gained, timeout=TELL_SECONDS)
        except PeerError as error:
            log.debug("peer %s is told no more of %s: %s", peer, self.segment.root, error)
            self._partners.discard(peer)
