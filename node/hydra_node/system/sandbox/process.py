"""Call functions in a child process that is killed when it exceeds its time or memory.

A thread cannot be stopped, and one call into C can hold the GIL for hours. A process can always be killed. It contains
hangs, crashes and exhausted memory; it runs as the same user, so it does not contain an exploit.

Example:
    >>> with Sandbox() as sandbox:
    ...     count = await sandbox.call(partial(count_rows, data), CallLimits(seconds=60, memory=2**30))
"""

import asyncio
import contextlib
import inspect
import logging
import os
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from enum import Enum, auto
from functools import partial
from typing import NamedTuple, Self, TypeVar

import msgspec
import psutil

from hydra_node.errors import HydraError
from hydra_node.system.processes import WAKE_SECONDS, python_command, spawn
from hydra_node.system.sandbox import wire

POLL_SECONDS = 0.05
STUCK_SECONDS = 1800.0  # without any use of the CPU
MAX_REPLY_BYTES = 256 << 20  # apart from arrays, which are bounded by the limit on memory
MAX_IDLE_CHILDREN = 2
MAX_IDLE_BYTES = 1 << 30
MAX_IDLE_SECONDS = 60.0

# An allowlist, because passwords and API keys can be in any other variable.
_INHERITED = re.compile(
    r"PATH|HOME|USER(NAME|PROFILE)?|SYSTEMROOT|(LOCAL)?APPDATA|TMPDIR|TE?MP|LANG|XDG_CACHE_HOME|HYDRA_TRUSTED_MODELS"
    r"|(PYTHON|PYTORCH|TORCH).*|(LC|LD|DYLD|OMP|KMP|MKL|OPENBLAS|NPY|NUMBA|ATEN|RAY|RAYON|TOKENIZERS)_.*"
    r"|PROCESSOR_.*"
    r"|(OCL|PYOPENCL|POCL|RUSTICL|CUDA|HIP|HSA|ROCR)_.*"  # they decide which device "opencl:0" is
)

T = TypeVar("T")
_log = logging.getLogger(__name__)


class CouldNotCheckError(HydraError):
    """A sandbox crashed or was killed. This machine may be the cause, so it proves nothing about the input."""


class LimitExceededError(CouldNotCheckError):
    """A sandbox was killed because of its time or its memory."""


class Clock(Enum):
    """What a limit on time counts."""

    WALL = auto()
    CPU = auto()
    """All threads' time in user mode. It stands still while the machine sleeps, swaps or runs other programs."""


class CallLimits(NamedTuple):
    """The `seconds` of a call on a `clock`, and the resident `memory` of its process in bytes. Both include imports."""

    seconds: float
    memory: int
    clock: Clock = Clock.WALL


class Child:
    """One running sandbox process, for blocking code. Create it with `start`, and end it with `kill`.

    Attributes:
        cpu_time: What it had used by the end of its last call.
        threads: One watches the limits of a call. A caller that must stay responsive makes the call in the other.
    """

    def __init__(
        self, process: subprocess.Popen[bytes], environment: dict[str, str], threads: ThreadPoolExecutor
    ) -> None:
        self.process = process
        self.environment = environment
        self.threads = threads
        self.cpu_time = wire.CpuTime()
        self._check_at = 0.0
        self._calling = threading.Lock()

    @classmethod
    def start(cls, *modules: str) -> Self:
        """Start a process whose environment holds no secrets. It imports `modules` before its first call."""
        command = python_command("-m", "hydra_node.system.sandbox", str(os.getpid()), *modules)
        environment = _environment()
        threads = ThreadPoolExecutor(2, "sandbox")
        # Linux kills the child with the thread that started it, and the caller's may end too soon.
        started = threads.submit(spawn, command, environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        return cls(started.result(), environment, threads)

    def memory(self) -> int:
        """Return its resident bytes."""
        try:
            return psutil.Process(self.process.pid).memory_info().rss
        except (psutil.NoSuchProcess, psutil.AccessDenied):  # the latter while it exits
            return 0

    def ask(self, call: partial[T], limits: CallLimits) -> T | wire.Raised:
        """Return the result of a call, or the HydraError that it raised. See `Sandbox.call` for the arguments.

        Raises:
            CouldNotCheckError: The child has failed, and must be killed.
        """
        with self._calling:
            if self.process.poll() is not None:
                raise CouldNotCheckError(f"its process ended with status {self.process.returncode}")
            answered = threading.Event()
            watching = self.threads.submit(self._watch, limits, answered)
            try:
                return self._exchange(call, limits)
            finally:
                answered.set()
                watching.result()  # if it has killed the child, its error says why

    def kill(self) -> None:
        """Kill it, and wait until its memory is free. Any thread may do so, also during a call."""
        self.process.kill()
        self.process.wait()
        with self._calling:
            self.threads.shutdown(wait=False)
            for pipe in filter(None, (self.process.stdin, self.process.stdout)):
                with contextlib.suppress(OSError):  # closing tries to send the rest of a request
                    pipe.close()

    def _watch(self, limits: CallLimits, answered: threading.Event) -> None:
        started = time.monotonic()
        cpu_started: float | None = None
        seconds = stuck_seconds = 0.0
        # The schedule of checks spans calls, so that short calls neither pay for one each nor escape them all.
        while not answered.wait(max(0.0, self._check_at - time.monotonic())):
            now = time.monotonic()
            self._check_at = now + POLL_SECONDS
            if cpu_started is None:  # not what the child has reported, since under Wine the two clocks differ
                cpu_started = self._user_seconds()
            earlier = seconds
            seconds = now - started if limits.clock is Clock.WALL else self._user_seconds() - cpu_started
            # Counted in checks, which a sleeping machine does not make.
            stuck_seconds = stuck_seconds + POLL_SECONDS if seconds == earlier else 0.0
            failure = self._failure(limits, seconds, stuck_seconds)
            if failure is not None:
                self.process.kill()
                raise failure

    def _failure(self, limits: CallLimits, seconds: float, stuck_seconds: float) -> CouldNotCheckError | None:
        if seconds > limits.seconds:
            unit = "s" if limits.clock is Clock.WALL else "s of CPU time"
            return LimitExceededError(f"it took more than {limits.seconds:,.0f} {unit}")
        # Not a limit on allocations: a decoder might report a failed one as a malformed input.
        if self.memory() > limits.memory:
            return LimitExceededError(f"it took more than {limits.memory / 1e6:,.0f} MB of memory")
        if stuck_seconds > STUCK_SECONDS:
            return CouldNotCheckError(f"its process did nothing for {STUCK_SECONDS:,.0f} s")
        return None

    def _user_seconds(self) -> float:
        try:
            return psutil.Process(self.process.pid).cpu_times().user
        except (psutil.NoSuchProcess, psutil.AccessDenied):
            return 0.0

    def _exchange(self, call: partial[T], limits: CallLimits) -> T | wire.Raised:
        assert self.process.stdin is not None and self.process.stdout is not None
        name = f"{call.func.__module__}:{call.func.__qualname__}"
        bound = inspect.signature(call.func).bind(*call.args, **call.keywords)
        given: wire.Arrays = []
        arguments = {parameter: wire.encode(value, given) for parameter, value in bound.arguments.items()}
        wall_seconds = limits.seconds if limits.clock is Clock.WALL else None
        try:
            wire.send(self.process.stdin, wire.Request(name, arguments, wall_seconds), given)
            message, returned = wire.receive(self.process.stdout, MAX_REPLY_BYTES, limits.memory)
            reply: wire.Reply = wire.decode(message, wire.Reply)
            self.cpu_time = reply.cpu_time
            outcome = reply.outcome
            if isinstance(outcome, wire.Returned):
                result: T = wire.decode(outcome.value, wire.annotations_of(call.func)["return"], returned)
                return result
        except (EOFError, OSError):
            raise CouldNotCheckError(f"its process ended with status {self.process.wait()}") from None
        except (msgspec.DecodeError, RecursionError) as error:
            raise CouldNotCheckError(f"its process sent a malformed reply ({error})") from error
        if isinstance(outcome, wire.Crashed):
            _log.warning("%s failed in its sandbox: %s", name, outcome.traceback)
            raise CouldNotCheckError(f"it failed with {outcome.name}")  # may be published, so no paths or URLs
        return outcome


_idle: dict[Child, threading.Timer] = {}
"""Children that have never failed. They are used again, because importing the libraries takes seconds."""


class Sandbox:
    """One child at a time, which starts with the first call and is replaced after it was killed.

    Calls take turns, and each finds what earlier ones have cached in the same child.
    """

    def __init__(self) -> None:
        self._child: Child | None = None
        self._turn = asyncio.Lock()

    async def call(self, call: partial[T], limits: CallLimits) -> T:
        """Run a function in the child and return its result. Canceling a call that has started kills the child.

        Args:
            call: A module's function with its arguments. It must be annotated with types that `wire` can encode.
            limits: When to kill the child.

        Raises:
            CouldNotCheckError: The child exceeded a limit, crashed, or raised something other than a HydraError.
            HydraError: The function raised it.
        """
        async with self._turn:
            child = self._child or _obtain_child()
            self._child = None
            try:
                outcome = await asyncio.wrap_future(child.threads.submit(child.ask, call, limits))
            except BaseException:
                child.process.kill()  # which frees its threads
                await asyncio.shield(asyncio.wrap_future(child.threads.submit(child.kill)))
                raise
            self._child = child
        if isinstance(outcome, wire.Raised):
            raise outcome.error()
        return outcome

    def close(self, *, reuse: bool = True) -> None:
        """Give up the child, unless a call is running. With `reuse`, a small one is kept for another sandbox."""
        child = self._child
        self._child = None
        if child is None:
            return
        if reuse and len(_idle) < MAX_IDLE_CHILDREN and child.memory() <= MAX_IDLE_BYTES:
            _keep_idle(child)
        else:
            child.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def start_in_advance(*modules: str) -> None:
    """Have a child import `modules` while the caller fetches its input. Does nothing if a child is already idle."""
    if not _idle:
        _keep_idle(Child.start(*modules))


def call_once(call: partial[T], limits: CallLimits) -> T:
    """Like `Sandbox.call` for blocking code. No process remains."""
    child = _obtain_child()
    try:
        asking = child.threads.submit(child.ask, call, limits)
        while not asking.done():
            wait([asking], WAKE_SECONDS)  # on Windows, Ctrl-C interrupts neither a read nor a wait
        outcome = asking.result()
    finally:
        child.kill()
    if isinstance(outcome, wire.Raised):
        raise outcome.error()
    return outcome


def _environment() -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if _INHERITED.fullmatch(name)}
    # The child must run the same code as this process. An empty entry would be the current directory.
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, sys.path))
    return environment


def _keep_idle(child: Child) -> None:
    """Keep a child for the next caller, but not for long: it may still hold the model of a job that has ended."""

    def expire() -> None:
        if _take_idle(child):
            child.kill()

    timer = _idle[child] = threading.Timer(MAX_IDLE_SECONDS, expire)
    timer.daemon = True
    timer.start()


def _take_idle(child: Child) -> bool:
    """Return whether the caller now owns a child. Of a timer and a caller that race for it, only one does."""
    timer = _idle.pop(child, None)
    if timer is not None:
        timer.cancel()
    return timer is not None


def _obtain_child() -> Child:
    for child in reversed(list(_idle)):
        if not _take_idle(child):
            continue
        if child.process.poll() is None and child.environment == _environment():
            return child
        child.kill()
    return Child.start()
