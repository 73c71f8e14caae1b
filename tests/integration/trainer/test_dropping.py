"""A trainer drops a job that runs away, and loses neither its earlier pay nor its stake."""

import asyncio
import weakref
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.events import Event
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.jobs.registration import unallocated_stake
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.trainer.agent import train
from hydra_node.trainer.options import TrainerOptions
from tests.attacks.accounts import close_accounts
from tests.support import sandbox as hostile
from tests.support.validator.audited_job import RATE, STAKE, Seat, audited_job
from tests.support.validator.validators import World, running_world

pytestmark = pytest.mark.slow

HANG = ("hydra_node.runner.sandboxed.FlatModel", "", "hang")  # which spares the validators' sandboxes
Opened = list[tuple[psutil.Process, weakref.ref[Any]]]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, grace_seconds=900)


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> Opened:
    """The child and the model of each job that a trainer opens."""
    seen: Opened = []
    original = JobSandbox.open

    def recording(sandbox: JobSandbox, *arguments: Any) -> Any:
        model, samples = original(sandbox, *arguments)
        seen.append((psutil.Process(sandbox.read(partial(hostile.process_id))), weakref.ref(model)))
        return model, samples

    monkeypatch.setattr(JobSandbox, "open", recording)
    monkeypatch.setattr("hydra_node.runner.budget.RESERVE_SECONDS", 1.0)
    return seen


async def test_earlier_work_is_paid_even_after_a_restart(
    world: World, opened: Opened, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async with audited_job(world, {"val": Seat()}, "ann", steps=300, min_trainers=1) as job:
        ann, job_id = await job.train("ann"), job.job.job_id
        await job.certified(1)
        hostile.sabotage(monkeypatch, tmp_path, HANG)
        opened[-1][0].kill()
        await job.until(lambda: ann.reported("left"), "the trainer's leaving")
        assert "costs far more than it states" in ann.reported("job_failed")[0]["text"]
        assert not any(child.is_running() or model() for child, model in opened), "its memory has not returned"
        steps = len(ann.reported("step"))

        await ann.stop()
        opened.clear()
        await job.train("ann")
        await job.until(lambda: len(ann.reported("left")) == 2, "the restart")
        assert not opened
        monkeypatch.undo()  # closing the accounts verifies the job
        await job.skip_to(job_state(job.sponsor.history, job_id).work_end)
        await close_accounts(job)
        assert ann.reported("done")[0]["claimed_wei"] == steps * job.job.spec.global_batch * RATE
        assert unallocated_stake(job.client("ann")) == STAKE


async def test_a_job_that_runs_away_at_once_is_neither_joined_nor_tried_again(
    world: World, opened: Opened, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async with audited_job(world, {"val": Seat()}, "ann", min_trainers=1) as job:
        hostile.sabotage(monkeypatch, tmp_path, HANG)
        options = TrainerOptions(tmp_path / "ann", stake=STAKE)
        for _ in range(2):
            events = asyncio.Queue[Event]()
            async with in_background(train(job.host, job.client("ann"), options, events.put_nowait)):
                while (event := await events.get()).kind != "passed_over":
                    assert event.kind != "joined"
            assert "costs far more than it states" in event.message
        assert len(opened) == 1
