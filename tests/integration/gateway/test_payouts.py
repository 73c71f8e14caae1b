"""A gateway pays each browser exactly once, wherever it is killed."""

import itertools
import multiprocessing
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import MagicMock, patch

import pytest

from hydra_node.chain.contracts.client import ChainClient, connect
from hydra_node.chain.tx.outbox import OutboxEntry
from hydra_node.chain.tx.sender import Sender
from hydra_node.gateway.pay.ledger import BrowserLedger, GradientWork, WageTerms, ledger_path
from hydra_node.gateway.pay.payouts import Payouts
from tests.support.validator.validators import HYDRA, World, quiet, running_world

pytestmark = pytest.mark.slow
JOB = 1
SAMPLES = {f"0x{0xB0 + number:040x}": 10 * number for number in range(1, 7)}
LIAR, DUST = f"0x{0xC1:040x}", f"0x{0xC2:040x}"


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


def pay(client: ChainClient, folder: Path) -> None:
    with BrowserLedger.opened(ledger_path(client, folder)) as ledger:
        Payouts(client, MagicMock(), ledger, quiet).send_payments()


def pay_until_killed(url: str, folder: Path, *, after_broadcast: bool) -> None:
    """Die at the second broadcast, either just before it or just after it."""
    reader = connect(url, folder / "deployment.json")
    client = World(folder, MagicMock(), reader.rpc, reader.deployment).client("gateway")
    broadcast, calls = Sender._broadcast, itertools.count(1)

    def fatal(sender: Sender, entry: OutboxEntry) -> None:
        is_last = next(calls) == 2
        if after_broadcast or not is_last:
            broadcast(sender, entry)
        if is_last:
            os.kill(os.getpid(), signal.SIGKILL)

    with patch.object(Sender, "_broadcast", fatal):
        pay(client, folder)


def test_each_browser_is_paid_once_although_the_gateway_is_killed_twice(world: World) -> None:
    world.fund("gateway")
    client = world.client("gateway")
    accepted = SAMPLES | {LIAR: 50, DUST: 1}
    with BrowserLedger.opened(ledger_path(client, world.folder), min_payout=HYDRA) as ledger:
        ledger.open_job(JOB, WageTerms(HYDRA, commission=5000))
        ledger.record(JOB, 0, GradientWork(accepted))
        ledger.ban(JOB, [LIAR])
        ledger.close_job(JOB, 1, 1000 * HYDRA)
    before = client.token.balance_of(client.address)

    for after_broadcast in (True, False):
        process = multiprocessing.get_context("spawn").Process(
            target=pay_until_killed,
            args=(world.chain.rpc_url, world.folder),
            kwargs={"after_broadcast": after_broadcast},
        )
        process.start()
        process.join()
        assert process.exitcode == -signal.SIGKILL
    assert client.token.balance_of(client.address) < before, "some were paid before the kills"
    pay(client, world.folder)
    pay(client, world.folder)

    due = {address: samples * HYDRA // 2 for address, samples in SAMPLES.items()}
    assert {address: client.token.balance_of(address) for address in due} == due
    assert client.token.balance_of(client.address) == before - sum(due.values())
    with BrowserLedger.opened(ledger_path(client, world.folder)) as ledger:
        assert {address: ledger.statement(address).account.paid for address in due} == due


def test_pay_goes_to_the_payout_address_unless_it_would_be_lost_there(world: World) -> None:
    world.fund("gateway")
    client, (browser, payout, mistaken, *_) = world.client("gateway"), SAMPLES
    with BrowserLedger.opened(ledger_path(client, world.folder)) as ledger:
        ledger.set_payout(browser, payout)
        ledger.set_payout(mistaken, client.token.address.lower())
        ledger.open_job(JOB, WageTerms(HYDRA, commission=0))
        ledger.record(JOB, 0, GradientWork({browser: 3, mistaken: 2}))
        ledger.close_job(JOB, 1, 1000 * HYDRA)
    pay(client, world.folder)
    assert [client.token.balance_of(each) for each in (browser, payout, mistaken)] == [0, 3 * HYDRA, 2 * HYDRA]


def test_a_job_on_another_deployment_does_not_pay_the_browsers_of_its_namesake(world: World) -> None:
    client = ChainClient(world.rpc, world.deployment)
    other = ChainClient(world.rpc, MagicMock(fingerprint="another"))
    assert ledger_path(client, world.folder) != ledger_path(other, world.folder)
