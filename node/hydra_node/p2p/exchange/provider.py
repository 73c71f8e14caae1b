"""Provider records for the store's pins, including pins added by other processes."""

import asyncio
from pathlib import Path

from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.threads import to_store_thread
from hydra_node.p2p.exchange.blocks import BlockExchange

POLL_SECONDS = 0.2


class PinProvider:
    """Keeps provider records in sync with pins. Pins are files, so their directory's mtime signals changes."""

    def __init__(self, store: BlockStore, exchange: BlockExchange) -> None:
        self._store = store
        self._exchange = exchange
        self._folder: Path = store.directory / "pins"
        self._seen: int = -1
        self._announced: dict[Cid, Cid] = {}  # the content of each pin

    async def run(self) -> None:
        """Provide new pins and withdraw removed ones until canceled."""
        while True:
            await self.catch_up()
            await asyncio.sleep(POLL_SECONDS)

    async def catch_up(self) -> None:
        """Reconcile provider records with the current pins."""
        changed = self._folder.stat().st_mtime_ns
        if changed == self._seen:
            return
        pins = await to_store_thread(self._store.pins)
        for pin in self._announced.keys() - pins:
            self._exchange.withdraw(self._announced.pop(pin))
        for pin in pins - self._announced.keys():
            _, self._announced[pin] = await to_store_thread(tags.read, self._store, pin)
            await self._exchange.provide(self._announced[pin])
        self._seen = changed
