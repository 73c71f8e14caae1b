"""A member keeps the means to return to every head that it has signed for, whatever its sources do afterward."""

import asyncio
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from hydra_node.allreduce.core import record
from hydra_node.allreduce.core.messages import pack_entries
from hydra_node.chain.bindings.events import Certified, TrainerBanned
from hydra_node.chain.bindings.structs import Certificate
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.runner.journal import JournalStatus, PeerActivity
from hydra_node.system.sandbox.process import SandboxFailedError
from hydra_validator.audit import member
from hydra_validator.audit.backlog import ReplaySampler
from hydra_validator.audit.member import CommitteeMember
from hydra_validator.committee.scheduler import SandboxScheduler
from tests.support.sandbox import crash_in, forget_job
from tests.support.validator.members import timing_of
from tests.support.validator.recorded_job import JOB_ID, RecordedJob
from tests.support.validator.scripted_swarm import ANN, EVE, PEERS, negated, wallet_of


async def follow(job: RecordedJob, audit_rate: float = 0.0) -> CommitteeMember:
    """Start a member, as a new process would, and let it check steps until no more are available."""
    resources = job.resources
    await resources.follow("forgetting", partial(forget_job))
    vars(resources.services.watch)["next_update"] = AsyncMock(side_effect=asyncio.CancelledError)
    spec = resources.spec.replace(audit_rate=audit_rate, steps=100)
    timing = timing_of(spec=spec, terms=replace(resources.terms, stake=10**6))
    started = CommitteeMember(resources, ReplaySampler(spec, timing.terms, 1.0, b"secret"), timing)
    await started._replayer.restore()
    started._observe()
    with pytest.raises(asyncio.CancelledError):
        await started._follow()
    return started


@pytest.fixture(autouse=True)
def running_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(member, "job_state", lambda *_: SimpleNamespace(started_at=0))
    monkeypatch.setattr(member, "seconds_left", lambda *_: 86_400)


async def test_a_certificate_that_was_held_back_still_finds_its_steps(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = job.restart()
    steps = swarm.train(3)
    job.resources.sources.statuses[ANN] = JournalStatus(PeerActivity.TRAINING, 1, len(steps))

    async def read_step(_peer: str, _launch: int, step: int, *_: object) -> tuple:
        return steps[step].views, steps[step].entry

    monkeypatch.setattr(job.resources.sources, "read_step", read_step)
    assert (await follow(job))._certifier.certifiable(3)

    # The trainers vanish, and the member's process restarts twice. It does so again after one of them is slashed.
    job.resources.sources.statuses.clear()
    await follow(job)
    assert (await follow(job))._certifier.certifiable(3)
    job.history.emit(TrainerBanned, job_id=JOB_ID, trainer=wallet_of(EVE), slashed=1000)
    await follow(job)
    assert not (await follow(job))._certifier.certifiable(3)

    held = Certificate(3, record.digest(steps[-1].record), swarm.state.digest(), "cid")
    job.history.emit(Certified, job_id=JOB_ID, launch=1, certificate=held, signers=1, link=b"certified")
    job.step = 3
    job.restart()
    await follow(job)
    assert job.resources.journal.rebuild(job.job.program, 3, held.state) is not None


@pytest.mark.slow
@pytest.mark.parametrize("shown", [0, 2], ids=["left behind by a restart", "shown a rival branch"])
async def test_certified_steps_that_a_member_has_not_followed_are_still_drawn(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch, shown: int
) -> None:
    swarm = job.restart()
    rival = swarm.fork().train(shown)
    false = [swarm.step({EVE: negated}) for _ in range(2)]
    sources = job.resources.sources
    sources.statuses[ANN] = JournalStatus(PeerActivity.TRAINING, 1, shown)
    monkeypatch.setattr(sources, "read_step", AsyncMock(side_effect=[(each.views, each.entry) for each in rival]))
    started = await follow(job, audit_rate=0.999999)

    job.certify(swarm, false)
    if not shown:
        job.restart(swarm.state)
    started._certifier.on_head(replace(certified_head_of(job.history, JOB_ID), link=b"moved"), 0)
    sources.statuses[ANN] = JournalStatus(PeerActivity.SERVING, job.launch, 2)
    monkeypatch.setattr(
        sources, "read", AsyncMock(side_effect=[b"".join(pack_entries([each.entry])) for each in false])
    )
    assert not started.has_finished
    await started._advance()
    assert started._backlog.records >= {record.digest(each.record) for each in false}
    while await started._replayer.replay_next():
        pass
    assert started._certifier.culprits == [wallet_of(EVE)]


@pytest.mark.slow
async def test_a_drawn_step_outlasts_its_certification_a_crashed_replay_and_the_process(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = job.restart()
    false = swarm.step({EVE: negated})
    job.resources.sources.statuses[ANN] = JournalStatus(PeerActivity.TRAINING, 1, 1)
    monkeypatch.setattr(job.resources.sources, "read_step", AsyncMock(return_value=(list(false.views), false.entry)))
    started = await follow(job, audit_rate=0.999999)
    assert started._certifier.certifiable(1), "no certificate waits for the replay"
    job.certify(swarm, [false])

    await job.resources.compute("sabotage", partial(crash_in, "hydra_validator.audit.sandboxed.replay_in_parts"))
    with pytest.raises(SandboxFailedError):
        await started._replayer.replay_next()
    assert not started._certifier.culprits and not started.has_finished

    job.resources.sources.statuses.clear()
    vars(job.resources.services)["scheduler"] = SandboxScheduler()
    restarted = await follow(job, audit_rate=0.999999)
    while await restarted._replayer.replay_next():
        pass
    assert restarted._certifier.culprits == [wallet_of(EVE)]
    assert not restarted.has_finished, "the accusation is not on chain yet"


@pytest.mark.slow
async def test_a_false_step_is_not_certified_once_its_culprit_is_slashed(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With no trainer online, no restart drops the step. A card would call the model with it verified."""
    false = job.restart().step({EVE: negated})
    job.resources.sources.statuses[ANN] = JournalStatus(PeerActivity.TRAINING, 1, 1)
    monkeypatch.setattr(job.resources.sources, "read_step", AsyncMock(return_value=(list(false.views), false.entry)))
    started = await follow(job, audit_rate=1)
    job.resources.sources.statuses.clear()
    while await started._replayer.replay_next():
        pass
    assert started._certifier.culprits == [wallet_of(EVE)]

    job.history.emit(TrainerBanned, job_id=JOB_ID, trainer=wallet_of(EVE), slashed=1000)
    started._observe()
    assert started._certifier.certifiable(1) is None


async def test_a_canceled_job_is_drained_only_after_the_members_own_journal_and_replays(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = job.restart()
    step = swarm.step()
    sources = job.resources.sources
    sources.statuses[ANN] = JournalStatus(PeerActivity.TRAINING, 1, 1)
    monkeypatch.setattr(sources, "read_step", AsyncMock(return_value=(list(step.views), step.entry)))
    await follow(job, audit_rate=0.999999)

    # All machines restart during the notice, so only the member's journal has the step.
    monkeypatch.setattr(member, "seconds_left", lambda *_: 0)
    sources.statuses.update(dict.fromkeys(PEERS, JournalStatus()))
    started = await follow(job, audit_rate=0.999999)
    assert started._certifier.certifiable(1) and not started.is_drained

    job.certify(swarm, [step])
    started._certifier.on_head(replace(certified_head_of(job.history, JOB_ID), link=b"moved"), 0)
    await started._advance()
    assert not started.is_drained, "a replay is waiting"
    while await started._replayer.replay_next():
        pass
    assert started.is_drained
    assert await started._resume() and not started.is_drained, "the journal may have more"
