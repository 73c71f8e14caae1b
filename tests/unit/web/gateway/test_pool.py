"""A gateway's gradients stay correct, and only correct work is paid, whatever its browsers do."""

import random
from collections.abc import Callable
from concurrent.futures import CancelledError
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hydra_node.compute.engine.contribution import contribution
from hydra_node.compute.engine.model import FlatModel, Gradient
from hydra_node.compute.exact.execution import cancellation_check
from hydra_node.compute.spec import MAX_BROWSER_WAIT
from hydra_node.roles.sponsor.links import with_local_steps
from hydra_node.web.gateway.ledger import PROBATION, BrowserAccount, BrowserId, LedgerState, WageLedger
from hydra_node.web.gateway.pool import Browser, BrowserAssignment, BrowserPool
from hydra_node.web.gateway.protocol import result_digest
from tests.support.browser_job import program, samples

DATA, BATCH = samples(), 15  # three micro-batches and a partly filled one
RATE, STAKE = 10, 400


def identity(number: int) -> BrowserId:
    return BrowserId(f"0x{number:040x}", f"0x{number:040x}")


class Phone:
    """Answers at once, with what `behavior` makes of the correct gradient; None is no answer."""

    def __init__(self, swarm: "Gateway", number: int) -> None:
        self.swarm, self.rejected, self.sizes = swarm, "", list[int]()
        self.behavior: Callable[[Gradient], Gradient | None] = lambda result: result
        self.browser = Browser(identity(number), "", self._receive, self._reject)
        swarm.pool.connect(self.browser)

    @property
    def account(self) -> BrowserAccount:
        return self.swarm.pool.ledger.state.accounts.get(self.browser.id, BrowserAccount())

    @property
    def samples(self) -> int:
        return 0 if self.account.banned else self.account.samples

    def _receive(self, assignment: BrowserAssignment) -> None:
        self.sizes.append(assignment.batch.samples)
        self.swarm.remote_model.load(assignment.parameters)
        computed = self.swarm.remote_model.micro_gradient(assignment.batch)
        result = self.behavior(computed)
        if result is not None:
            self.swarm.pool.deliver(self.browser, result)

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
        ledger = WageLedger.open(self.path, LedgerState(str(RATE), str(STAKE), 1000), lambda: self.step * BATCH)
        self.pool = BrowserPool(made.spec, ledger, random.Random(1))
        self.phones = [Phone(self, number + 1) for number in range(phones)]

    def train(self, steps: int) -> list[bool]:
        """Return whether each step's gradient, loss and trace have the same bits as when computed alone."""
        exact = []
        for _ in range(steps):
            batch = DATA.take(self.rng.integers(0, len(DATA), BATCH))
            found = self.pool.gradient(self.step, self.model, batch)
            exact.append(result_digest(found) == result_digest(self.model.gradient(batch)))
            self.step += 1
        return exact


def scaled(factor: float) -> Callable[[Gradient], Gradient]:
    return lambda result: result._replace(vector=(result.vector + np.float32(1e-30)) * np.float32(factor))


def flip_last_bit(result: Gradient, part: str) -> Gradient:
    values = np.array(getattr(result, part), np.float32, ndmin=1)
    values.view(np.int32)[-1] ^= 1
    return result._replace(**{part: float(values[0]) if part == "loss" else values})


def test_honest_browsers_are_paid_for_every_sample_and_rarely_checked(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    assert all(gateway.train(300))
    assert [phone.samples for phone in gateway.phones] == [sum(phone.sizes) for phone in gateway.phones]
    state = LedgerState.read(gateway.path)
    assert 0.05 < state.checked / state.delegated < 0.15
    assert sum(state.payments(300 * BATCH * RATE).values()) == state.wage(state.delegated) > state.wage(200 * BATCH)


@pytest.mark.slow
@pytest.mark.parametrize("factor", [0.0, -1.0, 1.1, 1e9, np.nan])
def test_a_newcomer_that_lies_earns_nothing_and_changes_nothing(tmp_path: Path, factor: float) -> None:
    gateway = Gateway(tmp_path)
    gateway.phones[0].behavior = scaled(factor)
    assert all(gateway.train(60))
    assert gateway.phones[0].sizes and not gateway.phones[0].samples and gateway.phones[1].samples


@pytest.mark.slow
@pytest.mark.parametrize("factor", [0.0, 100.0, np.inf, -1.0])
def test_a_trusted_liar_forfeits_all_its_pay(tmp_path: Path, factor: float) -> None:
    gateway = Gateway(tmp_path)
    gateway.train(60)
    liar = gateway.phones[0]
    liar.behavior = scaled(factor)
    assert liar.samples
    exact = gateway.train(100)
    assert liar.rejected and all(exact[-10:])
    assert liar.browser.id.payout not in LedgerState.read(gateway.path).payments(160 * BATCH * RATE)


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


def test_browsers_take_part_in_local_steps_without_changing_a_bit(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, local={"steps": 5})
    gateway.train(60)
    before = gateway.pool.ledger.state.delegated
    shared = contribution(gateway.model, DATA, 0, partial(gateway.pool.gradient, 0, gateway.model))
    assert result_digest(shared) == result_digest(contribution(gateway.model, DATA, 0))
    assert gateway.pool.ledger.state.delegated - before > len(DATA) / 2


@pytest.mark.parametrize("part", ["vector", "loss", "trace"])
def test_one_wrong_bit_ends_in_a_ban(tmp_path: Path, part: str) -> None:
    gateway = Gateway(tmp_path, phones=1)
    gateway.train(20)
    (liar,) = gateway.phones
    assert gateway.pool.ledger.is_trusted(liar.browser.id)
    liar.behavior = partial(flip_last_bit, part=part)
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


@pytest.mark.parametrize(("local_steps", "expected"), [(5, 50), (50, MAX_BROWSER_WAIT)])
def test_a_planned_job_waits_for_browsers_in_each_local_step(local_steps: int, expected: float) -> None:
    assert with_local_steps(program(browser_wait=10, steps=1000).spec, local_steps).browser_wait == expected


def test_a_ban_is_saved_before_the_step_ends(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path, phones=1)
    gateway.train(2)
    (liar,) = gateway.phones
    saved: list[LedgerState] = []
    liar.browser.reject = lambda _: saved.append(LedgerState.read(gateway.path))
    liar.behavior = scaled(2.0)
    gateway.train(1)
    assert saved[0].accounts[liar.browser.id].banned
