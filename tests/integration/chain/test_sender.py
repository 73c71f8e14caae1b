"""Sending: nonces across processes, stuck and lost transactions, failures after the simulation."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import Transfer
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.rpc.provider import SEND
from hydra_node.chain.tx.outbox import TxState
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall, TransactionReplacedError, TransactionStatusUnknownError
from hydra_node.chain.wallet.keystore import Kdf, Wallet, WalletStore
from hydra_node.errors import HydraError
from tests.support.chain.network import Network, gift, mining_stopped, submit
from tests.support.chain.rpc import InterceptedRpc

PASSWORD = "only for tests"
SECONDS = 600

SEND_MANY = """
import os, sys
from pathlib import Path
from hydra_node.chain.contracts.client import connect
from hydra_node.chain.wallet.keystore import WalletStore

url, directory, receiver, count, how = sys.argv[1:]
wallet = WalletStore(Path(directory)).load("ada", os.environ["HYDRA_PASSWORD"])
client = connect(url, Path(directory) / "deployment.json", wallet, Path(directory) / "state")
if how == "one by one":
    for _ in range(int(count)):
        client.token.transfer(receiver, 1)
else:
    client.sender.send_all([client.token.call("transfer", receiver, 1)] * int(count))
"""


def send_from_two_processes(network: Network, directory: Path, count: int, how: str) -> None:
    """Two processes with the same account and state directory each send `count` transfers at the same time."""
    account = network.account(gas=10**19, tokens=2 * count)
    WalletStore(directory, kdf=Kdf.LIGHT).import_key("ada", account.key, PASSWORD)
    network.deployment.save(directory / "deployment.json")
    receiver = Wallet.create().address
    arguments = [network.url, str(directory), receiver, str(count), how]
    senders = [
        subprocess.Popen(
            [sys.executable, "-c", SEND_MANY, *arguments],
            env={**os.environ, "HYDRA_PASSWORD": PASSWORD},
            stderr=subprocess.PIPE,
            text=True,
        )
        for _ in range(2)
    ]
    errors = [sender.communicate(timeout=SECONDS)[1] for sender in senders]
    assert ([sender.returncode for sender in senders], errors) == ([0, 0], ["", ""])
    reader = ChainClient(network.rpc, network.deployment)
    assert reader.token.balance_of(receiver) == 2 * count
    sender = Sender(network.rpc, account.wallet, directory / "state")
    final = [entry for entry in sender.outbox.entries() if entry.state is TxState.FINAL]
    assert sorted(entry.nonce for entry in final) == list(range(2 * count))
    assert int(network.rpc.request("eth_getTransactionCount", account.wallet.address, "latest"), 16) == 2 * count


@pytest.mark.slow
def test_two_processes_never_share_a_nonce(network: Network, tmp_path: Path) -> None:
    send_from_two_processes(network, tmp_path, 50, "one by one")


@pytest.mark.slow
@pytest.mark.timeout(SECONDS)
def test_two_processes_never_share_a_nonce_under_load(network: Network, tmp_path: Path) -> None:
    send_from_two_processes(network, tmp_path, 200, "one by one")


@pytest.mark.slow
def test_two_processes_never_share_a_nonce_with_interval_mining(paced_network: Network, tmp_path: Path) -> None:
    send_from_two_processes(paced_network, tmp_path, 25, "all at once")


@pytest.mark.slow
def test_threads_share_a_sender(network: Network) -> None:
    client = network.client(tokens=20)
    receiver = Wallet.create().address
    with ThreadPoolExecutor(4) as pool:
        receipts = list(pool.map(lambda _: client.token.transfer(receiver, 1), range(20)))
    assert len({receipt.tx_hash for receipt in receipts}) == 20
    assert client.token.balance_of(receiver) == 20


def test_senders_with_separate_outboxes_can_take_turns(network: Network, tmp_path: Path) -> None:
    wallet = network.account().wallet
    ours, theirs = (Sender(network.rpc, wallet, tmp_path / name) for name in ("ours", "theirs"))
    call = ContractCall("gift", network.treasury.address, b"", value=1)
    for sender in (ours, theirs, theirs, ours, theirs, ours):
        sender.send(call)
    assert int(network.rpc.request("eth_getTransactionCount", wallet.address, "latest"), 16) == 6


class ReplyLost(InterceptedRpc):
    """A connection that delivers every transaction but loses the response."""

    def request(self, method: str, *params: Any) -> Any:
        answer = super().request(method, *params)
        if method == SEND:
            raise RpcUnavailableError("the answer got lost")
        return answer


class RequestLost(InterceptedRpc):
    """A connection that drops every second transaction."""

    sent = 0

    def request(self, method: str, *params: Any) -> Any:
        if method == SEND:
            self.sent += 1
            if self.sent % 2:
                raise RpcUnavailableError("the request got lost")
        return super().request(method, *params)


@pytest.mark.parametrize("loss", [ReplyLost, RequestLost])
def test_lost_request_or_response_sends_once(network: Network, tmp_path: Path, loss: type[Rpc]) -> None:
    account = network.account()
    sender = Sender(loss(network.url), account.wallet, tmp_path)
    for _ in range(3):
        sender.send(network.treasury.token.call("approve", sender.address, 1))
    assert int(network.rpc.request("eth_getTransactionCount", sender.address, "latest"), 16) == 3


@pytest.mark.parametrize("loss", [ReplyLost, RequestLost])
def test_lost_response_sends_once_with_interval_mining(paced_network: Network, tmp_path: Path, loss: type[Rpc]) -> None:
    account = paced_network.account()
    sender = Sender(loss(paced_network.url), account.wallet, tmp_path)
    sender.send_all([paced_network.treasury.token.call("approve", sender.address, amount) for amount in range(3)])
    assert int(paced_network.rpc.request("eth_getTransactionCount", sender.address, "latest"), 16) == 3


def test_corrupt_outbox_is_reported_and_preserved(network: Network, tmp_path: Path) -> None:
    """It may record sent transactions, so only the user can decide to discard it."""
    wallet = network.account().wallet
    Sender(network.rpc, wallet, tmp_path).send(ContractCall("gift", network.treasury.address, b"", value=1))
    (file,) = (tmp_path / "outbox").glob("*.sqlite")
    for side in tmp_path.glob("outbox/*.sqlite-*"):
        side.unlink()
    file.write_bytes(b"\x00garbage" * 1000)
    with pytest.raises(HydraError, match=file.name):
        Sender(network.rpc, wallet, tmp_path)
    assert file.read_bytes() == b"\x00garbage" * 1000


def test_on_chain_revert_reports_its_reason(anvil_network: Network) -> None:
    """Two transfers of everything pass the simulation; the second fails in the block."""
    network = anvil_network
    client = network.client(tokens=10)
    assert client.sender is not None
    call = client.token.call("transfer", network.treasury.address, 10, gas=100_000)
    with mining_stopped(network), client.sender.batch() as batch:
        sent = [client.sender.submit(batch, call, key=key) for key in ("first", "second")]
        network.rpc.request("anvil_mine", "0x1")
    assert client.sender.send(call, key="first").event(Transfer).value == 10
    with pytest.raises(RevertedError) as caught:
        client.sender.send(call, key="second")
    assert caught.value.error_name == "ERC20InsufficientBalance"
    assert caught.value.error_args["balance"] == 0
    assert caught.value.transaction == f"0x{sent[1].latest.tx_hash.hex()}"
    first, second = client.sender.outbox.entries()
    assert (first.state, second.state, second.reason) == (TxState.FINAL, TxState.FAILED, str(caught.value))


def test_stuck_transaction_is_bumped_and_mined_once(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path, bump_seconds=0.0, bump_blocks=0)
    with mining_stopped(network):
        with pytest.raises(TransactionStatusUnknownError, match="may or may not be mined"):
            sender.send(gift(receiver), timeout=0.5)
        (entry,) = sender.outbox.entries()
        assert len(entry.attempts) > 1
        fees = [attempt.fees.limit for attempt in entry.attempts]
        assert fees == sorted(set(fees)), "each offer is higher than the one before"
        network.rpc.request("anvil_mine", "0x1")
    assert sender.send(gift(receiver)).tx_hash in [attempt.tx_hash for attempt in entry.attempts]
    assert int(network.rpc.request("eth_getBalance", receiver, "latest"), 16) == 7


def test_replaced_transaction_raises(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path / "ours", bump_seconds=0.0, bump_blocks=0)
    with mining_stopped(network):
        sent = submit(sender, gift(receiver))
        network.rpc.request("anvil_dropTransaction", f"0x{sent.latest.tx_hash.hex()}")
        submit(Sender(network.rpc, wallet, tmp_path / "theirs"), gift(receiver, 1))
        network.rpc.request("anvil_mine", "0x1")
    with pytest.raises(TransactionReplacedError, match="used nonce 0"):
        sender.send(gift(receiver), timeout=10)
