"""Tells the DHT which roots this node keeps: the pins of its store, also those that other processes set."""

import asyncio
from pathlib import Path

from hydra_node.p2p.exchange.blocks import BlockExchange
from hydra_node.storage.blockstore.pins import PinMode
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld.cid import Cid, Codec

POLL_SECONDS = 0.2


class Announcer:
    """Follows the store's pins. A pin is a file (pins.py), so the folder's time of change says when to look."""

    def __init__(self, store: BlockStore, exchange: BlockExchange) -> None:
        self._store = store
        self._exchange = exchange
        self._folder: Path = store.directory / "pins"
        self._seen: int = -1
        self._announced: set[Cid] = set()

    async def run(self) -> None:
        """Announce new pins and withdraw removed ones, until cancelled."""
        while True:
            await self.catch_up()
            await asyncio.sleep(POLL_SECONDS)

    async def catch_up(self) -> None:
        """Bring the announcements in line with the pins of this moment."""
        changed = self._folder.stat().st_mtime_ns
        if changed == self._seen:
            return
        # Who looks for a raw block that is kept alone asks those who have the block above it.
        kept = await asyncio.to_thread(self._store.pins)
        pins = {cid for cid, mode in kept.items() if mode is PinMode.RECURSIVE or cid.codec is not Codec.RAW}
        for cid in self._announced - pins:
            self._exchange.withdraw(cid)
        for cid in pins - self._announced:
            await self._exchange.provide(cid)
        self._announced = pins
        self._seen = changed
