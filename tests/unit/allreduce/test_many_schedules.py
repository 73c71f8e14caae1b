"""Thousands of fault schedules; `make verify` runs them beside the slow tests."""

import os

import pytest

from tests.simulators.allreduce.schedule import Schedule
from tests.simulators.allreduce.simulator import run
from tests.support.seeds import SEED

SCHEDULES = int(os.environ.get("HYDRA_SCHEDULES", "18000"))
BLOCK = 100
FIRST = 2000 + 100_000 * (SEED - 1)
"""Earlier seeds are those of `test_simulator`."""


@pytest.mark.stress
@pytest.mark.timeout(7200)  # it runs at the lowest priority, and may wait for the slow tests to end
@pytest.mark.usefixtures("infrequent_gc")
@pytest.mark.parametrize("block", range(SCHEDULES // BLOCK))
def test_invariants_hold_under_many_fault_schedules(block: int) -> None:
    first = FIRST + BLOCK * block
    for seed in range(first, first + BLOCK):
        # Small swarms expose most bugs at half the cost of swarms of up to 16 members.
        run(Schedule.draw(seed, max_peers=16 if seed % 5 == 0 else 5))
