"""Signs that something goes on, where it may take longer than a moment: on standard error, if that is a terminal."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rich.console import Console

    from hydra_node.storage.blockstore.store import BlockStore
    from hydra_node.storage.ipld.cid import Cid

Put = Callable[["Cid", bytes], object]
_LOOK_SECONDS = 0.5


@contextmanager
def waiting_for(what: str) -> Iterator[None]:
    """Says so meanwhile."""
    if not sys.stderr.isatty():
        yield
        return
    from rich.console import Console

    with Console(stderr=True).status(f"waiting for {what}"):
        yield


@contextmanager
def progress(what: str, total: int | None = None, console: Console | None = None) -> Iterator[Callable[[int], None]]:
    """Yields what is to be told of every number of bytes done; `total` bytes is all, None if nobody knows."""
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        Progress,
        TextColumn,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    console = console or Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), DownloadColumn(), TransferSpeedColumn())
    with Progress(
        *columns, TimeRemainingColumn(), console=console, transient=True, disable=not console.is_terminal
    ) as bars:
        task = bars.add_task(what, total=total)
        yield lambda size: bars.advance(task, size)


def counted(put: Put, done: Callable[[int], None]) -> Put:
    """`put`, which tells `done` of each block's size."""

    def put_and_tell(cid: Cid, data: bytes) -> None:
        put(cid, data)
        done(len(data))

    return put_and_tell


@asynccontextmanager
async def arriving(store: BlockStore) -> AsyncIterator[None]:
    """Shows how many bytes come into the store meanwhile."""
    with progress("fetching from peers") as done:
        watch = asyncio.create_task(_watch(store, done))
        try:
            yield
        finally:
            watch.cancel()
            await asyncio.wait([watch])


async def _watch(store: BlockStore, done: Callable[[int], None]) -> None:
    before = await asyncio.to_thread(store.usage)
    while True:
        await asyncio.sleep(_LOOK_SECONDS)
        now = await asyncio.to_thread(store.usage)
        done(max(now.size - before.size, 0))
        before = now
