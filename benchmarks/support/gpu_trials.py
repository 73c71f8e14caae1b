"""Time many contenders on one device, in little more time than the slowest of them needs to get ready.

Imports, tracing and compiling take far longer than the timed steps, so each trial has a process, and all prepare at
once. A trial takes its first step when the device has room for it. For its timed steps, all other trials are
suspended: a model that is bound by its launches would be slowed by a busy CPU, and not only by a busy GPU.
"""

import contextlib
import enum
import math
import multiprocessing
import time
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection, wait
from typing import Any, NamedTuple

import psutil

from benchmarks.support.gpu_cases import MICRO_BATCHES, Case

_USABLE_SHARE = 0.9  # of the device's memory
_MIN_PATIENCE = 60.0  # seconds for the timed steps, in addition to a multiple of the first step's time


@dataclass(frozen=True)
class Trial:
    """One contender on one case. A trial that is `alone` shares the device's memory with no other."""

    case: Case
    contender: str
    device: str
    repeats: int = 3
    whole_graph: bool = False
    alone: bool = False

    @property
    def rough_bytes(self) -> float:
        """The device's memory that is set aside for it. Hydra keeps activations in float32."""
        return math.inf if self.alone else self.case.rough_bytes * (2 if self.contender == "hydra" else 1)


class Timing(NamedTuple):
    """A trial's result: the `seconds` of a micro-batch in each timed step, and the whole first step's time."""

    seconds: list[float]
    first_step_seconds: float
    peak_bytes: int
    loss: float


class Failure(NamedTuple):
    """Why a trial has no result: one line, and the traceback if there is one."""

    reason: str
    details: str = ""


class _Phase(enum.Enum):
    PREPARING = enum.auto()
    PREPARED = enum.auto()
    ON_DEVICE = enum.auto()


def fits(needed: float, held: Sequence[float], memory_bytes: int) -> bool:
    """Return whether a trial may take the device beside those that hold it. One trial may always try."""
    return not held or needed + sum(held) <= _USABLE_SHARE * memory_bytes


def run(trials: Sequence[Trial], memory_bytes: int, processes: int) -> Iterator[tuple[Trial, Timing | Failure]]:
    """Run the trials in at most so many `processes` at a time, and yield each outcome as soon as it is known.

    `memory_bytes` is the device's memory. A trial that runs out of it beside others is repeated alone.
    """
    pending = list(trials)
    workers: list[_Worker] = []
    try:
        while pending or workers:
            while pending and len(workers) < processes:
                workers.append(_Worker(pending.pop(0)))
            _admit(workers, memory_bytes)
            ready = wait([each.connection for each in workers])
            worker = next(each for each in workers if each.connection in ready)
            outcome = worker.advance([each for each in workers if each is not worker])
            if outcome is None:
                continue
            worker.kill()
            workers.remove(worker)
            if isinstance(outcome, Failure) and worker.has_shared and "memory" in outcome.reason.lower():
                pending.append(replace(worker.trial, alone=True))
            else:
                yield worker.trial, outcome
    finally:
        for worker in workers:
            worker.kill()


def _admit(workers: Sequence[_Worker], memory_bytes: int) -> None:
    holders = [each for each in workers if each.phase is _Phase.ON_DEVICE]
    for worker in workers:
        held = [each.trial.rough_bytes for each in holders]
        if worker.phase is _Phase.PREPARED and fits(worker.trial.rough_bytes, held, memory_bytes):
            worker.phase = _Phase.ON_DEVICE
            worker.proceed()
            holders.append(worker)
    for holder in holders:
        holder.has_shared |= len(holders) > 1


class _Worker:
    """The parent's side of a trial's process, which runs `_work`."""

    def __init__(self, trial: Trial) -> None:
        context = multiprocessing.get_context("spawn")
        self.trial = trial
        self.phase = _Phase.PREPARING
        self.has_shared = False
        self.pauses: list[tuple[float, float]] = []
        self.connection, theirs = context.Pipe()
        self._process = context.Process(target=_work, args=(trial, theirs))
        self._process.start()
        theirs.close()

    def proceed(self) -> None:
        with contextlib.suppress(BrokenPipeError):  # `_receive` reports that the process has ended
            self.connection.send(None)

    def advance(self, others: Sequence[_Worker]) -> Timing | Failure | None:
        """Handle the next message, and return the outcome if the trial is over."""
        message = self._receive()
        if isinstance(message, Failure):
            return message
        if self.phase is _Phase.PREPARING:
            self.phase = _Phase.PREPARED
            return None
        start, end = message
        paused = sum(max(0.0, min(end, until) - max(start, since)) for since, until in self.pauses)
        patience = _MIN_PATIENCE + 4 * (1 + self.trial.repeats) * (end - start)
        with _suspended(others):
            self.proceed()
            message = self._receive() if self.connection.poll(patience) else Failure(f"hung for {patience:.0f} s")
        if isinstance(message, Failure):
            return message
        seconds, peak_bytes, loss = message
        return Timing(seconds, end - start - paused, peak_bytes, loss)

    def _receive(self) -> Any:
        try:
            return self.connection.recv()
        except EOFError, ConnectionError:
            self._process.join()
            return Failure(f"its process ended with the status {self._process.exitcode}")

    def signal(self, action: str) -> None:
        """Call a method of `psutil.Process` on the process, and on the compilers that it has started."""
        family = []
        with contextlib.suppress(psutil.NoSuchProcess):
            process = psutil.Process(self._process.pid)
            family = [process, *process.children(recursive=True)]
        for member in family:
            with contextlib.suppress(psutil.NoSuchProcess):
                getattr(member, action)()

    def kill(self) -> None:
        if self._process.is_alive():
            self.signal("kill")
        self._process.join()
        self.connection.close()


@contextlib.contextmanager
def _suspended(workers: Sequence[_Worker]) -> Iterator[None]:
    since = time.monotonic()
    try:
        for worker in workers:
            worker.signal("suspend")
        yield
    finally:
        for worker in workers:
            worker.signal("resume")
            worker.pauses.append((since, time.monotonic()))


def _work(trial: Trial, parent: Connection) -> None:
    """Prepare, take the first step and take the timed steps, with the parent's permission between them."""
    try:
        from benchmarks.support import gpu_contenders

        contender = gpu_contenders.create(trial.contender, trial.case, trial.device, whole_graph=trial.whole_graph)

        def step() -> tuple[float, float]:
            start = time.perf_counter()
            contender.step()
            seconds = time.perf_counter() - start
            loss, largest = contender.take_result()
            assert math.isfinite(loss), f"the loss is {loss}"
            assert 0 < largest < math.inf, f"the largest element of the gradient is {largest}"
            return seconds, loss

        parent.send(None)
        parent.recv()
        contender.load()
        start = time.monotonic()  # all processes share this clock
        parent.send((start, start + step()[0]))
        parent.recv()
        step()  # lets the others' queued work drain, and the device's clock rise
        seconds, losses = zip(*(step() for _ in range(trial.repeats)), strict=True)
        parent.send(([each / MICRO_BATCHES for each in seconds], contender.peak_bytes(), losses[-1]))
    except Exception as error:  # noqa: BLE001  the parent reports it, and goes on with the other trials
        first_line = str(error).strip().partition("\n")[0]
        parent.send(Failure(f"{type(error).__name__}: {first_line}", traceback.format_exc()))
