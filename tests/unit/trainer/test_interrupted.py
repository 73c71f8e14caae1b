"""An interrupted trainer reports how to resume."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.jobs import registration
from hydra_node.trainer.agent import Trainer, TrainerOptions


@pytest.mark.parametrize("stopped_in", ["_train", "_await_settlement"])
async def test_resume_hint_names_the_job(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, stopped_in: str) -> None:
    """With `--job auto` a newer job could be taken instead."""
    reported: dict[str, str] = {}
    busy = asyncio.Event()
    job = SimpleNamespace(
        job_id=7, spec=SimpleNamespace(steps=9, min_trainers=2), terms=SimpleNamespace(rate_per_sample=1)
    )

    async def nothing(*_: Any) -> None:
        return None

    async def found(*_: Any) -> Any:
        return job

    async def trained(*_: Any) -> int:
        return 9

    async def work(*_: Any) -> None:
        busy.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(registration, "join", lambda *_: None)
    parts = {"_prepare": nothing, "_find_job": found, "_benchmark": nothing, "_train": trained, stopped_in: work}
    for name, part in parts.items():
        monkeypatch.setattr(Trainer, name, part)
    client: Any = SimpleNamespace(history=None, deployment=SimpleNamespace(address=lambda _name: "0x"))
    host: Any = SimpleNamespace(identity=None, peer_id="peer")
    trainer = Trainer(host, client, TrainerOptions(tmp_path), lambda kind, text, _fields: reported.update({kind: text}))
    running = asyncio.create_task(trainer.run())
    await busy.wait()
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()
    assert "to resume, rerun this command with --job 7" in reported["interrupted"]
