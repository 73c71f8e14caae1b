"""When a failed task is tried again: after a pause that doubles with each failure in a row, up to a limit."""

import math
import time
from dataclasses import dataclass, field
from typing import NamedTuple


class RetryRule(NamedTuple):
    """The first and the longest pause after a failure, and the number of failures in a row that exhausts a task."""

    first_seconds: float
    max_seconds: float
    max_failures: float = math.inf

    def pause(self, failures: int) -> float:
        """Return the seconds to wait after so many `failures` in a row, which are at least one."""
        return min(math.ldexp(self.first_seconds, min(failures - 1, 64)), self.max_seconds)


EVERY_ROUND = RetryRule(first_seconds=0, max_seconds=0)
"""For cheap steps that are repeated at intervals anyway, and that must not fall behind, such as erasing."""


@dataclass
class Retries[K]:
    """Counts the failures of tasks by their keys. A new process counts anew, since a restart often mends the cause."""

    rule: RetryRule
    _failed: dict[K, tuple[int, float]] = field(default_factory=dict, init=False)  # how often, and when to retry

    def failures(self, key: K) -> int:
        """Return how often a task has failed in a row."""
        return self._failed.get(key, (0, 0))[0]

    def is_due(self, key: K) -> bool:
        """Return whether the pause after a task's last failure, if any, has passed."""
        return time.monotonic() >= self._failed.get(key, (0, 0))[1]

    def is_exhausted(self, key: K) -> bool:
        """Return whether nothing should wait for a task any longer. Its owner decides whether it is still tried."""
        return self.failures(key) >= self.rule.max_failures

    def record_failure(self, key: K) -> None:
        """Count a failure, and begin the pause after it."""
        failures = self.failures(key) + 1
        self._failed[key] = failures, time.monotonic() + self.rule.pause(failures)

    def forget(self, key: K) -> None:
        """Forget a task's failures, so that it is due at once, and its next pause is the shortest."""
        self._failed.pop(key, None)
