"""The leader's batch planner: turns worker telemetry into local batch sizes for the next step."""

import math
import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from hydra_node.batching.arrays import FloatArray, IntArray
from hydra_node.batching.policy import BatchPolicy, Equal, WaterFill
from hydra_node.batching.residual import Residual
from hydra_node.batching.telemetry import MAX_SAMPLES, MAX_SECONDS, Telemetry
from hydra_node.batching.telemetry_check import TelemetryCheck, median
from hydra_node.errors import HydraError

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
