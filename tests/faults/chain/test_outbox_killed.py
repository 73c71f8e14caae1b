"""Payments are made exactly once despite process crashes and network faults."""

import multiprocessing
import os
import random
import secrets
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.outbox import TxState
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import ChainNotInstalledError, ChainSpec, LocalChain, launch
from tests.support.chain.crashing_sender import CRASH_POINTS, pay
from tests.support.chain.fault_proxy import FaultProxy, Plan
from tests.support.chain.faults import NETWORK_FAULTS
from tests.support.chain.keys import DEPLOYER_KEY
from tests.support.seeds import SEED

SCHEDULES = int(os.environ.get("HYDRA_SCHEDULES", "10"))
MIN_COVERING, MAX_COVERING = 30, 150
MOMENTS = (*CRASH_POINTS, "before send", "after send")
PAYMENTS = 3
DEATHS = 3
LIVES = 30
SECONDS_A_LIFE = 60.0
WEI_FOR_GAS = 10**16

# Fork from a preloaded process; otherwise imports would dominate the run time of hundreds of processes.
FORKS = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload(["hydra_node.chain.rpc.web3_adapter", pay.__module__])


@pytest.fixture(scope="module", params=["embedded", "anvil"])
def chain(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalChain]:
    """A chain that mines each transaction at once."""
    kind: str = request.param
    try:
        started = launch(ChainSpec(kind, block_time=0), tmp_path_factory.mktemp(kind) / "chain.log")
    except ChainNotInstalledError as missing:
        pytest.skip(str(missing))
    with started:
        yield started


@pytest.mark.smoke
@pytest.mark.timeout(1200)
def test_every_payment_is_made_once(chain: LocalChain, tmp_path: Path) -> None:
    """Run random crash and fault schedules. Reproduce one with HYDRA_SEED=seed HYDRA_SCHEDULES=1."""
    with schedules(chain, tmp_path) as (run, _):
        for seed in range(SEED, SEED + SCHEDULES):
            run(seed)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_the_schedules_reach_every_crash_point_and_fault(chain: LocalChain, tmp_path: Path) -> None:
    """No fixed number of random schedules covers every case for every seed, so this goes on until they have."""
    deaths: Counter[str] = Counter()
    with schedules(chain, tmp_path) as (run, (first, second)):
        for count in range(1, MAX_COVERING + 1):
            deaths += run(SEED + SCHEDULES + count)  # not the seeds of the test above
            if count >= MIN_COVERING and len(deaths) == len(MOMENTS) and len(first.seen) == len(NETWORK_FAULTS):
                break
    assert set(deaths) == set(MOMENTS)
    assert set(first.seen) == set(NETWORK_FAULTS)
    assert second.seen


@contextmanager
def schedules(chain: LocalChain, folder: Path) -> Iterator[tuple[Callable[[int], Counter[str]], list[FaultProxy]]]:
    """Yield a function that runs the schedule of a seed, and the two endpoints. Only odd seeds use the second."""
    rpc = Rpc(chain.rpc_url)
    funder = Sender(rpc, Wallet.from_key(DEPLOYER_KEY), folder / "funder")
    with FaultProxy(chain.rpc_url, Plan(0, 0.0)) as first, FaultProxy(chain.rpc_url, Plan(0, 0.0)) as second:

        def run(seed: int) -> Counter[str]:
            return schedule(seed, rpc, funder, [first, second] if seed % 2 else [first], folder / str(seed))

        yield run, [first, second]


def schedule(seed: int, rpc: Rpc, funder: Sender, endpoints: list[FaultProxy], folder: Path) -> Counter[str]:
    """Run one account's payments under crashes and endpoint faults, and return the crash points."""
    chance = random.Random(seed)
    key = secrets.token_bytes(32)
    wallet = Wallet.from_key(key)
    funder.send(ContractCall("gas", wallet.address, b"", value=WEI_FOR_GAS, gas=21_000))
    receivers = [Wallet.create().address for _ in range(PAYMENTS)]
    moments = [chance.choice(MOMENTS) for _ in range(chance.randint(1, DEATHS))]
    died: Counter[str] = Counter()
    rate = chance.choice([0.0, 0.1, 0.3])
    for number, endpoint in enumerate(endpoints):
        endpoint.plan = Plan(seed + number, rate)
    for _ in range(LIVES):
        moment = moments.pop() if moments else ""
        status = run_process(endpoints, key, folder, receivers, moment)
        if status == -signal.SIGKILL:
            died[moment] += 1
        elif status == 3:
            for endpoint in endpoints:
                endpoint.plan.rate /= 2
        else:
            assert status == 0, f"seed {seed}: the process ended with {status}"
            break
    else:
        raise AssertionError(f"seed {seed}: not done after {LIVES} lives")
    check(seed, rpc, wallet, folder, receivers)
    return died


def run_process(endpoints: list[FaultProxy], key: bytes, folder: Path, receivers: list[str], moment: str) -> int | None:
    """Run one sender process and return its exit status."""
    urls = ",".join(endpoint.url for endpoint in endpoints)
    process = FORKS.Process(target=pay, args=(urls, key, str(folder), receivers, moment))

    def strike(now: str) -> None:
        if moment == f"{now} send" and process.pid is not None:
            os.kill(process.pid, signal.SIGKILL)

    for endpoint in endpoints:
        endpoint.plan.on_send = strike
    process.start()
    process.join(SECONDS_A_LIFE)
    for endpoint in endpoints:
        endpoint.plan.on_send = lambda _moment: None
    assert not process.is_alive(), "the process hangs"
    return process.exitcode


def check(seed: int, rpc: Rpc, wallet: Wallet, folder: Path, receivers: list[str]) -> None:
    """Assert that each payment happened once, none is pending and nonces have no gap."""
    balances = [int(rpc.request("eth_getBalance", receiver, "latest"), 16) for receiver in receivers]
    assert balances == [1] * PAYMENTS, f"seed {seed}"
    used = int(rpc.request("eth_getTransactionCount", wallet.address, "pending"), 16)
    assert used == PAYMENTS, f"seed {seed}: {used} transactions for {PAYMENTS} payments"
    entries = Sender(rpc, wallet, folder).outbox.entries()
    final = [entry for entry in entries if entry.state is TxState.FINAL]
    assert sorted(entry.key or "" for entry in final) == sorted(receivers), f"seed {seed}"
    assert all(entry.reason for entry in entries if entry.state is TxState.FAILED), f"seed {seed}"
    assert {entry.state for entry in entries} <= {TxState.FINAL, TxState.FAILED}, f"seed {seed}"
