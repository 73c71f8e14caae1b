"""A host's validator keeps two steps for replay, loses none that it has begun, and reports truly what it replayed."""

import asyncio
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.jobs.model_card import describe_coverage
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs import certification_timing
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.runner.journal import JournalStatus, PeerActivity
from hydra_validator.audit import member
from hydra_validator.audit.backlog import Backlog, ReplaySampler, StepWork
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.audit.member import CommitteeMember
from hydra_validator.audit.settlement import VoterReport
from tests.support.sandbox import forget_job
from tests.support.validator.members import backlog_of, timing_of
from tests.support.validator.recorded_job import JOB_ID, QUORUM, RecordedJob, vote_of
from tests.support.validator.scripted_swarm import ANN, EVE, Step, negated, wallet_of


def offer(backlog: Backlog, steps: range) -> None:
    for step in steps:
        work = StepWork(step, step.to_bytes(32), {"ann": 99, "eve": 1})
        backlog.admit(backlog.draw(work))
        backlog.on_checked(work, now=0.0)


def test_a_flood_of_steps_neither_grows_the_backlog_nor_displaces_a_replay_that_has_begun_or_crashed() -> None:
    backlog = backlog_of(timing_of(stake=1000, clock=certification_timing.HOSTED_TIMING))
    offer(backlog, range(1))
    begun = backlog.next_replay()
    assert begun is not None
    offer(backlog, range(1, 50))
    assert len(backlog.replays) == 2 and backlog.next_replay() == begun
    assert backlog.first_held_step() is None and not backlog.is_full

    backlog.finish(begun)
    backlog.add([begun])  # as after a crash
    offer(backlog, range(50, 5000))
    assert len(backlog.replays) == 2 and begun in backlog.replays


@pytest.fixture
def hosted(job: RecordedJob, monkeypatch: pytest.MonkeyPatch) -> RecordedJob:
    monkeypatch.setattr(member, "job_state", lambda *_: SimpleNamespace(started_at=0))
    monkeypatch.setattr(member, "seconds_left", lambda *_: 86_400)
    monkeypatch.setattr(certification_timing, "committee_timing", lambda _chain_id: certification_timing.HOSTED_TIMING)
    job.resources.spec = job.resources.spec.replace(audit_rate=0.05, steps=100)
    vars(job.resources.services.watch)["next_update"] = AsyncMock(side_effect=asyncio.CancelledError)
    return job


async def start(job: RecordedJob) -> CommitteeMember:
    """Start the validator's member, as a new process would."""
    await job.resources.follow("forgetting", partial(forget_job))
    timing = timing_of(
        spec=job.resources.spec,
        terms=replace(job.resources.terms, stake=10**6),
        clock=certification_timing.HOSTED_TIMING,
    )
    started = CommitteeMember(job.resources, ReplaySampler(timing.spec, timing.terms, 1.0, b"secret"), timing)
    await started._replayer.restore()
    started._observe()
    return started


async def follow(job: RecordedJob, started: CommitteeMember, steps: list[Step]) -> None:
    job.resources.sources.statuses[ANN] = JournalStatus(PeerActivity.TRAINING, 1, len(steps))
    vars(job.resources.sources)["read_step"] = AsyncMock(
        side_effect=lambda _peer, _launch, step, *_: (steps[step].views, steps[step].entry)
    )
    with pytest.raises(asyncio.CancelledError):
        await started._follow()


async def replay_all(started: CommitteeMember) -> None:
    while await started._replayer.replay_next():
        pass


@pytest.mark.slow
async def test_a_false_step_stops_the_certificates_even_after_the_validator_restarts(hosted: RecordedJob) -> None:
    swarm = hosted.restart()
    steps = [swarm.step({EVE: negated}), *swarm.train(7)]
    started = await start(hosted)
    await follow(hosted, started, steps[:1])
    await started._replayer.replay_next()  # only the first part of the step
    await follow(hosted, started, steps)
    assert started._certifier.certifiable(8), "no certificate waits for the replay"
    assert len(list(started._replayer.file_of(b"any").parent.iterdir())) == 2

    restarted = await start(hosted)
    await follow(hosted, restarted, steps)
    await replay_all(restarted)
    assert restarted._certifier.culprits == [wallet_of(EVE)] and not restarted._certifier.certifiable(8)


@pytest.mark.slow
async def test_the_card_gives_the_share_of_certified_steps_that_were_replayed(hosted: RecordedJob) -> None:
    swarm = hosted.restart()
    steps = swarm.train(8)
    dropped = swarm.fork().train(1)
    started = await start(hosted)
    for available in (steps[:1], steps[:5], steps, [*steps, *dropped]):  # the validator has time for one of each batch
        await follow(hosted, started, available)
        await replay_all(started)
    hosted.certify(swarm, steps)

    judge = TrainingJudge(hosted.resources.services, JOB_ID)
    judge._resources = hosted.new_resources()  # the count outlasts the process
    judge._resources.spec = hosted.resources.spec
    vars(hosted.resources.services.watch).update(until=AsyncMock(), until_time=lambda _: asyncio.Event().wait())
    round_ = await hosted.open_round()
    try:
        report = VoterReport.decode(await judge.holdings(round_.opened, deadline=60))
    finally:
        judge._resources.close()
    assert report is not None
    result = settlements.fetch(hosted.ipfs, JOB_ID, await hosted.result(round_, vote_of(round_, (QUORUM, report))))
    best_effort = certification_timing.describe_best_effort(hosted.resources.spec, HOSTED_CHAIN, result)
    card = describe_coverage(0.05, certified_head_of(hosted.history, JOB_ID).certifications, best_effort)
    assert "replayed 37.5% of the certified steps" in card and "paid to replay" not in card


def test_no_share_is_claimed_before_the_report_or_under_another_rule() -> None:
    spec = timing_of().spec
    assert "%" not in certification_timing.describe_best_effort(
        spec, HOSTED_CHAIN, settlements.SettlementDocument([], steps=8)
    )
    assert not certification_timing.describe_best_effort(spec, chain_id=1)
    assert not certification_timing.describe_best_effort(spec.replace(audit_rate=1.0), HOSTED_CHAIN)
    assert not certification_timing.describe_best_effort(spec.replace(audit_rate=0.0), HOSTED_CHAIN)
