"""A member keeps the means to return to every head that it has signed for, whatever its sources do afterward."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from hydra_node.chain.bindings.events import Certified, TrainerBanned
from hydra_node.chain.bindings.structs import Certificate
from hydra_node.collective.protocol import record
from hydra_node.jobs.head import head_of
from hydra_node.jobs.journal import Journal
from hydra_node.jobs.journal_sync import Activity, Status
from hydra_validator.audit import member
from hydra_validator.audit.member import CommitteeMember
from tests.support.validator.recorded_job import JOB_ID, RecordedJob
from tests.support.validator.scripted_swarm import ANN, EVE, wallet_of


async def follow(job: RecordedJob) -> CommitteeMember:
    """Start a member, as a new process would, and let it check steps until no more are available."""
    job.bench.journal = Journal(job.bench.journal.folder)
    vars(job.bench.services.watch)["next_update"] = AsyncMock(side_effect=asyncio.CancelledError)
    started = CommitteeMember(job.bench, job.job.terms)
    started._observe()
    with pytest.raises(asyncio.CancelledError):
        await started._follow()
    return started


async def test_a_certificate_that_was_held_back_still_finds_its_steps(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member, "job_state", lambda *_: SimpleNamespace(duration=86_400, work_end=10**12))
    swarm = job.restart()
    steps = swarm.train(3)
    job.bench.sources.statuses[ANN] = Status(Activity.TRAINING, 1, len(steps))

    async def read_step(_peer: str, _attempt: int, step: int, *_: object) -> tuple:
        return steps[step].views, steps[step].entry

    monkeypatch.setattr(job.bench.sources, "read_step", read_step)
    assert (await follow(job))._certifier.certifiable(3)

    # The trainers vanish, one of them is slashed, and the member's process restarts twice.
    job.bench.sources.statuses.clear()
    job.history.emit(TrainerBanned, job_id=JOB_ID, trainer=wallet_of(EVE), slashed=1000)
    await follow(job)
    assert (await follow(job))._certifier.certifiable(3)

    held = Certificate(3, record.digest(steps[-1].record), swarm.state.digest(), "cid")
    job.history.emit(Certified, job_id=JOB_ID, attempt=1, certificate=held, signers=1, link=b"certified")
    job.step = 3
    job.restart()
    await follow(job)
    assert await job.bench.state_at(head_of(job.history, JOB_ID)) is not None
