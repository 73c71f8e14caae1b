"""A validator's decisions about its own money."""

from functools import partial
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.events import BallotRevealed, PayoutSuspended, VoteOpened
from hydra_node.errors import HydraError
from hydra_validator.committee import funds
from hydra_validator.committee.judge import Opinion, UnsuitableJobError
from hydra_validator.committee.policy import ValidatorPolicy
from tests.support.events import FakeHistory, make_event


def test_a_validator_waits_only_for_stake_that_other_jobs_can_release() -> None:
    check = partial(ValidatorPolicy(HYDRA_TOKEN).check_stake, bond=0, active=100, allocated=40)
    check(60)
    with pytest.raises(HydraError, match="other jobs hold") as waiting:
        check(100)
    assert not isinstance(waiting.value, UnsuitableJobError)
    with pytest.raises(UnsuitableJobError, match="stake more"):
        check(101)


def test_only_the_default_budget_stretches_and_only_for_a_result_that_may_be_false() -> None:
    default = ValidatorPolicy(HYDRA_TOKEN)
    for opinion in (Opinion.FALSE, Opinion.WITHHELD, Opinion.TIMED_OUT):
        assert default.affords_appeal(opinion, fee=1000, stake=100, spent=50)
    assert not default.affords_appeal(Opinion.FALSE, fee=1, stake=100, spent=51)
    assert not default.affords_appeal(Opinion.CENSORED, fee=1, stake=100, spent=50)
    assert not ValidatorPolicy(HYDRA_TOKEN, appeal_budget=999).affords_appeal(
        Opinion.FALSE, fee=1000, stake=100, spent=0
    )


def test_a_suspended_payout_is_finished_before_the_fees_are_collected(monkeypatch: pytest.MonkeyPatch) -> None:
    history = FakeHistory(
        make_event(VoteOpened, job_id=2, vote_id=9),
        make_event(BallotRevealed, vote_id=9, validator="me"),
        make_event(PayoutSuspended, vote_id=9),
    )
    client = MagicMock(history=history, address="me")
    client.settlements.unpaid.side_effect = [1, 0]
    monkeypatch.setattr("hydra_node.chain.contracts.actions.collect", lambda _: 5)
    assert [funds.collect_fees(client, job) for job in (1, 2)] == [5, 5]
    client.settlements.continue_payout.assert_called_once_with(9)


@pytest.mark.parametrize(("setting", "limit"), [(None, 100), (7, 7), (300, 300)])
def test_a_bond_above_the_validators_limit_is_refused(setting: int | None, limit: int) -> None:
    policy = ValidatorPolicy(HYDRA_TOKEN, max_bond=setting)
    policy.check_stake(0, limit, active=400, allocated=0)
    with pytest.raises(UnsuitableJobError, match="--max-bond"):
        policy.check_stake(0, limit + 1, active=400, allocated=0)
