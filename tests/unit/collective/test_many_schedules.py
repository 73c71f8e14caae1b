"""Tens of thousands of schedules of faults: `make schedules` spreads them over all cores."""

import os

import pytest

from hydra_node.testing.collective.schedule import Schedule
from hydra_node.testing.collective.simulator import run

SCHEDULES = int(os.environ.get("HYDRA_SCHEDULES", "20000"))
BLOCK = 100
FIRST = 2000
"""Earlier seeds are those of `test_simulator`."""


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("seldom_collected")
@pytest.mark.parametrize("block", range(SCHEDULES // BLOCK))
def test_many_schedules_of_faults_break_no_promise(block: int) -> None:
    first = FIRST + BLOCK * block
    for seed in range(first, first + BLOCK):
        # a small swarm shows most faults at half the cost of one of up to 16 members
        run(Schedule.draw(seed, largest=16 if seed % 5 == 0 else 5))
