"""Neither the timing of an accusation nor false accusations beside it keep a gateway from tracing its conviction."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from harness.virtual_phones import account_of, invite
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.gateway.pay import payouts
from hydra_node.gateway.pay.ledger import BrowserLedger, GradientWork, WageTerms
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import StorageError
from hydra_node.protocol import settlements
from hydra_node.trainer.options import TrainerOptions
from hydra_validator.audit import judge
from hydra_validator.audit.job_resources import accusation_tag
from tests.support.events import FakeHistory

JOB, NEXT_JOB, TERMS = 1, 2, WageTerms(rate=10, commission=1000)
ANN, EVE = account_of(1), account_of(2)
WALLET, PEER = "0xgateway", "peer"


class History(FakeHistory):
    """The events of one job, each in a block of its own."""

    def add(self, kind: type[ContractEvent], **values: Any) -> None:
        blank: dict[str, Any] = dict.fromkeys(kind.__struct_fields__, 0)
        self.emit(kind, **blank | {"job_id": JOB, "block": self.count + 1} | values)

    def leave_unconfirmed(self, blocks: int) -> None:
        self.replace_from(self.count + 1, [], final_block=self.count - blocks)

    def convict(self, number: int, cid: str, trainer: str) -> None:
        self.add(events.Accused, number=number, cid=cid)
        self.add(events.TrainerBanned, trainer=trainer)
        self.add(events.AccuserRewarded, number=number)

    def end(self) -> None:
        self.add(events.JobUpdated, job=SimpleNamespace(ended_at=1))
        self.add(events.JobEnded)


@pytest.fixture
def history() -> History:
    running = History()
    for job_id in (JOB, NEXT_JOB):
        running.add(events.JobUpdated, job_id=job_id, job=SimpleNamespace(ended_at=0))
    return running


@pytest.fixture
def ledger() -> Iterator[BrowserLedger]:
    with BrowserLedger.opened(None) as opened:
        opened.open_job(JOB, TERMS)
        opened.record(JOB, 0, GradientWork({ANN: 10, EVE: 10}))
        yield opened


@pytest.fixture
def gateway(history: History, ledger: BrowserLedger, monkeypatch: pytest.MonkeyPatch) -> payouts.Payouts:
    def trace(*arguments: object) -> set[str]:
        if arguments[-1] != "proof":
            raise StorageError("the accuser withholds this file")
        return {EVE}

    monkeypatch.setattr(payouts, "trace", trace)
    history.now = 2
    monkeypatch.setattr(payouts, "claim", MagicMock())
    monkeypatch.setattr(payouts, "settlements", MagicMock(read=lambda *_: MagicMock(steps=1)))
    monkeypatch.setattr(payouts.Payouts, "keep_inputs", lambda *_: SimpleNamespace(job_id=JOB))
    client = MagicMock(history=history, address=WALLET, escrow=MagicMock(claimed=lambda *_: 10_000))
    return payouts.Payouts(client, MagicMock(peer_id=PEER), ledger, MagicMock())


def test_only_the_file_that_convicted_matters(
    history: History, ledger: BrowserLedger, gateway: payouts.Payouts
) -> None:
    history.add(events.Accused, number=0, cid="withheld")
    history.convict(1, "earlier", "0xother")
    history.convict(2, "proof", WALLET)
    history.convict(3, "later", "0xthird")
    history.end()
    gateway.follow_jobs()
    assert [(payment.signer, payment.wei) for payment in ledger.payments()] == [(ANN, 90)]


def test_wages_wait_until_the_end_is_final(history: History, ledger: BrowserLedger, gateway: payouts.Payouts) -> None:
    history.end()
    history.leave_unconfirmed(2)
    gateway.follow_jobs()
    assert JOB in ledger.payrolls()
    history.leave_unconfirmed(0)
    gateway.follow_jobs()
    assert not ledger.payrolls()


def test_a_trace_bars_the_liar_and_clears_the_others(
    history: History, ledger: BrowserLedger, gateway: payouts.Payouts
) -> None:
    guests = {ANN, EVE, account_of(3)}
    for guest in guests:
        invite(ledger, guest)
    history.add(events.Restarted, launch=SimpleNamespace(expelled=[WALLET]))
    gateway.follow_jobs()
    assert ledger.suspects() == {ANN, EVE}

    history.convict(0, "proof", WALLET)
    for _ in range(2):
        gateway.follow_jobs()
        assert not ledger.suspects()
        assert ledger.invited(guests) == guests - {EVE}


def test_a_repeated_last_step_is_paid_once(
    history: History, ledger: BrowserLedger, gateway: payouts.Payouts, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(9):
        ledger.record(JOB, 0, GradientWork({ANN: 10, EVE: 10}))
    step = SimpleNamespace(record=SimpleNamespace(step=0, contributors=[PEER], samples=[20]))
    monkeypatch.setattr(payouts, "fetch_segment", lambda *_: [step])
    history.add(events.Certified, certificate=SimpleNamespace(step=1))
    history.end()
    gateway.follow_jobs()
    assert sum(payment.wei for payment in ledger.payments()) == TERMS.wage(20)


def test_a_lost_stake_is_not_replaced_with_the_browsers_money(ledger: BrowserLedger, gateway: payouts.Payouts) -> None:
    client = MagicMock(history=FakeHistory())
    client.token.balance_of.return_value = 200
    client.stakes.account_of.return_value = SimpleNamespace(active=5, allocated=0)
    options = TrainerOptions(Path(), stake=150, follow=True, owed=gateway.owed)
    assert options.planned_stake(client) == 150

    ledger.certify(JOB, {0: 20})
    assert options.planned_stake(client) == 25, "wages"
    ledger.min_payout = 100
    ledger.close_job(JOB, 1, 200)
    assert options.planned_stake(client) == 25, "savings"
    ledger.min_payout = 1
    ledger.open_job(NEXT_JOB, TERMS)
    ledger.record(NEXT_JOB, 0, GradientWork({ANN: 10}))
    ledger.close_job(NEXT_JOB, 0, 0)
    assert ledger.payments()
    assert options.planned_stake(client) == 25, "a payment that is due"


async def test_validators_keep_a_few_files_that_convicted(
    history: History, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An accusation in the closing round expels nobody, so a gateway learns of its guilt only when the job ends."""
    history.add(events.Accused, number=0, cid="false")
    for number in range(1, 20):
        history.convict(number, "proof", f"0x{number}")
    history.add(events.RoundOpened)
    history.add(events.RoundSettled)
    files = [accusation_tag(each) for each in history.find(events.Accused)]
    pins = set(files)

    async def next_update() -> None:
        history.end()

    client = MagicMock(history=history, sender=None)
    services = MagicMock(watch=MagicMock(find=history.find, next_update=next_update, client=client))
    services.host.store.pins = lambda: pins
    monkeypatch.setattr(tags, "read", lambda _, pin: (pin, None))
    monkeypatch.setattr(tags, "discard", lambda _, matches: pins.difference_update(filter(matches, files)))
    monkeypatch.setattr(judge, "journal_of", lambda *_: SimpleNamespace(folder=tmp_path / "job" / "journal"))
    monkeypatch.setattr(settlements, "settled_rounds", lambda *_: [])
    await judge.TrainingJudge(services, JOB).run()
    assert pins == set(files[1:9])
