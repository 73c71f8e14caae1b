"""An interrupted trainer waits for a certificate, and reports how to resume."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node.roles.trainer import agent
from hydra_node.roles.trainer.agent import Trainer, TrainerOptions
from hydra_node.roles.trainer.monitor import JobMonitor
from tests.support.training.digits import digits_spec


async def interrupt(
    monkeypatch: pytest.MonkeyPatch, options: TrainerOptions, *, is_certified: bool = True, ended_at: int = 0
) -> dict[str, str]:
    """Cancel a trainer while it works on job 7, and return its messages by event."""
    reported: dict[str, str] = {}
    busy = asyncio.Event()
    job = SimpleNamespace(job_id=7, spec=digits_spec("x", seed=1, steps=9), terms=SimpleNamespace(rate_per_sample=1))

    async def forever(*_: Any) -> None:
        await asyncio.Event().wait()

    async def train(*_: Any) -> None:
        busy.set()
        await forever()

    session = MagicMock(run=train, hand_over=AsyncMock(return_value=is_certified))
    session.serving().__exit__.return_value = False
    monkeypatch.setattr(agent, "TrainingSession", lambda *_, **__: session)
    monkeypatch.setattr(JobMonitor, "run", forever)
    monkeypatch.setattr(JobMonitor, "wait", AsyncMock())
    state = SimpleNamespace(has_work=True, ended_at=ended_at)
    monkeypatch.setattr("hydra_node.roles.trainer.agent.lifecycle.job_state", lambda *_: state)
    monkeypatch.setattr(Trainer, "_find_job", AsyncMock(return_value=job))
    monkeypatch.setattr(Trainer, "_join", AsyncMock())
    for name in ("_await_end", "_follow_results", "_until_stalled"):
        monkeypatch.setattr(Trainer, name, forever)
    monkeypatch.setattr("hydra_node.roles.trainer.availability.Availability.current_pause_reason", lambda _: "")

    trainer = Trainer(MagicMock(), MagicMock(), options, lambda kind, text, _fields: reported.update({kind: text}))
    running = asyncio.create_task(trainer.run())
    await busy.wait()
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()
    return reported


@pytest.mark.parametrize(("follow", "hint"), [(False, "command with --job 7 before"), (True, "command before")])
async def test_the_resume_hint_names_the_job(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, follow: bool, hint: str
) -> None:
    """With `--job auto` a newer job could be taken instead. `--follow` refuses `--job`."""
    reported = await interrupt(monkeypatch, TrainerOptions(tmp_path, follow=follow))
    assert hint in reported["interrupted"]
    assert "handover_failed" not in reported


@pytest.mark.parametrize(("ended_at", "warns"), [(0, True), (1, False)])
async def test_uncertified_steps_are_reported_while_they_can_still_be_paid(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, ended_at: int, warns: bool
) -> None:
    reported = await interrupt(monkeypatch, TrainerOptions(tmp_path), is_certified=False, ended_at=ended_at)
    assert ("handover_failed" in reported) == warns
