"""The outbox across restarts, reorgs, fee bumps and cancellations."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.contracts.actions import commit_submission, open_job
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.retry import RetryPolicy
from hydra_node.chain.tx.fees import DEFAULT_MAX_FEE, URGENT_FACTOR
from hydra_node.chain.tx.outbox import OutboxEntry, TxState
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import (
    ContractCall,
    FeeCapError,
    TransactionReplacedError,
    TransactionStatusUnknownError,
)
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError
from tests.support.chain.committee import CAMPAIGN, JOB, form_committee, stranger_lot
from tests.support.chain.network import Network, balance, gift, mining_stopped, submit

GWEI = 10**9
HYDRA = 10**18


def test_idempotency_key_sends_once(network: Network, tmp_path: Path) -> None:
    wallet, receiver = network.account().wallet, Wallet.create().address
    first = Sender(network.rpc, wallet, tmp_path).send(gift(receiver), key="pay")
    again = Sender(network.rpc, wallet, tmp_path).send(gift(receiver), key="pay")
    assert again.tx_hash == first.tx_hash
    assert balance(network, receiver) == 7


def test_idempotency_key_is_scoped_to_the_contract(network: Network) -> None:
    client = network.client(tokens=5)
    receiver = Wallet.create().address
    first = client.token.transfer(receiver, 1, key="once")
    assert client.token.transfer(receiver, 1, key="once").tx_hash == first.tx_hash
    client.token.approve(client.stakes.address, 4)
    with pytest.raises(RevertedError, match="minimum"):
        client.stakes.send("stake", Role.VALIDATOR, 1, key="once")
    assert client.token.balance_of(receiver) == 1


def test_repeated_commitment_posts_one_bond(network: Network) -> None:
    sponsor, contributor = network.client(tokens=30 * HYDRA), network.client(tokens=20 * HYDRA)
    campaign = open_job(sponsor, JOB, CAMPAIGN)
    form_committee(network.treasury, campaign)
    numbers = [commit_submission(contributor, campaign, stranger_lot(b"\x07" * 32)) for _ in range(2)]
    assert len(set(numbers)) == 1
    assert contributor.token.balance_of(contributor.address) == 19 * HYDRA - sponsor.submissions.submission_fee(
        campaign, 1, 0, CAMPAIGN.max_items, invited=False
    )


def test_reverted_call_can_be_retried(network: Network, tmp_path: Path) -> None:
    account = network.account(tokens=5)
    sender = Sender(network.rpc, account.wallet, tmp_path)
    token = network.treasury.token
    with pytest.raises(RevertedError, match="are needed"):
        sender.send(token.call("transfer", network.treasury.address, 6), key="pay")
    sender.send(token.call("transfer", network.treasury.address, 5), key="pay")
    assert [entry.state for entry in sender.outbox.entries()] == [TxState.FINAL]


def test_reorg_does_not_lose_a_transaction(anvil_network: Network, tmp_path: Path) -> None:
    """After a three-block reorg drops it, the next transaction rebroadcasts the same bytes."""
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path, finality=4)
    receipt = sender.send(gift(receiver))
    network.rpc.request("anvil_mine", "0x2")
    assert sender.outbox.entries()[0].state is TxState.MINED
    with mining_stopped(network):
        network.rpc.request("anvil_rollback", 3)
        network.rpc.request("anvil_mine", "0x5")
        assert balance(network, receiver) == 0
        sender.tracker.refresh_all()
        assert sender.outbox.entries()[0].state is TxState.SENT
    sender.send(gift(wallet.address))
    sender.tracker.refresh_all()
    entry = sender.outbox.entries()[0]
    assert entry.state is TxState.MINED
    assert [attempt.tx_hash for attempt in entry.attempts] == [receipt.tx_hash]
    assert balance(network, receiver) == 7
    network.rpc.request("anvil_mine", "0x4")
    sender.tracker.refresh_all()
    assert sender.outbox.unsettled() == []
    assert sender.outbox.entries()[0].state is TxState.FINAL


def test_a_replacement_respects_the_fee_cap(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path)
    with mining_stopped(network):
        sent = submit(sender, gift(receiver))
        offered = sent.latest.fees.limit
        with pytest.raises(FeeCapError, match="config set max_fee"):
            Sender(network.rpc, wallet, tmp_path, max_fee=21_000 * offered).cancel(sent.number)
        eager = Sender(network.rpc, wallet, tmp_path, bump_seconds=0.0, bump_blocks=0, max_fee=21_000 * 2 * offered)
        with pytest.raises(TransactionStatusUnknownError):
            eager.send(gift(receiver), timeout=0.5)
        assert offered < sender.outbox.entry(sent.number).latest.fees.limit <= 2 * offered
        network.rpc.request("anvil_mine", "0x1")
    assert sender.send(gift(receiver)).tx_hash == sender.outbox.entry(sent.number).latest.tx_hash
    with pytest.raises(HydraError, match="final"):
        sender.cancel(sent.number)


def test_fee_cap_holds_while_waiting(anvil_network: Network, tmp_path: Path) -> None:
    """A transaction at the fee cap is not replaced, and is mined when mining resumes."""
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path, bump_seconds=0.0, bump_blocks=0, max_fee=21_000 * 3 * GWEI)
    with mining_stopped(network):
        sent = submit(sender, gift(receiver))
        with pytest.raises(TransactionStatusUnknownError):
            sender.send(gift(receiver), timeout=0.5)
        assert all(attempt.fees.limit <= 3 * GWEI for attempt in sender.outbox.entry(sent.number).attempts)
        network.rpc.request("anvil_mine", "0x1")
    sender.send(gift(receiver), timeout=10)
    assert balance(network, receiver) == 7


@contextmanager
def overtaken_by_the_price(network: Network, sender: Sender, call: ContractCall) -> Iterator[OutboxEntry]:
    """Sign a call, and raise the base fee to 200 gwei before it is mined."""

    def set_base_fee(wei: int) -> None:
        network.rpc.request("anvil_setNextBlockBaseFeePerGas", hex(wei))
        network.rpc.request("anvil_mine", "0x1")

    try:
        with mining_stopped(network):
            stuck = submit(sender, call)
            network.rpc.request("anvil_dropAllTransactions")
            set_base_fee(200 * GWEI)
        yield stuck
    finally:
        set_base_fee(GWEI)


@pytest.mark.slow
@pytest.mark.parametrize("title", ["Settlements.openRound", "Settlements.advance"])
def test_a_call_too_large_for_any_cap_makes_way_for_a_vote(anvil_network: Network, tmp_path: Path, title: str) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path, bump_seconds=0.0, bump_blocks=0)
    with overtaken_by_the_price(network, sender, replace(gift(receiver), title=title, gas=2_800_000)):
        sender.send(replace(gift(receiver, 1), title="Voting.reveal", gas=700_000), timeout=20)
    assert balance(network, receiver) == 1


@pytest.mark.slow
def test_a_daemon_gives_up_an_ordinary_call_above_the_cap(anvil_network: Network, tmp_path: Path, monkeypatch) -> None:
    """The task that waits for a validator's acceptance is also the one that would vote and appeal."""
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path, bump_seconds=0.0, bump_blocks=0)
    accept = replace(gift(receiver), title="Committees.accept", gas=700_000)
    monkeypatch.setattr(network.rpc.outages, "patience", math.inf)
    monkeypatch.setattr(RetryPolicy, "report", lambda _, text: pytest.fail(text))
    with overtaken_by_the_price(network, sender, accept), pytest.raises(TransactionReplacedError):
        sender.send(accept, timeout=20)
    assert balance(network, receiver) == 0


@pytest.mark.slow
def test_a_reveal_outlasts_a_price_that_stops_other_calls(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path, bump_seconds=0.0, bump_blocks=0)
    ordinary = replace(gift(receiver), gas=700_000)
    reveal = replace(ordinary, title="Voting.reveal")

    with overtaken_by_the_price(network, sender, ordinary) as stuck:
        with pytest.raises(FeeCapError, match="config set max_fee"):
            sender.send(replace(ordinary, value=1))
        sender.send(reveal)
    assert balance(network, receiver) == 14
    offered = 700_000 * sender.outbox.entry(stuck.number).latest.fees.limit
    assert DEFAULT_MAX_FEE < offered <= URGENT_FACTOR * DEFAULT_MAX_FEE


def test_canceled_transaction_has_no_effect(anvil_network: Network, tmp_path: Path) -> None:
    network = anvil_network
    wallet, receiver = network.account().wallet, Wallet.create().address
    sender = Sender(network.rpc, wallet, tmp_path)
    with mining_stopped(network):
        sent = submit(sender, gift(receiver))
        sender.cancel(sent.number)
        network.rpc.request("anvil_mine", "0x1")
    with pytest.raises(TransactionReplacedError, match="canceled"):
        sender.send(gift(receiver), timeout=10)
    entry = sender.outbox.entry(sent.number)
    assert (entry.state, entry.reason) == (TxState.REPLACED, "gift was canceled")
    assert balance(network, receiver) == 0
    sender.send(gift(receiver))
    assert balance(network, receiver) == 7
