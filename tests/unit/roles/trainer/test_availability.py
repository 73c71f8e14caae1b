"""A trainer pauses while its machine is unavailable and then resumes."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.protocol.jobs.head import Head
from hydra_node.roles.trainer.agent import Trainer, TrainerOptions


class FakeAvailability:
    """Availability controlled by events."""

    def __init__(self) -> None:
        self.allowed = asyncio.Event()
        self.forbidden = asyncio.Event()

    def current_pause_reason(self) -> str:
        return "" if self.allowed.is_set() else "it is noon"

    async def until(self, *, allowed: bool) -> str:
        await (self.allowed if allowed else self.forbidden).wait()
        return ""


class FakeSession:
    """Blocks in its first run and completes the job in the second."""

    def __init__(self) -> None:
        self.has_work = True
        self.begun = asyncio.Event()
        self.has_left = False
        self.serving = contextlib.nullcontext
        self.hand_over = AsyncMock(return_value=True)

    async def run(self, _worker: WorkerOptions) -> None:
        if self.has_left:
            self.has_work = False
            return
        try:
            self.begun.set()
            await asyncio.Event().wait()
        finally:
            self.has_left = True


async def test_trainer_leaves_the_swarm_pauses_and_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    owner: Any = FakeAvailability()
    session, reported = FakeSession(), asyncio.Queue[str]()
    monkeypatch.setattr("hydra_node.roles.trainer.agent.TrainingSession", lambda *_, **__: session)
    options = TrainerOptions(tmp_path, availability=owner)
    trainer = Trainer(MagicMock(), MagicMock(), options, lambda kind, _text, _fields: reported.put_nowait(kind))
    working = asyncio.create_task(trainer._work(MagicMock(job_id=7), MagicMock(head=Head(), wait=AsyncMock())))
    async with asyncio.timeout(10):
        assert await reported.get() == "paused"
        assert not session.begun.is_set()
        owner.allowed.set()
        await session.begun.wait()
        owner.allowed.clear()
        owner.forbidden.set()
        assert [await reported.get() for _ in range(2)] == ["resumed", "paused"]
        assert session.has_left
        owner.forbidden.clear()
        owner.allowed.set()
        assert [await reported.get() for _ in range(2)] == ["resumed", "awaiting_settlement"]
    working.cancel()
    await asyncio.wait([working])
