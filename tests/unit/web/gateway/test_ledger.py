"""A liar forfeits in expectation what it costs the gateway, and a gateway never pays more than it has earned."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.web.gateway.ledger import MAX_ACCOUNTS, BrowserId, LedgerState, WageLedger

RATE, STAKE, WAGE = 10, 1000, 5
PLENTY = 10**9


def identity(number: int) -> BrowserId:
    return BrowserId(f"0x{number:040x}", f"0x{number:040x}")


def ledger_with(certified: int, check_rate: float = 0.0) -> WageLedger:
    return WageLedger(Path("unsaved"), LedgerState(str(RATE), str(STAKE), 5000), lambda: certified, check_rate)


@given(st.integers(0, 10**5), st.integers(0, 10**5), st.integers(0, 10**5), st.integers(1, 1024))
def test_a_lie_forfeits_what_it_costs_the_gateway(own: int, accomplice: int, certified: int, size: int) -> None:
    ledger, liar = ledger_with(certified), identity(1)
    ledger.credit(liar, "", own)
    ledger.credit(identity(2), "", accomplice)
    caught = ledger.check_probability(liar, size)
    before = sum(ledger.state.payments(certified * RATE).values())
    ledger.ban(liar)
    forfeited = before - sum(ledger.state.payments(certified * RATE).values())

    assert caught * forfeited == pytest.approx((1 - caught) * (STAKE + size * WAGE))
    accusers_reward = STAKE / 4
    assert (1 - caught) * (accusers_reward + size * WAGE) <= caught * forfeited


def test_work_that_is_not_certified_is_no_collateral() -> None:
    ledger = ledger_with(certified=0)
    ledger.credit(identity(1), "", PLENTY)
    assert ledger.check_probability(identity(1), 4) == 1


def test_the_operator_can_check_more_than_the_rule_needs() -> None:
    for check_rate, expected in ((0.0, 0.0), (0.3, 0.3)):
        ledger = ledger_with(PLENTY, check_rate)
        ledger.credit(identity(1), "", PLENTY)
        assert ledger.check_probability(identity(1), 4) == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize(("earned", "expected"), [(10_000, (150, 50)), (200, (150, 50)), (100, (75, 25)), (0, (0, 0))])
def test_browsers_are_paid_before_the_gateway_but_only_out_of_its_earnings(
    earned: int, expected: tuple[int, int]
) -> None:
    ledger = ledger_with(0)
    first, second = identity(1), identity(2)
    ledger.credit(first, "", 20)
    ledger.credit(BrowserId(identity(3).signer, first.payout), "", 10)
    ledger.credit(second, "", 10)
    assert ledger.state.payments(earned) == {first.payout: expected[0], second.payout: expected[1]}


def test_a_reopened_ledger_keeps_its_commission_and_its_bans(tmp_path: Path) -> None:
    path = tmp_path / "ledgers" / "1"
    ledger = WageLedger.open(path, LedgerState(str(10**30), str(10**30), 1000), lambda: 0)
    ledger.credit(identity(1), "", 5)
    ledger.ban(identity(1))
    ledger.save()
    reopened = WageLedger.open(path, LedgerState("1", "1", 9000), lambda: 0)
    assert reopened.state == ledger.state
    assert not reopened.admits(identity(1), "")


def test_one_subnet_cannot_fill_the_ledger_and_all_together_only_its_limit() -> None:
    ledger, opened = ledger_with(0), []
    for subnet in map(str, range(100)):
        while ledger.admits(browser := identity(len(ledger.state.accounts) + 1), subnet):
            ledger.credit(browser, subnet, 1)
        opened.append(len(ledger.state.accounts))
    assert (opened[0], opened[-1]) == (125, MAX_ACCOUNTS)
    assert opened[20] < MAX_ACCOUNTS
    assert ledger.admits(identity(1), "0")
