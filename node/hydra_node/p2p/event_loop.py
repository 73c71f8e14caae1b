"""The event loop of a node: uvloop, with which a small message takes two thirds of the time, or Python's own."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def _factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:
        # there is none for Windows
        return None
    return uvloop.new_event_loop


def run(main: Coroutine[Any, Any, T]) -> T:
    """What `asyncio.run` does, on that loop."""
    with asyncio.Runner(loop_factory=_factory()) as runner:
        return runner.run(main)
