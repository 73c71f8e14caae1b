"""A sample returns to a trainer that has cached its frozen layers, and trainers foresee the first pass's shares."""

from collections import Counter, defaultdict
from collections.abc import Mapping

import numpy as np
import pytest

from hydra_node.batching.locality import rebalance
from hydra_node.batching.packing import UNITS_PER_SAMPLE
from hydra_node.batching.telemetry import Telemetry
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.sampler_state import Ranges, SamplerState, count_positions, subtract_ranges
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.holders import SampleHolders
from hydra_node.compute.engine.shares import SampleCosts, SamplePlanner

CLIPS, BATCH, PASSES = 480, 48, 4
EQUAL = {f"trainer{number}": 1.0 for number in range(8)}


def clip_costs(frozen_share: float) -> SampleCosts:
    seconds = np.random.default_rng(0).gamma(8, 1, CLIPS)
    units = Samples({"units": UNITS_PER_SAMPLE * seconds / seconds.mean()})
    return SampleCosts(units, Sampler(1, CLIPS), 1.7, frozen_share)


def run(speeds: Mapping[str, float], known_share: float) -> tuple[float, float, list[float]]:
    """Return the time of the later passes over the ideal, the frozen runs for each clip, and the pay for equal work."""
    costs = clip_costs(known_share)
    planner, state = SamplePlanner("rl", BATCH, costs=costs), SamplerState()
    reports, work, cached = dict[str, Telemetry](), Counter[str](), defaultdict[str, set[int]](set)
    taken = longest = 0.0
    for step in range(PASSES * CLIPS // BATCH):
        plan = planner.plan(state, tuple(speeds), reports)
        waits = {name: longest - report.compute_seconds for name, report in reports.items()}
        for name, ranges in plan.items():
            indices, units = costs.indices(ranges).tolist(), costs.at(ranges) / UNITS_PER_SAMPLE
            seconds = units @ [1 if each in cached[name] else 1 / 0.7 for each in indices] / speeds[name]
            reports[name] = Telemetry(planner.work(ranges, name), seconds, waits.get(name, 0), observed_seconds=seconds)
            cached[name].update(indices)
            work[name] += int(units.sum())
        longest = max(report.compute_seconds for report in reports.values())
        taken += longest * (step >= CLIPS // BATCH)
        state = state.after(plan, speeds, BATCH)  # which rejects overlapping ranges
        planner.note_committed(plan, speeds)
    assert (state.cursor, state.retries) == (PASSES * CLIPS, ())
    ideal = (PASSES - 1) * CLIPS / sum(speeds.values())
    return taken / ideal, sum(map(len, cached.values())) / CLIPS, [state.credited[name] / work[name] for name in speeds]


@pytest.mark.parametrize("speeds", [EQUAL, {name: 2.0 ** (number % 4) for number, name in enumerate(EQUAL)}])
def test_later_passes_hardly_run_the_frozen_layers(speeds: Mapping[str, float]) -> None:
    slowdown, first_times, pay = run(speeds, known_share=0.3)
    blind_slowdown, blind_first_times, _ = run(speeds, known_share=0)
    assert first_times < 1.5 and blind_first_times > 2.8
    assert slowdown < 1.2 and slowdown < 0.9 * blind_slowdown
    assert min(pay) > 0.85


@pytest.mark.parametrize("seed", range(20))
def test_rebalancing_takes_nobodys_last_sample_and_uses_no_forbidden_pair(seed: int) -> None:
    random = np.random.default_rng(seed)
    count, workers = random.integers(1, 40), random.integers(1, 12)
    owners, costs = random.integers(workers, size=count), random.uniform(1, 500, (count, workers))
    costs[(random.random(costs.shape) < 0.2) & (owners[:, None] != np.arange(workers))] = 1e12
    moved = rebalance(owners, costs, random.choice([1e-3, 1, 50, 4000], workers))
    assert set(owners) <= set(moved)
    assert costs[np.arange(count), moved].max() < 1e12


def test_another_trainer_gets_a_missed_sample_although_the_first_has_cached_it() -> None:
    planner, members, state = SamplePlanner("equal", 8, costs=clip_costs(0.9)), ("steady", "late"), SamplerState()
    planner.note_prepared("late", ((0, CLIPS),))
    for _ in range(10):
        state = state.after(planner.plan(state, members, {}), ["steady"], 8)
    assert not state.skipped


def test_members_foresee_most_of_their_shares_in_the_first_pass_and_nothing_afterward() -> None:
    planners = {name: SamplePlanner("equal", BATCH, costs=clip_costs(0.3)) for name in EQUAL}
    state, expected, surprises = SamplerState(), defaultdict[str, Ranges](tuple), []
    for _ in range(CLIPS // BATCH):
        plan = planners["trainer0"].plan(state, tuple(EQUAL), {})
        surprises.append(sum(count_positions(subtract_ranges(plan[name], expected[name])) for name in EQUAL))
        expected |= {name: planner.foresee(state, name, plan[name]) for name, planner in planners.items()}
        state = state.after(plan, EQUAL, BATCH)
        for planner in planners.values():
            planner.note_committed(plan, EQUAL)
    assert sum(surprises[2:]) < 0.1 * CLIPS
    assert not any(expected.values())


def test_samples_of_equal_cost_are_expected_one_batch_further() -> None:
    planner, state, members = SamplePlanner("equal", 12), SamplerState(), ("a", "b", "c")
    first = planner.plan(state, members, {})
    second = planner.plan(state.after(first, members, 12), members, {})
    assert {name: planner.foresee(state, name, first[name]) for name in members} == second


def test_the_table_of_holders_forgets_the_peer_that_was_seen_longest_ago() -> None:
    holders = SampleHolders(100)
    for number in [*range(64), 0, 64]:
        holders.add(str(number), np.array([number]))
    held = holders.have(["0", "1", "64", "stranger"], np.array([0, 1, 64]))
    assert held.tolist() == [[True, False, False, False], [False] * 4, [False, False, True, False]]
