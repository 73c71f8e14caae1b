"""Trainers get shares of the work, so that no step waits for whoever has the long clips."""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import pytest

from hydra_node.batching.packing import UNITS_PER_SAMPLE
from hydra_node.batching.telemetry import Telemetry
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.sampler_state import SamplerState, count_positions
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.shares import SampleCosts, SamplePlanner

BATCH, STEPS, SETTLING_STEPS = 48, 50, 10
EQUAL = {f"trainer{number}": 1.0 for number in range(16)}


def clip_costs() -> SampleCosts:
    """Return the costs of clips of 2 to 18 seconds, of which a tenth have a window of 30."""
    random = np.random.default_rng(0)
    seconds = np.where(random.random(900) < 0.1, 30, random.uniform(2, 18, 900))
    return SampleCosts(Samples({"units": UNITS_PER_SAMPLE * seconds / seconds.mean()}), Sampler(1, 900), costliest=2.5)


class Outcome(NamedTuple):
    """The time of the steps over that of perfect shares, and each trainer's samples for each average sample of work."""

    slowdown: float
    pay: dict[str, float]


def run(policy: str, speeds: Mapping[str, float], *, knows_costs: bool = True) -> Outcome:
    costs = clip_costs()
    planner = SamplePlanner(policy, BATCH, costs=costs if knows_costs else None)
    state, reports = SamplerState(), dict[str, Telemetry]()
    work = Counter[str]()
    longest = taken = ideal = 0.0
    for step in range(STEPS):
        plan = planner.plan(state, tuple(speeds), reports)
        state = state.after(plan, speeds, BATCH)  # which rejects overlapping ranges
        loads = {name: costs.at(ranges).sum() / UNITS_PER_SAMPLE for name, ranges in plan.items()}
        seconds = {name: load / speeds[name] for name, load in loads.items()}
        for name, own in seconds.items():
            waited = longest - reports[name].compute_seconds if step else 0.0
            reports[name] = Telemetry(planner.work(plan[name]), own, waited, observed_seconds=own)
        longest = max(seconds.values())
        work.update(loads)
        if step >= SETTLING_STEPS:
            taken += longest
            ideal += sum(loads.values()) / sum(speeds.values())
    assert (state.cursor, state.retries) == (STEPS * BATCH, ())
    return Outcome(taken / ideal, {name: state.credited[name] / work[name] for name in speeds})


@pytest.mark.parametrize("policy", ["equal", "waterfill", "rl"])
def test_equal_machines_hardly_wait_for_long_clips(policy: str) -> None:
    assert run(policy, EQUAL).slowdown < 1.12
    assert run(policy, EQUAL, knows_costs=False).slowdown > 1.5


@pytest.mark.parametrize("policy", ["waterfill", "rl"])
def test_unequal_machines_finish_together(policy: str) -> None:
    speeds = {name: 2.0 ** (number % 4) for number, name in enumerate(EQUAL)}
    outcome = run(policy, speeds)
    assert outcome.slowdown < 1.2
    assert min(outcome.pay.values()) > 0.85


@pytest.mark.parametrize("speed", [1.0, 1.1, 1.5])
def test_a_faster_machine_is_not_left_with_the_long_clips_that_pay_least(speed: float) -> None:
    assert min(run("rl", EQUAL | {"trainer0": speed}).pay.values()) > 0.85


def test_a_machine_that_is_too_slow_for_any_clip_still_gets_turns() -> None:
    assert run("rl", EQUAL | {"trainer5": 0.05}).pay["trainer5"] > 1


def test_the_turns_of_a_machine_that_delays_every_step_back_off() -> None:
    planner, speeds = SamplePlanner("waterfill", 16, costs=clip_costs()), {"fast": 1.0, "slow": 0.002}
    state, reports, turns = SamplerState(), dict[str, Telemetry](), 0
    for _ in range(64):
        plan = planner.plan(state, tuple(speeds), reports)
        state = state.after(plan, speeds, 16)
        work = {name: planner.work(ranges) for name, ranges in plan.items()}
        reports = {name: Telemetry(units, units / speeds[name]) for name, units in work.items()}
        turns += work["slow"] > 0
    assert 4 <= turns <= 10


def test_another_trainer_gets_the_samples_that_one_has_missed() -> None:
    planner, members = SamplePlanner("equal", 8, costs=clip_costs()), ("steady", "late")
    state = SamplerState()
    for _ in range(10):
        plan = planner.plan(state, members, {})
        assert sum(map(count_positions, plan.values())) == 8
        state = state.after(plan, ["steady"], 8)
    assert not state.skipped
