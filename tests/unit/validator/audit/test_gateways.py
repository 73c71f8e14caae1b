"""Settlement of a gateway: its browsers are paid first, and a false result costs a pay period but no stake."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs

from hydra_node.storage.ipld.cid import MAX_BLOCK_BYTES
from hydra_node.training.journal.payroll import MAX_PAYEES, Payee, Payroll
from hydra_validator.audit.carryover import Account
from hydra_validator.audit.gateways import MAX_JOB_PAYEES, distribute
from tests.support.validator.audit_rounds import JOB, RATE, Audits
from tests.support.validator.training_round import Swarm, identities, program, wallet_of
from tests.unit.validator.audit.test_replay import DATA, EVE, scaled, trained

PHONE, TABLET = (f"0x{digit * 40}" for digit in "12")


def post(audits: Audits, swarm: Swarm, first: int, last: int, *payees: Payee, **terms: Any) -> None:
    """Post steps, with EVE as a gateway that takes a tenth."""
    audits.post_all(swarm, first, last, but=EVE)
    posted, payroll = swarm.segment(EVE, first, last), Payroll(payees, **{"commission": 1000, **terms})
    audits.post(posted._replace(document=structs.replace(posted.document, payroll=payroll)))


def test_browsers_are_paid_less_the_commission_and_their_held_samples_at_the_end() -> None:
    swarm = trained()
    audits = Audits.of(swarm, browser_wait=5)
    post(audits, swarm, 0, 3, Payee(PHONE, 4, 2), Payee(TABLET, 0, 4), deposit=5)
    audits.settle()
    assert (audits.document.rewards()[PHONE], audits.pay(EVE)) == (36, (160 - 90) // 2)
    assert TABLET not in audits.document.rewards() and audits[EVE].for_browsers == "125"
    post(audits, swarm, 4, 7, Payee(PHONE, 10, 2), Payee(TABLET, 0, 8), deposit=5)
    assert audits.settle().total == 8 * 12 * RATE
    rewards = audits.document.rewards()
    assert (rewards[PHONE], rewards[TABLET], audits.pay(EVE)) == (108, 72, 140)


@pytest.mark.slow
def test_a_false_result_costs_the_gateway_a_period_and_its_deposit_pays_the_honest_browser() -> None:
    swarm = trained(spoil=scaled(-1, 7))
    audits = Audits.of(swarm, browser_wait=5)
    post(audits, swarm, 0, 3, Payee(PHONE, 4, 0), Payee(TABLET, 0, 4), deposit=16)
    audits.settle()
    post(audits, swarm, 4, 7, Payee(PHONE, 8, 0), deposit=16)
    result = audits.settle()
    assert (result.penalties, audits.document.ejected, audits[EVE].unpaid) == ([], (), {"forwarded": 16})
    rewards = audits.document.rewards()
    assert (rewards[PHONE], rewards.get(TABLET), audits.pay(EVE)) == (72, None, 160 - 72)


@pytest.mark.slow
def test_a_payroll_has_no_effect_unless_the_job_admits_browsers() -> None:
    swarm = trained(spoil=scaled(-1, 7))
    audits = Audits.of(swarm)
    post(audits, swarm, 0, 3, Payee(PHONE, 4, 0))
    audits.settle()
    post(audits, swarm, 4, 7, Payee(PHONE, 8, 0))
    assert audits.settle().penalties == [int(wallet_of(EVE), 16)] and PHONE not in audits.document.rewards()


@pytest.mark.slow
def test_invented_browsers_get_no_more_than_the_gateway_earned() -> None:
    swarm = trained()
    audits = Audits.of(swarm, browser_wait=5)
    post(audits, swarm, 0, 7, Payee(PHONE, 2**47, 0), Payee(PHONE, 2**47, 0), Payee(TABLET, 0, 2**47), commission=0)
    assert audits.settle().total <= 8 * 12 * RATE
    rewards = audits.document.rewards()
    assert (rewards[PHONE], rewards[TABLET], audits.pay(EVE)) == (213, 106, 0)


def test_an_invalid_address_cannot_break_the_rewards_tree() -> None:
    swarm = trained()
    audits = Audits.of(swarm, browser_wait=5)
    post(audits, swarm, 0, 7, Payee(f"{PHONE}\n", 1, 0))
    audits.settle()
    assert len(audits.document.leaves) == 2


def test_rotating_payees_cannot_grow_a_gateway_beyond_its_limit() -> None:
    account = Account(paid=1800)
    for start in (1, 601, 1201):
        account.payroll = Payroll(tuple(Payee(f"0x{number:040x}", 1, 0) for number in range(start, start + 600)))
        distribute(account, PHONE, 600 * RATE, RATE, last=False, work=1800)
    assert len(account.payees) == MAX_PAYEES


def test_a_payee_without_a_slot_waits_for_one() -> None:
    account = Account(paid=10, payroll=Payroll((Payee(PHONE, 4, 0), Payee(TABLET, 6, 0))))
    assert +distribute(account, "0x", 10 * RATE, RATE, last=False, work=10 * MAX_JOB_PAYEES) == {TABLET: 6 * RATE}
    assert +distribute(account, "0x", 0, RATE, last=True, work=10) == {PHONE: 4 * RATE}


@pytest.mark.slow
def test_a_trainer_cannot_poison_a_job_for_long_by_posing_as_a_gateway() -> None:
    swarm = trained(9, 12, spoil=scaled(-1))
    audits = Audits.of(swarm, browser_wait=5)
    post(audits, swarm, 0, 8)
    audits.settle()
    assert audits.document.ejected == (wallet_of(EVE),) and audits.pay(EVE) == 0


@pytest.mark.slow
def test_the_most_payees_of_a_job_fit_into_its_document() -> None:
    swarm = Swarm(program(steps=2), DATA, identities(6))
    swarm.train(2)
    audits = Audits.of(swarm, browser_wait=5)
    audits.update(terms=replace(audits.facts.terms, rate_per_sample=10**24), job=replace(JOB, reward=10**27))
    for index, peer in enumerate(swarm.peers):
        payees = tuple(Payee(f"0x{index + 1:020x}{number:020x}", 1, 0) for number in range(MAX_PAYEES))
        posted = swarm.segment(peer)
        audits.post(posted._replace(document=structs.replace(posted.document, payroll=Payroll(payees))))
    _, block = audits.audit().publish(audits.auditor, audits.add)
    audits.settle()
    assert MAX_JOB_PAYEES - 6 < len(audits.document.leaves) <= MAX_JOB_PAYEES + 6 and len(block) < MAX_BLOCK_BYTES / 2
