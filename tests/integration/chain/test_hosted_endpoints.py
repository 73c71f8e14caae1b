"""The chain client and the daemons behind an endpoint that lags, prunes, limits and fails."""

import json
import math
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pytest

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import JobOpened
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts import client as connecting
from hydra_node.chain.contracts.client import ChainClient, connect
from hydra_node.chain.enums import Role
from hydra_node.chain.events.logs import RECENT_BLOCKS, RangeReader
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.tx.fees import OP_FEE_ORACLE
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall, FeeCapError, InsufficientFundsError, UnconfirmedRevertError
from hydra_node.chain.wallet.keystore import Kdf, Wallet, WalletStore
from hydra_node.cli.console.typer_adapter import INTERRUPTED
from hydra_node.devnet.chains import ChainNotInstalledError, ChainSpec, launch
from tests.support.chain.committee import CAMPAIGN, JOB
from tests.support.chain.fault_proxy import FaultProxy, Plan
from tests.support.chain.faults import (
    HOSTED_FAULTS,
    SEND,
    SLOW_FAULTS,
    Exchange,
    Fault,
    Reply,
    error,
    forward,
    instead,
    replica,
)
from tests.support.chain.keys import DEPLOYER_KEY
from tests.support.chain.network import Account, Network, gift, mining_stopped, submit
from tests.support.commands import PASSWORD, run_in, started, until
from tests.support.seeds import SEED

CHAIN_ID = 421614
HYDRA = 10**18
OUTAGE = instead(Reply(b"<html>", 524))


@dataclass
class World:
    """A funded account, whose own client bypasses the proxy."""

    network: Network
    proxy: FaultProxy
    account: Account
    folder: Path

    def connect(self, patience: float = 30) -> ChainClient:
        """Return a client behind the proxy, as a new process would create it."""
        return connect(self.proxy.url, self.folder / "deployment.json", self.account.wallet, patience=patience)

    def head(self) -> int:
        return self.network.rpc.w3.eth.block_number

    def inject(self, fault: Fault, *methods: str, times: int = 3) -> list[Fault]:
        """Apply a fault to the next requests with these methods, and return the list of those still to come."""
        waiting = [fault] * times
        self.proxy.plan.rule = lambda each: waiting.pop()(each) if waiting and each.method in methods else forward(each)
        return waiting


@pytest.fixture(scope="module")
def rollup(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    folder = tmp_path_factory.mktemp("rollup")
    try:
        chain = launch(ChainSpec("anvil", block_time=0, chain_id=CHAIN_ID), folder / "chain.log")
    except ChainNotInstalledError as missing:
        pytest.skip(str(missing))
    with chain:
        Rpc(chain.rpc_url).request("anvil_setBlockTimestampInterval", 1)
        yield Network(chain, folder)


@pytest.fixture
def world(rollup: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr("hydra_node.chain.tx.sender.POLL_SECONDS", 0.005)
    monkeypatch.setattr("hydra_node.chain.rpc.retry.INITIAL_BACKOFF", 0.002)
    rollup.deployment.save(tmp_path / "deployment.json")
    with FaultProxy(rollup.url, Plan()) as proxy:
        yield World(rollup, proxy, rollup.account(tokens=10_000 * HYDRA), tmp_path)


def jobs_of(client: ChainClient) -> list[int]:
    client.history.refresh()
    return [event.job_id for event in client.history.find(JobOpened, sponsor=client.address)]


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(HOSTED_FAULTS.keys() - SLOW_FAULTS.keys()))
def test_one_key_opens_one_job_under_each_fault(world: World, name: str) -> None:
    world.proxy.plan = Plan(SEED, 0.3, {name: HOSTED_FAULTS[name]}, hosted=True)
    opened = actions.open_job(world.connect(), JOB, CAMPAIGN, key="same")
    client = world.connect()
    assert actions.resume_opening(client, "same") == opened
    assert jobs_of(client) == [opened]
    direct = ChainClient(world.network.rpc, world.network.deployment)
    direct.history.refresh()
    assert client.history.all() == direct.history.all()
    assert world.proxy.seen[name]


def test_lost_reply_and_lagging_receipts_pay_once(world: World) -> None:
    behind, friend = world.head(), Wallet.create().address

    def time_out(exchange: Exchange) -> Reply:
        exchange.answer()
        world.inject(partial(replica, behind), "eth_getTransactionByHash", "eth_getTransactionReceipt", times=60)
        return Reply({}, 504)

    world.inject(time_out, SEND)
    world.connect().token.transfer(friend, 5)
    assert world.account.client.token.balance_of(friend) == 5


@pytest.mark.parametrize("ignores_block", [False, True])
def test_reads_are_no_older_than_the_last_receipt(world: World, ignores_block: bool) -> None:
    def fall_behind(moment: str) -> None:
        if moment == "before":
            behind = world.head()
            if ignores_block:
                world.inject(lambda each: Reply(each.ask(each.method, each.params[0], hex(behind))), "eth_call")
            else:
                world.inject(partial(replica, behind), "eth_call", "eth_getBlockByNumber", times=6)

    client = world.connect()
    world.proxy.plan.on_send = fall_behind
    actions.stake(client, Role.TRAINER, 100 * HYDRA)
    assert client.stakes.stake_of(Role.TRAINER, client.address) == 100 * HYDRA
    assert world.proxy.requests[SEND] == 2


def test_reverts_keep_their_reasons(world: World) -> None:
    client = world.connect()
    with pytest.raises(RevertedError, match="are needed"):
        client.token.transfer(client.escrow.address, 10**30)
    with pytest.raises(RevertedError, match="unknown job"):
        client.escrow.job(10**9)


def test_view_can_try_out_a_function_that_writes(world: World) -> None:
    client = world.connect()
    assert client.token.view("approve", client.address, 1)


def test_lost_race_is_named_before_it_is_final(world: World) -> None:
    client = world.connect()
    assert client.sender is not None
    too_much = client.token.call("transfer", client.escrow.address, 10**30, gas=100_000)
    submit(client.sender, too_much)
    world.inject(instead(error("missing trie node")), "eth_call", times=1)
    with pytest.raises(UnconfirmedRevertError) as caught:
        client.send(too_much)
    assert caught.value.error_name == "ERC20InsufficientBalance"


def test_fixed_gas_limits_fit_a_rollup(world: World) -> None:
    world.proxy.plan = Plan(hosted=True, l1_gas=150_000)
    client, friend = world.connect(), Wallet.create().address
    client.send(gift(friend))
    client.send(replace(gift(friend), gas=20_000_000))
    assert client.rpc.balance_of(friend) == 14


def test_l1_data_fee_must_be_affordable(world: World) -> None:
    returns_one_ether = f"0x67{10**18:016x}60005260206000f3"
    world.network.rpc.request("anvil_setCode", OP_FEE_ORACLE, returns_one_ether)
    try:
        with pytest.raises(FeeCapError):
            world.connect().send(gift(Wallet.create().address))
        generous = connect(world.proxy.url, world.folder / "deployment.json", world.account.wallet, max_fee=10**19)
        with pytest.raises(InsufficientFundsError):
            generous.send(gift(Wallet.create().address))
    finally:
        world.network.rpc.request("anvil_setCode", OP_FEE_ORACLE, "0x")


@pytest.mark.parametrize("refusal", [*(error("too long", status=each) for each in (200, 400, 413)), Reply(b"", 504)])
def test_log_range_shrinks_under_any_status(world: World, refusal: Reply) -> None:
    def limit(exchange: Exchange) -> Reply:
        (query,) = exchange.params
        return refusal if int(query["toBlock"], 16) - int(query["fromBlock"], 16) >= 10 else forward(exchange)

    opened = actions.open_job(world.account.client, JOB, CAMPAIGN)
    world.inject(limit, "eth_getLogs", times=10_000)
    assert jobs_of(world.connect()) == [opened]


def test_gap_in_an_answer_is_not_stored(world: World) -> None:
    client = world.connect()
    assert jobs_of(client) == []
    opened = actions.open_job(world.account.client, JOB, CAMPAIGN)
    world.inject(lambda each: Reply({"result": each.answer()["result"][-1:]}), "eth_getLogs", times=1)
    assert jobs_of(client) == [opened]


def emitting(count: int) -> ContractCall:
    """Return the creation of a stranger's contract that emits empty logs, for 381 gas each."""
    return ContractCall(f"{count} logs", None, bytes.fromhex("60006000a0") * count, gas=500_000)


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_stranger_cannot_make_a_block_exceed_the_limit_on_logs(world: World, is_silent: bool) -> None:
    def limit(exchange: Exchange) -> Reply:
        logs = exchange.answer()["result"]
        return Reply({"result": logs[:100]}) if is_silent or len(logs) <= 100 else error("too many results", -32005)

    direct = world.account.client
    assert direct.sender is not None
    direct.token.approve(direct.escrow.address, 10_000 * HYDRA)
    with mining_stopped(world.network):
        submit(direct.sender, direct.submissions.call("openCampaign", JOB, CAMPAIGN, gas=2_000_000))
        submit(direct.sender, emitting(101))
        submit(direct.sender, emitting(102))
        world.network.rpc.request("evm_mine")
    world.inject(limit, "eth_getLogs", times=10_000)
    client = world.connect(patience=2)
    assert len(jobs_of(client)) == len(jobs_of(direct)) == 1
    assert client.history.find(JobOpened) == direct.history.find(JobOpened)


@pytest.mark.slow
def test_ganache_numbers_the_logs_of_each_receipt_from_zero(tmp_path: Path) -> None:
    try:
        chain = launch(ChainSpec("ganache", block_time=0, chain_id=CHAIN_ID), tmp_path / "chain.log")
    except ChainNotInstalledError as missing:
        pytest.skip(str(missing))
    with chain:
        rpc = Rpc(chain.rpc_url)
        sender = Sender(rpc, Wallet.from_key(DEPLOYER_KEY), tmp_path)
        rpc.request("miner_stop")
        submit(sender, emitting(3))
        submit(sender, emitting(2))
        rpc.request("evm_mine")
        first, second = sender.send(emitting(3)), sender.send(emitting(2))
        assert first.block == second.block and second.contract
        assert len(RangeReader(rpc, [second.contract.lower()]).witnessed(0, second.block)) == 2


def test_one_head_of_another_chain_does_not_make_all_nodes_seem_to_lag(world: World) -> None:
    client = world.connect(patience=2)
    opened = actions.open_job(world.account.client, JOB, CAMPAIGN)
    world.inject(HOSTED_FAULTS["foreign head"], "eth_getBlockByNumber", times=1)
    assert client.rpc.w3.eth.block_number == world.head()
    assert jobs_of(client) == [opened]


def test_trickled_answer_times_out(world: World) -> None:
    world.proxy.plan.rule = HOSTED_FAULTS["trickle"]
    with pytest.raises(RpcUnavailableError, match="timeout"):
        Rpc(world.proxy.url, retry_timeout=0, timeout=0.2).request("eth_blockNumber")


def test_only_an_endpoint_that_has_worked_is_waited_for(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connecting, "FIRST_CONTACT_SECONDS", 0)
    world.inject(OUTAGE, "eth_chainId", times=1)
    with pytest.raises(RpcUnavailableError, match="524"):
        world.connect(math.inf)
    world.connect()
    waiting = world.inject(OUTAGE, "eth_chainId")
    world.connect(math.inf)
    assert not waiting


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "arguments", "ready"),
    [
        ("hydra_validator", ("run", "--stake=1000 HYDRA"), "staked"),
        ("hydra_node", ("stake-and-train", "--stake=100 HYDRA"), "waiting"),
        ("hydra_node", ("gateway", "--web=127.0.0.1:0"), "gateway"),
        ("hydra_node", ("volunteer", "start", "--no-train", "--foreground"), "serving"),
        ("hydra_node", ("dashboard", "--web=127.0.0.1:0"), "dashboard"),
    ],
)
def test_daemon_reports_an_outage_and_obeys_sigterm(
    world: World, module: str, arguments: tuple[str, ...], ready: str
) -> None:
    WalletStore(world.folder / "keystore", kdf=Kdf.LIGHT).import_key("me", world.account.key, PASSWORD)
    chain = (f"--rpc={world.proxy.url}", f"--deployment={world.folder / 'deployment.json'}")
    with started(
        world.folder, *arguments, *chain, module=module, confirms=ready not in ("serving", "dashboard")
    ) as daemon:
        assert daemon.stderr is not None
        until(daemon.stdout, ready)
        world.proxy.plan = Plan(SEED, 1.0, {"dns": HOSTED_FAULTS["dns"], "524": OUTAGE})
        assert any("is unavailable" in line for line in daemon.stderr)
        daemon.terminate()
        assert daemon.wait(20) == INTERRUPTED


@pytest.mark.slow
def test_deploy_and_doctor_work_under_faults(world: World) -> None:
    WalletStore(world.folder / "keystore", kdf=Kdf.LIGHT).import_key("me", world.account.key, PASSWORD)
    world.proxy.plan = Plan(SEED, 0.05, HOSTED_FAULTS, hosted=True, l1_gas=150_000)
    rpc, file = f"--rpc={world.proxy.url}", world.folder / "second.json"
    deployed = run_in(world.folder, "deploy", str(file), "--profile=testnet", rpc, "--yes")
    assert deployed.returncode == 0, deployed.stderr
    # This chain's clock counts its blocks, so it has drifted by whatever the earlier tests have taken.
    Rpc(world.network.url).request("evm_setTime", int(time.time()))
    Rpc(world.network.url).request("evm_mine")
    findings = json.loads(run_in(world.folder, "doctor", f"--deployment={file}", rpc, "--json").stdout)["items"]
    assert {"chain", "clock"} <= {each["check"] for each in findings if each["ok"]}, findings


# Last, because they lengthen the history that every other test reads.
@pytest.mark.parametrize(("recent", "times"), [(RECENT_BLOCKS, 5), (10, 1)], ids=["recent range", "old range"])
def test_lagging_node_hides_no_job(world: World, recent: int, times: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_node.chain.events.logs.RECENT_BLOCKS", recent)
    assert jobs_of(world.connect()) == []
    behind = world.head()
    opened = actions.open_job(world.account.client, JOB, CAMPAIGN)
    world.network.rpc.request("anvil_mine", hex(98))
    waiting = world.inject(partial(replica, behind), "eth_getLogs", times=times)
    assert jobs_of(world.connect()) == [opened]
    assert not waiting
