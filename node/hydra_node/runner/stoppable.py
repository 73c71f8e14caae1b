"""Compute in a thread that stops when its task is canceled, so that Ctrl+C need not wait for a long computation."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError
from typing import TypeVar

from hydra_node.compute.exact.execution import cancellation_check

T = TypeVar("T")


async def run_stoppable(work: Callable[[], T]) -> T:
    """Call `work` in a thread. On cancellation, its graphs raise `concurrent.futures.CancelledError`."""
    stopping = threading.Event()

    def raise_if_stopping() -> None:
        if stopping.is_set():
            raise CancelledError

    def run() -> T:
        cancellation_check.set(raise_if_stopping)
        return work()

    working = asyncio.create_task(asyncio.to_thread(run))
    try:
        return await asyncio.shield(working)
    except asyncio.CancelledError:
        stopping.set()
        await working  # it may still write files, under a lock that the caller holds
        raise
