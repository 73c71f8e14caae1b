"""The wall-clock and processor time of a job on a `Cluster`, taken from its participants' events."""

import contextlib
import time

import psutil

from examples.demo.cluster import SPONSOR
from hydra_node.system.supervisor import Event


class Stopwatch:
    """Times one job from `job create` to the later of its pay and its export. Pass it every event of the cluster."""

    def __init__(self) -> None:
        self._created_at = self._ended_at = 0.0
        self._cpu_at_creation = self._cpu_at_end = 0.0
        self._steps_at: list[float] = []

    def observe(self, name: str, event: Event) -> None:
        now = time.monotonic()
        kind = event.get("event")
        if kind == "staked" and name.startswith("validator"):  # `job create` starts after the last of these
            self._created_at, self._cpu_at_creation = now, cpu_seconds()
        elif kind == "step":
            self._steps_at.append(now)
        elif kind == "claimed" or (kind == "model" and name == SPONSOR):
            self._ended_at, self._cpu_at_end = now, cpu_seconds()

    def figures(self) -> dict[str, float]:
        """Return the durations in seconds, once the model has been exported."""
        return {
            "seconds": self._ended_at - self._created_at,
            "cpu_seconds": self._cpu_at_end - self._cpu_at_creation,
            "seconds_to_first_step": self._steps_at[0] - self._created_at,
            "seconds_after_last_step": self._ended_at - self._steps_at[-1],
        }


def cpu_seconds() -> float:
    """Return the processor time of this process and all of its descendants, including those that have exited."""
    total = 0.0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total
