"""A trainer pauses while its machine is unavailable and then resumes."""

import asyncio
import contextlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.jobs.rulings import ArbiterState
from hydra_node.trainer.agent import Trainer, TrainerOptions
from hydra_node.training.journal.journal import Journal
from tests.support.training.digits import digits_spec
from tests.unit.trainer.test_posting import INFO, FakeBackend, fill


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


class StubTrainer(Trainer):
    """Blocks in its first session and completes the second."""

    def __init__(self, owner: FakeAvailability, folder: Path, report: Any) -> None:
        self.backend = FakeBackend()
        stub: Any = SimpleNamespace(history=None, peer_id=INFO.peer, ipfs=self.backend, training=self.backend)
        options = TrainerOptions(folder, availability=owner)  # type: ignore[arg-type]  # duck-typed
        super().__init__(stub, stub, options, report)
        self.begun = asyncio.Event()
        self.handed_over = False

    async def train(self) -> int:
        if self.handed_over:
            return INFO.steps
        with Journal(self._journal_folder / "journal") as journal:
            fill(journal, range(2))
        try:
            self.begun.set()
            await asyncio.Event().wait()
        finally:
            self.handed_over = True
        raise AssertionError("unreachable")


async def test_trainer_posts_its_partial_round_pauses_and_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    owner, reported = FakeAvailability(), asyncio.Queue[str]()
    trainer = StubTrainer(
        owner, tmp_path, lambda kind, text, fields: loop.call_soon_threadsafe(reported.put_nowait, kind)
    )
    job: Any = SimpleNamespace(
        job_id=INFO.job_id, spec=digits_spec("data", seed=1, steps=INFO.steps, segment_steps=INFO.segment_steps)
    )
    session = contextlib.nullcontext(SimpleNamespace(run=trainer.train))
    monkeypatch.setattr("hydra_node.trainer.agent.TrainingSession", lambda *_, **__: session)
    monitor: Any = SimpleNamespace(
        closed=False, active=[INFO.peer], arbiter=ArbiterState(), wait=asyncio.Semaphore().acquire
    )
    working = asyncio.create_task(trainer._work(job, monitor))
    async with asyncio.timeout(10):
        assert await reported.get() == "paused"
        assert not trainer.begun.is_set()
        owner.allowed.set()
        await trainer.begun.wait()
        owner.allowed.clear()
        owner.forbidden.set()
        assert [await reported.get() for _ in range(3)] == ["resumed", "record_posted", "paused"]
        assert [post[:2] for post in trainer.backend.posts] == [(0, 1)]
        assert trainer.handed_over
        owner.forbidden.clear()
        owner.allowed.set()
        assert [await reported.get() for _ in range(2)] == ["resumed", "awaiting_settlement"]
    working.cancel()
    await asyncio.wait([working])
