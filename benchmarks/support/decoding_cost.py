"""Measure the CPU time that an input costs, and the longest stall that it causes in the event loop.

A stall is the gap between two turns of a task that wakes every few milliseconds. That includes the time for which a
worker thread keeps the interpreter's lock, as a call into C may. On a busy machine, most of a gap can be time in which
the operating system ran other programs. So a gap does not include the time that the loop's thread waited for a core,
and it counts for no more than the CPU time that the whole process used during the gap. A loop that sleeps in a system
call, such as a write to a slow disk, is therefore not seen.
"""

import asyncio
import contextlib
import functools
import gc
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import NamedTuple, Self

TICK_SECONDS = 0.005


@functools.cache
def _open_statistics(thread: int) -> int:
    """Return a descriptor of a thread's scheduler statistics, which stays open.

    Each system call hands the interpreter's lock to a busy worker thread for 5 ms or more. Opening and closing the file
    in every tick would add tens of milliseconds to the stall that is being measured.
    """
    return os.open(f"/proc/self/task/{thread}/schedstat", os.O_RDONLY)


class _Clocks(NamedTuple):
    """Seconds on the wall clock, of the process's CPU time, and that the calling thread has waited for a core."""

    wall: float
    cpu: float
    waited: float

    @classmethod
    def read(cls) -> Self:
        waited_nanoseconds = 0
        with contextlib.suppress(FileNotFoundError):  # only Linux tells
            descriptor = _open_statistics(threading.get_native_id())
            waited_nanoseconds = int(os.pread(descriptor, 100, 0).split()[1])
        return cls(time.perf_counter(), time.process_time(), waited_nanoseconds / 1e9)

    def stall_since(self, earlier: Self) -> float:
        gap = (self.wall - earlier.wall) - (self.waited - earlier.waited)
        return min(gap, self.cpu - earlier.cpu)


class Meter:
    """The cost of the inputs of one case. If the case measures several inputs, each figure is that of the worst."""

    def __init__(self) -> None:
        self._costs: list[float] = []
        self._stalls: list[float] = []
        self.cpu_seconds_per_request: float | None = None

    @property
    def cpu_seconds_per_megabyte(self) -> float:
        return max(self._costs)

    @property
    def longest_stall_seconds(self) -> float:
        return max(self._stalls)

    @contextlib.asynccontextmanager
    async def measure(self, size: int, *, requests: int = 0) -> AsyncIterator[None]:
        """Measure the body of an `async with`, in which the node receives `size` bytes and deals with them.

        Build the input before the block, because all CPU time of the process counts, a sender's too. Send at least
        some hundred kilobytes, by repeating a small input, so that fixed costs do not dominate.

        Pass the number of `requests` if the input consists of tiny ones, whose cost is that of answering them.
        """
        loop = asyncio.get_running_loop()

        # The garbage collector would otherwise walk what the benchmark has imported and built, at a random moment.
        # Objects that the input creates are still collected, and that time counts.
        gc.freeze()
        began = last = _Clocks.read()
        timer: asyncio.TimerHandle

        def tick() -> None:
            nonlocal last, timer
            now = _Clocks.read()
            self._stalls.append(now.stall_since(last))
            last = now
            timer = loop.call_later(TICK_SECONDS, tick)

        timer = loop.call_later(TICK_SECONDS, tick)
        try:
            yield
            timer.cancel()  # or it would go on ticking while the next input is built
            tick()
            self._costs.append((last.cpu - began.cpu) / (size / 1e6))
            if requests:
                self.cpu_seconds_per_request = (last.cpu - began.cpu) / requests
        finally:
            timer.cancel()
            gc.unfreeze()


Case = Callable[[Meter, Path], Coroutine[None, None, None]]
"""A coroutine function that takes a meter and an empty folder, and calls `Meter.measure` at least once.

A case asserts that its input was accepted or refused as intended, so that it cannot pass by missing the decoder.
"""
