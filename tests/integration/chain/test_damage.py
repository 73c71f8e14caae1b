"""The event store and the outbox after damage to their files, and two outboxes of one wallet."""

import os
from pathlib import Path

import pytest

from hydra_node.chain.bindings.events import Transfer
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.store import DEPTH, DamagedStoreError
from hydra_node.chain.tx.outbox import DamagedOutboxError
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import NonceTakenError
from hydra_node.chain.wallet.keystore import Wallet
from tests.support.chain.network import Network, balance, gift, mining_stopped, submit

pytestmark = pytest.mark.slow


def damage(file: Path, marker: bytes, garbage: bytes) -> None:
    """Overwrite a few bytes wherever the marker is."""
    content = file.read_bytes()
    assert marker in content
    with file.open("r+b") as opened:
        opened.write(content.replace(marker, garbage.ljust(len(marker), b"\0")))


@pytest.mark.parametrize("garbage", [b"\xff\xfe", b"\0"], ids=["no text", "no JSON"])
@pytest.mark.parametrize("restarts", [True, False], ids=["command", "daemon"])
def test_damage_to_an_old_event_is_repaired_and_never_hides_it(
    anvil_network: Network, tmp_path: Path, garbage: bytes, restarts: bool
) -> None:
    def reader() -> ChainClient:
        client = ChainClient(anvil_network.rpc, anvil_network.deployment, state_dir=tmp_path, with_transfers=True)
        client.history.refresh()
        return client

    receiver = Wallet.create().address
    sent = anvil_network.treasury.token.transfer(receiver, 1)
    anvil_network.rpc.request("anvil_mine", 3 * DEPTH)
    reader().history.close()
    (file,) = tmp_path.glob("events/*.sqlite")
    damage(file, sent.tx_hash.hex().encode(), garbage)

    client = reader()
    with pytest.raises(DamagedStoreError):
        client.history.find(Transfer, to=receiver)
    if restarts:
        client.history.close()
        client = reader()
    client.history.poll()
    assert [each.tx_hash for each in client.history.find(Transfer, to=receiver)] == [sent.tx_hash]


@pytest.mark.parametrize("marker", [b"SQLite format 3", b'"signed_at"'], ids=["header", "value"])
def test_only_an_unattended_role_replaces_a_damaged_outbox(
    anvil_network: Network, tmp_path: Path, marker: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    rpc = anvil_network.rpc
    wallet = anvil_network.account().wallet
    receiver = Wallet.create().address
    with mining_stopped(anvil_network):
        sender = Sender(rpc, wallet, tmp_path)
        submit(sender, gift(receiver, 1))
        sender.outbox.close()
        (file,) = tmp_path.glob("outbox/*.sqlite")
        damage(file, marker, b"\xff" + os.urandom(4))
        with pytest.raises(DamagedOutboxError):
            Sender(rpc, wallet, tmp_path).recently_interrupted()

        monkeypatch.setattr("hydra_node.chain.tx.outbox.PENDING_POLL_SECONDS", 0)
        monkeypatch.setattr(rpc.outages, "report", lambda _waiting: rpc.request("evm_mine"))
        repaired = Sender(rpc, wallet, tmp_path, repairs_outbox=True)
        assert balance(anvil_network, receiver) == 1, "it did not wait until the chain showed the pending call"
    repaired.send(gift(receiver, 2))
    assert balance(anvil_network, receiver) == 3


def test_a_call_whose_nonce_another_machine_took_is_paid_once(anvil_network: Network, tmp_path: Path) -> None:
    wallet = anvil_network.account().wallet
    receiver = Wallet.create().address
    laptop, desktop = (Sender(anvil_network.rpc, wallet, tmp_path / name) for name in ("laptop", "desktop"))
    with laptop.batch() as batch:
        with mining_stopped(anvil_network):
            entry = laptop.submit(batch, gift(receiver, 1))
            anvil_network.rpc.request("anvil_dropTransaction", f"0x{entry.latest.tx_hash.hex()}")
        desktop.send(gift(receiver, 10))
        with pytest.raises(NonceTakenError, match="another transaction used nonce"):
            laptop.wait(batch)
    laptop.send(gift(receiver, 1))
    assert balance(anvil_network, receiver) == 11
