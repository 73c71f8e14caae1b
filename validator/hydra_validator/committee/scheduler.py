"""Share a validator's memory among the sandboxed computations of all jobs, and limit each computation.

Anyone can open jobs, so no job may exhaust what the others need. A *sandbox* is a confined child process, which can be
killed when a stranger's input makes it hang or grow.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import NamedTuple

import psutil
from cachetools import LRUCache

from hydra_node.session.recovery import Cause, transient_cause
from hydra_node.system.memory import MEMORY_SHARE
from hydra_node.system.sandbox.confinement import EMPTY_GRANT, SandboxGrant
from hydra_node.system.sandbox.process import CallLimits, Sandbox, SandboxFailedError

LIBRARY_BYTES = 10**9  # the memory that a sandbox occupies before it reads anything
BASE_BYTES = 3 * 10**9  # the memory that even the smallest work may use
BASE_SECONDS = 300.0  # the time that even the smallest work may take, since the first job compiles the kernels
TURN_SECONDS = 60.0
MIN_PAUSE_SECONDS = 15.0
_REMEMBERED_FAILURES = 10_000


class TimeSliceQueue:
    """A queue that runs one piece of work at a time, but lets the next one start after `seconds` at the latest."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._lock = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Wait for a turn, which lasts until the context is left or its time is up. Work that runs longer is not
        stopped.
        """
        await self._lock.acquire()
        with contextlib.ExitStack() as turn:
            turn.callback(self._lock.release)
            # Without the timer, one stranger's job that never finishes would keep all later ones from starting.
            timer = asyncio.get_running_loop().call_later(self._seconds, turn.close)
            turn.callback(timer.cancel)
            yield


class _Failure(NamedTuple):
    reason: str
    pause: float
    retry_at: float


class SandboxScheduler:
    """Decides when a validator's computations may start, and runs them in sandboxes with limits on time and memory.

    A caller first reserves memory at one of three priorities, and then calls `run`:

    - `paid` is for a job that this validator has accepted, or for a vote.
    - `trial` is for a job that pays nothing yet. Trials take turns, and take no memory while paid work waits for it.
    - `spare` is for work that can be put off. It must give its memory back when any other work waits for it.

    Attributes:
        memory: The bytes that all computations may reserve together.
    """

    def __init__(self) -> None:
        self.memory = int(MEMORY_SHARE * psutil.virtual_memory().total)
        self._reserved = self._paid_waiting = self._trials_waiting = 0
        self._released = asyncio.Event()
        self._trials = TimeSliceQueue(TURN_SECONDS)
        self._failures: LRUCache[str, _Failure] = LRUCache(_REMEMBERED_FAILURES)

    def limits(self, seconds: float, memory: int | None = None) -> CallLimits:
        """Return the time and memory beyond which to kill a sandbox, with allowances for starting up.

        Args:
            seconds: The time that the work itself may take.
            memory: The bytes that the work is estimated to need. Paid work names no estimate and may use all that the
                scheduler has, since killing it would cost honest participants their pay.
        """
        allowed = self.memory + LIBRARY_BYTES
        if memory is not None:
            allowed = min(allowed, BASE_BYTES + 2 * memory)
        return CallLimits(BASE_SECONDS + seconds, allowed)

    async def run[T](
        self, subject: str, call: partial[T], limits: CallLimits, where: Sandbox | SandboxGrant = EMPTY_GRANT
    ) -> T:
        """Call a function in a sandbox, and return its result. Canceling this kills the sandbox's process.

        Args:
            subject: Names the input, such as "the program of job 3". After a failure, calls for the same subject fail
                at once for a pause, which is at least as long as the failed call and doubles each time.
            call: The function and its arguments. See `Sandbox.call`.
            limits: The time and memory beyond which to kill the process.
            where: The sandbox to use, if the call depends on earlier ones. Otherwise, what a temporary sandbox may
                access.

        Raises:
            SandboxFailedError: The process crashed or was killed, now or recently.
            HydraError: The function raised it.
        """
        started = time.monotonic()
        earlier = self._failures.get(subject, _Failure("", 0.0, started))
        # Callers retry every failure, so an input that is built to crash or hang would keep a sandbox busy forever.
        if started < earlier.retry_at:
            raise SandboxFailedError(earlier.reason)
        try:
            if isinstance(where, Sandbox):
                return await where.call(call, limits)
            with Sandbox(where) as temporary:
                return await temporary.call(call, limits)
        except SandboxFailedError as error:
            now = time.monotonic()
            reason = f"could not check {subject}: {error.what}"
            # After a full disk, a pause that kept doubling would last as long again as the outage.
            doubled = 0.0 if transient_cause(error) is Cause.FULL_DISK else 2 * earlier.pause
            pause = max(MIN_PAUSE_SECONDS, now - started, doubled)
            self._failures[subject] = _Failure(reason, pause, now + pause)
            raise SandboxFailedError(reason) from error

    @contextlib.asynccontextmanager
    async def paid(self, memory: int = 0) -> AsyncIterator[None]:
        """Wait until `memory` bytes are free, and reserve them for paid work while the context is active."""
        self._paid_waiting += 1
        try:
            await self._until(lambda: self._fits(memory))
        finally:
            self._paid_waiting -= 1
            self._released.set()
        async with self._reserving(memory):
            yield

    @contextlib.asynccontextmanager
    async def trial(self, memory: int = 0) -> AsyncIterator[None]:
        """Reserve `memory` bytes for trying a job that is not accepted yet.

        Waits for paid work and for earlier trials.
        """

        def may_start() -> bool:
            return self._fits(memory) and not (memory and self._paid_waiting)

        while True:
            self._trials_waiting += 1
            try:
                await self._until(may_start)  # outside the queue, or it would hold up smaller trials
            finally:
                self._trials_waiting -= 1
                self._released.set()
            async with self._trials.take():
                # Paid work may have taken the memory, or begun to wait for it, while this trial was in the queue.
                if may_start():
                    async with self._reserving(memory):
                        yield
                    return

    @property
    def is_memory_wanted(self) -> bool:
        """Whether paid work or a trial is waiting for memory, in which case work of the priority `spare` must end."""
        return bool(self._paid_waiting or self._trials_waiting)

    @contextlib.asynccontextmanager
    async def spare(self, memory: int) -> AsyncIterator[None]:
        """Reserve `memory` bytes for work that can be put off, once no other work is waiting for memory.

        The caller must watch `is_memory_wanted`, and leave the context when that becomes true.
        """
        await self._until(lambda: self._fits(memory) and not self.is_memory_wanted)
        async with self._reserving(memory):
            yield

    @contextlib.asynccontextmanager
    async def _reserving(self, memory: int) -> AsyncIterator[None]:
        self._reserved += memory
        try:
            yield
        finally:
            self._reserved -= memory
            self._released.set()

    def _fits(self, memory: int) -> bool:
        # Work that is estimated above the whole share runs alone instead of waiting forever.
        return not self._reserved or self._reserved + memory <= self.memory

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._released.clear()
            await self._released.wait()
