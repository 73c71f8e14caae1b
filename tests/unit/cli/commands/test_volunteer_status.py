"""`volunteer status` says first what matters most."""

from pathlib import Path

import pytest

from hydra_node.daemon.activity import Activity, TrainerState, publish
from hydra_node.session.registry import Rank, register
from tests.support.commands import run_in


@pytest.mark.slow
def test_the_status_begins_with_a_lost_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HYDRA_RPC", "http://127.0.0.1:1")
    folder = tmp_path / "nodes" / "me"
    with register(folder, Rank.EXCLUSIVE) as trainer:
        detail = "waiting for a training job"
        pid = trainer.record.pid
        publish(tmp_path, Activity(wallet="me", pid=pid, folder=str(folder), state=TrainerState.WAITING, detail=detail))
        status = run_in(tmp_path, "volunteer", "status")
    assert status.returncode == 0 and status.stdout.startswith("no connection to the network: "), status.stderr
    assert detail not in status.stdout


@pytest.mark.slow
def test_the_status_names_the_cards_of_a_running_trainer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HYDRA_RPC", "http://127.0.0.1:1")
    folder = tmp_path / "nodes" / "me"
    with register(folder, Rank.EXCLUSIVE) as trainer:
        publish(tmp_path, Activity(wallet="me", pid=trainer.record.pid, folder=str(folder), cards=("cuda:0: RTX",)))
        status = run_in(tmp_path, "volunteer", "status")
    assert "GPU: cuda:0: RTX" in status.stdout.splitlines(), status.stderr
