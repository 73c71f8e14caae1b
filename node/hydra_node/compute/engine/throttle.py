"""Enforce a volunteer's CPU limit, by pausing a computation so that each thread uses only a fraction of its core."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

MIN_PAUSE_SECONDS = 0.02  # since work resumes with cold caches
MAX_CREDIT_SECONDS = 1.0  # so that a computation which was held up does not catch up at full speed


@dataclass
class Throttle:
    """Computes the pauses that keep a computation within a CPU limit. Create it with `start`.

    It compares the CPU time that the computation has used with the time that has passed. Any time in which the
    computation did not run thus counts as a pause, whether other programs had the CPU or another throttle made it
    sleep.

    Attributes:
        limit: The fraction of the time to compute, in (0, 1].
        cpu_clock: Returns the computation's CPU seconds per thread.
        counted: The last reading of `cpu_clock`.
        resume_at: The `time.perf_counter` until which the computation must pause to make up for its CPU time so far.
    """

    limit: float
    cpu_clock: Callable[[], float]
    counted: float
    resume_at: float

    @classmethod
    def start(cls, limit: float, cpu_clock: Callable[[], float]) -> Self:
        """Return a throttle for a computation that begins now, and that may use the CPU for `limit` of the time.

        `cpu_clock` returns the CPU seconds that the computation has used per thread.
        """
        return cls(limit, cpu_clock, cpu_clock(), time.perf_counter())

    def pause_seconds(self, *, is_last: bool = False) -> float:
        """Return the seconds that the computation must now sleep to stay within its CPU limit.

        A very short pause is postponed and returned as zero, unless `is_last` says that the computation has just
        finished.
        """
        if self.limit == 1:
            return 0.0
        now = time.perf_counter()
        busy = self.cpu_clock() - self.counted
        self.counted += busy
        self.resume_at = max(self.resume_at + busy / self.limit, now - MAX_CREDIT_SECONDS)
        due = max(0.0, self.resume_at - now)
        return due if is_last or due >= MIN_PAUSE_SECONDS else 0.0
