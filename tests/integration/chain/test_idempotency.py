"""Somebody repeats what broke off before its end was known: it is done once, and nothing is sent unasked."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from hydra_node.chain.contracts import actions
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcUnavailableError, WrongChainError
from hydra_node.chain.rpc.provider import SEND
from hydra_node.chain.tx.outbox import Outbox, OutboxCorruptError, OutboxUnusableError, TxState
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import (
    TransactionReplacedError,
    TransactionStatusUnknownError,
    TransactionTimeoutError,
)
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import ChainSpec, launch
from tests.integration.chain.test_outbox import balance, gift
from tests.integration.chain.test_sender import mining_stopped
from tests.support.chain.rpc import InterceptedRpc

if TYPE_CHECKING:
    from tests.integration.chain.conftest import Network

HYDRA = 10**18


class Gone(InterceptedRpc):
    """A chain that cannot be reached from the first transaction on, which it may have taken (`takes`)."""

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


class GoneBefore(Gone):
    takes = False


class StartedAnew(InterceptedRpc):
    """An address at which another chain answers from some moment on."""

    anew: Rpc | None = None

    def request(self, method: str, *params: Any) -> Any:
        return self.anew.request(method, *params) if self.anew else super().request(method, *params)


@pytest.mark.parametrize("chain_", [Gone, GoneBefore])
def test_what_broke_off_is_done_once_when_it_is_repeated(
    anvil_network: Network, tmp_path: Path, chain_: type[Rpc]
) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    with pytest.raises(TransactionStatusUnknownError, match=r"may be mined or not.*same command goes on"):
        Sender(chain_(network.url), wallet, tmp_path).send(gift(receiver))
    again = Sender(network.rpc, wallet, tmp_path)
    receipt = again.send(gift(receiver))
    assert balance(network, receiver) == 7
    assert again.outbox.untold() == []
    assert again.send(gift(receiver)).tx_hash != receipt.tx_hash, "now it is a wish of its own"
    assert balance(network, receiver) == 14


def test_what_took_too_long_is_not_paid_twice_either(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path)
    with mining_stopped(network):
        with pytest.raises(TransactionTimeoutError):
            sender.send(gift(receiver), timeout=0.2)
        network.rpc.request("anvil_mine", "0x1")
    sender.send(gift(receiver))
    assert balance(network, receiver) == 7


def test_to_look_sends_nothing(anvil_network: Network, tmp_path: Path) -> None:
    """Who wants to cancel must not find that asking has sent it."""
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    with pytest.raises(TransactionStatusUnknownError):
        Sender(GoneBefore(network.url), wallet, tmp_path).send(gift(receiver))
    sender = Sender(network.rpc, wallet, tmp_path)
    sender.look()
    (entry,) = sender.outbox.untold()
    assert (entry.state, balance(network, receiver)) == (TxState.SENT, 0)
    with mining_stopped(network):
        sender.cancel(entry.number)
        network.rpc.request("anvil_mine", "0x1")
    sender.look()
    assert sender.outbox.entry(entry.number).state is TxState.REPLACED
    assert balance(network, receiver) == 0
    sender.send(gift(receiver))
    assert balance(network, receiver) == 7, "what was cancelled may be asked for again"


def test_a_bump_hurries_the_cancellation_not_what_was_cancelled(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path)
    with mining_stopped(network):
        sent = sender.submit(sender.simulate(gift(receiver)))
        sender.cancel(sent.number)
        sender.bump(sent.number)
        network.rpc.request("anvil_mine", "0x1")
    with pytest.raises(TransactionReplacedError, match="was cancelled"):
        sender.wait(sent)
    assert balance(network, receiver) == 0


def test_a_reorganisation_under_a_living_process_loses_nothing(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path, finality=50)
    snapshot = network.rpc.request("evm_snapshot")
    sender.send(gift(receiver), key="once")
    network.rpc.request("evm_revert", snapshot)
    assert balance(network, receiver) == 0
    sender.send(gift(receiver), key="once", timeout=10)
    assert balance(network, receiver) == 7


def test_a_chain_that_was_started_anew_gets_nothing_of_the_old_one(anvil_network: Network, tmp_path: Path) -> None:
    """Both have the same id, so the new one would take it."""
    network = anvil_network
    rpc = StartedAnew(network.url)
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(rpc, wallet, tmp_path, bump_seconds=0.0, bump_blocks=0)
    with mining_stopped(network):
        sent = sender.submit(sender.simulate(gift(receiver)))
        with launch(ChainSpec("embedded"), tmp_path / "log") as other:
            rpc.anew = Rpc(other.rpc_url)
            with pytest.raises(WrongChainError, match="started anew"):
                sender.wait(sent, timeout=20)
            assert int(rpc.request("eth_getTransactionCount", wallet.address, "pending"), 16) == 0


def test_stakes_at_once_do_not_use_up_each_others_allowance(anvil_network: Network) -> None:
    client = anvil_network.client(tokens=400 * HYDRA)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda part: actions.stake(client, Role.TRAINER, part * HYDRA), (101, 102, 90, 107)))
    assert client.stakes.stake_of(Role.TRAINER, client.address) == 400 * HYDRA


def test_a_full_disk_is_not_taken_for_damage(anvil_network: Network, tmp_path: Path) -> None:
    """Whoever moved the file away then would lose what is to be sent again."""
    sender = Sender(anvil_network.rpc, anvil_network.account().wallet, tmp_path)
    (size,) = sender.outbox._db.execute("PRAGMA page_count").fetchone()
    sender.outbox._db.execute(f"PRAGMA max_page_count = {size}")
    with pytest.raises(OutboxUnusableError, match=r"full.*leave the file where it is.*free some space"):
        for _ in range(100):
            sender.outbox.prepare(gift(sender.address))


def test_damage_behind_the_first_page_is_named_too(anvil_network: Network, tmp_path: Path) -> None:
    sender = Sender(anvil_network.rpc, anvil_network.account().wallet, tmp_path)
    for _ in range(50):
        sender.outbox.prepare(gift(sender.address))
    sender.outbox._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    (file,) = (tmp_path / "outbox").glob("*.sqlite")
    sender.outbox._db.close()
    whole = file.read_bytes()
    file.write_bytes(whole[:4096] + b"\xff" * (len(whole) - 4096))
    with pytest.raises(OutboxCorruptError, match=file.name):
        Outbox(file).entries()


def test_who_only_reads_leaves_no_trace(anvil_network: Network, tmp_path: Path) -> None:
    sender = Sender(anvil_network.rpc, anvil_network.account().wallet, tmp_path)
    sender.look()
    assert not (tmp_path / "outbox" / "owners").exists()
