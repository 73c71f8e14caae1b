"""Blocking access to asynchronous work, also from a thread that already runs an event loop, as Jupyter's does."""

import asyncio
import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import CancelledError
from typing import Any, Self

from hydra_node.chain.tx.transactions import is_abandoned
from hydra_node.events import Event, Listener, current_listener
from hydra_node.p2p import tasks
from hydra_node.system.processes import WAKE_SECONDS, allow_many_open_files

type Work[T] = Callable[[Listener], Coroutine[Any, Any, T]]
"""The type of the work that an `Operation` runs: an async function whose argument is a callback for its events."""

KEPT_EVENTS = 10_000  # a trainer may run for months, whether or not anybody watches
_THREAD_GRACE_SECONDS = 1.0


class Operation[T]:
    """A handle on work that runs in a thread of its own, such as a trainer. Use it to wait, watch events, or cancel.

    The thread ends with the process, so wait for the work or cancel it. As a context manager, it is canceled on exit.
    Ctrl-C cancels whatever is being waited for.
    """

    def __init__(self, listener: Listener, on_stop: Callable[[], None]) -> None:
        self._listener = listener
        self._on_stop = on_stop
        self._changed = threading.Condition()
        self._events = deque[Event](maxlen=KEPT_EVENTS)
        self._reported = 0
        self._task: asyncio.Task[T] | None = None
        self._thread: threading.Thread | None = None

    @classmethod
    def start(cls, work: Work[T], listener: Listener, on_stop: Callable[[], None] = lambda: None) -> Self:
        """Run the coroutine that `work` returns on an event loop in a new thread, and return a handle on it.

        Args:
            work: Is given a function to report events to, and returns the coroutine.
            listener: Receives each event.
            on_stop: Called when the work is canceled and when it has ended, to release threads that are blocked.
        """
        allow_many_open_files()
        self = cls(listener, on_stop)
        self._thread = threading.Thread(target=lambda: tasks.run(self._run(work)), name="hydra", daemon=True)
        self._thread.start()
        self._until(lambda: self._task is not None)
        return self

    @property
    def is_done(self) -> bool:
        """Whether the work has finished, failed or been canceled."""
        return self._task is not None and self._task.done()

    def wait(self, timeout: float | None = None) -> T:
        """Wait for the end of the work, and return its result or raise its error.

        Raises:
            TimeoutError: It still runs after `timeout` seconds, and goes on.
            concurrent.futures.CancelledError: It was canceled, here or by `hydra-node volunteer stop`.
        """
        with self._canceled_by_interrupt():
            self._until(lambda: self.is_done, timeout)
            self._join()
        assert self._task is not None
        if self._task.cancelled():
            raise CancelledError
        return self._task.result()

    def watch(self) -> Iterator[Event]:
        """Yield the events from the start of the work to its end, and then raise its error, if any.

        A reader that falls more than 10,000 events behind misses the older ones.
        """
        seen = 0
        while True:
            with self._canceled_by_interrupt():
                # The default binds this round of the loop; mypy cannot infer the type of such a lambda.
                self._until(lambda seen=seen: self._reported > seen or self.is_done)  # type: ignore[misc]
            with self._changed:
                unseen = min(self._reported - seen, len(self._events))
                fresh = [self._events[-back] for back in range(unseen, 0, -1)]
                seen = self._reported
            if not fresh:
                break
            yield from fresh
        self.wait()

    def cancel(self) -> None:
        """Stop the work, and wait while it cleans up. A trainer first hands its last steps over to the validators."""
        if threading.current_thread() is self._thread:  # a listener, which would wait for the loop that it blocks
            self._interrupt()
            return
        while not self.is_done:
            self._interrupt()
            with contextlib.suppress(KeyboardInterrupt):  # another Ctrl-C interrupts the cleanup too
                self._until(lambda: self.is_done)
        self._join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()

    async def _run(self, work: Work[T]) -> None:
        # A thread cannot be canceled. In a notebook, it would go on from an approval to a payment after Ctrl-C.
        is_abandoned.set(lambda: self._task is not None and self._task.cancelled())
        current_listener.set(self._report)
        task = asyncio.create_task(work(self._report))
        with self._changed:
            self._task = task
            self._changed.notify_all()
        await asyncio.wait([task])
        self._on_stop()
        with self._changed:
            self._changed.notify_all()

    def _report(self, event: Event) -> None:
        with self._changed:
            self._events.append(event)
            self._reported += 1
            self._changed.notify_all()
        self._listener(event)

    def _interrupt(self) -> None:
        assert self._task is not None
        self._on_stop()
        with contextlib.suppress(RuntimeError):  # the work has just ended, and its loop is closed
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    def _join(self) -> None:
        """Wait for the work's threads. Those of canceled work may be blocked on an endpoint, and are crash-safe."""
        assert self._thread is not None and self._task is not None
        self._thread.join(_THREAD_GRACE_SECONDS if self._task.cancelled() else None)

    def _until(self, condition: Callable[[], bool], timeout: float | None = None) -> None:
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        with self._changed:
            while not condition():
                left = deadline - time.monotonic()
                if left <= 0:
                    raise TimeoutError(f"the work has not ended within {timeout:g} s")
                self._changed.wait(min(left, WAKE_SECONDS))

    @contextlib.contextmanager
    def _canceled_by_interrupt(self) -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            self.cancel()
            raise


@contextlib.contextmanager
def report_if_canceled(report: Listener, event: Event) -> Iterator[None]:
    """Report `event` if the enclosed part of a coroutine is canceled, as by Ctrl-C.

    The event usually says how to resume.
    """
    try:
        yield
    except asyncio.CancelledError:
        report(event)
        raise
