"""Event loop selection: uvloop where available (a third less time per small message), otherwise asyncio's."""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

T = TypeVar("T")
MAX_THREADS = 64
"""Threads for `asyncio.to_thread`. A few long transfers would occupy the default of cores + 4 and stall the node."""


def _factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:
        # uvloop does not support Windows.
        return None
    return uvloop.new_event_loop


def run(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine like `asyncio.run`, on uvloop if available."""
    with asyncio.Runner(loop_factory=_factory()) as runner:
        runner.get_loop().set_default_executor(ThreadPoolExecutor(MAX_THREADS, "asyncio"))
        return runner.run(main)
