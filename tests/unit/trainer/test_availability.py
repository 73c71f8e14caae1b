"""A trainer leaves when its machine's owner says so, and goes on afterwards."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from hydra_node.trainer.agent import Trainer, TrainerOptions


class Owner:
    """Forbids after `allowed` is cleared, until it is set."""

    def __init__(self) -> None:
        self.allowed = asyncio.Event()
        self.forbidden = asyncio.Event()

    def refusal_now(self) -> str:
        return "" if self.allowed.is_set() else "it is noon"

    async def until(self, *, allowed: bool) -> str:
        await (self.allowed if allowed else self.forbidden).wait()
        return ""


class Practice(Trainer):
    """Trains once for ever, then to the end."""

    def __init__(self, owner: Owner, report: Any) -> None:
        nobody: Any = SimpleNamespace(history=None, deployment=SimpleNamespace(address=lambda name: name))
        options = TrainerOptions(Path("nowhere"), limits=owner)  # type: ignore[arg-type]  # it answers the same questions
        super().__init__(nobody, nobody, options, report)
        self.begun = asyncio.Event()
        self.handed_over = False

    async def _train(self, job: Any) -> tuple[int, bool]:
        if self.handed_over:
            return 7, False
        try:
            self.begun.set()
            await asyncio.Event().wait()
        finally:
            self.handed_over = True
        raise AssertionError("unreachable")


async def test_a_trainer_pauses_and_goes_on() -> None:
    owner, told = Owner(), asyncio.Queue[str]()
    trainer = Practice(owner, lambda kind, text, facts: told.put_nowait(kind))
    job: Any = None
    ended = asyncio.create_task(trainer._train_when_allowed(job))
    async with asyncio.timeout(10):
        assert await told.get() == "paused"
        assert not trainer.begun.is_set()
        owner.allowed.set()
        await trainer.begun.wait()
        owner.allowed.clear()
        owner.forbidden.set()
        assert [await told.get(), await told.get()] == ["resumed", "paused"]
        assert trainer.handed_over
        owner.forbidden.clear()
        owner.allowed.set()
        assert await ended == (7, False)
