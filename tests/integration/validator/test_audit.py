"""Audits on chain: crashes, catching up, interim rounds, jurors, and the jobs that a validator declines."""

import asyncio
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hydra_node.allreduce.core import record
from hydra_node.chain.bindings.events import BallotRevealed, ResultProposed, RoundOpened
from hydra_node.chain.bindings.structs import Certificate
from hydra_node.compute.engine.state import read_checkpoint
from hydra_node.ipfs import errors
from hydra_node.p2p.host import Host
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.job_files import final_checkpoint
from hydra_node.protocol.jobs.segments import encode_segment
from hydra_node.runner.journal import CHECKPOINT_STEPS, Journal, step_file
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.audit.settlement import VoterReport
from hydra_validator.committee.judge import Opinion, ProposedResult, Services, UnsuitableJobError
from hydra_validator.committee.votes import ABSTENTION, proposal_of
from hydra_validator.watch import ChainMonitor
from tests.support.chain.committee import begin_training, decide, form_committee, make_move
from tests.support.chain.projection_check import assert_projection_matches_contracts
from tests.support.sandbox import sabotage
from tests.support.validator.audited_job import FEE, RATE, STAKE, AuditedJob, Seat, audited_job
from tests.support.validator.coalition import Coalition, coalition
from tests.support.validator.scripted_swarm import negated
from tests.support.validator.validators import World, quiet, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, appeal_seconds=getattr(request, "param", 0), grace_seconds=900)


def journal_of(world: World, name: str) -> Journal:
    return Journal(next((world.folder / name).rglob("job-1")) / "journal")


def delete_steps(trainers: Coalition, stop: int) -> None:
    """Delete the trainers' files of the first `stop` steps, as real ones do once those are certified."""
    for member in trainers.members.values():
        for step in range(stop):
            (member.journal.folder / step_file(step)).unlink(missing_ok=True)


async def test_a_validator_that_is_killed_resumes_from_a_journal_of_bounded_size(world: World) -> None:
    async with (
        audited_job(world, {"val": ()}, "ann", "ben", steps=64, audit_rate=0.1) as job,
        coalition(job, "ann", "ben") as trainers,
    ):
        swarm, (validator,) = await trainers.swarm(), world.validators
        await trainers.train(swarm, 24)
        await job.certified(24)
        await job.skip_to_interim_round()
        interim = await job.settled(1)
        assert list(interim.rewards().values()) == [24 * 6 * RATE] * 2 and not interim.model

        swarm.change_view([trainers.peer("ann")])
        await trainers.train(swarm, 34)
        await job.certified(56)
        validator.kill()
        journal = journal_of(world, "val")
        assert len(journal.states()) <= 3 and len(list(journal.folder.glob("step-*"))) <= 2 * CHECKPOINT_STEPS
        delete_steps(trainers, 56)
        validator.start()
        await trainers.train(swarm, 6)

        profits = [await job.profit(name) for name in ("ann", "ben", "val")]
        assert profits == [(24 * 6 + 40 * 12) * RATE, 24 * 6 * RATE, FEE]
        assert len(job.sponsor.history.find(RoundOpened)) == 2 and job.head.launch == 1
        cid = await final_checkpoint(job.sponsor, job.host.ipfs, job.job.job_id)
        model = await asyncio.to_thread(job.host.ipfs.cat, cid)
        assert np.array_equal(read_checkpoint(job.job.program, model), swarm.state.parameters)
        await job.until(lambda: not journal.folder.exists(), "the deletion of the journal")
        assert await asyncio.to_thread(validator.stop) == 130
        await asyncio.to_thread(assert_projection_matches_contracts, job.sponsor)


async def test_a_member_that_has_fallen_behind_downloads_a_checkpoint_and_signs(world: World) -> None:
    """Any two of the three members have a quorum."""
    committee = dict.fromkeys(("first", "second", "late"), Seat(6))
    async with (
        audited_job(world, committee, "ann", "ben", steps=48) as job,
        coalition(job, "ann", "ben") as trainers,
    ):
        swarm = await trainers.swarm()
        await job.agents["late"].stop()
        await trainers.train(swarm, 40)
        await job.certified(40)
        await job.agents["second"].stop()
        delete_steps(trainers, 40)
        job.validate("late")
        await trainers.train(swarm, 8)
        await job.certified(48)
        assert 40 in journal_of(world, "late").states() and job.head.certifications[-1].signers == 2
        job.validate("second")  # it must download the last state for its ballot
        assert [await job.profit(name) for name in committee] == [FEE // 3] * 3
        assert await job.profit("ann") == 48 * 6 * RATE and job.head.launch == 1


class FlakyStore:
    """An `IpfsClient` whose calls fail at random."""

    FAILURES = (OSError, MemoryError, RuntimeError, KeyError, errors.StorageError, errors.ContentNotFoundError)

    def __init__(self, ipfs: Any) -> None:
        self.ipfs, self.random = ipfs, random.Random(1)

    def __getattr__(self, name: str) -> Any:
        if self.random.random() < 0.1:
            raise self.random.choice(self.FAILURES)("injected")
        return getattr(self.ipfs, name)


@pytest.mark.parametrize("world", [600], indirect=True)
async def test_a_new_juror_with_a_failing_store_reproduces_a_later_round(world: World) -> None:
    async with audited_job(world, {"val": Seat()}, "ann", "ben") as job:
        async with coalition(job, "ann", "ben") as trainers:
            swarm = await trainers.swarm()
            await trainers.train(swarm, 4)
            await job.certified(4)
            await job.skip_to_interim_round()
            await job.skip_appeals(1)
            await job.settled(1)
            await trainers.train(swarm, 4)
            proposed = await job.event(ResultProposed, round=2)
        proposal, watch = proposal_of(job.sponsor.history, proposed), ChainMonitor(job.sponsor, quiet)
        async with Host.start(world.folder / "juror", bootstrap=[str(job.host.address)]) as host:
            store: Any = FlakyStore(host.ipfs)
            judge = TrainingJudge(Services(watch, replace(host, ipfs=store), quiet), job.job.job_id)
            ballot = None
            while ballot is None:
                try:
                    ballot = await judge.ballot(proposal.inputs, proposal)
                except FlakyStore.FAILURES as error:
                    assert "injected" in str(error)
            assert ballot == job.sponsor.history.find(BallotRevealed)[-1].ballot

            judge = TrainingJudge(Services(watch, host, quiet), job.job.job_id)
            false = replace(proposal, result=replace(proposal.result, total=1))
            assert [await judge.check(each, 1) for each in (proposal, false)] == [Opinion.HOLDS, Opinion.FALSE]
            assert (await judge.ballot(proposal.inputs, false)).fault
            another_vote = await judge.ballot(replace(proposal.inputs, vote_id=99), None)
            assert another_vote.result == ballot.result and another_vote.witness != ballot.witness

            blind = replace(proposal.inputs, reports=((proposal.inputs.quorum, VoterReport().encode()),))
            censored = ProposedResult(blind, (await judge.ballot(blind, None)).result, job.sponsor.address.lower())
            ballot = await judge.ballot(proposal.inputs, censored)
            document = await asyncio.to_thread(settlements.fetch, host.ipfs, job.job.job_id, ballot.result)
            assert not ballot.fault and document.rewards()[censored.challenger] == 48 * RATE


async def test_work_is_paid_and_cheats_are_slashed_after_the_committee_and_the_jury_have_failed(world: World) -> None:
    async with audited_job(world, {}, "val", "ann", "eve", steps=1) as job:
        member, job_id = job.client("val"), job.job.job_id
        await asyncio.to_thread(form_committee, member, job_id)
        async with coalition(job, "ann", "eve") as trainers:
            await asyncio.to_thread(begin_training, member, job_id)
            swarm = await trainers.swarm()
        step = await asyncio.to_thread(swarm.step, {trainers.peer("eve"): negated})
        await job.accuse("ann", step.signed, step.before)
        cid = await asyncio.to_thread(job.host.ipfs.add, encode_segment([step.signed]))
        certificate = Certificate(1, record.digest(step.record), swarm.state.digest(), str(cid))
        await asyncio.to_thread(make_move, member, job_id, certificate)
        for _ in range(2):
            await asyncio.to_thread(decide, member, job_id, ABSTENTION.result)
        job.validate("val")
        assert await job.profit("ann") == 6 * RATE + STAKE // 4
        assert await job.profit("eve") == 6 * RATE - STAKE


def judge_of(job: AuditedJob) -> TrainingJudge:
    return TrainingJudge(Services(ChainMonitor(job.sponsor, quiet), job.host, quiet), job.job.job_id)


async def test_a_job_with_an_invalid_sample_is_declined(world: World) -> None:
    async with audited_job(world, {}, classes=9, global_batch=1, micro_batch=1, steps=400) as job:  # the data has ten
        with pytest.raises(UnsuitableJobError, match=r"values range from \d to 9"):
            await judge_of(job).assess()


async def test_a_job_whose_first_gradient_is_false_is_declined(world: World) -> None:
    async with audited_job(world, {}, first_gradient="f" * 64) as job:
        with pytest.raises(UnsuitableJobError, match="first gradient"):
            await judge_of(job).assess()


async def test_a_machine_that_fails_the_self_test_declines(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    async with audited_job(world, {}) as job:
        sabotage(monkeypatch, world.folder, ("hydra_node.compute.exact.self_test.digest", "", "process_id"))
        with pytest.raises(UnsuitableJobError, match="fails the arithmetic self-test"):
            await judge_of(job).assess()


async def test_a_job_with_too_many_operations_is_declined_before_it_runs(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes: Any = {"hidden": (2000, 2000), "global_batch": 1 << 20, "steps": 1}
    async with audited_job(world, {}, rate=1, window=100, **changes) as job:
        sabotage(
            monkeypatch, world.folder, ("hydra_node.compute.engine.profiler.build_model_within_memory", "", "crash")
        )
        with pytest.raises(UnsuitableJobError, match="an audit may take"):
            await judge_of(job).assess()
