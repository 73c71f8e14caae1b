"""An interrupted trainer reports how to resume."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.errors import HydraError
from hydra_node.trainer.agent import Trainer, TrainerOptions
from hydra_node.training.journal.journal import Journal
from tests.support.training.digits import digits_spec
from tests.unit.trainer.test_posting import FakeBackend, fill


@pytest.mark.parametrize("follow", [False, True])
@pytest.mark.parametrize(("unposted", "outage"), [(2, False), (2, True), (0, False)])
async def test_partial_round_is_posted_and_resume_hint_names_the_job(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, unposted: int, outage: bool, follow: bool
) -> None:
    """With `--job auto` a newer job could be taken instead. `--follow` refuses `--job`."""
    reported: dict[str, str] = {}
    busy = asyncio.Event()
    job = SimpleNamespace(job_id=7, spec=digits_spec("x", seed=1, steps=9), terms=SimpleNamespace(rate_per_sample=1))

    async def nothing(*_: Any) -> None:
        return None

    async def found(*_: Any) -> Any:
        return job

    async def work(*_: Any) -> None:
        busy.set()
        await asyncio.Event().wait()

    monkeypatch.setattr("hydra_node.trainer.agent.JobMonitor.run", work)
    monkeypatch.setattr("hydra_node.trainer.agent.lifecycle.job_state", lambda *_: SimpleNamespace(has_work=True))
    parts = {"_join": nothing, "_find_job": found, "_await_end": work}
    for name, part in parts.items():
        monkeypatch.setattr(Trainer, name, part)
    monkeypatch.setattr("hydra_node.trainer.agent.HANDOVER_SECONDS", 0.1 if outage else 60)
    monkeypatch.setattr("hydra_node.trainer.agent.QUIET_SECONDS", 0.01)
    monkeypatch.setattr("hydra_node.trainer.agent.chain_time", lambda _rpc: 0)
    monkeypatch.setattr("hydra_node.trainer.agent.wait_until", nothing)
    with Journal(tmp_path / "job-7" / "journal") as journal:
        fill(journal, range(unposted))
    backend = FakeBackend(*[HydraError("no chain")] * (99 if outage else 0))
    client: Any = SimpleNamespace(history=None, training=backend, rpc=None)
    host: Any = SimpleNamespace(identity=None, peer_id="peer", ipfs=backend)
    host.exchange = SimpleNamespace(uploads=SimpleNamespace(sent=0))
    options = TrainerOptions(tmp_path, follow=follow)
    trainer = Trainer(host, client, options, lambda kind, text, _fields: reported.update({kind: text}))
    trainer._journal_folder = tmp_path / "job-7"
    running = asyncio.create_task(trainer.run())
    await busy.wait()
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()
    assert f"to resume, rerun this command {'' if follow else 'with --job 7 '}before" in reported["interrupted"]
    assert [post[:2] for post in backend.posts] == ([(0, 1)] if unposted and not outage else [])
    assert ("handover_failed" in reported) == outage
