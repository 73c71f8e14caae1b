"""No live worker is starved: not by a wrong estimate, a restart, a pause or the policy itself."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.batching.arrays import FloatArray
from hydra_node.batching.learned import LearnedPolicy, Observation, PolicyAction
from hydra_node.batching.planner import POLICIES, BatchPlanner
from hydra_node.batching.policy import MAX_IDLE_STEPS
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import GlobalBatch
from tests.support.batch_schedules import pay_spread, random_schedule, run


def test_the_survivor_of_a_restart_keeps_its_share() -> None:
    """Its upload to the killed trainer is never acknowledged, and it reports that time until it sends again."""
    planner, reports = BatchPlanner("rl"), dict[str, Telemetry]()
    send, waited, shares = 0.05, dict[str, float](), []
    for step in range(52):
        members = ["survivor"] if 10 < step < 21 else ["survivor", "killed"]
        sizes = planner.plan(GlobalBatch(32), members, reports)
        compute = {name: 0.3 + 0.05 * size if size else 0.0 for name, size in sizes.items()}
        reports = {
            name: Telemetry(size, compute[name], waited.get(name, 0.0), 0.1, send if name == "survivor" else 0.05)
            for name, size in sizes.items()
        }
        waited = {name: max(compute.values()) - own + send for name, own in compute.items()}
        if len(members) == 2 and sizes["survivor"]:
            send = 8.0 if step == 10 else 0.05
        shares.append(sizes["survivor"])
    assert min(shares) > 0
    assert sum(shares[21:]) == pytest.approx(16 * len(shares[21:]), rel=0.07)


@settings(max_examples=15, deadline=None)
@given(total=st.integers(1, 40), workers=st.integers(1, 12), seed=st.integers(0, 2**32), favorites=st.integers(1, 12))
def test_every_worker_gets_turns_under_any_network(total: int, workers: int, seed: int, favorites: int) -> None:
    rng = np.random.default_rng(seed)

    class Hostile(LearnedPolicy):
        def act(self, observation: Observation) -> FloatArray:
            return rng.normal(0, 10, (len(PolicyAction), workers)) + 100 * (np.arange(workers) >= favorites)

    policy = Hostile((workers,))
    sizes = np.array([policy.plan(GlobalBatch(total), np.ones(workers, dtype=bool)) for _ in range(40)])
    assert (sizes.sum(axis=1) == total).all()
    assert sizes.min() >= 0
    steps_to_serve_all = -(-workers // total)
    windows = np.lib.stride_tricks.sliding_window_view(sizes, MAX_IDLE_STEPS + steps_to_serve_all, axis=0)
    assert windows.any(axis=-1).all()


@pytest.mark.parametrize("policy", ["equal", "rl"])
@pytest.mark.parametrize(("total", "workers"), [(3, 7), (8, 5)])
def test_equal_machines_take_turns_with_an_indivisible_batch(policy: str, total: int, workers: int) -> None:
    planner, reports = BatchPlanner(policy), dict[str, Telemetry]()
    members, pay = [str(index) for index in range(workers)], np.zeros(workers)
    waited: dict[str, float] = {}
    for _ in range(50):
        sizes = planner.plan(GlobalBatch(total), members, reports)
        reports = {name: Telemetry(size, 0.2 * size, waited.get(name, 0.0), 0.1) for name, size in sizes.items()}
        waited = {name: 0.2 * (max(sizes.values()) - size) for name, size in sizes.items()}
        pay += list(sizes.values())
    assert pay.max() <= 1.15 * pay.min()


@pytest.mark.parametrize("policy", list(POLICIES))
def test_a_very_slow_worker_is_still_measured(policy: str) -> None:
    planner, reports, shares = BatchPlanner(policy), dict[str, Telemetry](), []
    for _ in range(70):
        sizes = planner.plan(GlobalBatch(32), ["fast", "slow"], reports)
        reports = {
            "fast": Telemetry(sizes["fast"], 0.01 * sizes["fast"], 0.0, 0.1),
            "slow": Telemetry(sizes["slow"], 0.5 * sizes["slow"], 0.0, 9.0),
        }
        shares.append(sizes["slow"])
    assert np.lib.stride_tricks.sliding_window_view(shares, MAX_IDLE_STEPS + 1).any(axis=-1).all()


@pytest.mark.slow
def test_equal_machines_earn_within_15_percent_in_95_percent_of_the_schedules() -> None:
    spreads = np.array([pay_spread(schedule, run(schedule)[0]) for schedule in map(random_schedule, range(200))])
    assert np.mean(spreads <= 0.15) >= 0.95
