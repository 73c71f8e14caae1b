"""A validator's decisions about its own money."""

import pytest

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_validator.committee.judge import Check
from hydra_validator.committee.policy import Policy, StakeCover, stake_cover


@pytest.mark.parametrize(
    ("needed", "cover"), [(60, StakeCover.AVAILABLE), (100, StakeCover.HELD_BY_OTHER_JOBS), (101, StakeCover.TOO_SMALL)]
)
def test_a_validator_waits_only_for_stake_that_other_jobs_can_release(needed: int, cover: StakeCover) -> None:
    assert stake_cover(needed, active=100, allocated=40) is cover


def test_only_the_default_budget_stretches_and_only_for_a_false_result() -> None:
    default = Policy(HYDRA_TOKEN)
    assert default.affords_appeal(Check.FALSE, fee=1000, stake=100, spent=50)
    assert not default.affords_appeal(Check.FALSE, fee=1, stake=100, spent=51)
    assert not default.affords_appeal(Check.WITHHELD, fee=1, stake=100, spent=50)
    assert not Policy(HYDRA_TOKEN, appeal_budget=999).affords_appeal(Check.FALSE, fee=1000, stake=100, spent=0)
