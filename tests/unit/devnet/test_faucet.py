"""The faucet's rate limits."""

import pytest

from hydra_node.devnet.faucet import MAX_PER_HOST, MAX_TOTAL, PERIOD_SECONDS, FaucetLimitError, Grant, admit


def test_an_account_is_funded_once_per_period() -> None:
    earlier = [Grant("a", "here", 0)]
    assert admit(earlier, Grant("a", "there", PERIOD_SECONDS - 1)) is None
    assert admit(earlier, later := Grant("a", "here", PERIOD_SECONDS)) == [later]


def test_new_accounts_and_hosts_are_limited() -> None:
    earlier = [Grant(str(n), "here", 0) for n in range(MAX_PER_HOST)]
    with pytest.raises(FaucetLimitError, match="for each machine"):
        admit(earlier, Grant("new", "here", 1))
    assert admit(earlier, Grant("new", "there", 1))
    with pytest.raises(FaucetLimitError, match="devnet fund new"):
        admit([Grant(str(n), str(n), 0) for n in range(MAX_TOTAL)], Grant("new", "there", 1))
