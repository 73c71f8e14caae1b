"""The leader's batch planner, which turns the workers' reported timings into their batch sizes for the next step.

Workers can lie about their timings, so `TelemetryCheck` compares each report with the leader's own step time before
`BatchPlanner` passes it to the policy.
"""

import math
import operator
from collections import deque
from collections.abc import Mapping, Sequence

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, WorkerIndexed, lower_median
from hydra_node.batching.estimator import History
from hydra_node.batching.learned import LearnedPolicy
from hydra_node.batching.packing import StepSamples
from hydra_node.batching.policy import BatchPolicy, EqualPolicy, WaterFillPolicy
from hydra_node.batching.telemetry import MAX_SAMPLES, MAX_SECONDS, Telemetry
from hydra_node.batching.water_filling import GlobalBatch
from hydra_node.errors import HydraError

_UNEXPLAINED = 0.25  # of the step time


class TelemetryCheck(WorkerIndexed):
    """Detects workers that understate their compute time, by checking that their timings add up to the step's duration.

    The duration is taken from the timings of the first worker, which is the leader, or from the median of all workers
    if that is shorter.

    Attributes:
        factor: By what factor each worker's true compute time appears to exceed its reported one. It is 1 for a worker
            whose timings add up.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.factor: FloatArray = np.ones(shape)
        self._reported = np.full(shape, np.nan)
        self._compute = np.full(shape, np.nan)

    def check(self, compute: FloatArray, overhead: FloatArray, wait: FloatArray) -> BoolArray:
        """Check the workers' reported timings, and return a mask of those that are newly caught understating them.

        A worker's compute, overhead and wait must add up to the step's duration. The wait is reported one step late, so
        each call checks the previous step.

        Args:
            compute: The seconds that each worker computed in the latest step, or zero if it had no samples.
            overhead: Its seconds in the latest step that do not depend on the batch size.
            wait: The seconds that it spent uploading and waiting for the others in the previous step.
        """
        reported = self._reported + wait
        # Neither a majority that inflates its waits nor a pause of the leader alone may incriminate a worker.
        cycle = np.fmin(reported[0], median(reported))
        missing = cycle - reported
        # A small batch hides little of the step, so a worker that has been caught is measured against its own report.
        unchanged = (self.factor > 1.0) & (missing > self._compute)
        inconsistent = ((missing > _UNEXPLAINED * cycle) | unchanged) & (self._compute > 0)
        flagged: BoolArray = inconsistent & (self.factor == 1.0)
        factor = np.where(inconsistent, 1.0 + missing / np.where(inconsistent, self._compute, 1.0), 1.0)
        # An idle step proves nothing. If it cleared the record, a liar would be believed again after every rest.
        self.factor = np.where(self._compute > 0, factor, self.factor)
        self._compute = compute
        self._reported = compute + overhead
        return flagged


def median(values: FloatArray) -> float:
    """Return the median of the non-NaN values, or NaN if there are none. Of two middle values, take the upper."""
    return float(np.sort(values)[np.count_nonzero(~np.isnan(values)) // 2])


POLICIES: dict[str, type[BatchPolicy]] = {"equal": EqualPolicy, "waterfill": WaterFillPolicy, "rl": LearnedPolicy}

MAX_SPEEDUP = 64.0
MAX_HEAD_START = 0.4  # of the median compute time
_FIELDS = operator.attrgetter("samples", "compute_seconds", "overhead_seconds", "wait_seconds", "send_seconds")
_MIN_SECONDS = 1e-6
_KEPT_PLANS = 4  # since a report may arrive late
_NO_REPORT = Telemetry(0, math.nan, math.nan, math.nan)


class BatchPlanner:
    """Decides how many samples each member of a swarm computes in the next step, from the timings that they report.

    The members may change between steps.

    Args:
        name: The policy: `equal`, `waterfill` or `rl`.

    Raises:
        HydraError: `name` is none of these.
    """

    def __init__(self, name: str) -> None:
        if name not in POLICIES:
            raise HydraError(f"unknown batch policy {name!r}", expected=f"one of {', '.join(POLICIES)}")
        self._policy = POLICIES[name]((0,))
        self._members: tuple[str, ...] = ()
        self._latest: dict[str, Telemetry] = {}
        self._check = TelemetryCheck((0,))
        self._padded_plans = deque[dict[str, int]](maxlen=_KEPT_PLANS)

    def plan(self, batch: GlobalBatch, members: Sequence[str], telemetry: Mapping[str, Telemetry]) -> dict[str, int]:
        """Split the next global batch among the members.

        Args:
            batch: The samples to divide.
            members: Peer IDs of the current members, starting with the leader.
            telemetry: Latest untrusted report by peer ID. A newcomer gets a small batch until it has reported.

        Returns:
            Each member's local batch size. They sum to the global batch.
        """
        self._update(tuple(members), telemetry)
        sizes = self._policy.plan(batch, np.ones(len(members), dtype=bool))
        self._padded_plans.append(dict(zip(members, batch.padded(sizes).tolist(), strict=True)))
        return dict(zip(members, sizes.tolist(), strict=True))

    def assign(self, items: StepSamples, members: Sequence[str], telemetry: Mapping[str, Telemetry]) -> list[str]:
        """Return the peer ID of the member that computes each sample of the next step, for samples that differ in cost.

        The other arguments are as for `plan`, except that a report counts units of work instead of samples.
        """
        self._update(tuple(members), telemetry)
        packing = self._policy.assign(items, np.ones(len(members), dtype=bool))
        self._padded_plans.append(dict(zip(members, packing.loads.tolist(), strict=True)))
        return [members[index] for index in packing.owners]

    def _update(self, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> None:
        """Learn from the reports on the previous step, and then follow any change of membership."""
        self._observe(telemetry)
        if members != self._members:
            known = {member: index for index, member in enumerate(self._members)}
            indices = np.array([known.get(member, -1) for member in members])
            for state in (self._policy, self._check):
                state.reindex(indices)
            self._latest = {member: self._latest[member] for member in members if member in self._latest}
            self._members = members

    def _observe(self, telemetry: Mapping[str, Telemetry]) -> None:
        """Sanitize the reports not seen before and pass them to the policy."""
        new = {
            member: telemetry[member]
            for member in self._members
            # Identity tells a new report from a repeated one. Two steps could well give equal values.
            if member in telemetry and telemetry[member] is not self._latest.get(member)
        }
        if not new:
            return
        self._latest.update(new)
        planned = np.array([self._padded_plans[-1][member] for member in self._members])
        observed = np.array([new.get(member, _NO_REPORT).observed_seconds for member in self._members])
        self._policy.proven.observe(planned, observed)

        reported = np.array([_FIELDS(new.get(member, _NO_REPORT)) for member in self._members], dtype=np.float64)
        # An inflated count would pass every check of the times, and make its sender look as much faster.
        assigned = [max(plan.get(member, 0) for plan in self._padded_plans) for member in self._members]
        reported[:, 0] = np.minimum(reported[:, 0], assigned)
        seconds = reported[:, 1:]
        compute, overhead, wait, send = np.where((seconds >= 0) & (seconds <= MAX_SECONDS), seconds, np.nan).T
        usable = (reported[:, 0] > 0) & (reported[:, 0] <= MAX_SAMPLES) & (compute >= _MIN_SECONDS)
        samples = np.where(usable, reported[:, 0], 0.0).astype(np.int64)
        flagged = self._check.check(np.where(usable, compute, 0.0), overhead, wait)
        self._policy.costs.forget(flagged)  # their estimates rest on false reports
        proven = np.where((planned > 0) & (observed > 0), observed / np.maximum(planned, 1), np.nan)
        compute = _clamp_speed(samples, np.minimum(compute * self._check.factor, MAX_SECONDS), proven)
        # Where communication dominates, a false claim of a fast link would take all samples and barely delay the step.
        head_start = MAX_HEAD_START * np.nan_to_num(median(compute))
        overhead = _clamp_delay(overhead, self._policy.costs.overheads, head_start)
        send = _clamp_delay(np.where(send > 0, send, np.nan), self._policy.costs.sends, head_start)
        self._policy.observe(samples, compute, overhead, send)


# Both clamps use the lower median. With the upper one, half of the swarm could make the other half look slow.


def _clamp_delay(seconds: FloatArray, history: History, head_start: float) -> FloatArray:
    """Raise reported delays to at most `head_start` seconds below the swarm's median."""
    # In a small swarm, this step's median may be one worker's pause, which must not be charged to the others.
    typical = np.fmin(lower_median(seconds), lower_median(history.median()))
    clamped: FloatArray = np.maximum(seconds, typical - head_start)
    return clamped


def _clamp_speed(samples: IntArray, compute: FloatArray, proven: FloatArray) -> FloatArray:
    """Clamp compute times so that no worker is more than `MAX_SPEEDUP` times as fast as the median.

    A GPU among laptops is faster still, as far as the seconds per sample that the leader has `proven` show that.
    """
    per_sample = np.where(samples > 0, compute, np.nan) / np.maximum(samples, 1)
    clamped: FloatArray = np.maximum(compute, samples * np.fmin(lower_median(per_sample) / MAX_SPEEDUP, proven))
    return clamped
