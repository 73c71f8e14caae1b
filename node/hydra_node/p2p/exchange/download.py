"""Downloading a large file from many peers at once.

As in BitTorrent, downloaders announce the file before they have it, fetch its blocks in different orders and serve each
other, which takes load off the first provider. A download is only a shortcut: if it stalls, it ends quietly, and
`FetchingReader` searches for each remaining block with `BlockExchange.fetch`, which withstands hostile peers.
"""

import asyncio
import logging
import random
import time
import weakref
from collections.abc import Sequence

from hydra_node.ipfs.blockstore.fetching import first_error
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.threads import to_store_thread
from hydra_node.p2p.errors import PeerError, RemoteError
from hydra_node.p2p.exchange.blocks import BlockExchange
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.tasks import race

log = logging.getLogger(__name__)

MAX_SOURCES = 16
REQUESTS_PER_SOURCE = 4
DISCOVERY_SECONDS = 2.0
STALL_POLL_SECONDS = 0.5
STALL_SECONDS = 15.0
LAST_BLOCKS_SECONDS = 3.0
"""Replaces STALL_SECONDS once every missing block has been requested, since a source may sit on its last ones."""
TURN_SECONDS = 10.0
"""How long a source keeps its place while all are taken, so that slow ones cannot shut out a fast one."""
MAX_REFUSALS = 20
"""Refusals in a row after which a source gives up its place."""
PAUSE_SECONDS = 0.02
"""The pause after a refusal, which grows with each further one."""


class Downloads:
    """A node's downloads, one at a time for each file."""

    def __init__(self, store: BlockStore, exchange: BlockExchange) -> None:
        self._store = store
        self._exchange = exchange
        self._locks: weakref.WeakValueDictionary[Cid, asyncio.Lock] = weakref.WeakValueDictionary()

    async def fetch_leaves(self, root: Cid, leaves: Sequence[Cid]) -> None:
        """Store as many of the leaves under `root` as peers readily deliver. Raises only the store's own errors."""
        async with self._locks.setdefault(root, asyncio.Lock()):
            missing = await to_store_thread(self._store.missing, leaves)
            await _Download(self._store, self._exchange, root).run(missing)


class _Download:
    """A queue of missing blocks, from which each source takes at its own speed."""

    def __init__(self, store: BlockStore, exchange: BlockExchange, root: Cid) -> None:
        self._store = store
        self._exchange = exchange
        self._root = root
        self._missing = asyncio.Queue[Cid]()
        self._sources: set[PeerId] = set()
        self._places = asyncio.Semaphore(MAX_SOURCES)
        self._last_progress = time.monotonic()

    async def run(self, leaves: Sequence[Cid]) -> None:
        for cid in random.sample(leaves, len(leaves)):
            self._missing.put_nowait(cid)
        try:
            await race(self._announce(), self._discover(), self._missing.join(), self._stalled())
        except ExceptionGroup as group:
            raise first_error(group) from group

    async def _announce(self) -> None:
        try:
            await self._exchange.provide(self._root)
            await asyncio.Event().wait()
        finally:
            self._exchange.withdraw(self._root)

    async def _stalled(self) -> None:
        while True:
            await asyncio.sleep(STALL_POLL_SECONDS)
            patience = LAST_BLOCKS_SECONDS if self._missing.empty() else STALL_SECONDS
            if time.monotonic() - self._last_progress > patience:
                return

    async def _discover(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                async for peers in self._exchange.candidates(self._root, exhaustive=False):
                    for peer in set(peers) - self._sources:
                        self._sources.add(peer)
                        tasks.create_task(self._use_source(peer))
                await asyncio.sleep(DISCOVERY_SECONDS)

    async def _use_source(self, peer: PeerId) -> None:
        try:
            # Provider records outlive their peers, which must not take a place or hold up a block.
            await self._exchange.request_block(peer, self._root)
            async with self._places, asyncio.TaskGroup() as tasks:
                for _ in range(REQUESTS_PER_SOURCE):
                    tasks.create_task(self._take_blocks(peer))
        except* PeerError as errors:
            log.debug("peer %s is no source of %s: %s", peer, self._root, errors.exceptions[0])
        self._sources.remove(peer)

    async def _take_blocks(self, peer: PeerId) -> None:
        refusals = 0
        turn_ends = time.monotonic() + TURN_SECONDS
        while refusals < MAX_REFUSALS:
            if self._places.locked() and time.monotonic() > turn_ends:
                return
            try:
                await self._take_block(peer)
                refusals = 0
            except RemoteError:  # it is busy, or does not have this block yet
                refusals += 1
                await asyncio.sleep(refusals * PAUSE_SECONDS)

    async def _take_block(self, peer: PeerId) -> None:
        cid = await self._missing.get()
        try:
            block = await self._exchange.request_block(peer, cid)
            await to_store_thread(self._store.put, cid, block)
            self._last_progress = time.monotonic()
        except BaseException:
            self._missing.put_nowait(cid)
            raise
        finally:
            self._missing.task_done()
