"""`NodeBlocks`, through which the threads of a running node use its block store, and get missing blocks from peers."""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Coroutine, Iterator
from typing import Any, Self

from hydra_node.ipfs.blocks import Blocks, StallTimer
from hydra_node.ipfs.blockstore.fetching import DagBudget, FetchingReader
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError, StorageUnavailableError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.ipfs.ipld.unixfs import CHUNK_BYTES

PROGRESS_SECONDS = 1.0


class NodeBlocks(Blocks):
    """Reads and writes a block `store` in the calling thread, and lets `reader` fetch what the store lacks.

    Fetching happens in the event loop that has entered this object with `async with`, so that loop must not call the
    methods itself. After the block, a call that needs peers raises StorageUnavailableError.
    """

    def __init__(self, store: BlockStore, reader: FetchingReader) -> None:
        self._store = store
        self._reader = reader
        self._loop: asyncio.AbstractEventLoop | None = None
        self._fetches: set[concurrent.futures.Future[Any]] = set()
        self._lock = threading.Lock()

    async def __aenter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        return self

    async def __aexit__(self, *_: object) -> None:
        with self._lock:
            self._loop, fetches = None, list(self._fetches)
        for each in fetches:
            each.cancel()

    def block(self, cid: Cid, *, timeout: float | None = None) -> bytes:
        with contextlib.suppress(StorageError, OSError):  # the reader then fetches the block, or reports the failure
            return self._store.get(cid)
        with self._fetching(cid, self._reader.get(cid)) as fetch:
            try:
                return fetch.result(self._seconds(timeout))
            except TimeoutError:
                raise StallTimer.failure(cid) from None

    def put_blocks(self, codec: Multicodec, blocks: dict[Cid, bytes]) -> None:
        for cid, block in blocks.items():
            decode_links(cid, block)  # rejects a node that could never be pinned
        with _disk_errors():
            self._store.put_all(blocks)

    def pin(self, cid: Cid, *, max_bytes: int = 0, timeout: float | None = None) -> None:
        # The limit applies to what arrives, since the sizes that a DAG declares may be false.
        budget, timer, arrived = DagBudget(self._store, max_bytes), StallTimer(cid, self._seconds(timeout)), 0
        with self._fetching(cid, self._reader.fetch_dag(cid, budget)) as fetch:
            while not _has_ended(fetch):
                before, arrived = arrived, budget.count_arrivals()
                timer.advance((arrived - before) * CHUNK_BYTES)
            fetch.result()
            self._store.pin(cid)

    def unpin(self, cid: Cid) -> None:
        with _disk_errors():
            self._store.unpin(cid)

    @contextlib.contextmanager
    def _fetching[T](self, cid: Cid, work: Coroutine[Any, Any, T]) -> Iterator[concurrent.futures.Future[T]]:
        """Run `work` in the node's event loop for the duration of a block."""
        stopped = StorageUnavailableError(f"cannot fetch {cid}, because the node has stopped")
        with self._lock:
            if self._loop is None:
                work.close()
                raise stopped
            fetch = asyncio.run_coroutine_threadsafe(work, self._loop)
            self._fetches.add(fetch)
        try:
            with _disk_errors():
                yield fetch
        except concurrent.futures.CancelledError:
            raise stopped from None
        finally:
            fetch.cancel()
            with self._lock:
                self._fetches.discard(fetch)


def _has_ended(fetch: concurrent.futures.Future[None]) -> bool:
    """Wait a moment for a fetch. Unlike `concurrent.futures.wait`, this notices at once that it was canceled."""
    with contextlib.suppress(TimeoutError):
        fetch.exception(PROGRESS_SECONDS)
    return fetch.done()


@contextlib.contextmanager
def _disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StorageError(f"the block store cannot be used: {error}", remedy="check the disk's free space") from error
