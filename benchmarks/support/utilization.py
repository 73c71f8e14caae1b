"""The duration that a step would have if every trainer had a core of its own.

In a step, trainer i starts at s_i, uses c_i seconds of thread CPU time, and ends at e_i, which includes waiting for a
core. Its contribution needs u_i seconds on its uplink. With t the earliest start and t' that of the next step:

    duration = max(s_i + c_i + u_i) - t  +  t' - max(e_i + u_i)

The first part replays the computation without contention. The second is the measured time from the arrival of the last
contribution to the next step. u_i is computed from the link. It cancels if the same trainer is last in both parts, and
otherwise restores an upload that was hidden only because another trainer was waiting for a core.
"""

from collections.abc import Sequence
from typing import NamedTuple

from hydra_node.compute.engine.workload import ComputeTiming


class Work(NamedTuple):
    """A committed contribution's computation, and the seconds that its upload takes."""

    timing: ComputeTiming
    upload: float


class StepTime(NamedTuple):
    """The parts of a step's duration, in seconds.

    Attributes:
        compute: The trainers' mean CPU time.
        imbalance: The excess of the longest CPU time over the mean.
        exposed: The rest: communication, encoding, consensus, the optimizer and the journal.
    """

    compute: float
    imbalance: float
    exposed: float


def step_time(step: Sequence[Work], following: Sequence[Work], trainers: int) -> StepTime:
    """Split a step's uncontended duration. Those of the `trainers` without a contribution count as idle."""
    start, next_start = (min(work.timing.started for work in each) for each in (step, following))
    replayed = max(timing.started + timing.cpu + upload for timing, upload in step)
    measured = max(timing.ended + upload for timing, upload in step)
    mean, longest = sum(work.timing.cpu for work in step) / trainers, max(work.timing.cpu for work in step)
    return StepTime(mean, longest - mean, replayed - start + next_start - measured - longest)


def utilization(steps: Sequence[StepTime]) -> float:
    """Return the fraction of the trainers' time that went into committed contributions."""
    return sum(step.compute for step in steps) / sum(map(sum, steps))
