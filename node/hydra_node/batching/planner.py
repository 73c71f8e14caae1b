"""The leader's batch planner: turns worker telemetry into local batch sizes for the next step.

With micro-batches of 8, a split of 17 and 15 samples takes half as long again as one of 16 and 16.
"""

import math
import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, WorkerIndexed
from hydra_node.batching.policy import BatchPolicy, Equal, WaterFill
from hydra_node.batching.residual import Residual
from hydra_node.batching.telemetry import MAX_SAMPLES, MAX_SECONDS, Telemetry
from hydra_node.errors import HydraError

# Consistency checks on the timings that workers report.


_UNEXPLAINED = 0.25  # of the step time
_MIN_CAP = 1.1
_CAP_GROWTH = 1.05


class TelemetryCheck(WorkerIndexed):
    """Checks reports against the step time of the first worker, which is the leader and trusts its own clock.

    Attributes:
        factor: Each worker's inferred over its reported compute time in the previous step.
        cap: The largest local batch that the reports justify, in equal shares.
        largest: The largest local batch of the latest plan, in equal shares. The planner sets it.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.factor: FloatArray = np.ones(shape)
        self.cap = math.inf
        self.largest = 1.0
        self._reported = np.full(shape, np.nan)
        self._compute = np.full(shape, np.nan)
        self._communication = math.inf
        self._late = False

    def check(self, compute: FloatArray, overhead: FloatArray, wait: FloatArray, send: FloatArray) -> BoolArray:
        """Return a mask of the workers newly caught misreporting: compute + overhead + wait must be the step time.

        `wait` and `send` refer to the previous step, and `wait` includes `send`. An idle worker's `compute` is zero.
        """
        reported = self._reported + wait
        self._update_cap(float(reported[0]), float(np.fmax.reduce(self._reported + np.nan_to_num(send))))
        # Neither a majority that inflates its waits nor a pause of the leader alone may incriminate a worker.
        cycle = np.fmin(reported[0], median(reported))
        missing = cycle - reported
        # A small batch hides little of the step, so a worker that has been caught is measured against its own report.
        unchanged = (self.factor > 1.0) & (missing > self._compute)
        inconsistent = ((missing > _UNEXPLAINED * cycle) | unchanged) & (self._compute > 0)
        flagged: BoolArray = inconsistent & (self.factor == 1.0)
        self.factor = np.where(inconsistent, 1.0 + missing / np.where(inconsistent, self._compute, 1.0), 1.0)
        self._compute = compute
        self._reported = compute + overhead
        return flagged

    def _update_cap(self, cycle: float, slowest: float) -> None:
        """Lower the cap if two steps in a row took much longer than the slowest report and communication explain.

        A worker that also falsifies its wait cannot be identified, but it gains only by holding a large batch.
        """
        if math.isnan(cycle):
            return
        self._communication = min(self._communication, max(cycle - slowest, 0.0))
        explained = slowest + self._communication
        late = cycle - explained > _UNEXPLAINED * cycle
        if late and self._late:
            self.cap = max(_MIN_CAP, self.largest * explained / cycle)
            # The network may have become slower instead, so measure it again.
            self._communication = math.inf
        else:
            self.cap *= _CAP_GROWTH
        self._late = late


def median(values: FloatArray) -> float:
    """Return the upper median of the non-NaN values, or NaN if there are none."""
    return float(np.sort(values)[np.count_nonzero(~np.isnan(values)) // 2])


# The leader's batch planner: turns worker telemetry into local batch sizes for the next step.


POLICIES: dict[str, Callable[[tuple[int, ...]], BatchPolicy]] = {"equal": Equal, "waterfill": WaterFill, "rl": Residual}

MAX_SPEEDUP = 64.0
MAX_HEAD_START = 0.4  # of the median compute time
_FIELDS = operator.attrgetter("samples", "compute_seconds", "overhead_seconds", "wait_seconds", "send_seconds")
_FIRST_SHARE = 0.125  # of an equal share, for a newcomer: the whole swarm would wait if it turned out to be slow
_MIN_SECONDS = 1e-6
_NO_REPORT = Telemetry(0, math.nan, math.nan, math.nan)


@dataclass(frozen=True, slots=True)
class BatchPlan:
    """Each member's local batch size and predicted duration in seconds for the next step."""

    sizes: dict[str, int]
    seconds: dict[str, float]


class BatchPlanner:
    """A planner of local batch sizes for one swarm with changing membership.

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

    def plan(self, total: int, members: Sequence[str], telemetry: Mapping[str, Telemetry]) -> BatchPlan:
        """Split the next global batch among the members.

        Args:
            total: Global batch size, in samples.
            members: Peer IDs of the current members, starting with the leader.
            telemetry: Latest untrusted report by peer ID. A newcomer gets a small batch until it has reported.

        Returns:
            Local batch sizes that sum to `total`, and their predicted durations.
        """
        self._observe(telemetry)
        members = tuple(members)
        if members != self._members:
            known = {member: index for index, member in enumerate(self._members)}
            indices = np.array([known.get(member, -1) for member in members])
            self._policy.reindex(indices)
            self._check.reindex(indices)
            self._latest = {member: self._latest[member] for member in members if member in self._latest}
            self._members = members
        share = total / len(members)
        unmeasured = np.isnan(self._policy.costs.log_cost)
        cap = np.where(unmeasured & ~unmeasured.all(), _FIRST_SHARE, self._check.cap)
        self._policy.costs.limit = np.minimum(self._policy.costs.limit, np.ceil(cap * share))
        sizes = self._policy.plan(total, np.ones(len(members), dtype=bool))
        self._check.largest = float(sizes.max()) / share
        log_cost, overhead, _ = self._policy.costs.expected()
        seconds = np.where(sizes > 0, overhead + np.exp(log_cost) * sizes, 0.0)
        return BatchPlan(
            dict(zip(members, sizes.tolist(), strict=True)), dict(zip(members, seconds.tolist(), strict=True))
        )

    def _observe(self, telemetry: Mapping[str, Telemetry]) -> None:
        """Sanitize the reports not seen before and pass them to the policy."""
        new = {
            member: telemetry[member]
            for member in self._members
            if member in telemetry and telemetry[member] is not self._latest.get(member)
        }
        if not new:
            return
        self._latest.update(new)
        reported = np.array([_FIELDS(new.get(member, _NO_REPORT)) for member in self._members], dtype=np.float64)
        seconds = reported[:, 1:]
        compute, overhead, wait, send = np.where((seconds >= 0) & (seconds <= MAX_SECONDS), seconds, np.nan).T
        usable = (reported[:, 0] > 0) & (reported[:, 0] <= MAX_SAMPLES) & (compute >= _MIN_SECONDS)
        samples = np.where(usable, reported[:, 0], 0.0).astype(np.int64)
        flagged = self._check.check(np.where(usable, compute, 0.0), overhead, wait, send)
        if flagged.any():
            # Discard the estimates of workers caught misreporting.
            self._policy.costs.reindex(np.where(flagged, -1, np.arange(len(flagged))))
        compute = _clamp_speed(samples, np.minimum(compute * self._check.factor, MAX_SECONDS))
        # Where communication dominates, a false claim of a fast link would take all samples and barely delay the step.
        head_start = MAX_HEAD_START * np.nan_to_num(median(compute))
        overhead = np.maximum(overhead, median(overhead) - head_start)
        send = np.where(send > 0, send, np.nan)
        send = np.maximum(send, median(send) - head_start)
        self._policy.observe(samples, compute, overhead, send)


def _clamp_speed(samples: IntArray, compute: FloatArray) -> FloatArray:
    """Clamp compute times so that no worker is more than `MAX_SPEEDUP` times as fast as the median."""
    per_sample = np.where(samples > 0, compute, np.nan) / np.maximum(samples, 1)
    clamped: FloatArray = np.maximum(compute, samples * (median(per_sample) / MAX_SPEEDUP))
    return clamped


# Round local batches to whole micro-batches, because a partly filled one takes as long as a full one.


MIN_SAVING = 0.1
"""Of the step's time. Rounding moves pay between members, so it must be worth something."""


def round_to_micro_batches(plan: BatchPlan, micro_batch: int) -> BatchPlan:
    """Return the plan rounded by the largest remainder method, or unchanged if that would hardly shorten the step.

    The total stays the same, nobody computes more micro-batches than before, and nobody loses all of their work.
    """
    rounded = dict(plan.sizes)
    remainders = {member: size % micro_batch for member, size in plan.sizes.items() if size > micro_batch}
    unassigned = sum(remainders.values())
    for member in sorted(remainders, key=remainders.__getitem__, reverse=True):
        extra = min(micro_batch, unassigned)
        rounded[member] += extra - remainders[member]
        unassigned -= extra

    seconds_per_sample = {member: plan.seconds[member] / max(1, size) for member, size in plan.sizes.items()}

    def durations(sizes: Mapping[str, int]) -> dict[str, float]:
        padded = {member: micro_batch * math.ceil(size / micro_batch) for member, size in sizes.items()}
        return {member: size * seconds_per_sample[member] for member, size in padded.items()}

    before, after = durations(plan.sizes), durations(rounded)
    if max(after.values()) < (1 - MIN_SAVING) * max(before.values()):
        return BatchPlan(rounded, after)
    return plan
