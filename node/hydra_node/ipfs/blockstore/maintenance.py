"""Background maintenance: repair incomplete pins and collect garbage."""

import asyncio
import logging

from hydra_node.errors import HydraError, RefusedInputError
from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.threads import to_store_thread

POLL_SECONDS = 2.0
RESTART_SECONDS = 60.0
INITIAL_BACKOFF = 2.0
MAX_BACKOFF = 300.0
PINS_PER_CHECK = 100
CHECK_SECONDS = 5.0  # between checks, so that thousands of pins take about 1% of a core instead of delaying a start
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
    """Keep checking pinned content for missing blocks, and fetch those again from peers, until canceled.

    All pins are checked, a few at a time, at the start and whenever a block is found corrupt or the quota changes. A
    failed repair is retried with backoff.
    """
    while True:
        try:
            await _watch_pins(store, reader)
        except OSError as error:  # such as too many open files, which passes
            _log.warning("cannot check the pinned content now: %s", error)
            await asyncio.sleep(RESTART_SECONDS)


async def _watch_pins(store: BlockStore, reader: FetchingReader) -> None:
    clock = asyncio.get_running_loop().time
    seen: tuple[int, ...] = ()
    failed: list[Cid] = []
    while True:
        changes = store.changes()
        if changes != seen:
            seen = changes
            unchecked = list(await to_store_thread(store.pins))
            backoff = INITIAL_BACKOFF
            due = check_at = clock()
        if unchecked and clock() >= check_at:
            if damaged := await to_store_thread(store.incomplete_pins, unchecked[-PINS_PER_CHECK:]):
                failed += damaged
                due = clock()
            del unchecked[-PINS_PER_CHECK:]
            check_at = clock() + CHECK_SECONDS
        if clock() >= due:
            roots = await to_store_thread(store.incomplete_pins, set(failed))
            failed = [root for root in roots if not await _complete(store, reader, root)]
            due = clock() + backoff if failed else float("inf")
            backoff = min(2 * backoff, MAX_BACKOFF)
        await asyncio.sleep(POLL_SECONDS)


async def _complete(store: BlockStore, reader: FetchingReader, root: Cid) -> bool:
    try:
        async with asyncio.timeout(FETCH_TIMEOUT):
            await reader.fetch_dag(root)
    except RefusedInputError as error:
        _log.warning("%s can never be repaired, and is unpinned: %s", root, error)
        await to_store_thread(store.discard, root)
    except (HydraError, OSError) as error:  # OSError covers timeouts and a full disk
        _log.warning("%s is not complete yet: %s", root, str(error) or "timed out")
        return False
    return True
