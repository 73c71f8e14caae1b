"""Only invited browsers work, a liar is barred and unpaid, and the books never lose or invent a wei."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.virtual_phones import account_of, invite
from hydra_node.errors import HydraError
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.ledger import BrowserLedger, GradientWork, UncheckedResult, WageTerms

RATE, WAGE = 10, 9
TERMS = WageTerms(RATE, commission=1000)
ANN, EVE = account_of(1), account_of(2)


@pytest.fixture
def ledger() -> Iterator[BrowserLedger]:
    with BrowserLedger.opened(None) as opened:
        yield opened


def work(ledger: BrowserLedger, job_id: int, who: str, samples: int) -> None:
    """Have a browser compute a certified step."""
    ledger.open_job(job_id, TERMS)
    ledger.record(job_id, 0, GradientWork({who: samples}))
    ledger.certify(job_id, {0: samples})


def whole_job(ledger: BrowserLedger, job_id: int, who: str, samples: int) -> None:
    work(ledger, job_id, who, samples)
    ledger.close_job(job_id, 1, samples * RATE)


def due(ledger: BrowserLedger) -> int:
    return sum(payment.wei for payment in ledger.payments())


def test_wages_are_sent_in_full_when_their_job_ends(ledger: BrowserLedger) -> None:
    work(ledger, 1, ANN, 60)
    assert (ledger.statement(ANN).certified, due(ledger)) == (540, 0)
    ledger.close_job(1, 1, 60 * RATE)
    assert (ledger.saved(), due(ledger)) == (0, 540)


def test_pay_that_is_not_worth_the_gas_is_sent_with_the_next(ledger: BrowserLedger) -> None:
    ledger.min_payout = 100
    whole_job(ledger, 1, ANN, 10)
    assert (ledger.saved(), due(ledger)) == (90, 0)
    whole_job(ledger, 2, ANN, 10)
    assert (ledger.saved(), due(ledger)) == (0, 180)


def test_only_certified_work_is_paid_and_a_step_is_paid_once(ledger: BrowserLedger) -> None:
    ledger.open_job(1, TERMS)
    for step in (0, 0, 0, 1, 2):
        ledger.record(1, step, GradientWork({EVE: 10}))
    assert ledger.statement(EVE).certified == 0
    ledger.certify(1, {0: 10, 1: 0})
    assert ledger.statement(EVE).certified == 10 * WAGE
    assert ledger.close_job(1, paid_steps=2, earned=10 * RATE).wages == 10 * WAGE


def test_a_liar_loses_the_pay_of_that_job_and_no_new_link_admits_it(ledger: BrowserLedger) -> None:
    invite(ledger, EVE)
    work(ledger, 1, EVE, 100)
    work(ledger, 2, EVE, 10)
    ledger.ban(2, [EVE])
    assert [ledger.close_job(job_id, 1, 100 * RATE).wages for job_id in (1, 2)] == [900, 0]
    assert due(ledger) == 900
    invite(ledger, EVE)
    assert not ledger.invited([EVE])


ACTIONS = st.tuples(
    st.sampled_from(["work", "work", "certify", "close", "ban"]),
    st.integers(1, 2),
    st.sampled_from([ANN, EVE]),
    st.integers(0, 150),
)


@given(st.lists(ACTIONS, min_size=10, max_size=40))
def test_every_wei_of_wages_is_saved_or_sent(actions: list[tuple[str, int, str, int]]) -> None:
    with BrowserLedger.opened(None, min_payout=50) as ledger:
        owed = 0
        for action, job_id, who, amount in [*actions, ("close", 1, ANN, 100), ("close", 2, ANN, 100)]:
            ledger.open_job(job_id, TERMS)
            match action:
                case "work":
                    ledger.record(job_id, amount % 3, GradientWork({who: amount}))
                case "certify":
                    ledger.certify(job_id, {amount % 3: amount})
                case "ban":
                    ledger.ban(job_id, [who])
                case "close":
                    closed = ledger.close_job(job_id, 2, amount * RATE)
                    assert closed.wages <= amount * RATE
                    owed += closed.wages
        assert ledger.saved() + due(ledger) == owed


def test_an_invitation_serves_one_key_until_it_is_revoked(ledger: BrowserLedger) -> None:
    with ledger.transaction() as db:
        invitations.remember_page(db, "https://example.org/")
        used, withdrawn = (invitations.create(db).link.partition("=")[2] for _ in range(2))
        invitations.redeem(db, used, ANN)
        invitations.redeem(db, used, ANN)
        invitations.revoke(db, 2)
        for secret in (used, withdrawn, ""):
            with pytest.raises(HydraError, match="Ask for a new one"):
                invitations.redeem(db, secret, EVE)
    assert ledger.invited([ANN, EVE]) == {ANN}
    with ledger.transaction() as db:
        invitations.revoke(db, 1)
    assert not ledger.invited([ANN])


def test_a_revoked_device_is_a_stranger_even_if_it_has_opened_two_links(ledger: BrowserLedger) -> None:
    invite(ledger, ANN)
    invite(ledger, ANN)
    with ledger.transaction() as db:
        invitations.revoke(db, 1)
    assert not ledger.invited([ANN])


def test_a_reopened_ledger_keeps_its_terms_its_digests_and_its_bans(tmp_path: Path) -> None:
    path = tmp_path / "ledgers" / "ledger.sqlite"
    terms = WageTerms(10**30 + 1, 1000)
    signed = UncheckedResult(EVE, b"inputs", "0x01")
    with BrowserLedger.opened(path) as ledger:
        ledger.open_job(1, terms)
        ledger.record(1, 7, GradientWork({EVE: 5}, [signed]))
        ledger.ban(1, [EVE])
    with BrowserLedger.opened(path) as ledger:
        assert ledger.open_job(1, TERMS) == terms
        assert ledger.unchecked(1, 7) == [signed]
        assert ledger.statement(EVE).account.is_banned
