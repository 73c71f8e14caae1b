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


async def collect_garbage(store: BlockStore) -> None:
    """Remove old, unpinned blocks at intervals, until canceled."""
    while True:
        await asyncio.sleep(GC_INTERVAL)
        try:
            removed = await to_store_thread(store.gc, grace_seconds=GC_GRACE_SECONDS)
        except (HydraError, OSError) as error:
            _log.warning("garbage collection failed: %s", error)
        else:
            _log.info("garbage collection removed %d blocks", len(removed))


async def complete_pins(store: BlockStore, reader: FetchingReader) -> None:
    """Fetch wanted and damaged content until canceled. A failure is retried with backoff, or when the store changes."""
    clock = asyncio.get_running_loop().time
    seen: tuple[int, ...] = ()
    while True:
        changes = store.changes()
        if changes != seen:
            seen = changes
            backoff = INITIAL_BACKOFF
            due = clock()
        if clock() >= due:
            roots = await to_store_thread(lambda: store.wanted() + store.incomplete_pins())
            completed = [await _complete(store, reader, root) for root in roots]
            due = float("inf") if all(completed) else clock() + backoff
            backoff = min(2 * backoff, MAX_BACKOFF)
        await asyncio.sleep(POLL_SECONDS)


async def _complete(store: BlockStore, reader: FetchingReader, root: Cid) -> bool:
    try:
        async with asyncio.timeout(FETCH_TIMEOUT):
            await reader.fetch_dag(root)
            if root in await to_store_thread(store.wanted):  # it may have been removed during the fetch
                await to_store_thread(store.pin, root)
    except (HydraError, OSError) as error:  # OSError covers timeouts and a full disk
        _log.warning("%s is not complete yet: %s", root, str(error) or "timed out")
        return False
    return True
