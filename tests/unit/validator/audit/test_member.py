"""A member keeps the means to return to every head that it has signed for, whatever its sources do afterward."""

import asyncio
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from hydra_node.allreduce.core import record
from hydra_node.chain.bindings.events import Certified, TrainerBanned
from hydra_node.chain.bindings.structs import Certificate
from hydra_node.protocol.jobs.journal_sync import Activity, JournalStatus
from hydra_node.system.sandbox.process import CouldNotCheckError
from hydra_validator.audit import member
from hydra_validator.audit.member import CommitteeMember
from hydra_validator.audit.sandboxed import OfferedStep
from tests.support.sandbox import crash_in, forget_job
from tests.support.validator.recorded_job import JOB_ID, RecordedJob
from tests.support.validator.scripted_swarm import ANN, EVE, negated, wallet_of


async def follow(job: RecordedJob) -> CommitteeMember:
    """Start a member, as a new process would, and let it check steps until no more are available."""
    await job.bench.compute("forgetting", partial(forget_job))
    vars(job.bench.services.watch)["next_update"] = AsyncMock(side_effect=asyncio.CancelledError)
    started = CommitteeMember(job.bench)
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
    job.bench.sources.statuses[ANN] = JournalStatus(Activity.TRAINING, 1, len(steps))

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
    assert job.bench.journal.rebuild(job.job.program, 3, held.state) is not None


@pytest.mark.slow
async def test_a_false_step_that_crashed_its_replay_convicts_nobody_and_gets_no_new_draw(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member, "job_state", lambda *_: SimpleNamespace(duration=86_400, work_end=10**12))
    false = job.restart().step({EVE: negated})
    offer, started = OfferedStep(1, list(false.views), false.entry, is_stored=False), await follow(job)
    await job.bench.compute("sabotage", partial(crash_in, "hydra_validator.audit.follower.replay"))
    with pytest.raises(CouldNotCheckError):
        await started._check(0, EVE, offer, rate=1.0)
    assert not started._certifier.culprits and not started._certifier.certifiable(1)

    job.bench.spec = job.bench.spec.model_copy(update={"audit_rate": 1e-12})
    job.bench.sources.statuses[ANN] = JournalStatus(Activity.TRAINING, 1, 1)
    monkeypatch.setattr(job.bench.sources, "read_step", AsyncMock(return_value=(offer.views, offer.entry)))
    with pytest.raises(asyncio.CancelledError):
        await started._follow()
    assert started._certifier.culprits == [wallet_of(EVE)]
