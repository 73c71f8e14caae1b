"""Each request to unbond restarts the delay of all stake that is unbonding."""

import pytest

from hydra_node.chain.bindings.structs import Account
from hydra_node.funds.locked import is_worth_unbonding

WEEK = 7 * 86_400


@pytest.mark.parametrize(
    ("free", "unbonding", "seconds_left", "expected"),
    [
        pytest.param(100, 0, 0, True, id="nothing is delayed"),
        pytest.param(0, 0, 0, False, id="jobs hold all of it"),
        pytest.param(0, 900, WEEK, False, id="a repetition"),
        pytest.param(100, 900, WEEK - 60, True, id="a minute's delay saves a week"),
        pytest.param(100, 900, 3600, False, id="the larger part is almost due"),
        pytest.param(900, 1, 0, False, id="what is due is withdrawn first"),
    ],
)
def test_unbonding_restarts_only_if_that_saves_waiting(
    free: int, unbonding: int, seconds_left: int, expected: bool
) -> None:
    now = 10 * WEEK
    stake = Account(free + 50, 50, 0, now + seconds_left, unbonding, 0, 0, warned=False)
    assert is_worth_unbonding(stake, now, WEEK) is expected
