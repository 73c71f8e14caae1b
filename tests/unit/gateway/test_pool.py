"""Browsers shorten a gateway's steps and never lengthen them, and only correct work is used and paid."""

import sqlite3
from collections.abc import Iterator
from concurrent.futures import CancelledError
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from harness.virtual_phones import Device, Phone, VirtualGateway, account_of, invite
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import GlobalBatch
from hydra_node.compute.engine.contribution import contribution
from hydra_node.compute.engine.model import FlatModel, Gradient
from hydra_node.gateway.compute import pool, schedule
from hydra_node.gateway.compute.pool import NOT_INVITED, ComputeOptions, IdleReason
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.ledger import BrowserLedger, GradientWork, WageTerms
from hydra_node.gateway.pay.tracing import find_liars
from hydra_node.gateway.protocol import result_digest
from tests.support.browser_job import program, samples

DATA = samples(95)
ALONE = 24.0  # seconds, for as many micro-batches, of which the last is partly filled
JOB, TERMS = 1, WageTerms(rate=10, commission=1000)
PHONE = Device()


@dataclass
class Scene:
    ledger: BrowserLedger
    gateway: VirtualGateway
    model: FlatModel
    seconds: list[float] = field(default_factory=list)

    @classmethod
    def of(cls, ledger: BrowserLedger, spec: dict[str, Any] | None = None, **options: Any) -> Scene:
        model = FlatModel.of(program(**spec or {}))
        ledger.open_job(JOB, TERMS)
        return cls(ledger, VirtualGateway(model, ledger, JOB, options=ComputeOptions(**options)), model)

    def invited(self, number: int, device: Device = PHONE) -> Phone:
        invite(self.ledger, account_of(number))
        return self.gateway.connect(number, device)

    def train(self, steps: int) -> list[bool]:
        """Take certified steps, and return whether each has the same bits as when computed alone."""
        gateway = self.gateway
        expected = result_digest(self.model.gradient(DATA))
        exact = []
        for _ in range(steps):
            started = gateway.now
            exact.append(result_digest(gateway.gradient(DATA)) == expected)
            self.seconds.append(round(gateway.now - started, 6))
            self.ledger.certify(JOB, {gateway.step: len(DATA)})
            gateway.step += 1
        assert max(self.seconds) <= ALONE
        return exact

    def earned(self, phone: Phone) -> int:
        return self.ledger.statement(phone.account).certified


@pytest.fixture
def ledger() -> Iterator[BrowserLedger]:
    with BrowserLedger.opened(None) as opened:
        yield opened


def flip_last_bit(result: Gradient, part: str = "vector") -> Gradient:
    values = np.array(getattr(result, part), np.float32, ndmin=1)
    values.view(np.int32)[-1] ^= 1
    return result._replace(**{part: float(values[0]) if part == "loss" else values})


def double(result: Gradient) -> Gradient:
    return result._replace(vector=2 * result.vector)


def test_unequal_phones_shorten_the_steps_and_are_paid_by_their_speed(ledger: BrowserLedger) -> None:
    scene = Scene.of(ledger)
    fast, slow, distant = map(scene.invited, range(3), (Device(1.0), Device(3.0), Device(1.0, upload=3.0)), strict=True)
    assert all(scene.train(30))

    assert np.mean(scene.seconds[2:]) < ALONE / 2
    assert scene.earned(fast) > 2 * max(scene.earned(slow), scene.earned(distant))
    for phone in (fast, slow, distant):
        assert 0 < 0.9 * TERMS.wage(phone.assigned) <= scene.earned(phone) <= TERMS.wage(phone.assigned)
    book = ledger.payrolls()[JOB]
    assert 0.02 < book.checked / book.delegated < 0.1


@pytest.mark.parametrize("device", [Device(noise=1.5), Device(30.0), Device(upload=20.0), Device(0.0, 0.0, 0.0, 0.0)])
def test_no_device_lengthens_a_step(ledger: BrowserLedger, device: Device) -> None:
    scene = Scene.of(ledger)
    for number in range(15):
        scene.invited(number, device)
        scene.invited(100 + number, device)
    assert all(scene.train(8))


def test_phones_that_fall_silent_or_vanish_lose_only_their_unfinished_work(ledger: BrowserLedger) -> None:
    scene = Scene.of(ledger)
    silent, gone = scene.invited(1), scene.invited(2)
    scene.train(3)
    earned = scene.earned(silent), scene.earned(gone)
    silent.behavior = lambda _: None
    scene.gateway.call_at(scene.gateway.now + 1, gone.close)
    assert all(scene.train(3))
    assert (scene.earned(silent), scene.earned(gone)) == earned

    reopened = scene.gateway.connect(2, PHONE)
    scene.train(2)
    assert scene.earned(reopened) > earned[1] > 0


def test_a_device_that_cannot_deliver_in_time_is_spared_and_told_until_it_speeds_up(ledger: BrowserLedger) -> None:
    scene = Scene.of(ledger)
    phone = scene.invited(1, Device(40.0))
    scene.train(10)
    assert (phone.assigned, phone.browser.idleness) == (0, IdleReason.TOO_SLOW)
    phone.device = PHONE
    scene.train(8)
    assert scene.earned(phone) and not phone.browser.idleness


def test_a_revoked_device_gets_no_more_work_and_keeps_its_pay(ledger: BrowserLedger) -> None:
    scene = Scene.of(ledger)
    phone = scene.invited(1)
    scene.train(3)
    assigned, earned = phone.assigned, scene.earned(phone)
    with ledger.transaction() as db:
        invitations.revoke(db, 1)
    scene.train(2)
    assert (phone.assigned, phone.rejected) == (assigned, NOT_INVITED)
    assert ledger.close_job(JOB, 5, 10**6).wages == earned > 0


def test_a_suspect_cannot_risk_a_second_stake(ledger: BrowserLedger) -> None:
    scene = Scene.of(ledger, check_rate=0.0)
    liar = scene.invited(1)
    liar.behavior = double
    ledger.open_job(JOB + 1, TERMS)
    ledger.record(JOB + 1, 0, GradientWork({liar.account: 1}))
    ledger.mark_convicted(JOB + 1)
    assert all(scene.train(4)) and "wrong" in liar.rejected


@pytest.mark.parametrize("part", ["vector", "loss", "trace"])
def test_one_wrong_bit_that_is_checked_earns_nothing_and_changes_nothing(ledger: BrowserLedger, part: str) -> None:
    scene = Scene.of(ledger, check_rate=1.0)
    liar = scene.invited(1)
    liar.behavior = partial(flip_last_bit, part=part)
    assert all(scene.train(4))
    assert "wrong" in liar.rejected and not scene.earned(liar)


def test_a_liar_that_is_caught_is_barred_at_once_and_none_of_its_results_stays_in_the_step(
    ledger: BrowserLedger,
) -> None:
    scene = Scene.of(ledger, check_rate=0.25)
    liar = scene.invited(1, Device(0.1, 0.1, 0.1))
    scene.train(3)
    assert scene.earned(liar)
    when_rejected: list[int] = []
    liar.browser.reject = lambda _: when_rejected.append(scene.earned(liar))
    liar.behavior = double
    assert all(scene.train(1)) and when_rejected == [0]
    assert not ledger.invited([liar.account])

    honest = scene.invited(2)
    assert all(scene.train(3)) and scene.earned(honest)


def test_tracing_names_the_liar_and_nobody_else(ledger: BrowserLedger) -> None:
    scene = Scene.of(ledger, check_rate=0.0)
    gateway = scene.gateway
    liar, *_ = (scene.invited(number, Device(1.0, 0.1, 0.1)) for number in range(3))
    honest = FlatModel.of(program())
    expected = result_digest(contribution(honest, DATA))
    assert result_digest(contribution(gateway, DATA)) == expected
    assert len({each.signer for each in ledger.unchecked(JOB, 0)}) == 3
    assert not find_liars(honest, DATA, ledger.unchecked(JOB, 0))

    liar.behavior = double  # in another attempt at the same step
    assert result_digest(contribution(gateway, DATA)) != expected
    assert find_liars(honest, DATA, ledger.unchecked(JOB, 0)) == {liar.account}

    honest.parameters += 1
    assert not find_liars(honest, DATA, ledger.unchecked(JOB, 0)), "a forged state frames somebody"


def test_no_result_is_used_that_the_ledger_could_not_record(ledger: BrowserLedger) -> None:
    scene = Scene.of(ledger, check_rate=0.0)
    liar = scene.invited(1)
    scene.train(2)
    liar.behavior = double
    with patch.object(ledger, "record", side_effect=sqlite3.OperationalError("database or disk is full")):
        assert all(scene.train(1))
        assigned = liar.assigned
        assert all(scene.train(3))
    assert (liar.assigned, liar.browser.idleness) == (assigned, IdleReason.NO_LEDGER)

    earned = scene.earned(liar)
    liar.behavior = lambda result: result
    scene.train(5)
    assert scene.earned(liar) > earned, "a phone must not stop for the night"


def test_a_gradient_of_several_waves_has_the_same_bits(ledger: BrowserLedger, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "MAX_WAVE", 10)
    scene = Scene.of(ledger)
    phone = scene.invited(1)
    assert all(scene.train(3)) and scene.earned(phone)


def test_results_for_a_canceled_gradient_do_not_enter_the_next(ledger: BrowserLedger) -> None:
    scene = Scene.of(ledger, check_rate=0.0)
    phone = scene.invited(1)
    scene.train(2)

    def cancel() -> None:
        raise CancelledError

    scene.gateway.call_at(scene.gateway.now + 0.5, cancel)
    with pytest.raises(CancelledError):
        scene.gateway.gradient(DATA.take(np.arange(90, 10, -1)))
    assert phone.browser.held
    assert all(scene.train(2))


def test_a_fast_device_that_falls_silent_does_not_idle_the_others(ledger: BrowserLedger) -> None:
    scene = Scene.of(ledger)
    for number in range(6):
        scene.invited(number)
    scene.train(3)
    fast = scene.invited(9, Device(0.0, 0.0, 0.0))
    scene.train(12)
    fast.behavior = lambda _: None
    assert all(scene.train(1))
    assert scene.seconds[-1] < 0.6 * ALONE


def test_a_gateway_gets_a_share_of_each_step_that_follows_the_speed_of_its_tabs(ledger: BrowserLedger) -> None:
    """A small share leaves tabs no time to deliver, so the gateway could look slow for good."""
    scene = Scene.of(ledger)
    gateway, planner = scene.gateway, BatchPlanner("rl")
    members = ("ann", "page", "ben")  # each of which takes a second for a micro-batch
    telemetry: dict[str, Telemetry] = {}

    def share_after(steps: int) -> int:
        for _ in range(steps):
            shares = planner.plan(GlobalBatch(32), members, telemetry)
            started = gateway.now
            gateway.gradient(samples(4 * shares["page"]))
            seconds: dict[str, float] = {**shares, "page": gateway.now - started}
            for name in members:
                wait = max(seconds.values()) - seconds[name]
                telemetry[name] = Telemetry(shares[name], seconds[name], wait, observed_seconds=seconds[name])
        return shares["page"]

    assert 9 <= share_after(10) <= 12
    tabs = [scene.invited(number, Device(1.0, 0.2, 0.2)) for number in range(4)]
    assert share_after(20) >= 18  # of an ideal 23
    for tab in tabs:
        tab.close()
    assert share_after(20) <= 13


def test_a_device_that_is_too_slow_for_a_whole_window_gets_short_clips() -> None:
    four_times_slower = schedule.MeasuredBrowser(schedule.BrowserSpeed(4.0, 0.0, 0.0), 0.0, has_parameters=True, room=2)
    choices = schedule.plan([30, 30, *[1] * 14], [four_times_slower], own_pace=1.0, own_backlog=0.0)
    assert [each.batch for each in choices] == [2, 3]
