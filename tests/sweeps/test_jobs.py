"""Thousands of paid jobs under faults and attacks."""

import pytest

from tests.simulators.jobs.schedule import JobSchedule
from tests.simulators.jobs.simulator import simulate
from tests.support.seeds import SEED

SCHEDULES = 5_000
BLOCK = 100
FIRST = BLOCK + 100_000 * (SEED - 1)
"""Earlier seeds are those of `test_simulated_jobs`."""


@pytest.mark.parametrize("block", range(SCHEDULES // BLOCK))
def test_invariants_hold_under_many_schedules(block: int) -> None:
    first = FIRST + BLOCK * block
    for seed in range(first, first + BLOCK):
        simulate(JobSchedule.draw(seed))
    for seed in range(first, first + BLOCK // 10):
        schedule = JobSchedule.draw_hostile_sponsor(seed)
        assert simulate(schedule).most_lost == 0, schedule
