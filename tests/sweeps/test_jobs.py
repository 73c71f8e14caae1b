"""Thousands of paid jobs under faults and attacks."""

import pytest

from tests.simulators.jobs.schedule import JobSchedule
from tests.simulators.jobs.simulator import simulate
from tests.sweeps.blocks import BLOCK, blocks, seeds_of

SCHEDULES = 5_000


@pytest.mark.parametrize("block", blocks(SCHEDULES))
def test_invariants_hold_under_many_schedules(block: int) -> None:
    seeds = seeds_of(block)
    for seed in seeds:
        simulate(JobSchedule.draw(seed))
    for seed in seeds[: BLOCK // 10]:
        schedule = JobSchedule.draw_hostile_sponsor(seed)
        assert simulate(schedule).most_lost == 0, schedule
