"""The event loop, and the background tasks that run on it.

The loop is uvloop where available, which takes a third less time per small message.

A `TaskOwner` logs the failures of its tasks, and cancels them when it closes. Unlike asyncio.TaskGroup, it does not
wrap errors in an ExceptionGroup, so the body of `async with PeerNode.start(...)` sees its own exceptions.
"""

import asyncio
import contextlib
import logging
import sys
import threading
from collections.abc import AsyncIterator, Coroutine, Iterable, Iterator
from typing import Any, Self

from hydra_node.system.threads import ShrinkingPool

log = logging.getLogger(__name__)


class TaskOwner:
    """A group of background asyncio tasks whose failures are logged instead of raised.

    `close`, or the end of an `async with` block, cancels the tasks that still run.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run the coroutine `work` as a background task, until it finishes or this group is closed."""
        task = asyncio.get_running_loop().create_task(work)
        # The event loop holds only a weak reference, so a task that nothing else refers to could be collected.
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    async def close(self) -> None:
        """Cancel all running tasks and wait for them."""
        await cancel_all(self._tasks)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("a background task of the peer failed", exc_info=error)


async def cancel_all(tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Cancel tasks whose results are no longer needed, and wait for them to end."""
    canceled = list(tasks)
    for task in canceled:
        task.cancel()
    await asyncio.gather(*canceled, return_exceptions=True)


def first_error(error: Exception) -> Exception:
    """Return the first exception inside nested ExceptionGroups, or `error` itself if it is no group."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error


async def race[T](*work: Coroutine[Any, Any, T]) -> T:
    """Run coroutines concurrently, and return the result or raise the error of the first one that ends.

    The others are canceled and awaited one by one, in the order of the arguments. A coroutine can therefore rely on
    those after it while it cleans up.
    """
    tasks = [asyncio.create_task(each) for each in work]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task in done).result()
    finally:
        for task in tasks:
            task.cancel()
            await asyncio.wait([task])


@contextlib.asynccontextmanager
async def in_background(*work: Coroutine[Any, Any, None]) -> AsyncIterator[list[asyncio.Task[None]]]:
    """Run coroutines as tasks for the duration of an `async with` block, and cancel them at its end.

    If a task fails, the block is canceled and the task's error is raised as it is, not inside an ExceptionGroup.
    """
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each) for each in work]
            yield tasks
            for task in tasks:
                task.cancel()
    except ExceptionGroup as failed:
        raise failed.exceptions[0] from failed.exceptions[0].__cause__


MAX_THREADS = 64
"""The most threads that run calls of `asyncio.to_thread`.

Python's default is the number of cores plus 4. A few long transfers would occupy all of those, and stall the node.
"""
SWITCH_SECONDS = 0.001
"""The longest time for which a busy thread keeps the interpreter's lock from the event loop.

uvloop gives up the lock about eight times in each turn. At Python's default of 5 ms, a thread that decodes a document
or executes a contract therefore delays every turn by 40 ms.
"""


class _QuickSwitches:
    """Lowers the interpreter's switch interval for as long as any event loop runs, in whichever thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loops = 0
        self._usual = self._lowered = 0.0

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        with self._lock:
            if not self._loops:
                self._usual = sys.getswitchinterval()
                sys.setswitchinterval(min(self._usual, SWITCH_SECONDS) + _HALF_MICROSECOND)
                self._lowered = sys.getswitchinterval()
            self._loops += 1
        try:
            yield
        finally:
            with self._lock:
                self._loops -= 1
                # The program may have chosen an interval of its own meanwhile.
                if not self._loops and sys.getswitchinterval() == self._lowered:
                    sys.setswitchinterval(self._usual + _HALF_MICROSECOND)


_HALF_MICROSECOND = 5e-7  # the interval is cut to whole microseconds, so rounding could shorten it each time
_quick_switches = _QuickSwitches()


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine like `asyncio.run`, on uvloop if available.

    Until it returns, this lowers the whole process's `sys.setswitchinterval` to `SWITCH_SECONDS`.
    """
    loop_factory = None
    with contextlib.suppress(ImportError):  # uvloop does not support Windows
        import uvloop

        loop_factory = uvloop.new_event_loop
    with _quick_switches.held(), asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.get_loop().set_default_executor(ShrinkingPool(MAX_THREADS, "asyncio"))
        return runner.run(main)
