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
import time
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import NamedTuple, Self, TypeVar

import msgspec
import psutil

from hydra_node.errors import HydraError
from hydra_node.system.processes import python_command, spawn
from hydra_node.system.sandbox import wire

POLL_SECONDS = 0.05
MAX_REPLY_BYTES = 256 << 20
MAX_IDLE_CHILDREN = 2
MAX_IDLE_BYTES = 1 << 30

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


class CallLimits(NamedTuple):
    """The wall-clock `seconds` of a call, and the resident `memory` of its process in bytes. Both include imports."""

    seconds: float
    memory: int


class _Child:
    """A running child, and the thread that waits for its pipes."""

    def __init__(self, process: subprocess.Popen[bytes], environment: dict[str, str]) -> None:
        self.process = process
        self.environment = environment
        self._thread = ThreadPoolExecutor(1, "sandbox")

    @classmethod
    def start(cls, environment: dict[str, str]) -> Self:
        command = python_command("-m", "hydra_node.system.sandbox", str(os.getpid()))
        process = spawn(command, environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        return cls(process, environment)

    def memory(self) -> int:
        """Return its resident bytes."""
        try:
            return psutil.Process(self.process.pid).memory_info().rss
        except psutil.NoSuchProcess:
            return 0

    async def ask(self, call: partial[T], limits: CallLimits) -> T | wire.Raised:
        """Return the outcome of a call. After any exception, the child must be killed."""
        deadline = time.monotonic() + limits.seconds
        outcome = asyncio.wrap_future(self._thread.submit(self._exchange, call, limits.seconds))
        try:
            while not outcome.done():
                if time.monotonic() > deadline:
                    raise CouldNotCheckError(f"it took more than {limits.seconds:,.0f} s")
                # Not a limit on allocations: a decoder might report a failed one as a malformed input.
                if self.memory() > limits.memory:
                    raise CouldNotCheckError(f"it took more than {limits.memory / 1e6:,.0f} MB of memory")
                await asyncio.wait([outcome], timeout=POLL_SECONDS)
            return outcome.result()
        finally:
            outcome.cancel()

    def kill(self) -> Future[None]:
        """Kill it. The result completes once its memory is free."""
        self.process.kill()
        reaped = self._thread.submit(self._reap)
        self._thread.shutdown(wait=False)
        return reaped

    def _reap(self) -> None:
        self.process.wait()
        for pipe in filter(None, (self.process.stdin, self.process.stdout)):
            with contextlib.suppress(OSError):  # closing tries to send the rest of a request
                pipe.close()

    def _exchange(self, call: partial[T], seconds: float) -> T | wire.Raised:
        assert self.process.stdin is not None and self.process.stdout is not None
        name = f"{call.func.__module__}:{call.func.__qualname__}"
        bound = inspect.signature(call.func).bind(*call.args, **call.keywords)
        arguments = {parameter: wire.encode(value) for parameter, value in bound.arguments.items()}
        try:
            wire.send(self.process.stdin, wire.Request(name, arguments, seconds))
            reply: wire.Reply = wire.decode(wire.receive(self.process.stdout, MAX_REPLY_BYTES), wire.Reply)
            if isinstance(reply, wire.Returned):
                result: T = wire.decode(reply.value, wire.annotations_of(call.func)["return"])
                return result
        except (EOFError, OSError):
            raise CouldNotCheckError(f"its process ended with status {self.process.wait()}") from None
        except (msgspec.DecodeError, RecursionError) as error:
            raise CouldNotCheckError(f"its process sent a malformed reply ({error})") from error
        if isinstance(reply, wire.Crashed):
            _log.warning("%s failed in its sandbox: %s", name, reply.traceback)
            raise CouldNotCheckError(f"it failed with {reply.name}")  # may be published, so no paths or URLs
        return reply


_idle: list[_Child] = []
"""Children that have never failed. They are used again, because importing the libraries takes seconds."""


class Sandbox:
    """One child at a time, which starts with the first call and is replaced after it was killed.

    Calls take turns, and each finds what earlier ones have cached in the same child. On Linux, the child dies with the
    thread whose event loop started it.
    """

    def __init__(self) -> None:
        self._child: _Child | None = None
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
                outcome = await child.ask(call, limits)
            except BaseException:
                await asyncio.shield(asyncio.wrap_future(child.kill()))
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
            _idle.append(child)
        else:
            child.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def call_once(call: partial[T], limits: CallLimits) -> T:
    """Like `Sandbox.call` for blocking code. No process remains."""
    sandbox = Sandbox()
    with ThreadPoolExecutor(1) as thread:  # the caller's thread may already run an event loop
        try:
            return thread.submit(asyncio.run, sandbox.call(call, limits)).result()
        finally:
            sandbox.close(reuse=False)


def _obtain_child() -> _Child:
    environment = {name: value for name, value in os.environ.items() if _INHERITED.fullmatch(name)}
    # The child must run the same code as this process. An empty entry would be the current directory.
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, sys.path))
    while _idle:
        child = _idle.pop()
        if child.process.poll() is None and child.environment == environment:
            return child
        child.kill()
    return _Child.start(environment)
