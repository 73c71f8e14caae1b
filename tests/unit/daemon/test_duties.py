"""What a background node does for its wallet, and when it exits."""

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node import Config
from hydra_node.campaigns.snapshots import CampaignFailedError
from hydra_node.chain.bindings.events import JobOpened
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.tx.outbox import TxState
from hydra_node.daemon import duties as module
from hydra_node.daemon import duty_list
from hydra_node.daemon.duties import DEVNET_GRACE_SECONDS, DutyRunner, is_finished
from hydra_node.ipfs.errors import StorageError
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.session.registry import Rank, register
from tests.support.events import fast_poller
from tests.unit.daemon.test_sharing import eventually


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    """A devnet on which the wallet has sponsored campaign 7, which has ended."""
    monkeypatch.setattr(module, "TICK_SECONDS", 0.04)  # on Windows, a timeout below 16 ms expires at once
    monkeypatch.setattr(module, "RETRIES", module.RETRIES._replace(first_seconds=0.08))
    monkeypatch.setattr(duty_list, "chain_name", lambda _rpc: "devnet")
    monkeypatch.setattr(lifecycle, "job_state", lambda *_: SimpleNamespace(ended_at=1, kind=Kind.CAMPAIGN))
    client = MagicMock(deployment=SimpleNamespace(chain_id=1337, fingerprint="f"))
    client.poller = fast_poller(client.history.refresh)
    client.history.rollbacks = []
    client.history.job_ids = lambda kind, **_: [7] if kind == JobOpened else []
    return client


@pytest.mark.parametrize("outcomes", [[StorageError("no provider"), "dataset"], [CampaignFailedError("no data")]])
async def test_a_sponsors_node_stores_the_dataset_once_even_across_restarts(
    client: MagicMock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, outcomes: list[Any]
) -> None:
    monkeypatch.setattr(module, "keep_data", build := AsyncMock(side_effect=outcomes))

    async def run_until_idle() -> None:
        duties, tasks = DutyRunner(MagicMock(directory=tmp_path), client, "0xMe", Config(home=tmp_path)), TaskOwner()
        tasks.start(duties.run())
        await eventually(lambda: is_finished(duties, client, ""))
        await tasks.close()

    for _ in range(2):
        await run_until_idle()
    assert [call.args[2:4] for call in build.await_args_list] == [(7, Config(home=tmp_path))] * len(outcomes)


async def test_a_node_stays_for_a_commitment_that_is_still_on_its_way(client: MagicMock, tmp_path: Path) -> None:
    client.history.job_ids = lambda *_, **__: []
    duties = DutyRunner(MagicMock(directory=tmp_path), client, "0xMe", Config(home=tmp_path))
    with register(tmp_path, Rank.COMMAND):
        await duties._poll()
        assert not duties.idle
    for state in (TxState.SENT, TxState.MINED):
        client.sender.outbox.unsettled.return_value = [SimpleNamespace(state=state)]
        await duties._poll()
        assert duties.idle == (state is TxState.MINED)


@pytest.mark.parametrize(("rank", "is_due"), [(Rank.EXCLUSIVE, True), (Rank.COMMAND, False)])
async def test_a_sponsor_who_trains_its_own_job_still_gets_its_checkpoints(client, tmp_path, rank, is_due) -> None:
    duties = DutyRunner(MagicMock(directory=tmp_path), client, "0xMe", Config(home=tmp_path))
    with register(tmp_path, rank) as trainer_or_command:
        trainer_or_command.update(attending=(7,))
        assert ((7, "sponsor") in await duties._poll()) is is_due


async def test_only_a_lasting_outage_of_a_local_devnet_ends_the_node(client: MagicMock, tmp_path: Path) -> None:
    client.history.refresh.side_effect = RpcUnavailableError("down")
    duties, tasks = DutyRunner(MagicMock(directory=tmp_path), client, "0xMe", Config(home=tmp_path)), TaskOwner()
    tasks.start(duties.run())
    await eventually(lambda: duties.delayed_at)
    assert not is_finished(duties, client, "")
    duties.delayed_at = time.monotonic() - DEVNET_GRACE_SECONDS - 1
    failures = client.history.refresh.call_count
    await eventually(lambda: client.history.refresh.call_count > failures + 1)
    assert is_finished(duties, client, "") and is_finished(duties, client, "http://127.0.0.1:8545")
    assert not is_finished(duties, client, "http://192.168.1.5:8545")
    assert not is_finished(duties, MagicMock(deployment=SimpleNamespace(chain_id=1)), "http://127.0.0.1:8545")
    client.history.job_ids, client.history.refresh.side_effect = lambda *_, **__: [], None
    await eventually(lambda: not duties.delayed_at)
    await tasks.close()
