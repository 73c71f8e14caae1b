"""A trainer pauses while its machine is unavailable and then resumes."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from hydra_node.trainer.agent import Trainer, TrainerOptions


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

    def __init__(self, owner: FakeAvailability, report: Any) -> None:
        stub: Any = SimpleNamespace(history=None, deployment=SimpleNamespace(address=lambda name: name))
        options = TrainerOptions(Path("nowhere"), availability=owner)  # type: ignore[arg-type]  # duck-typed
        super().__init__(stub, stub, options, report)
        self.begun = asyncio.Event()
        self.handed_over = False

    async def _train(self, job: Any) -> int:
        if self.handed_over:
            return 7
        try:
            self.begun.set()
            await asyncio.Event().wait()
        finally:
            self.handed_over = True
        raise AssertionError("unreachable")


async def test_trainer_pauses_and_resumes() -> None:
    owner, reported = FakeAvailability(), asyncio.Queue[str]()
    trainer = StubTrainer(owner, lambda kind, text, fields: reported.put_nowait(kind))
    job: Any = None
    ended = asyncio.create_task(trainer._train_when_allowed(job))
    async with asyncio.timeout(10):
        assert await reported.get() == "paused"
        assert not trainer.begun.is_set()
        owner.allowed.set()
        await trainer.begun.wait()
        owner.allowed.clear()
        owner.forbidden.set()
        assert [await reported.get(), await reported.get()] == ["resumed", "paused"]
        assert trainer.handed_over
        owner.forbidden.clear()
        owner.allowed.set()
        assert await ended == 7
