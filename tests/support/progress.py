"""A timeout that tells a hung system from a slow one."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable


@contextlib.asynccontextmanager
async def stall_timeout(seconds: float) -> AsyncIterator[Callable[[int], None]]:
    """Raise TimeoutError after `seconds` without progress.

    Yields a function that takes a count of what has happened so far. The timeout restarts whenever that count changes.
    A system that stays busy without ever finishing is left to pytest's timeout.
    """
    last_count = 0

    def note_progress(count: int) -> None:
        nonlocal last_count
        if count != last_count and not timeout.expired():
            last_count = count
            timeout.reschedule(asyncio.get_running_loop().time() + seconds)

    async with asyncio.timeout(seconds) as timeout:
        yield note_progress
