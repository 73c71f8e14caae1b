"""Measure how much a computer's owner is using it, and decide when a trainer should pause.

A trainer runs at low priority, so short bursts of other work need no pause. Under a lasting load, the trainer should
leave its job, because the other trainers would wait for it in every step. But to return, it must load the model and
download the steps that it has missed, which is unpaid and uses the other trainers' bandwidth. So a trainer pauses only
after a lasting load, and resumes only after an even longer quiet time.
"""

import contextlib
import math
import time
from dataclasses import dataclass, field
from typing import NamedTuple

import psutil

from hydra_node.system import priority

BUSY_SECONDS = 15.0  # of load, after which a trainer leaves
QUIET_SECONDS = 60.0  # without load, after which it returns
LOW_MEMORY_SHARE = 0.05
LOW_MEMORY_PAUSE_SECONDS = 600.0  # long, because the pause itself frees memory, which returning takes again


class LoadSample(NamedTuple):
    """One measurement of how much a computer's owner is using it.

    Attributes:
        seconds: The time that the measurement covers.
        processor: The fraction of the processor that programs other than Hydra and those of low priority have used.
        free_memory: The fraction of the memory that is available.
    """

    seconds: float
    processor: float
    free_memory: float


@dataclass
class LastingLoad:
    """Tells a lasting load from a burst: it `is_busy` after `busy_seconds` of load, and until a quiet minute ends."""

    busy_seconds: float
    is_busy: bool = False
    _contrary_seconds: float = 0.0  # by which the evidence against `is_busy` outweighs that for it

    def observe(self, *, is_over: bool, seconds: float) -> None:
        """Take in whether the load was over its limit in the last `seconds`."""
        # Counting down, instead of starting over, keeps a lull in a game or a blip at night from deciding anything.
        if is_over == self.is_busy:
            self._contrary_seconds = max(0.0, self._contrary_seconds - seconds)
        else:
            self._contrary_seconds += seconds
        if self._contrary_seconds >= (QUIET_SECONDS if self.is_busy else self.busy_seconds):
            self.is_busy = not self.is_busy
            self._contrary_seconds = 0.0


@dataclass
class OwnerDemand:
    """Decides from successive load measurements whether a trainer should pause because its owner needs the computer.

    It pauses after 15 seconds of load and resumes after a quiet minute. A shortage of memory pauses it for ten minutes.
    """

    _processor: LastingLoad = field(default_factory=lambda: LastingLoad(BUSY_SECONDS))
    _since_low_memory: float = math.inf

    def observe(self, load: LoadSample, busy_limit: float) -> str:
        """Take in the latest measurement, and return why the trainer should pause, or "" if it may work.

        `busy_limit` is the fraction of the processor above which the computer counts as busy.
        """
        self._processor.observe(is_over=load.processor > busy_limit, seconds=load.seconds)
        self._since_low_memory += load.seconds
        if load.free_memory < LOW_MEMORY_SHARE:
            self._since_low_memory = 0.0

        if self._since_low_memory < LOW_MEMORY_PAUSE_SECONDS:
            return "the computer is short of memory"
        if self._processor.is_busy:
            return f"other programs are using over {busy_limit:.0%} of the processor (the setting busy_limit)"
        return ""


class _Reading(NamedTuple):
    """The CPU seconds that were used up to the monotonic time `at`: in all, while niced, and by background process."""

    at: float
    total: float
    niced: float
    background: dict[psutil.Process, float]


@dataclass
class LoadMeter:
    """Measures the use of the processor by everything but Hydra and other programs of low priority.

    It subtracts the CPU time of Hydra and of those programs from the system's total. Adding up all other processes
    instead would miss the ones that start and end between two measurements, such as a compiler's.
    """

    _previous: _Reading | None = None
    _is_hydra: dict[psutil.Process, bool] = field(default_factory=dict)

    def measure(self) -> LoadSample:
        """Return the owner's use of the processor since the last call, and the free memory.

        The first call covers no time.
        """
        memory = psutil.virtual_memory()
        free_memory = memory.available / memory.total
        now = self._read()
        before = self._previous or now
        self._previous = now
        seconds = now.at - before.at
        if not seconds:
            return LoadSample(0.0, 0.0, free_memory)

        background = sum(used - before.background.get(process, 0.0) for process, used in now.background.items())
        # Where the system counts niced time, that also covers the processes that have ended since.
        background = max(background, now.niced - before.niced)
        foreground = max(0.0, now.total - before.total - background)
        return LoadSample(seconds, foreground / seconds / (psutil.cpu_count() or 1), free_memory)

    def _read(self) -> _Reading:
        background = {}
        known, self._is_hydra = self._is_hydra, {}
        for process in psutil.process_iter():
            if process.pid == 0:  # Windows books idle time to it
                continue
            with contextlib.suppress(psutil.Error, OSError):  # it has ended, or is not ours to inspect
                self._is_hydra[process] = known[process] if process in known else priority.runs_hydra(process)
                if self._is_hydra[process] or priority.is_low(process):
                    used = process.cpu_times()
                    background[process] = used.user + used.system
        times = psutil.cpu_times()
        niced = getattr(times, "nice", 0.0)
        return _Reading(time.monotonic(), times.user + times.system + niced, niced, background)
