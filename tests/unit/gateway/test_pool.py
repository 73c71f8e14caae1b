"""A gateway's gradients stay correct, and only correct work is paid, whatever its browsers do."""

import random
from collections.abc import Callable
from concurrent.futures import CancelledError
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hydra_node.gateway.ledger import PROBATION, BrowserAccount, BrowserId, Ledger, select_deployment
from hydra_node.gateway.pool import Assignment, Browser, BrowserPool
from hydra_node.gateway.protocol import result_digest
from hydra_node.training.engine.compute import FlatModel, cancellation_check
from hydra_node.training.journal.payroll import MAX_PAYEES, Payroll, payroll_path, read_payroll
from hydra_node.training.optim.optimizers import Vector
from tests.support.validator.training_round import program, samples

DATA, BATCH = samples(), 15  # three micro-batches and a partly filled one


def identity(number: int) -> BrowserId:
    return BrowserId(f"0x{number:040x}", f"0x{number:040x}")


class Phone:
    """Answers at once, with what `behavior` makes of the correct gradient; None is no answer."""

    def __init__(self, swarm: "Gateway", number: int) -> None:
        self.swarm, self.rejected, self.sizes = swarm, "", list[int]()
        self.behavior: Callable[[Vector], Vector | None] = lambda vector: vector
        self.browser = Browser(identity(number), "", self._receive, self._reject)
        swarm.pool.connect(self.browser)

    @property
    def account(self) -> BrowserAccount:
        return self.swarm.pool.ledger.state.accounts.get(self.browser.id, BrowserAccount())

    @property
    def samples(self) -> int:
        return self.account.released + self.account.held

    def _receive(self, assignment: Assignment) -> None:
        self.sizes.append(assignment.batch.samples)
        self.swarm.remote_model.load(assignment.parameters)
        computed = self.swarm.remote_model.micro_gradient(assignment.batch)
        vector = self.behavior(computed.vector)
        if vector is not None:
            self.swarm.pool.deliver(self.browser, computed._replace(vector=vector))

    def _reject(self, reason: str) -> None:
        self.rejected = reason
        self.close()

    def close(self, *_: object) -> None:
        self.swarm.pool.disconnect(self.browser)


class Gateway:
    def __init__(self, folder: Path, phones: int = 3, **changes: Any) -> None:
        made = program(**{"browser_wait": 0.05, "steps": 1000, **changes})
        self.path, self.rng, self.step = folder / "ledger", np.random.default_rng(1), 0
        self.model, self.remote_model = (FlatModel.of(made) for _ in range(2))
        self.pool = BrowserPool(made.spec, Ledger(self.path, Payroll(commission=1000), 10, 0.08), random.Random(1))
        self.phones = [Phone(self, number + 1) for number in range(phones)]

    def train(self, steps: int) -> list[bool]:
        """Return whether each step's gradient and loss have the same bits as when computed alone."""
        exact = []
        for _ in range(steps):
            batch = DATA.take(self.rng.integers(0, len(DATA), BATCH))
            found = self.pool.gradient(self.step, self.model, batch)
            exact.append(result_digest(found) == result_digest(self.model.gradient(batch)))
            self.step += 1
        return exact


def flip_last_bit(vector: Vector) -> Vector:
    vector.view(np.int32)[-1] ^= 1
    return vector


def test_honest_browsers_are_paid_for_every_sample_and_rarely_checked(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    assert all(gateway.train(300))
    assert [phone.samples for phone in gateway.phones] == [sum(phone.sizes) for phone in gateway.phones]
    state, posted = gateway.pool.ledger.state, read_payroll(gateway.path)
    assert 0.05 < state.checked / state.delegated < 0.15
    assert posted and sum(each.released + each.held for each in posted.payees) == state.delegated > 200 * BATCH


@pytest.mark.slow
@pytest.mark.parametrize("factor", [0.0, -1.0, 1.1, 1e9, np.nan])
def test_a_newcomer_that_lies_earns_nothing_and_changes_nothing(tmp_path: Path, factor: float) -> None:
    gateway = Gateway(tmp_path)
    gateway.phones[0].behavior = lambda vector: vector * np.float32(factor)
    assert all(gateway.train(60))
    assert gateway.phones[0].sizes and not gateway.phones[0].samples and gateway.phones[1].samples


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "noticed"), [(0.0, True), (100.0, True), (np.inf, True), (-1.0, False)])
def test_a_trusted_liar_forfeits_its_pay_and_outliers_never_reach_the_swarm(
    tmp_path: Path, factor: float, noticed: bool
) -> None:
    gateway = Gateway(tmp_path)
    gateway.train(60)
    liar = gateway.phones[0]
    liar.behavior, earned = lambda vector: (vector + np.float32(1e-30)) * np.float32(factor), liar.samples
    exact = gateway.train(100)
    assert liar.rejected and not liar.samples and liar.account.forfeited >= earned > 0
    assert all(exact[-10:]) and (all(exact) or not noticed)
    restarted = Ledger(gateway.path, Payroll(), 10, 0.08)
    assert not restarted.admits(liar.browser.id, "") and restarted.state.payroll.commission == 1000
    assert liar.browser.id.payout not in {each.account for each in restarted.state.payroll.payees}


def test_a_vanished_tab_loses_only_its_unfinished_samples(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, browser_wait=300)
    gateway.train(40)
    gone = gateway.phones[0]
    gone.behavior, earned = gone.close, gone.samples
    assert all(gateway.train(3)) and gone.samples == earned
    reopened = Phone(gateway, 1)
    gateway.train(10)
    assert reopened.samples == earned + sum(reopened.sizes) > earned


def test_a_silent_browser_delays_one_step_and_a_silent_newcomer_none(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, phones=1)
    gateway.train(20)
    gateway.phones[0].behavior, assigned = lambda _: None, len(gateway.phones[0].sizes)
    assert all(gateway.train(5)) and len(gateway.phones[0].sizes) == assigned + 1

    patient = Gateway(tmp_path / "other", phones=20, browser_wait=300)
    for phone in patient.phones:
        phone.behavior = lambda _: None
    assert all(patient.train(10))


def test_results_are_added_in_the_jobs_order_whichever_arrives_first(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, phones=5)
    gateway.train(60)
    before = gateway.pool.ledger.state.delegated
    assert all(gateway.train(20))
    assert gateway.pool.ledger.state.delegated - before == 20 * (BATCH - 4), "the gateway keeps one micro-batch"


@pytest.mark.parametrize("sizes", [(10,), (1, 1, 1, 1, 1, 1, 1, 1, 1, 1000), (1000, 1)])
def test_a_faked_result_always_pays_less_than_no_result(tmp_path: Path, sizes: tuple[int, ...]) -> None:
    ledger, browser = Ledger(tmp_path / "ledger", Payroll(), 10, 0.08), identity(1)
    for size in sizes * 50:
        risk, account = ledger.check_probability(browser, size), ledger.state.accounts.get(browser, BrowserAccount())
        assert (1 - risk) * size <= risk * account.held / 2 + 1e-9
        ledger.credit(browser, "", size)


def test_only_a_caught_trusted_browser_doubles_the_price_of_an_unchecked_lie(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "ledger", Payroll(), 10, 0.08)
    for number, price in enumerate((2, 4, 8, 16, 32, 64, 64), 1):
        ledger.ban(identity(100 + number))
        for _ in range(PROBATION):
            assert not ledger.is_trusted(identity(number))
            ledger.credit(identity(number), "", 1)
        risk = ledger.check_probability(identity(number), 1)
        assert risk / (1 - risk) * PROBATION == pytest.approx(price)
        ledger.ban(identity(number))


def test_one_wrong_bit_ends_in_a_ban(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, phones=1)
    gateway.train(20)
    (liar,) = gateway.phones
    assert gateway.pool.ledger.is_trusted(liar.browser.id)
    liar.behavior = flip_last_bit
    gateway.train(30)
    assert liar.rejected and not liar.samples


@pytest.mark.slow
def test_silent_sockets_take_no_work_from_others(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, phones=1)
    gateway.train(2)
    for step in range(40):
        for number in range(60):
            Phone(gateway, 2 + number).behavior = lambda _: None
        earned = gateway.phones[0].samples
        gateway.train(1)
        assert step < PROBATION + 2 or gateway.phones[0].samples - earned >= BATCH / 3


def test_waiting_for_a_browser_can_be_canceled(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, phones=1, browser_wait=300)
    gateway.train(20)

    def cancel() -> None:
        if gateway.phones[0].browser.assignment and gateway.pool.ledger.state.computed > computed:
            raise CancelledError

    gateway.phones[0].behavior, computed = lambda _: None, gateway.pool.ledger.state.computed
    token = cancellation_check.set(cancel)
    with pytest.raises(CancelledError):
        gateway.train(1)
    cancellation_check.reset(token)


def test_one_subnet_cannot_fill_the_ledger_and_all_together_only_what_can_be_paid(tmp_path: Path) -> None:
    ledger, opened = Ledger(tmp_path / "ledger", Payroll(), 10, 0.08), []
    for subnet in map(str, range(100)):
        while ledger.admits(browser := identity(len(ledger.state.accounts) + 1), subnet):
            ledger.credit(browser, subnet, 1)
        opened.append(len(ledger.state.accounts))
    ledger.save()
    assert (opened[0], opened[-1]) == (125, MAX_PAYEES) and opened[20] < MAX_PAYEES and ledger.admits(identity(1), "0")
    assert read_payroll(tmp_path / "ledger") == ledger.state.payroll


def test_a_job_on_another_chain_does_not_pay_the_browsers_of_its_namesake(tmp_path: Path) -> None:
    path = payroll_path(tmp_path, 1)
    select_deployment(tmp_path, "old")
    ledger = Ledger(path, Payroll(), 10, 0.08)
    ledger.credit(identity(1), "", 5)
    ledger.save()
    select_deployment(tmp_path, "new")
    assert read_payroll(path) is None
    select_deployment(tmp_path, "old")
    assert read_payroll(path) == ledger.state.payroll
