"""Spinners and progress bars, shown on stderr if it is a terminal."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rich.console import Console

    from hydra_node.ipfs.blockstore.store import BlockStore

_POLL_INTERVAL = 0.5


@contextmanager
def waiting_for(what: str) -> Iterator[None]:
    """Show a spinner for the duration of the context."""
    if not sys.stderr.isatty():
        yield
        return
    from rich.console import Console

    with Console(stderr=True).status(f"waiting for {what}"):
        yield


@contextmanager
def progress(what: str, total: int | None = None, console: Console | None = None) -> Iterator[Callable[[int], None]]:
    """Show a progress bar of `total` bytes (None if unknown) and yield a callback that advances it."""
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn, TransferSpeedColumn

    console = console or Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), DownloadColumn(), TransferSpeedColumn())
    with Progress(
        *columns, TimeRemainingColumn(), console=console, transient=True, disable=not console.is_terminal
    ) as bars:
        task = bars.add_task(what, total=total)
        yield lambda size: bars.advance(task, size)


@asynccontextmanager
async def download_progress(store: BlockStore) -> AsyncIterator[None]:
    """Show the growth of `store` as download progress."""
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
        await asyncio.sleep(_POLL_INTERVAL)
        now = await asyncio.to_thread(store.usage)
        done(max(now.size - before.size, 0))
        before = now
