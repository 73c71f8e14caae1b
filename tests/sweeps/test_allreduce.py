"""Thousands of fault schedules, most of them in the mode of a paid job."""

import pytest

from tests.simulators.allreduce.schedule import Schedule
from tests.simulators.allreduce.simulator import run
from tests.sweeps.blocks import blocks, seeds_of

pytestmark = pytest.mark.usefixtures("infrequent_gc")
PAID_SCHEDULES = 16_000
UNPAID_SCHEDULES = 4_000


def run_block(block: int, *, has_roster: bool) -> None:
    for seed in seeds_of(block):
        # Small swarms expose most bugs at half the cost of swarms of up to 16 members.
        max_peers = 16 if seed % 5 == 0 else 5
        run(Schedule.draw(seed, max_peers, has_roster=has_roster))


@pytest.mark.parametrize("block", blocks(PAID_SCHEDULES))
def test_invariants_hold_in_a_paid_job(block: int) -> None:
    run_block(block, has_roster=True)


@pytest.mark.parametrize("block", blocks(UNPAID_SCHEDULES))
def test_invariants_hold_among_trusted_peers(block: int) -> None:
    run_block(block, has_roster=False)
