"""Looks after a store in the background: brings content that is wanted and what pinned content has lost, and removes
what nobody has kept for a day."""

import asyncio
import logging

from hydra_node.errors import HydraError
from hydra_node.storage.blockstore.fetching import FetchingReader
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld.cid import Cid

POLL_SECONDS = 0.5
FIRST_PAUSE = 2.0
LONGEST_PAUSE = 300.0
ATTEMPT_SECONDS = 3600.0
COLLECT_SECONDS = 3600.0
SPARED_SECONDS = 24 * 3600.0
"""How long blocks without a pin stay: what is being fetched, and what was read and may be read again."""

_log = logging.getLogger(__name__)


class Maintenance:
    """Tries until it has everything, with growing pauses; what is wanted is on disk, so a restart forgets nothing.

    The store's folders say when there is something new to do, whichever process caused it.
    """

    def __init__(self, store: BlockStore, reader: FetchingReader) -> None:
        self._store = store
        self._reader = reader

    async def run(self) -> None:
        """Look after the store until cancelled."""
        clock = asyncio.get_running_loop().time
        seen: tuple[int, ...] = ()
        pause, due = FIRST_PAUSE, 0.0
        collect = clock() + COLLECT_SECONDS
        while True:
            changed = self._store.changes()
            if changed != seen or clock() >= due:
                if changed != seen:
                    pause = FIRST_PAUSE
                missing = await self._bring_missing()
                seen, due = changed, clock() + pause if missing else float("inf")
                pause = min(2 * pause, LONGEST_PAUSE)
            if clock() >= collect:
                await self._collect()
                collect = clock() + COLLECT_SECONDS
            await asyncio.sleep(POLL_SECONDS)

    async def _collect(self) -> None:
        try:
            removed = await asyncio.to_thread(self._store.gc, spared=SPARED_SECONDS)
        except (HydraError, OSError) as error:
            _log.warning("garbage stays for now: %s", error)
        else:
            _log.info("%d blocks that nobody kept are removed", len(removed))

    async def _bring_missing(self) -> int:
        """One attempt at everything that is not here; how much is still missing."""
        wanted, incomplete = await asyncio.to_thread(lambda: (self._store.wanted(), self._store.incomplete_pins()))
        brought = [await self._bring(root) for root in dict.fromkeys((*wanted, *incomplete))]
        return brought.count(False)

    async def _bring(self, root: Cid) -> bool:
        try:
            async with asyncio.timeout(ATTEMPT_SECONDS):
                await self._reader.whole(root)
                if root in await asyncio.to_thread(self._store.wanted):  # it may have been removed meanwhile
                    await asyncio.to_thread(self._store.pin, root)
        except (HydraError, OSError) as error:  # OSError: too late, or a full disk
            _log.warning("%s is not complete yet: %s", root, error or "it took too long")
            return False
        return True
