"""The event store on real chains, with several processes, crashes and reorgs."""

import multiprocessing
import os
import signal
from pathlib import Path

import pytest

from hydra_node.chain.bindings.events import Transfer
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.wallet.keystore import Wallet
from tests.support.chain.history import read_events
from tests.support.chain.network import Network

pytestmark = pytest.mark.slow

READER = multiprocessing.get_context("spawn")


def transfers_to(client: ChainClient, receiver: str) -> list[bytes]:
    client.history.refresh()
    return [event.tx_hash for event in client.history.find(Transfer, to=receiver)]


def test_each_event_is_stored_once(network: Network) -> None:
    client = network.client(tokens=10)
    receiver = Wallet.create().address
    assert transfers_to(client, receiver) == []
    first = client.token.transfer(receiver, 1)
    assert transfers_to(client, receiver) == [first.tx_hash]
    assert transfers_to(client, receiver) == [first.tx_hash]
    second = client.token.transfer(receiver, 1)
    assert transfers_to(client, receiver) == [first.tx_hash, second.tx_hash]
    assert client.history.all() == read_events(client.events, 0)


def test_reorg_removes_events(anvil_network: Network) -> None:
    client = anvil_network.client(tokens=10)
    receiver = Wallet.create().address
    kept = client.token.transfer(receiver, 1)
    snapshot = anvil_network.rpc.request("evm_snapshot")
    lost = client.token.transfer(receiver, 2)
    assert transfers_to(client, receiver) == [kept.tx_hash, lost.tx_hash]

    anvil_network.rpc.request("evm_revert", snapshot)
    assert transfers_to(client, receiver) == [kept.tx_hash]
    anvil_network.rpc.request("evm_increaseTime", 5)
    instead = client.token.transfer(receiver, 3)
    assert (instead.block, instead.block_hash != lost.block_hash) == (lost.block, True)
    assert transfers_to(client, receiver) == [kept.tx_hash, instead.tx_hash]
    assert client.history.all() == read_events(client.events, 0)


def test_three_block_reorg_is_followed(anvil_network: Network) -> None:
    """As on a public network, the height stays the same but the blocks differ."""
    client = anvil_network.client(tokens=10)
    receiver = Wallet.create().address
    for _ in range(3):
        client.token.transfer(receiver, 1)
    store = EventStore(client.events, finality=1)
    store.refresh()
    before = [event.block_hash for event in store.find(Transfer, to=receiver)]
    anvil_network.rpc.request("anvil_reorg", 3, [])
    anvil_network.rpc.request("anvil_mine", "0x1")
    store.refresh()
    after = [event.block_hash for event in store.find(Transfer, to=receiver)]
    assert not set(before) & set(after)
    assert store.all() == read_events(client.events, 0)


def test_final_events_require_confirmations(anvil_network: Network) -> None:
    client = anvil_network.client(tokens=10)
    receiver = Wallet.create().address
    store = EventStore(client.events, finality=2)
    sent = client.token.transfer(receiver, 1)
    store.refresh()
    assert store.find(Transfer, to=receiver, final=True) == []
    anvil_network.rpc.request("anvil_mine", "0x2")
    store.refresh()
    assert [event.tx_hash for event in store.find(Transfer, to=receiver, final=True)] == [sent.tx_hash]


def open_reader(url: str, deployment: Path, folder: Path) -> ChainClient:
    return ChainClient(Rpc(url), Deployment.load(deployment), state_dir=folder, with_transfers=True)


def refresh_forever(url: str, deployment: Path, folder: Path) -> None:
    client = open_reader(url, deployment, folder)
    while True:
        client.history.refresh()


def test_store_resumes_after_a_crash_during_sync(network: Network, tmp_path: Path) -> None:
    client = network.client(tokens=100)
    receiver = Wallet.create().address
    deployment = tmp_path / "deployment.json"
    network.deployment.save(deployment)
    heir = open_reader(network.url, deployment, tmp_path / "state")
    sent = []
    for _ in range(3):
        reader = READER.Process(target=refresh_forever, args=(network.url, deployment, tmp_path / "state"))
        reader.start()
        try:
            sent += [client.token.transfer(receiver, 1).tx_hash for _ in range(5)]
            assert transfers_to(heir, receiver) == sent
        finally:
            os.kill(reader.pid or 0, signal.SIGKILL)
            reader.join()
    assert heir.history.all() == read_events(client.events, 0)
    again = open_reader(network.url, deployment, tmp_path / "state")
    assert transfers_to(again, receiver) == sent


def test_stale_head_removes_no_events(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    client = network.client(tokens=1)
    stale = client.events.tip()
    client.token.transfer(client.address, 1)
    client.history.refresh()
    before = client.history.all()
    monkeypatch.setattr(client.events, "tip", lambda: stale)
    client.history.refresh()
    assert client.history.all() == before
