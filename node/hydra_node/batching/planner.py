"""The leader's side: from what the members report to the shares of the next step."""

import math
import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from hydra_node.batching.policy import Equal, SharePolicy, Throughput, WaterFill
from hydra_node.batching.residual import Residual
from hydra_node.batching.telemetry import MAX_SAMPLES, MAX_SECONDS, Telemetry
from hydra_node.batching.telemetry_check import TelemetryCheck, median
from hydra_node.batching.water_filling import Floats, Whole
from hydra_node.errors import HydraError

POLICIES: dict[str, Callable[[tuple[int, ...]], SharePolicy]] = {
    "equal": Equal,
    "throughput": Throughput,
    "waterfill": WaterFill,
    "rl": Residual,
}

MOST_FASTER = 64.0
"""A worker's claimed speed counts up to this many times that of the median worker."""


class UnknownPolicyError(HydraError):
    """A share policy of that name does not exist."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Samples of each member in the next step, and the seconds that each is expected to take."""

    shares: dict[str, int]
    seconds: dict[str, float]


class SharePlanner:
    """Plans the steps of one swarm, whose members come and go."""

    def __init__(self, name: str) -> None:
        if name not in POLICIES:
            raise UnknownPolicyError(f"no share policy is called {name!r}", expected=f"one of {', '.join(POLICIES)}")
        self._policy = POLICIES[name]((0,))
        self._members: tuple[str, ...] = ()
        self._newest: dict[str, Telemetry] = {}
        self._accounts = TelemetryCheck((0,))

    def plan(self, total: int, members: Sequence[str], telemetry: Mapping[str, Telemetry]) -> Plan:
        """Shares `total` samples, given each member's newest report; who has none counts as the median."""
        self._learn(telemetry)
        members = tuple(members)
        if members != self._members:
            known = {member: place for place, member in enumerate(self._members)}
            places = np.array([known.get(member, -1) for member in members])
            self._policy.choose(places)
            self._accounts.choose(places)
            self._newest = {member: self._newest[member] for member in members if member in self._newest}
            self._members = members
        shares = self._policy.plan(total, np.ones(len(members), dtype=bool))
        log_cost, overhead, _ = self._policy.costs.expected()
        seconds = np.where(shares > 0, overhead + np.exp(log_cost) * shares, 0.0)
        return Plan(dict(zip(members, shares.tolist(), strict=True)), dict(zip(members, seconds.tolist(), strict=True)))

    def _learn(self, telemetry: Mapping[str, Telemetry]) -> None:
        """Takes the reports that are new; the others stay what they were."""
        new = {
            member: telemetry[member]
            for member in self._members
            if member in telemetry and telemetry[member] is not self._newest.get(member)
        }
        if not new:
            return
        self._newest.update(new)
        told = np.array([_NUMBERS(new.get(member, _SILENCE)) for member in self._members], dtype=np.float64)
        compute, overhead, wait = np.where((told[:, 1:] >= 0) & (told[:, 1:] <= MAX_SECONDS), told[:, 1:], np.nan).T
        usable = (told[:, 0] > 0) & (told[:, 0] <= MAX_SAMPLES) & (compute > 0)
        samples = np.where(usable, told[:, 0], 0.0).astype(np.int64)
        exposed = self._accounts.check(samples, compute, overhead, wait)
        if exposed.any():
            # What it said before is worth nothing.
            self._policy.choose(np.where(exposed, -1, np.arange(len(exposed))))
        self._policy.observe(samples, _credible(samples, compute * self._accounts.factor), overhead)


_NUMBERS = operator.attrgetter("samples", "compute_seconds", "overhead_seconds", "wait_seconds")
_SILENCE = Telemetry(0, math.nan, math.nan, math.nan)


def _credible(samples: Whole, compute: Floats) -> Floats:
    """Nobody computes more than `MOST_FASTER` times as fast as the median worker."""
    per_sample = np.where(samples > 0, compute, np.nan) / np.maximum(samples, 1)
    credible: Floats = np.maximum(compute, samples * (median(per_sample) / MOST_FASTER))
    return credible
