"""Launching, deploying to and daemonizing each local chain."""

import asyncio
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, ClassVar

import psutil
import pytest
import requests
from eth_account import Account

from examples.demo.waiting import wait_until
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.deploy import Funds, creation_address, deploy, fund
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.contracts.verification import verify
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.accounts import dev_accounts
from hydra_node.devnet.chains import (
    ChainFailedError,
    ChainNotInstalledError,
    ChainSpec,
    LocalChain,
    launch,
)
from hydra_node.devnet.network import Devnet
from hydra_node.errors import HydraError
from tests.support.chain.backends import BACKENDS
from tests.support.chain.keys import DEPLOYER_KEY
from tests.support.chain.rpc import InterceptedRpc

HYDRA = 10**18
pytestmark = pytest.mark.slow


def started(kind: str, directory: Path, block_time: int = 0) -> LocalChain:
    try:
        return launch(ChainSpec(kind, block_time=block_time), directory / "chain.log")
    except ChainNotInstalledError as error:
        pytest.skip(str(error))


@pytest.mark.parametrize("kind", ["embedded", "ganache"])
def test_other_users_cannot_read_the_mnemonic(kind: str, tmp_path: Path) -> None:
    words = "abandon " * 11 + "about"
    with launch(ChainSpec(kind, mnemonic=words), tmp_path / "chain.log") as chain:
        assert "abandon" not in " ".join(psutil.Process(chain.child.process.pid).cmdline())
        assert Rpc(chain.rpc_url).w3.eth.get_balance(dev_accounts(words, 1)[0].address) > 0


@pytest.mark.parametrize("kind", BACKENDS)
def test_contracts_deploy_without_an_admin(kind: str, tmp_path: Path) -> None:
    with started(kind, tmp_path) as chain:
        rpc = Rpc(chain.rpc_url)
        sender = Sender(rpc, Wallet.from_key(DEPLOYER_KEY), tmp_path / "deployer")
        deployment = deploy(rpc, sender, tmp_path / "deployment.json", Parameters(supply=1000 * HYDRA))
        assert Deployment.load(tmp_path / "deployment.json") == deployment
        client = ChainClient(rpc, deployment)
        assert client.token.balance_of(sender.address) == 1000 * HYDRA
        verify(rpc, deployment)
        newcomers = [Wallet.create().address for _ in range(3)]
        receipts = fund(sender, deployment, {each: Funds(ether=10**18, tokens=5 * HYDRA) for each in newcomers})
        assert len(receipts) == 6
        for each in newcomers:
            assert client.token.balance_of(each) == 5 * HYDRA
            assert int(rpc.request("eth_getBalance", each, "latest"), 16) == 10**18
    assert chain.child is not None
    assert chain.child.process.returncode is not None


@pytest.mark.parametrize("kind", BACKENDS)
def test_time_advances_without_transactions(kind: str, tmp_path: Path) -> None:
    with started(kind, tmp_path, block_time=1) as chain:
        rpc = Rpc(chain.rpc_url)
        first = chain_time(rpc)
        asyncio.run(wait_until(rpc, first + 3, timeout=30))
        assert chain_time(rpc) <= time.time()


def test_deployment_pipelines_its_transactions(tmp_path: Path) -> None:
    class Watched(InterceptedRpc):
        asked: ClassVar[list[str]] = []

        def request(self, method: str, *params: Any) -> Any:
            self.asked.append(method)
            return super().request(method, *params)

    with started("embedded", tmp_path, block_time=1) as chain:
        rpc = Watched(chain.rpc_url)
        sender = Sender(rpc, Wallet.from_key(DEPLOYER_KEY), tmp_path / "deployer")
        deploy(rpc, sender, tmp_path / "deployment.json")
    last = len(rpc.asked) - rpc.asked[::-1].index("eth_sendRawTransaction")
    assert "eth_getTransactionReceipt" not in rpc.asked[:last]
    assert "eth_getTransactionReceipt" in rpc.asked[last:]


def test_create_address_matches_ethereum() -> None:
    assert (
        creation_address("0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266", 0)
        == "0x5FbDB2315678afecb367f032d93F642f64180aa3"
    )


def test_port_in_use_is_reported(tmp_path: Path) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        with pytest.raises(ChainFailedError, match=f"port {port} is already in use"):
            launch(ChainSpec("embedded", port=port), tmp_path / "log")


def test_concurrent_devnets_get_distinct_ports(tmp_path: Path) -> None:
    devnets = [Devnet(tmp_path / "one"), Devnet(tmp_path / "two")]
    try:
        with ThreadPoolExecutor() as pool:
            both = list(pool.map(lambda devnet: devnet.up(bare=True), devnets))
        assert both[0].rpc != both[1].rpc
        assert [devnet.status() for devnet in devnets] == both
    finally:
        for devnet in devnets:
            devnet.down()


def test_startup_failure_reports_the_cause(tmp_path: Path) -> None:
    (tmp_path / "chain.sqlite").write_bytes(b"something else entirely, long enough to have a header" * 40)
    with pytest.raises(ChainFailedError, match="is not a database"):
        launch(ChainSpec("embedded", data=tmp_path), tmp_path / "log")


@pytest.mark.parametrize("kind", BACKENDS)
def test_devnet_resumes_its_chain_after_a_restart(kind: str, tmp_path: Path) -> None:
    devnet, user = Devnet(tmp_path / "devnet"), Wallet.create().address
    assert devnet.status() is None
    try:
        first = devnet.up(chain=kind, bare=True, port=0)
        assert devnet.status() == first and first.contracts is not None
        assert devnet.up(chain=kind, port=0) == first
        assert devnet.fund(user, "7 HYDRA") == 7 * HYDRA
        assert devnet.down()
        assert devnet.status() is None
        assert not devnet.down()
        with pytest.raises(HydraError, match=f"created with --chain {kind}"):
            devnet.up(chain="anvil" if kind == "embedded" else "embedded")
        back = devnet.up(port=0)
        assert back.pid != first.pid and not back.workers
        assert (back.chain, back.contracts) == (kind, first.contracts)
        assert ChainClient(Rpc(back.rpc), Deployment.load(back.deployment)).token.balance_of(user) == 7 * HYDRA
    except ChainNotInstalledError as error:
        pytest.skip(str(error))
    finally:
        devnet.down()


def test_a_chain_does_not_inherit_the_wallets_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HYDRA_PASSWORD", "correct horse")
    with started("embedded", tmp_path) as chain:
        assert chain.child is not None and "HYDRA_PASSWORD" not in psutil.Process(chain.child.process.pid).environ()


def test_devnet_does_not_replace_a_lost_chain_unasked(tmp_path: Path) -> None:
    devnet = Devnet(tmp_path)
    try:
        devnet.up(bare=True, port=0)
        devnet.down()
        (tmp_path / "data").rename(tmp_path / "moved")
        (tmp_path / "settings.json").unlink()
        with pytest.raises(HydraError, match="balances and jobs"):
            devnet.up(bare=True, port=0)
        assert devnet.status() is None and not (tmp_path / "settings.json").exists()
        (tmp_path / "deployment.json").unlink()
        assert devnet.up(bare=True, port=0).contracts
    finally:
        devnet.down()


def test_devnet_refuses_the_contracts_of_another_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    devnet = Devnet(tmp_path)
    try:
        devnet.up(bare=True, port=0)
        monkeypatch.setattr("hydra_node.chain.contracts.plan.addresses_of", lambda *_: {})  # as after a code change
        with pytest.raises(HydraError, match="another release"):
            devnet.up()
    finally:
        devnet.down()


def test_devnet_resumes_its_workers(tmp_path: Path) -> None:
    devnet = Devnet(tmp_path)
    try:
        first = devnet.up(trainers=1, port=0)
        assert devnet.down()
        assert list(devnet.up(port=0).workers) == list(first.workers) == ["trainer-1", "validator"]
    finally:
        devnet.down()


def test_corrupt_record_is_reported(tmp_path: Path) -> None:
    (tmp_path / "chain.json").write_text("{")
    with pytest.raises(HydraError, match=r"chain\.json"):
        Devnet(tmp_path).status()


def test_ganache_answers_gas_estimates_while_it_mines(tmp_path: Path) -> None:
    def call(method: str, *params: object) -> Any:
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        return requests.post(chain.rpc_url, json=request, timeout=20).json()["result"]

    with started("ganache", tmp_path) as chain, ThreadPoolExecutor(1) as pool:
        sender, receiver = call("eth_accounts")[:2]
        transfer = {"from": sender, "to": receiver, "value": "0x1"}
        mining = pool.submit(lambda: [call("eth_sendTransaction", transfer) for _ in range(60)])
        while not mining.done():
            assert int(call("eth_estimateGas", transfer), 16) == 21_000
        mining.result()


def test_ganache_mines_nothing_during_a_slow_gas_estimate(tmp_path: Path) -> None:
    def call(method: str, *params: object) -> Any:
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        return requests.post(chain.rpc_url, json=request, timeout=40).json()["result"]

    # Called with a number, the contract reads that many balances. Called with 0, it reverts from then on. It also needs
    # spare gas, as nested calls do, so that the estimate is a search over many executions.
    revert_if_closed = "60005415600b57600080fd5b"
    close_if_zero = "60003580601957600160005500"
    read_balances = "5b8031506001900380601957"
    require_spare_gas = "5a61c35010602e57fe5b00"
    deploy_code = "0x603080600b6000396000f3" + revert_if_closed + close_if_zero + read_balances + require_spare_gas
    try:
        chain = launch(ChainSpec("ganache", block_time=0, data=tmp_path / "data"), tmp_path / "log")
    except ChainNotInstalledError as error:
        pytest.skip(str(error))
    with chain:
        sender = {"from": call("eth_accounts")[0]}
        creation = call("eth_sendTransaction", sender | {"data": deploy_code, "gas": hex(10**6)})
        contract = sender | {"to": call("eth_getTransactionReceipt", creation)["contractAddress"]}
        # A batch fixes the order: the estimate takes seconds, and the transaction arrives just after it has begun.
        estimate = {"method": "eth_estimateGas", "params": [contract | {"data": f"0x{600:064x}"}]}
        close = {"method": "eth_sendTransaction", "params": [contract | {"gas": hex(10**5)}]}
        batch = [{"jsonrpc": "2.0", "id": number, **each} for number, each in enumerate((estimate, close))]
        answers = requests.post(chain.rpc_url, json=batch, timeout=40).json()
    assert all("result" in answer for answer in answers), answers


def test_ganache_mines_a_transaction_that_arrives_with_an_empty_block(tmp_path: Path) -> None:
    with started("ganache", tmp_path) as chain:
        rpc = Rpc(chain.rpc_url)
        sender, receiver = rpc.request("eth_accounts")[:2]
        send = {"method": "eth_sendTransaction", "params": [{"from": sender, "to": receiver, "gas": hex(21_000)}]}
        # With one of these numbers of blocks, the transaction enters the pool just while the last is being mined.
        for blocks in (1, 2, 3, 4):
            mine = {"method": "evm_mine", "params": [{"blocks": blocks}]}
            batch = [{"jsonrpc": "2.0", "id": number, **each} for number, each in enumerate((send, mine))]
            requests.post(chain.rpc_url, json=batch, timeout=20).raise_for_status()
        assert int(rpc.request("eth_getTransactionCount", sender, "latest"), 16) == 4


def test_ganache_estimates_gas_while_transactions_wait_behind_a_nonce_gap(tmp_path: Path) -> None:
    with started("ganache", tmp_path) as chain:
        rpc = Rpc(chain.rpc_url)
        sender, receiver = rpc.request("eth_accounts")[:2]
        transfer = {"from": sender, "to": receiver}
        send = {"jsonrpc": "2.0", "method": "eth_sendTransaction"}
        early = [send | {"id": nonce, "params": [transfer | {"nonce": hex(nonce)}]} for nonce in range(5, 45)]
        with pytest.raises(requests.Timeout):
            requests.post(chain.rpc_url, json=early, timeout=1)
        assert int(rpc.request("eth_estimateGas", transfer, "latest"), 16) == 21_000


def test_ganache_executes_a_resent_transaction_once(tmp_path: Path) -> None:
    with started("ganache", tmp_path) as chain:
        receiver = Wallet.create().address
        transfer = {"to": receiver, "value": 1000, "nonce": 0, "gas": 21_000, "gasPrice": 10**10}
        signed = Account.sign_transaction(transfer | {"chainId": chain.chain_id}, DEPLOYER_KEY)
        send = {"jsonrpc": "2.0", "method": "eth_sendRawTransaction", "params": [signed.raw_transaction.to_0x_hex()]}
        answers = requests.post(chain.rpc_url, json=[send | {"id": 1}, send | {"id": 2}], timeout=20).json()
        assert [answer["result"] for answer in answers] == [signed.hash.to_0x_hex()] * 2
        assert Rpc(chain.rpc_url).w3.eth.get_balance(receiver) == 1000
