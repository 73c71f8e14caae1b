"""The planner adapts within a few steps and tolerates arbitrary telemetry."""

import math

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.batching.planner import POLICIES, BatchPlanner, TelemetryCheck
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import GlobalBatch
from hydra_node.errors import HydraError
from tests.unit.batching.costs import CostModel, split

BATCH = 256

anything = st.builds(
    Telemetry,
    samples=st.integers(-(2**70), 2**70),
    compute_seconds=st.floats(),
    wait_seconds=st.floats(),
    overhead_seconds=st.floats(),
    send_seconds=st.floats(),
)


class Swarm:
    """Workers with adjustable costs, who misreport their speed by the factors in `exaggeration`."""

    def __init__(self, policy: str, costs: dict[str, CostModel]) -> None:
        self.planner = BatchPlanner(policy)
        self.costs = costs
        self.exaggeration: dict[str, float] = {}
        self._telemetry: dict[str, Telemetry] = {}
        self._waited: dict[str, float] = {}
        self._noise = np.random.default_rng(1)

    def step(self) -> float:
        """Plan and simulate a step; return its duration relative to the optimum."""
        plan = self.planner.plan(GlobalBatch(BATCH), tuple(self.costs), self._telemetry)
        assert list(plan) == list(self.costs)
        assert sum(plan.values()) == BATCH
        compute = {
            name: cost.per_sample * plan[name] * self._noise.lognormal(0, 0.02) for name, cost in self.costs.items()
        }
        own = {name: self.costs[name].overhead + compute[name] if plan[name] else 0.0 for name in self.costs}
        seconds = max(own.values())
        self._telemetry = {
            name: Telemetry(
                plan[name],
                compute[name] / self.exaggeration.get(name, 1.0),
                self._waited.get(name, 0.0),
                cost.overhead,
                observed_seconds=own[name],
            )
            for name, cost in self.costs.items()
        }
        self._waited = {name: seconds - (own[name] or self.costs[name].overhead) for name in self.costs}
        models = list(self.costs.values())
        best = max(model.seconds(size) for model, size in zip(models, split(BATCH, models), strict=True) if size)
        return seconds / best


def heterogeneous_costs() -> dict[str, CostModel]:
    speeds = {"a": 0.001, "b": 0.002, "c": 0.0015, "d": 0.004, "e": 0.001, "f": 0.003}
    return {name: CostModel(0.01, seconds) for name, seconds in speeds.items()}


@pytest.mark.parametrize("change", ["join", "leave", "slower"])
@pytest.mark.parametrize("policy", ["waterfill", "rl"])
def test_plan_is_near_optimal_five_steps_after_a_change(policy: str, change: str) -> None:
    swarm = Swarm(policy, heterogeneous_costs())
    for _ in range(30):
        settled = swarm.step()
    assert settled < 1.1
    if change == "join":
        swarm.costs["new"] = CostModel(0.01, 0.0005)
    elif change == "leave":
        del swarm.costs["a"]
    else:
        swarm.costs["a"] = CostModel(0.01, 0.003)
    for _ in range(5):
        swarm.step()
    assert [ratio for ratio in (swarm.step() for _ in range(10)) if ratio > 1.1] == []


@pytest.mark.parametrize("policy", ["waterfill", "rl"])
def test_misreported_speed_costs_at_most_two_steps(policy: str) -> None:
    swarm = Swarm(policy, heterogeneous_costs())
    swarm.exaggeration["d"] = 10.0
    late = [step for step in range(60) if swarm.step() > 1.5 and step > 0]
    assert len(late) <= 2


@pytest.mark.parametrize("name", list(POLICIES))
@settings(max_examples=40, deadline=None)
@given(
    total=st.integers(1, 4096),
    reports=st.lists(st.lists(anything, min_size=1, max_size=6), min_size=1, max_size=4),
)
def test_sizes_sum_to_global_batch_for_any_telemetry(name: str, total: int, reports: list[list[Telemetry]]) -> None:
    planner = BatchPlanner(name)
    for reported in reports:
        members = [f"peer{index}" for index in range(len(reported))]
        plan = planner.plan(GlobalBatch(total), members, dict(zip(members, reported, strict=True)))
        plan = planner.plan(GlobalBatch(total), members, dict(zip(members, reported, strict=True)))
        assert list(plan) == members
        assert sum(plan.values()) == total
        assert min(plan.values()) >= 0


def test_new_worker_gets_a_small_batch_until_it_has_reported() -> None:
    planner = BatchPlanner("waterfill")
    planner.plan(GlobalBatch(90), ["a", "b"], {})
    reported = {"a": Telemetry(45, 0.045), "b": Telemetry(45, 0.045)}
    assert planner.plan(GlobalBatch(90), ["a", "b", "new"], reported) == {"a": 43, "b": 43, "new": 4}
    reported = {"a": Telemetry(43, 0.043), "b": Telemetry(43, 0.043), "new": Telemetry(4, 0.004)}
    assert planner.plan(GlobalBatch(90), ["a", "b", "new"], reported)["new"] >= 30


def test_telemetry_msgpack_round_trip() -> None:
    seen = Telemetry(3, 0.25, 0.5, 0.125, 0.375)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(seen), type=Telemetry) == seen


def test_an_unknown_policy_names_the_known_ones() -> None:
    with pytest.raises(HydraError, match="equal, waterfill, rl"):
        BatchPlanner("luck")


@pytest.mark.parametrize("policy", ["waterfill", "rl"])
@pytest.mark.parametrize("members", ["ab", "abcd"])
def test_a_vanishing_compute_time_does_not_break_the_plan(policy: str, members: str) -> None:
    planner, reports = BatchPlanner(policy), dict[str, Telemetry]()
    for step in range(6):
        sizes = planner.plan(GlobalBatch(BATCH), members, reports)
        assert min(sizes.values()) >= 0
        reports = {name: Telemetry(size, 1.0, 0.1, 0.1) for name, size in sizes.items()}
        if step == 1:
            reports["b"] = Telemetry(sizes["b"], 5e-324, 0.1, 0.1)


def test_one_unexplained_step_is_forgiven_despite_a_small_steady_gap() -> None:
    check, compute, none = TelemetryCheck((3,)), np.ones(3), np.zeros(3)
    factors = []
    for gap in (0.2, 0.2, 0.45, 0.2):
        check.check(compute, none, np.array([0.5, 0.5, 0.5 - gap]))
        factors.append(check.factor[2])
    assert factors == pytest.approx([1.0, 1.0, 1.45, 1.0])


@pytest.mark.parametrize("name", ["waterfill", "rl"])
def test_an_overstated_sample_count_gains_nothing(name: str) -> None:
    planner, reports = BatchPlanner(name), dict[str, Telemetry]()
    for _ in range(10):
        sizes = planner.plan(GlobalBatch(300), "abc", reports)
        assert sizes["c"] <= 105
        reports = {member: Telemetry(size, size / 100) for member, size in sizes.items()}
        reports["c"] = Telemetry(10 * sizes["c"], sizes["c"] / 100)


@pytest.mark.parametrize("policy", ["waterfill", "rl"])
@pytest.mark.parametrize(("is_proven", "shares"), [(True, range(4050, 4097)), (False, range(3200, 3950))])
def test_two_gpus_among_laptops_get_the_share_of_the_speed_that_the_leader_has_seen(policy, is_proven, shares):
    costs = {"gpu": 0.001, "other gpu": 0.001} | {f"laptop {n}": 1.0 for n in range(12)}
    planner, reports = BatchPlanner(policy), {}
    for _ in range(12):
        sizes = planner.plan(GlobalBatch(4096), list(costs), reports)
        seconds = {name: size * costs[name] for name, size in sizes.items()}
        reports = {
            name: Telemetry(sizes[name], own, math.nan, observed_seconds=own * is_proven)
            for name, own in seconds.items()
        }
    assert sizes["gpu"] + sizes["other gpu"] in shares
