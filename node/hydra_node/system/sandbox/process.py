"""Call functions in a child process that is killed when it exceeds its time or memory.

A thread cannot be stopped, and one call into C can hold the GIL for hours. A process can always be killed. On Linux it
is also confined to its `SandboxGrant`, which contains an input that exploits a library.

Example:
    >>> with Sandbox() as sandbox:
    ...     count = await sandbox.call(partial(count_rows, data), CallLimits(seconds=60, memory=2**30))
"""

import asyncio
import contextlib
import errno
import inspect
import logging
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self

import msgspec
import psutil

from hydra_node.errors import HydraError, printable
from hydra_node.system.filesystem import private_directory
from hydra_node.system.processes import KILL, WAKE_SECONDS, spawn
from hydra_node.system.sandbox import card_memory, confinement, wire
from hydra_node.system.sandbox.confinement import EMPTY_GRANT, DeviceAccess, SandboxGrant
from hydra_node.system.sandbox.kernel_cache import copy_kernels
from hydra_node.system.sandbox.scratch import Scratch

POLL_SECONDS = 0.05
STUCK_SECONDS = 1800.0  # without any use of the CPU
MAX_REPLY_BYTES = 256 << 20  # apart from arrays, which are bounded by the limit on memory
MAX_OUTPUT_LINES = 10_000  # the most lines of one child's output that are logged
MAX_LINE_BYTES = 2000
MAX_IDLE_CHILDREN = 8
MAX_IDLE_BYTES = 1 << 30  # of all idle children together
MAX_IDLE_SECONDS = 60.0
_CARD_POLL_SECONDS = 1.0  # the driver takes a lock to answer
_LONGEST_POLL_SECONDS = 1.0  # a longer time between two checks means that the machine has slept
_LAST_WORDS_SECONDS = 1.0  # where a child is not confined, a process that it has started may keep its output open

_log = logging.getLogger(__name__)


class SandboxFailedError(HydraError):
    """A sandbox process crashed, was killed or could not start.

    This machine may be the cause, so the error proves nothing about the input that the sandbox was given.
    """


class LimitExceededError(SandboxFailedError):
    """A sandbox process was killed because a call exceeded its limit on time or on memory."""


class TimeBasis(Enum):
    """How the time of a sandboxed call is counted against its limit."""

    WALL = auto()
    CPU = auto()
    """All threads' time in user mode. It stands still while the machine sleeps, swaps or runs other programs."""
    AWAKE = auto()
    """Wall-clock time, except while the machine sleeps. It covers waiting for a GPU, which takes no CPU time."""


class CallLimits(NamedTuple):
    """The limits beyond which a sandboxed call is killed. Both include the imports of a new process.

    Attributes:
        seconds: The most time that the call may take.
        memory: The most resident memory of the sandbox process, in bytes.
        clock: How `seconds` are counted.
        card_memory: The most bytes that the process may hold on one GPU, where the driver tells. None is no limit.
    """

    seconds: float
    memory: int
    clock: TimeBasis = TimeBasis.WALL
    card_memory: int | None = None


class _Setup(NamedTuple):
    """What cannot change once a child runs. Its right to the grant's folder does not pass to a new one of that name."""

    grant: SandboxGrant
    environment: dict[str, str]
    folder_inode: int | None

    @classmethod
    def of(cls, grant: SandboxGrant) -> Self:
        inode = None
        if grant.folder is not None:
            inode = private_directory(grant.folder).stat().st_ino
        return cls(grant, confinement.inherited_environment(), inode)


class SandboxProcess:
    """One running sandbox process, for blocking code. Create it with `start`, and end it with `kill`.

    Attributes:
        cpu_time: The CPU time that the process had used by the end of its last call.
        awake_seconds: The time that its calls have taken by this process's own clock; see `TimeBasis.AWAKE`.
        threads: One watches the limits of a call, and one answers the child's queries. A caller that must stay
            responsive makes the call in the third.
    """

    def __init__(
        self, process: subprocess.Popen[bytes], setup: _Setup, scratch: Scratch, threads: ThreadPoolExecutor
    ) -> None:
        self.process = process
        self.setup = setup
        self.threads = threads
        self._scratch = scratch
        self._has_kernels = False
        self._is_interrupted = False
        self._logging = threading.Thread(target=self._log_output, name="sandbox-output", daemon=True)
        self.cpu_time = wire.CpuTime()
        self.awake_seconds = 0.0
        self._check_at = self._check_card_at = 0.0
        self._calling = threading.Lock()

    @classmethod
    def start(cls, grant: SandboxGrant, *modules: str) -> Self:
        """Start a process that is confined to `grant`, and imports `modules` before its first call.

        Raises:
            SandboxFailedError: The disk is full, or the system starts no more processes.
        """
        setup = _Setup.of(grant)
        threads = ThreadPoolExecutor(3, "sandbox")
        with _starting():
            scratch = Scratch.create()
            command, environment = confinement.child_command(grant, scratch.folder, modules)
            # Not this process's standard error: a child could read a terminal through it, or erase a log file.
            pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            try:
                # Linux kills the child with the thread that started it, and the caller's may end too soon.
                process = threads.submit(spawn, command, environment, **pipes).result()
            except OSError:
                scratch.delete()
                raise
        if sys.platform == "linux":  # have it killed before any other process if memory runs out
            with contextlib.suppress(OSError):  # some containers forbid that; the limit on memory still applies
                Path(f"/proc/{process.pid}/oom_score_adj").write_text("1000", encoding="ascii")
        child = cls(process, setup, scratch, threads)
        child._logging.start()
        return child

    def memory(self) -> int:
        """Return the resident memory of the process, in bytes."""
        try:
            return psutil.Process(self.process.pid).memory_info().rss
        except psutil.NoSuchProcess, psutil.AccessDenied:  # the latter while it exits
            return 0

    def ask[T](self, call: partial[T], limits: CallLimits) -> T | wire.Raised:
        """Call a function in the sandbox process, and wait for its result or the HydraError that it raised.

        The error is returned as a `wire.Raised`. See `Sandbox.call` for the arguments.

        Raises:
            SandboxFailedError: The process has crashed or exceeded a limit, and must be killed.
        """
        kernels = self.setup.grant.kernels()  # not under the lock, or `kill` would wait for the compiler
        with self._calling:
            if self.process.poll() is not None:
                raise SandboxFailedError(f"its process ended with status {self.process.returncode}")
            if not self._has_kernels:
                with _starting():
                    copy_kernels(kernels, self._scratch.folder)
                self._has_kernels = True
            answered = threading.Event()
            watching = self.threads.submit(self._watch, limits, answered)
            try:
                return self._exchange(call, limits)
            finally:
                answered.set()
                watching.result()  # if it has killed the child, its error says why

    def kill(self) -> None:
        """Kill the sandbox process, wait until it has ended, and delete its scratch folder.

        Any thread may call this, also during a call.
        """
        self.interrupt()
        self.process.wait()
        with self._calling:
            self.threads.shutdown(wait=False)
            for pipe in filter(None, (self.process.stdin, self.process.stdout)):
                with contextlib.suppress(OSError):  # closing tries to send the rest of a request
                    pipe.close()
            self._logging.join(_LAST_WORDS_SECONDS)
            self._scratch.delete()

    def interrupt(self) -> None:
        """Kill the sandbox process and any process that it has started, without waiting or cleaning up."""
        if sys.platform == "linux" and not self._is_interrupted:  # only once, since the group's ID then becomes free
            self._is_interrupted = True
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, KILL)
        self.process.kill()

    def _log_output(self) -> None:
        assert self.process.stderr is not None
        with self.process.stderr as output:
            for number, line in enumerate(iter(partial(output.readline, MAX_LINE_BYTES), b"")):
                if number < MAX_OUTPUT_LINES and line.strip():
                    _log.warning("sandbox: %s", printable(line.decode(errors="replace").rstrip()))

    def _watch(self, limits: CallLimits, answered: threading.Event) -> None:
        started = now = time.monotonic()
        cpu_started: float | None = None
        seconds = stuck_seconds = awake_seconds = 0.0
        # The schedule of checks spans calls, so that short calls neither pay for one each nor escape them all.
        while not answered.wait(max(0.0, self._check_at - time.monotonic())):
            previous, now = now, time.monotonic()
            awake_seconds += min(now - previous, _LONGEST_POLL_SECONDS)
            self._check_at = now + POLL_SECONDS
            if cpu_started is None:  # not what the child has reported, since under Wine the two clocks differ
                cpu_started = self._user_seconds()
            earlier = seconds
            if limits.clock is TimeBasis.CPU:
                seconds = self._user_seconds() - cpu_started
            else:
                seconds = now - started if limits.clock is TimeBasis.WALL else awake_seconds
            # Counted in checks, which a sleeping machine does not make.
            stuck_seconds = stuck_seconds + POLL_SECONDS if seconds == earlier else 0.0
            failure = self._failure(limits, seconds, stuck_seconds)
            if failure is not None:
                self.interrupt()
                raise failure
        self.awake_seconds += awake_seconds + min(time.monotonic() - now, _LONGEST_POLL_SECONDS)

    def _failure(self, limits: CallLimits, seconds: float, stuck_seconds: float) -> SandboxFailedError | None:
        if seconds > limits.seconds:
            unit = "s of CPU time" if limits.clock is TimeBasis.CPU else "s"
            return LimitExceededError(f"it took more than {limits.seconds:,.0f} {unit}")
        # Not a limit on allocations: a decoder might report a failed one as a malformed input.
        if self.memory() > limits.memory:
            return LimitExceededError(f"it took more than {limits.memory / 1e6:,.0f} MB of memory")
        if limits.card_memory is not None and time.monotonic() >= self._check_card_at:
            self._check_card_at = time.monotonic() + _CARD_POLL_SECONDS
            if card_memory.held_by(self.process.pid) > limits.card_memory:
                return LimitExceededError(f"it took more than {limits.card_memory / 1e6:,.0f} MB of the GPU's memory")
        if stuck_seconds > STUCK_SECONDS:
            return SandboxFailedError(f"its process did nothing for {STUCK_SECONDS:,.0f} s")
        return None

    def _user_seconds(self) -> float:
        try:
            return psutil.Process(self.process.pid).cpu_times().user
        except psutil.NoSuchProcess, psutil.AccessDenied:
            return 0.0

    def _exchange[T](self, call: partial[T], limits: CallLimits) -> T | wire.Raised:
        assert self.process.stdin is not None and self.process.stdout is not None
        name = f"{call.func.__module__}:{call.func.__qualname__}"
        bound = inspect.signature(call.func).bind(*call.args, **call.keywords)
        given: wire.Arrays = []
        arguments = {parameter: wire.encode(value, given) for parameter, value in bound.arguments.items()}
        wall_seconds = limits.seconds if limits.clock is TimeBasis.WALL else None
        try:
            wire.send(self.process.stdin, wire.Request(name, arguments, wall_seconds), given)
            reply, returned = self._serve_until_reply(limits)
            self.cpu_time = reply.cpu_time
            outcome = reply.outcome
            if isinstance(outcome, wire.Returned):
                result: T = wire.decode(outcome.value, wire.annotations_of(call.func)["return"], returned)
                return result
        except EOFError, OSError:
            raise SandboxFailedError(f"its process ended with status {self.process.wait()}") from None
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise SandboxFailedError(f"its process sent a malformed reply ({error})") from error
        if isinstance(outcome, wire.Crashed):
            if outcome.traceback.rstrip().rpartition("\n")[2].startswith(f"OSError: [Errno {errno.ENOSPC}]"):
                raise SandboxFailedError("the disk is full") from OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            _log.warning("%s failed in its sandbox: %s", name, outcome.traceback)
            raise SandboxFailedError(f"it failed with {outcome.name}")  # may be published, so no paths or URLs
        return outcome

    def _serve_until_reply(self, limits: CallLimits) -> tuple[wire.Reply, wire.Arrays]:
        assert self.process.stdin is not None and self.process.stdout is not None
        while True:
            data, arrays = wire.receive(self.process.stdout, MAX_REPLY_BYTES, limits.memory)
            message: wire.Reply | wire.Query = wire.decode(data, wire.Reply | wire.Query)
            if isinstance(message, wire.Reply):
                return message, arrays
            wire.send(self.process.stdin, self._answer(message), [])

    def _answer(self, query: wire.Query) -> bytes | wire.Raised:
        serve = self.setup.grant.serve
        if serve is None:
            raise SandboxFailedError("its process asked for something that it was not granted")
        # `kill` waits for this thread, perhaps on the very event loop that the block store needs in order to answer.
        serving = self.threads.submit(serve, query.body)
        while not wait([serving], POLL_SECONDS).done:
            if self.process.poll() is not None:
                raise EOFError
        try:
            return serving.result()
        except HydraError as error:
            return wire.Raised.of(error)


_idle: dict[SandboxProcess, threading.Timer] = {}
"""Children that have never failed. They are used again for the same grant, because imports take seconds."""


class Sandbox:
    """Calls functions in a confined child process, with limits on time and memory, for asyncio code.

    The process starts with the first call, and is replaced if it was killed. Calls run one at a time, and each finds
    what earlier ones have cached in the same process.

    Attributes:
        grant: What the next process that starts may use.
    """

    def __init__(self, grant: SandboxGrant = EMPTY_GRANT) -> None:
        self.grant = grant
        self._child: SandboxProcess | None = None
        self._turn = asyncio.Lock()

    async def call[T](self, call: partial[T], limits: CallLimits) -> T:
        """Run a function in the child and return its result. Canceling a call that has started kills the child.

        Args:
            call: A module's function with its arguments. It must be annotated with types that `wire` can encode.
            limits: When to kill the child.

        Raises:
            SandboxFailedError: The child exceeded a limit, crashed, or raised something other than a HydraError.
            HydraError: The function raised it.
        """
        async with self._turn:
            child = self._child or _obtain_child(self.grant, call)
            self._child = None
            try:
                outcome = await asyncio.wrap_future(child.threads.submit(child.ask, call, limits))
            except BaseException:
                child.interrupt()  # which frees its threads
                await asyncio.shield(asyncio.wrap_future(child.threads.submit(child.kill)))
                raise
            self._child = child
        if isinstance(outcome, wire.Raised):
            raise outcome.error()
        return outcome

    def close(self, *, reuse: bool = True) -> None:
        """Release the sandbox's process, unless a call is running.

        With `reuse`, a process that is not too large is kept for a minute, for another sandbox with the same
        permissions. Otherwise it is killed.
        """
        child = self._child
        self._child = None
        if child is None:
            return
        is_on_cpu = child.setup.grant.device_access is DeviceAccess.CPU  # otherwise it would keep a GPU's memory
        if reuse and is_on_cpu and child.memory() <= MAX_IDLE_BYTES:
            _keep_idle(child)
        else:
            child.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def start_in_advance(grant: SandboxGrant, *modules: str) -> None:
    """Start a sandbox process that imports `modules` now, so that a later call with this `grant` need not wait.

    It does nothing if some sandbox process is already idle.
    """
    if not _idle:
        _keep_idle(SandboxProcess.start(grant, *modules))


def call_once[T](call: partial[T], limits: CallLimits, grant: SandboxGrant = EMPTY_GRANT) -> T:
    """Call a function in a sandbox process, block until it returns its result, and kill the process.

    This is `Sandbox.call` for code without an event loop, with the same arguments and errors.
    """
    child = _obtain_child(grant, call)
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


@contextlib.contextmanager
def _starting() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        remedy = "free up memory and disk space, or set TMPDIR to a writable folder"
        raise SandboxFailedError(f"its process could not start ({error.strerror})", remedy=remedy) from error


def _keep_idle(child: SandboxProcess) -> None:
    """Keep a child for the next caller, but not for long: it may still hold the model of a job that has ended."""

    def expire() -> None:
        if _take_idle(child):
            child.kill()

    timer = _idle[child] = threading.Timer(MAX_IDLE_SECONDS, expire)
    timer.daemon = True
    timer.start()
    memory = 0
    for count, each in enumerate(reversed(list(_idle)), start=1):  # the oldest ones make room
        memory += each.memory()
        if (count > MAX_IDLE_CHILDREN or memory > MAX_IDLE_BYTES) and _take_idle(each):
            each.kill()


def _take_idle(child: SandboxProcess) -> bool:
    """Return whether the caller now owns a child. Of a timer and a caller that race for it, only one does."""
    timer = _idle.pop(child, None)
    if timer is not None:
        timer.cancel()
    return timer is not None


def _obtain_child[T](grant: SandboxGrant, call: partial[T]) -> SandboxProcess:
    setup = _Setup.of(grant)
    for child in reversed(list(_idle)):
        if child.setup != setup or not _take_idle(child):
            continue
        if child.process.poll() is None:
            return child
        child.kill()
    return SandboxProcess.start(grant, call.func.__module__)
