"""The leader's plans follow the machines within a few steps, and no account of a worker can break them."""

import math

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.batching.planner import POLICIES, SharePlanner, UnknownPolicyError
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import CostModel, water_fill

BATCH = 256

anything = st.builds(
    Telemetry,
    samples=st.integers(-(2**70), 2**70),
    compute_seconds=st.floats(),
    wait_seconds=st.floats(),
    overhead_seconds=st.floats(),
)


class Swarm:
    """Machines with costs that a test changes; each tells the truth but for the factor in `boasts`."""

    def __init__(self, policy: str, costs: dict[str, CostModel]) -> None:
        self.planner = SharePlanner(policy)
        self.costs = costs
        self.boasts: dict[str, float] = {}
        self._telemetry: dict[str, Telemetry] = {}
        self._waited: dict[str, float] = {}
        self._luck = np.random.default_rng(1)

    def step(self) -> float:
        """Plans a step and does it; its time over that of the best shares."""
        plan = self.planner.plan(BATCH, tuple(self.costs), self._telemetry)
        assert list(plan.shares) == list(self.costs)
        assert sum(plan.shares.values()) == BATCH
        compute = {
            name: cost.per_sample * plan.shares[name] * self._luck.lognormal(0, 0.02)
            for name, cost in self.costs.items()
        }
        own = {name: self.costs[name].overhead + compute[name] if plan.shares[name] else 0.0 for name in self.costs}
        seconds = max(own.values())
        self._telemetry = {
            name: Telemetry(
                plan.shares[name],
                compute[name] / self.boasts.get(name, 1.0),
                self._waited.get(name, 0.0),
                cost.overhead,
            )
            for name, cost in self.costs.items()
        }
        self._waited = {name: seconds - (own[name] or self.costs[name].overhead) for name in self.costs}
        models = list(self.costs.values())
        best = max(
            model.seconds(share) for model, share in zip(models, water_fill(BATCH, models), strict=True) if share
        )
        return seconds / best


def unlike() -> dict[str, CostModel]:
    speeds = {"a": 0.001, "b": 0.002, "c": 0.0015, "d": 0.004, "e": 0.001, "f": 0.003}
    return {name: CostModel(0.01, seconds) for name, seconds in speeds.items()}


@pytest.mark.parametrize("change", ["join", "leave", "slower"])
@pytest.mark.parametrize("policy", ["waterfill", "rl"])
def test_five_steps_after_a_change_the_shares_are_nearly_the_best(policy: str, change: str) -> None:
    swarm = Swarm(policy, unlike())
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
def test_a_liar_about_its_speed_costs_at_most_two_steps(policy: str) -> None:
    swarm = Swarm(policy, unlike())
    swarm.boasts["d"] = 10.0
    late = [step for step in range(60) if swarm.step() > 1.5 and step > 0]
    assert len(late) <= 2


@pytest.mark.parametrize("name", list(POLICIES))
@settings(max_examples=40, deadline=None)
@given(
    total=st.integers(1, 4096),
    reports=st.lists(st.lists(anything, min_size=1, max_size=6), min_size=1, max_size=4),
)
def test_every_policy_shares_the_whole_batch_whatever_it_is_told(
    name: str, total: int, reports: list[list[Telemetry]]
) -> None:
    planner = SharePlanner(name)
    for told in reports:
        members = [f"peer{place}" for place in range(len(told))]
        plan = planner.plan(total, members, dict(zip(members, told, strict=True)))
        plan = planner.plan(total, members, dict(zip(members, told, strict=True)))
        assert list(plan.shares) == members
        assert sum(plan.shares.values()) == total
        assert min(plan.shares.values()) >= 0
        assert all(math.isfinite(seconds) for seconds in plan.seconds.values())


def test_a_newcomer_counts_as_the_median() -> None:
    planner = SharePlanner("waterfill")
    planner.plan(90, ["a", "b"], {})
    told = {"a": Telemetry(45, 0.045), "b": Telemetry(45, 0.045)}
    assert planner.plan(90, ["a", "b", "new"], told).shares == {"a": 30, "b": 30, "new": 30}


def test_a_plan_says_how_long_each_share_takes() -> None:
    planner = SharePlanner("waterfill")
    planner.plan(90, ["a", "b"], {})
    plan = planner.plan(90, ["a", "b"], {"a": Telemetry(45, 0.045), "b": Telemetry(45, 0.090)})
    assert plan.shares == {"a": 60, "b": 30}
    assert plan.seconds == pytest.approx({"a": 0.06, "b": 0.06})


def test_telemetry_travels_as_msgpack() -> None:
    seen = Telemetry(3, 0.25, 0.5, 0.125)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(seen), type=Telemetry) == seen


def test_an_unknown_policy_names_the_known_ones() -> None:
    with pytest.raises(UnknownPolicyError, match="equal, throughput, waterfill, rl"):
        SharePlanner("luck")
