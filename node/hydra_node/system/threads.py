"""A thread pool whose idle threads end, for a process that runs for months.

The standard pool never ends a thread, so it keeps the size of the largest burst that it has ever seen, with all their
stacks.
"""

import atexit
import threading
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

IDLE_SECONDS = 10.0


class _Call(NamedTuple):
    function: Callable[[], Any]
    future: Future[Any]

    def run(self) -> None:
        if not self.future.set_running_or_notify_cancel():
            return
        try:
            result = self.function()
        except BaseException as error:  # noqa: BLE001  the caller gets it
            self.future.set_exception(error)
        else:
            self.future.set_result(result)


class ShrinkingPool(ThreadPoolExecutor):
    """An executor with up to `max_threads` threads, each of which ends after `IDLE_SECONDS` without work.

    A call must not start a child that uses `end_with_parent`: Linux ends such a child with the thread that started it.
    The base class only satisfies asyncio, which accepts no other kind of default executor.
    """

    def __init__(self, max_threads: int, name: str) -> None:
        super().__init__(max_threads, name)
        self._max_threads = max_threads
        self._name = name
        self._lock = threading.Lock()
        self._calls = deque[_Call]()
        self._running: set[threading.Thread] = set()
        self._sleeping: list[threading.Event] = []
        self._is_closed = False
        _pools.add(self)

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call. Raises RuntimeError after `shutdown`, or if the system starts no more threads."""
        future = Future[T]()
        with self._lock:
            if self._is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if self._sleeping:
                # The last to fall asleep. If the threads took turns, a node's polls would keep all of them alive.
                self._sleeping.pop().set()
            elif len(self._running) < self._max_threads:
                thread = threading.Thread(target=self._work, name=self._name, daemon=True)
                thread.start()
                self._running.add(thread)
            self._calls.append(_Call(partial(function, *args, **kwargs), future))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls, and with `wait`, return once the remaining ones have ended."""
        with self._lock:
            self._is_closed = True
            waiting = list(self._calls)
            threads = list(self._running)
            while self._sleeping:
                self._sleeping.pop().set()
        if cancel_futures:
            for call in waiting:
                call.future.cancel()
        if wait:
            for thread in threads:
                thread.join()

    def _work(self) -> None:
        while call := self._next_call():
            call.run()
            del call  # or a sleeping thread would hold on to its last arguments and result

    def _next_call(self) -> _Call | None:
        """Wait for a call. None means that the current thread has left the pool."""
        has_timed_out = False
        while True:
            woken = threading.Event()
            with self._lock:
                if self._calls:
                    return self._calls.popleft()
                if has_timed_out or self._is_closed:
                    self._running.remove(threading.current_thread())
                    return None
                self._sleeping.append(woken)
            woken.wait(IDLE_SECONDS)
            with self._lock:  # `submit` may have chosen this thread just after the timeout
                has_timed_out = not woken.is_set()
                if has_timed_out:
                    self._sleeping.remove(woken)


_pools = weakref.WeakSet[ShrinkingPool]()


@atexit.register
def _finish_calls() -> None:
    """Wait for running calls, as the standard pool does. The threads are daemons, so that idle ones delay no exit."""
    for pool in list(_pools):
        pool.shutdown()
