"""Audits on chain with validator processes: exact pay, restarts, retention and appeals."""

import asyncio
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import numpy as np
import pytest

from hydra_node import settlements
from hydra_node.chain.bindings.events import BallotRevealed, ResultProposed, RoundOpened
from hydra_node.exact import self_test
from hydra_node.host import Host
from hydra_node.jobs.attestations import Attestations
from hydra_node.jobs.final_checkpoint import final_checkpoint
from hydra_node.storage import errors
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.trainer.posting import discard_evidence, discard_settled
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.evaluate import read_checkpoint
from hydra_validator.audit.evidence import encode_report
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.committee.judge import Check, Proposal, Services, UnsuitableJobError
from hydra_validator.committee.votes import ABSTENTION, proposal_of
from hydra_validator.watch import Watch
from tests.support.chain.committee import decide, form_committee, skip_time
from tests.support.chain.projection_check import assert_projection_matches_contracts
from tests.support.validator.audited_job import FEE, RATE, AuditedJob, audited_job
from tests.support.validator.validators import World, eventually, quiet, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[World]:
    yield from running_world(tmp_path, appeal_seconds=getattr(request, "param", 0))


async def test_disk_use_stays_flat_and_an_absent_trainer_is_paid_after_a_restart(world: World) -> None:
    changes: Any = {"steps": 20, "audit_rate": 0.1, "hidden": (2000,)}
    async with audited_job(world, {"val": ()}, "ann", "ben", **changes) as job:
        swarm, (validator,), sizes = await job.anchor("ann", "ben"), world.validators, []
        ann, ben = swarm.peers
        stores = job.host.store, BlockStore(next((world.folder / "val").rglob("store")))
        for number in range(1, 6):
            await asyncio.to_thread(swarm.train, 4)
            swarm.change_view((ben,))
            await job.post(swarm, [ann])
            if number == 1:
                skip_time(job.sponsor, 20)
            document = await job.settled(number)
            job.clients[ann].history.refresh()
            await asyncio.to_thread(discard_settled, job.host, job.clients[ann], job.job.job_id, document)
            await eventually(lambda: len(validator.events("evidence_deleted")) > len(sizes), "pruning")
            sizes.append([store.usage().size / (4 * swarm.job.parameters) for store in stores])
        print("stored vectors of the trainer and the validator:", np.round(sizes, 2).tolist())
        assert (np.ptp(sizes[:4], axis=0) < 0.5).all()
        validator.kill()
        await job.post(swarm, [ben])
        validator.start()
        assert [await job.profit(name) for name in ("ann", "ben", "val")] == [216 * RATE, 24 * RATE, FEE]
        assert len(job.sponsor.history.find(RoundOpened)) == 6
        cid = await final_checkpoint(job.sponsor, job.host.ipfs, job.job.job_id)
        model = await asyncio.to_thread(job.host.ipfs.cat, cid)
        assert np.array_equal(read_checkpoint(job.job.program, model), swarm.state.parameters)
        assert validator.stop() == 130
        await asyncio.to_thread(assert_projection_matches_contracts, job.sponsor)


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
    async with audited_job(world, {"val": ()}, "ann", "ben") as job:
        swarm = await job.anchor("ann", "ben")
        for number in (1, 2):
            await asyncio.to_thread(swarm.train, 4)
            await job.post(swarm)
            proposed = await job.event(ResultProposed, round=number)
            if number == 1:
                skip_time(job.sponsor, 600)
                await world.validators[0].wait_for("evidence_deleted")
            discard_evidence(job.host.store, job.job.job_id)  # only the validator can relay it now
        proposal, watch = proposal_of(job.sponsor.history, proposed), Watch(job.sponsor, quiet)
        async with Host.start(world.folder / "juror", bootstrap=[str(job.host.address)]) as host:
            store: Any = FlakyStore(host.ipfs)
            judge = TrainingJudge(Services(watch, replace(host, ipfs=store), MagicMock(), quiet), job.job.job_id)
            ballot = None
            while ballot is None:
                try:
                    ballot = await judge.ballot(proposal.inputs, proposal)
                except FlakyStore.FAILURES as error:
                    assert "injected" in str(error)
            assert ballot == job.sponsor.history.find(BallotRevealed)[-1].ballot

            judge = TrainingJudge(Services(watch, host, MagicMock(), quiet), job.job.job_id)
            false = replace(proposal, result=replace(proposal.result, total=1))
            assert [await judge.check(each, 1) for each in (proposal, false)] == [Check.HOLDS, Check.FALSE]
            assert (await judge.ballot(proposal.inputs, false)).fault
            another_vote = await judge.ballot(replace(proposal.inputs, vote_id=99), None)
            assert another_vote.result == ballot.result and another_vote.witness != ballot.witness

            blind = replace(proposal.inputs, reports=((proposal.inputs.quorum, encode_report([])),))
            censored = Proposal(blind, (await judge.ballot(blind, None)).result, job.sponsor.address.lower())
            ballot = await judge.ballot(proposal.inputs, censored)
            document = await asyncio.to_thread(settlements.fetch, host.ipfs, job.job.job_id, ballot.result)
            assert not ballot.fault and document.rewards()[censored.challenger] == 48 * RATE


async def test_attested_work_is_paid_after_the_committee_and_the_jury_have_failed(world: World) -> None:
    async with audited_job(world, {}, "val", "ann", "eve", segment_steps=4) as job:
        member, job_id = world.client("val"), job.job.job_id
        await asyncio.to_thread(form_committee, member, job_id)
        swarm = await job.anchor("ann", "eve")
        swarm.spoil = lambda _step, peer, vector: -vector if peer == swarm.peers[1] else vector
        for _ in range(2):
            await asyncio.to_thread(swarm.train, 4)
            await job.post(swarm)
        member.history.refresh()
        for attestation in Attestations(member.history.all()).missing(member.address, range(2)):
            member.committees.send("attest", job_id, *attestation)
        skip_time(member, member.escrow.job(job_id).duration)
        for _ in range(2):
            await asyncio.to_thread(decide, member, job_id, ABSTENTION.result)
        world.validator("val", str(job.host.address))
        assert await job.profit("ann") == 24 * RATE and await job.profit("eve") == 0


def judge_of(job: AuditedJob) -> TrainingJudge:
    return TrainingJudge(Services(Watch(job.sponsor, quiet), job.host, MagicMock(), quiet), job.job.job_id)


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
        monkeypatch.setattr(self_test, "check", MagicMock(side_effect=self_test.SelfTestError("a wrong bit")))
        with pytest.raises(UnsuitableJobError, match="a wrong bit"):
            await judge_of(job).assess()


async def test_a_job_with_too_many_operations_is_declined_before_it_runs(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes: Any = {"hidden": (1000, 1000), "global_batch": 1 << 20, "steps": 1000, "segment_steps": 1000}
    monkeypatch.setattr("tests.support.validator.audited_job.RATE", 1)
    async with audited_job(world, {}, **changes) as job:
        monkeypatch.delattr(FlatModel, "of")
        with pytest.raises(UnsuitableJobError, match="an audit may take"):
            await judge_of(job).assess()
