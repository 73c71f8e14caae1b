"""Nothing that happens after a transaction is mined makes its sender pay again."""

import errno
from pathlib import Path
from typing import Any

import psutil
import pytest
from filelock import FileLock

from hydra_node.chain.contracts.deploy import deploy
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.tx.outbox import Outbox
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError
from hydra_node.events import Event, Topic
from tests.support.chain.network import Network, balance, gift
from tests.support.sessions import client_on

DISK_FULL = OSError(errno.ENOSPC, "No space left on device")


def raising(error: Exception) -> Any:
    def fail(*_: object, **__: object) -> None:
        raise error

    return fail


def test_lock_files_are_closed_before_they_are_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unlink = Path.unlink

    def unlink_as_on_windows(path: Path, missing_ok: bool = False) -> None:
        if any(file.path == str(path) for file in psutil.Process().open_files()):
            raise PermissionError(errno.EACCES, "Sharing violation")
        unlink(path, missing_ok)

    monkeypatch.setattr(Path, "unlink", unlink_as_on_windows)
    with Outbox(tmp_path / "outbox.sqlite").new_owner():
        assert list(tmp_path.glob("owners/*"))
    assert not list(tmp_path.glob("owners/*"))


@pytest.mark.parametrize(
    ("owner", "step", "error"),
    [
        (Path, "unlink", PermissionError("a virus scanner has the file open")),
        (FileLock, "release", OSError("stale file handle")),
        (Outbox, "set_state", HydraError("the disk is full")),
        (Outbox, "mark_reported", HydraError("the disk is full")),
    ],
)
def test_a_failed_cleanup_is_only_a_warning(
    network: Network, tmp_path: Path, caplog: pytest.LogCaptureFixture, owner: type, step: str, error: Exception
) -> None:
    sender = Sender(network.rpc, network.account().wallet, tmp_path)
    receiver = Wallet.create().address
    original = getattr(owner, step)

    def fail_afterwards(*arguments: Any, **options: Any) -> None:
        original(*arguments, **options)
        if not options.get("force"):  # as in a lock's finalizer
            raise error

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, step, fail_afterwards)
        with sender.lock_allowances():
            sender.send(gift(receiver))
    assert balance(network, receiver) == 7
    assert str(error) in caplog.text


def test_a_transfer_that_could_not_print_its_result_is_resumed(network: Network, tmp_path: Path) -> None:
    client = network.client(tokens=9)
    receiver = Wallet.create().address

    def print_to_a_full_disk(event: Event) -> None:
        if event.kind == Topic.SENT:
            raise DISK_FULL

    with pytest.raises(OSError, match="No space"):
        client_on(client, tmp_path, print_to_a_full_disk).transfer("3 wei", receiver)
    for paid in (3, 6):
        client_on(client, tmp_path).transfer("3 wei", receiver)
        assert client.token.balance_of(receiver) == paid


@pytest.mark.slow
def test_a_deployment_that_could_not_be_saved_is_resumed(network: Network, tmp_path: Path) -> None:
    sender = Sender(network.rpc, network.account().wallet, tmp_path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Deployment, "save", raising(DISK_FULL))
        with pytest.raises(OSError, match="No space"):
            deploy(network.rpc, sender, tmp_path / "deployment.json")
    sent = sender.tracker.transaction_count("latest")
    deploy(network.rpc, sender, tmp_path / "deployment.json")
    assert sender.tracker.transaction_count("latest") == sent
