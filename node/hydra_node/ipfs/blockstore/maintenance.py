"""Background maintenance: fetch the wantlist, repair incomplete pins and collect garbage."""

import asyncio
import logging

from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.threads import to_store_thread

POLL_SECONDS = 0.5
INITIAL_BACKOFF = 2.0
MAX_BACKOFF = 300.0
FETCH_TIMEOUT = 3600.0
GC_INTERVAL = 3600.0
GC_GRACE_SECONDS = 24 * 3600.0
"""Grace period for unpinned blocks, which protects downloads in progress and recently cached content."""

_log = logging.getLogger(__name__)


class Maintenance:
    """A loop that retries with exponential backoff and wakes on any process's changes to the persisted wantlist."""

    def __init__(self, store: BlockStore, reader: FetchingReader) -> None:
        self._store = store
        self._reader = reader

    async def run(self) -> None:
        clock = asyncio.get_running_loop().time
        seen: tuple[int, ...] = ()
        backoff, due = INITIAL_BACKOFF, 0.0
        next_gc = clock() + GC_INTERVAL
        while True:
            changed = self._store.changes()
            if changed != seen or clock() >= due:
                if changed != seen:
                    backoff = INITIAL_BACKOFF
                missing = await self._fetch_missing()
                seen, due = changed, clock() + backoff if missing else float("inf")
                backoff = min(2 * backoff, MAX_BACKOFF)
            if clock() >= next_gc:
                await self._run_gc()
                next_gc = clock() + GC_INTERVAL
            await asyncio.sleep(POLL_SECONDS)

    async def _run_gc(self) -> None:
        try:
            removed = await to_store_thread(self._store.gc, grace_seconds=GC_GRACE_SECONDS)
        except (HydraError, OSError) as error:
            _log.warning("garbage collection failed: %s", error)
        else:
            _log.info("garbage collection removed %d blocks", len(removed))

    async def _fetch_missing(self) -> int:
        """Try once to fetch every wanted or incomplete DAG and return the number still missing."""
        wanted, incomplete = await to_store_thread(lambda: (self._store.wanted(), self._store.incomplete_pins()))
        fetched = [await self._fetch(root) for root in dict.fromkeys((*wanted, *incomplete))]
        return fetched.count(False)

    async def _fetch(self, root: Cid) -> bool:
        try:
            async with asyncio.timeout(FETCH_TIMEOUT):
                await self._reader.fetch_dag(root)
                if root in await to_store_thread(self._store.wanted):  # it may have been removed during the fetch
                    await to_store_thread(self._store.pin, root)
        except (HydraError, OSError) as error:  # OSError covers timeouts and a full disk
            _log.warning("%s is not complete yet: %s", root, str(error) or "timed out")
            return False
        return True
