"""No way of lying pays a browser or costs its gateway, and the books never lose or invent a wei."""

import math
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.virtual_phones import invite, visitor
from hydra_node.errors import HydraError
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.bonds import WageTerms, check_probability
from hydra_node.gateway.pay.ledger import ABSENCE_SECONDS, MAX_POSITIONS, PayoutBook, Unchecked, Work
from hydra_node.gateway.visitor import Visitor

RATE, WAGE, LIABILITY = 10, 9, 900
TERMS = WageTerms(RATE, LIABILITY, commission=1000)
ANN, EVE = visitor(1), visitor(2)


@pytest.fixture
def ledger() -> Iterator[PayoutBook]:
    with PayoutBook.opened(None) as opened:
        yield opened


def work(ledger: PayoutBook, job_id: int, who: Visitor, samples: int) -> None:
    """Have a browser compute a certified step."""
    ledger.open_job(job_id, TERMS)
    ledger.pledge(job_id, [who])
    ledger.record(job_id, 0, Work({who: samples}))
    ledger.certify(job_id, {0: samples})


def whole_job(ledger: PayoutBook, job_id: int, who: Visitor, samples: int) -> None:
    work(ledger, job_id, who, samples)
    ledger.close_job(job_id, 1, samples * RATE)


def backing(ledger: PayoutBook, job_id: int, who: Visitor) -> int:
    ledger.open_job(job_id, TERMS)
    return ledger.pledge(job_id, [who])[who.signer]


def due(ledger: PayoutBook) -> int:
    return sum(payment.wei for payment in ledger.payments())


@given(st.lists(st.integers(0, 2 * LIABILITY), min_size=1, max_size=20), st.integers(1, 100), st.floats(0, 0.1))
def test_a_saboteur_with_any_keys_forfeits_what_it_costs_the_gateway(bonds: list[int], size: int, floor: float) -> None:
    """It lies with one key after another, until a lie passes and it can accuse."""
    all_caught = 1.0
    forfeited = 0.0
    for bond in bonds:
        forfeited += all_caught * bond
        all_caught *= check_probability(TERMS, bond, size, floor)
    assert (1 - all_caught) * (LIABILITY + size * WAGE) <= forfeited + 1e-6


@given(st.integers(0, 2 * LIABILITY), st.integers(1, 100), st.integers(1, 1000), st.floats(0, 0.1))
def test_a_lazy_browser_gains_nothing_even_if_nobody_audits(bond: int, size: int, lies: int, floor: float) -> None:
    passes = math.pow(1 - check_probability(TERMS, bond, size, floor), lies)
    assert passes * (bond + lies * size * WAGE) <= bond + 1e-6


def test_pay_is_held_back_up_to_the_liability_and_backs_the_next_job(ledger: PayoutBook) -> None:
    whole_job(ledger, 1, ANN, 60)
    assert (due(ledger), backing(ledger, 2, ANN)) == (0, 540)
    whole_job(ledger, 2, ANN, 60)
    assert (due(ledger), ledger.held()) == (180, LIABILITY)
    assert check_probability(TERMS, backing(ledger, 3, ANN), 1, 0.05) == 0.05


def test_only_certified_work_is_a_bond_and_a_step_is_paid_once(ledger: PayoutBook) -> None:
    ledger.open_job(1, TERMS)
    for step in (0, 0, 0, 1, 2):
        ledger.record(1, step, Work({EVE: 10}))
    assert backing(ledger, 1, EVE) == 0
    ledger.certify(1, {0: 10, 1: 0})
    assert backing(ledger, 1, EVE) == 10 * WAGE
    assert ledger.close_job(1, paid_steps=2, earned=10 * RATE).wages == 10 * WAGE


def test_one_bond_backs_one_job_until_that_has_ended(ledger: PayoutBook) -> None:
    whole_job(ledger, 1, EVE, 100)
    assert [backing(ledger, job_id, EVE) for job_id in (2, 3, 2)] == [LIABILITY, 0, LIABILITY]
    ledger.close_job(2, 0, 0)
    assert backing(ledger, 3, EVE) == LIABILITY


@pytest.mark.parametrize("lies", [False, True])
def test_a_bond_leaves_only_once_its_job_has_ended_without_a_lie(ledger: PayoutBook, lies: bool) -> None:
    whole_job(ledger, 1, EVE, 100)
    work(ledger, 2, EVE, 10)
    ledger.withdraw(EVE.signer, ANN.payout)
    ledger.release_absent(math.inf)
    assert due(ledger) == 0
    ledger.forfeit(2, [EVE.signer] if lies else [], ends_trace=True)
    closed = ledger.close_job(2, 1, 10 * RATE)
    assert (closed.forfeited, due(ledger)) == ((990, 0) if lies else (0, 990))
    assert all(payment.address == ANN.payout for payment in ledger.payments())


def test_a_bond_goes_to_a_visitor_who_never_returns(ledger: PayoutBook) -> None:
    whole_job(ledger, 1, ANN, 10)
    ledger.release_absent(time.time() + ABSENCE_SECONDS / 2)
    assert due(ledger) == 0
    ledger.release_absent(time.time() + 2 * ABSENCE_SECONDS)
    assert (due(ledger), ledger.held()) == (90, 0)


ACTIONS = st.tuples(
    st.sampled_from(["work", "work", "certify", "close", "forfeit", "withdraw", "arrive", "invite"]),
    st.integers(1, 2),
    st.sampled_from([ANN, EVE]),
    st.integers(0, 150),
)


@given(st.lists(ACTIONS, min_size=10, max_size=40))
def test_every_wei_of_wages_is_held_sent_or_forfeited(actions: list[tuple[str, int, Visitor, int]]) -> None:
    with PayoutBook.opened(None, min_payout=50) as ledger:
        owed = 0
        for action, job_id, who, amount in [*actions, ("close", 1, ANN, 100), ("close", 2, ANN, 100)]:
            ledger.open_job(job_id, TERMS)
            match action:
                case "work" if ledger.pledge(job_id, [who]):
                    ledger.record(job_id, amount % 3, Work({who: amount}))
                case "certify":
                    ledger.certify(job_id, {amount % 3: amount})
                case "forfeit":
                    ledger.forfeit(job_id, [who.signer])
                case "withdraw":
                    ledger.withdraw(who.signer, who.payout)
                case "arrive":
                    ledger.arrive(who)
                case "invite":
                    invite(ledger, who.signer, amount * RATE)
                case "close":
                    closed = ledger.close_job(job_id, 2, amount * RATE)
                    assert closed.wages <= amount * RATE
                    lost = sum(each.pledge for each in closed.book.positions.values() if each.is_forfeited)
                    owed += closed.wages - lost
        assert ledger.held() + due(ledger) == owed


def test_an_invitation_serves_one_key_up_to_its_cap_until_it_is_revoked(ledger: PayoutBook) -> None:
    with ledger.transaction() as db:
        invitations.remember_page(db, "https://example.org/")
        used, withdrawn = (invitations.create(db, 600).link.partition("=")[2] for _ in range(2))
        invitations.redeem(db, used, ANN.signer)
        invitations.redeem(db, used, ANN.signer)
        invitations.revoke(db, 2)
        for secret in (used, withdrawn, ""):
            with pytest.raises(HydraError, match="Ask for a new one"):
                invitations.redeem(db, secret, EVE.signer)
    assert (backing(ledger, 1, ANN), backing(ledger, 1, EVE)) == (600, 0)
    whole_job(ledger, 1, ANN, 100)
    assert ledger.held() == LIABILITY - 600
    with ledger.transaction() as db:
        invitations.revoke(db, 1)
    assert backing(ledger, 2, ANN) == LIABILITY - 600


def test_a_revoked_device_is_a_stranger_even_if_it_has_opened_two_links(ledger: PayoutBook) -> None:
    invite(ledger, ANN.signer, 600)
    invite(ledger, ANN.signer, 600)
    with ledger.transaction() as db:
        invitations.revoke(db, 1)
    assert backing(ledger, 1, ANN) == 0


def test_a_reopened_ledger_keeps_its_terms_its_digests_and_its_bans(tmp_path: Path) -> None:
    path = tmp_path / "ledgers" / "ledger.sqlite"
    terms = WageTerms(10**30 + 1, 10**40 + 1, 1000)
    signed = Unchecked(EVE.signer, b"inputs", "0x01")
    with PayoutBook.opened(path) as ledger:
        ledger.open_job(1, terms)
        ledger.record(1, 7, Work({EVE: 5}, [signed]))
        ledger.forfeit(1, [EVE.signer])
    with PayoutBook.opened(path) as ledger:
        assert ledger.open_job(1, TERMS) == terms
        assert ledger.unchecked(1, 7) == [signed]
        assert not ledger.arrive(EVE)


def test_one_subnet_cannot_fill_a_job_or_keep_invited_devices_out(ledger: PayoutBook) -> None:
    ledger.open_job(1, TERMS)
    *crowd, late, guest = (visitor(number)._replace(subnet="one") for number in range(10, 12 + MAX_POSITIONS // 8))
    ledger.record(1, 0, Work(dict.fromkeys(crowd, 1)))
    invite(ledger, guest.signer, 1)
    assert ledger.pledge(1, [crowd[0], late, guest, ANN]).keys() == {crowd[0].signer, guest.signer, ANN.signer}


def test_dust_from_earlier_jobs_opens_no_positions_beyond_the_subnets_share(ledger: PayoutBook) -> None:
    crowd = [visitor(number)._replace(subnet="one") for number in range(10, 10 + MAX_POSITIONS // 4)]
    regular = ANN._replace(subnet="one")
    ledger.open_job(1, TERMS)
    ledger.record(1, 0, Work(dict.fromkeys(crowd, 1) | {regular: 50}))
    ledger.close_job(1, 1, 10**6)
    ledger.open_job(2, TERMS)
    assert len(ledger.pledge(2, crowd)) == MAX_POSITIONS // 8
    assert backing(ledger, 2, regular) == 50 * WAGE
