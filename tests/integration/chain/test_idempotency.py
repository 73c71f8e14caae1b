"""Retrying an interrupted send executes it once, and nothing is sent implicitly."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcUnavailableError, WrongChainError
from hydra_node.chain.rpc.provider import SEND
from hydra_node.chain.tx.outbox import Outbox, TxState
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import (
    TransactionReplacedError,
    TransactionStatusUnknownError,
)
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import ChainSpec, launch
from hydra_node.errors import HydraError
from hydra_node.protocol.jobs.registration import stake_up_to
from tests.support.chain.network import Network, balance, gift, mining_stopped, submit
from tests.support.chain.outbox import add_entry
from tests.support.chain.rpc import InterceptedRpc

HYDRA = 10**18


class OutageAfterSend(InterceptedRpc):
    """A connection that fails from the first send onward. `takes` is whether that send is delivered."""

    takes = True
    gone = False

    def request(self, method: str, *params: Any) -> Any:
        if method == SEND and not self.gone:
            self.gone = True
            if self.takes:
                super().request(method, *params)
        if self.gone:
            raise RpcUnavailableError("the chain does not answer")
        return super().request(method, *params)


class OutageBeforeSend(OutageAfterSend):
    takes = False


class ResetChain(InterceptedRpc):
    """A connection that can be switched to a different chain."""

    anew: Rpc | None = None

    def request(self, method: str, *params: Any) -> Any:
        return self.anew.request(method, *params) if self.anew else super().request(method, *params)


@pytest.mark.parametrize("chain_", [OutageAfterSend, OutageBeforeSend])
def test_retry_after_an_outage_executes_once(anvil_network: Network, tmp_path: Path, chain_: type[Rpc]) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    with pytest.raises(TransactionStatusUnknownError, match=r"may or may not be mined.*rerun the command"):
        Sender(chain_(network.url), wallet, tmp_path).send(gift(receiver))
    again = Sender(network.rpc, wallet, tmp_path)
    receipt = again.send(gift(receiver))
    assert balance(network, receiver) == 7
    assert again.recently_interrupted() == []
    assert again.send(gift(receiver)).tx_hash != receipt.tx_hash, "now it is a wish of its own"
    assert balance(network, receiver) == 14


def test_retry_after_a_timeout_executes_once(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path)
    with mining_stopped(network):
        with pytest.raises(TransactionStatusUnknownError):
            sender.send(gift(receiver), timeout=0.2)
        network.rpc.request("anvil_mine", "0x1")
    sender.send(gift(receiver))
    assert balance(network, receiver) == 7


def test_refresh_sends_nothing(anvil_network: Network, tmp_path: Path) -> None:
    """Checking the status must not broadcast a transaction that the user wants to cancel."""
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    with pytest.raises(TransactionStatusUnknownError):
        Sender(OutageBeforeSend(network.url), wallet, tmp_path).send(gift(receiver))
    sender = Sender(network.rpc, wallet, tmp_path)
    sender.tracker.refresh_all()
    (entry,) = sender.recently_interrupted()
    assert (entry.state, balance(network, receiver)) == (TxState.SENT, 0)
    with mining_stopped(network):
        sender.cancel(entry.number)
        network.rpc.request("anvil_mine", "0x1")
    sender.tracker.refresh_all()
    assert sender.outbox.entry(entry.number).state is TxState.REPLACED
    assert balance(network, receiver) == 0
    sender.send(gift(receiver))
    assert balance(network, receiver) == 7, "a canceled call can be sent again"


def test_bump_after_cancel_bumps_the_cancellation(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path, bump_seconds=0.0, bump_blocks=0)
    with mining_stopped(network):
        sent = submit(sender, gift(receiver))
        sender.cancel(sent.number)
        with pytest.raises(TransactionStatusUnknownError):
            sender.send(gift(receiver), timeout=0.5)
        assert len(sender.outbox.entry(sent.number).attempts) > 2
        network.rpc.request("anvil_mine", "0x1")
    with pytest.raises(TransactionReplacedError, match="was canceled"):
        sender.send(gift(receiver))
    assert balance(network, receiver) == 0


def test_running_sender_recovers_from_a_reorg(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path, finality=50)
    snapshot = network.rpc.request("evm_snapshot")
    sender.send(gift(receiver), key="once")
    network.rpc.request("evm_revert", snapshot)
    assert balance(network, receiver) == 0
    sender.send(gift(receiver), key="once", timeout=10)
    assert balance(network, receiver) == 7


@pytest.mark.slow
def test_transactions_are_not_replayed_on_a_reset_chain(anvil_network: Network, tmp_path: Path) -> None:
    """The chain IDs are equal, so the new chain would accept the transaction."""
    network = anvil_network
    rpc = ResetChain(network.url)
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(rpc, wallet, tmp_path, bump_seconds=0.0, bump_blocks=0)
    with mining_stopped(network):
        submit(sender, gift(receiver))
        with launch(ChainSpec("embedded"), tmp_path / "log") as other:
            rpc.anew = Rpc(other.rpc_url)
            with pytest.raises(WrongChainError, match="was reset"):
                sender.send(gift(receiver), timeout=20)
            assert int(rpc.request("eth_getTransactionCount", wallet.address, "pending"), 16) == 0


def test_concurrent_stakes_do_not_race_on_the_allowance(anvil_network: Network) -> None:
    client = anvil_network.client(tokens=400 * HYDRA)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda part: actions.stake(client, Role.TRAINER, part * HYDRA), (101, 102, 90, 107)))
    assert client.stakes.stake_of(Role.TRAINER, client.address) == 400 * HYDRA


def test_an_interrupted_top_up_is_neither_repeated_nor_mistaken_for_a_later_one(
    anvil_network: Network, tmp_path: Path
) -> None:
    account = anvil_network.account(tokens=1000 * HYDRA)
    account.client.token.approve(account.client.stakes.address, 300 * HYDRA)

    def restarted(rpc: Rpc) -> ChainClient:
        return ChainClient(rpc, anvil_network.deployment, Sender(rpc, account.wallet, tmp_path))

    with pytest.raises(TransactionStatusUnknownError):
        stake_up_to(restarted(OutageBeforeSend(anvil_network.url)), 300 * HYDRA)
    for target in (300 * HYDRA, 600 * HYDRA):
        stake_up_to(restarted(anvil_network.rpc), target)
        assert account.client.stakes.stake_of(Role.TRAINER, account.wallet.address) == target


def test_full_disk_is_not_reported_as_corruption(anvil_network: Network, tmp_path: Path) -> None:
    """Following the remedy for corruption would lose pending transactions."""
    sender = Sender(anvil_network.rpc, anvil_network.account().wallet, tmp_path)
    (size,) = sender.outbox._db.execute("PRAGMA page_count").fetchone()
    sender.outbox._db.execute(f"PRAGMA max_page_count = {size}")
    with pytest.raises(HydraError, match=r"full.*keep the file.*free some space"):
        for nonce in range(100):
            add_entry(sender.outbox, nonce)


def test_corruption_after_the_first_page_is_reported(anvil_network: Network, tmp_path: Path) -> None:
    sender = Sender(anvil_network.rpc, anvil_network.account().wallet, tmp_path)
    for nonce in range(50):
        add_entry(sender.outbox, nonce)
    sender.outbox._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    (file,) = (tmp_path / "outbox").glob("*.sqlite")
    sender.outbox._db.close()
    whole = file.read_bytes()
    file.write_bytes(whole[:4096] + b"\xff" * (len(whole) - 4096))
    with pytest.raises(HydraError, match=file.name):
        Outbox(file).entries()


def test_reading_creates_no_owner_lock(anvil_network: Network, tmp_path: Path) -> None:
    sender = Sender(anvil_network.rpc, anvil_network.account().wallet, tmp_path)
    sender.tracker.refresh_all()
    assert not (tmp_path / "outbox" / "owners").exists()
