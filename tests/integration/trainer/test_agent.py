"""Trainer processes on a real chain: identical models, crash recovery, rewards and bans."""

import asyncio
from pathlib import Path

import numpy as np
import pytest

from hydra_node.chain.bindings.events import JobOpened, RecordPosted, TrainerLeft
from hydra_node.chain.contracts.deploy import Parameters
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.jobs.job import load
from hydra_node.jobs.registration import has_joined, unallocated_stake
from hydra_node.storage.blockstore import tags
from hydra_node.storage.ipld.cid import Cid
from hydra_node.training.engine.baseline import train_single
from hydra_node.training.engine.evaluate import read_checkpoint
from hydra_node.training.journal.journal import MAX_SEGMENT, SegmentDocument, read_segment
from tests.support.chain.committee import form_committee, skip_time
from tests.support.chain.history import read_events
from tests.support.training import chaos
from tests.support.training.trainers import (
    HYDRA,
    SPONSOR,
    STAKE,
    VALIDATOR,
    A,
    B,
    C,
    TrainerProcess,
    World,
    at,
    begin,
    is_,
    job_spec,
    seen,
    wallet,
)

pytestmark = pytest.mark.slow

NOWHERE = "bafyreiepcdjchzpfvsajpm4jiw5f6arhth52ojpxj2onzyzsqttzbqu5t4"


def posted(world: World, job: int) -> dict[str, list[SegmentDocument]]:
    """Fetch every posted segment through the sponsor's host, grouped by trainer."""
    client = world.client(0)
    found: dict[str, list[SegmentDocument]] = {}
    for event in read_events(client.events, 0):
        if isinstance(event, RecordPosted) and event.job_id == job:
            data = world.host.ipfs.cat(Cid.parse(event.cid), MAX_SEGMENT)
            found.setdefault(event.trainer, []).append(read_segment(data, event.digest))
    return found


async def trained(trainers: list[TrainerProcess]) -> list[str]:
    return [(await trainer.wait_for(is_("trained")))["digest"] for trainer in trainers]


async def test_trainers_agree_are_paid_and_match_single_process_training(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        spec = await asyncio.to_thread(job_spec, world, 40)
        trainers = [await world.train(account) for account in (A, B, C)]
        for trainer in trainers:
            await trainer.wait_for(is_("waiting"))
        job = await asyncio.to_thread(world.open_job, spec)
        digests = await trained(trainers)
        assert len(set(digests)) == 1, "members ended different"
        for trainer in trainers:
            await trainer.wait_for(is_("awaiting_settlement"))

        opened = next(e for e in read_events(world.client(0).events, 0) if isinstance(e, JobOpened) and e.job_id == job)
        for account in (A, B, C):
            kept = [tags.read(world.store(account), pin)[1] for pin in world.store(account).pins()]
            assert {Cid.parse(opened.terms.spec_cid), *map(Cid.parse, (spec.dataset, spec.program))} <= set(kept), (
                "only the sponsor has it"
            )

        segments = await asyncio.to_thread(posted, world, job)
        assert {wallet(account).address for account in (A, B, C)} == set(segments)
        models = {segment.checkpoint for shown in segments.values() for segment in shown if segment.checkpoint}
        assert len(models) == 1
        model = await asyncio.to_thread(world.host.ipfs.cat, Cid.parse(models.pop()))
        loaded = await asyncio.to_thread(load, world.client(0), world.host.ipfs, job)
        alone = await asyncio.to_thread(train_single, loaded.program, loaded.samples, loaded.samples)
        together = read_checkpoint(loaded.program, model)
        # AdamW's normalization amplifies rounding errors in tiny gradients, so the tolerance cannot be tighter.
        assert np.linalg.norm(together - alone.parameters) <= 2e-2 * np.linalg.norm(alone.parameters)

        await asyncio.to_thread(world.settle, job, {A: 3 * HYDRA, B: 2 * HYDRA, C: HYDRA})
        for trainer, wei in zip(trainers, (3 * HYDRA, 2 * HYDRA, HYDRA), strict=True):
            done = await trainer.wait_for(is_("done"))
            assert (done["steps"], done["claimed"]) == (40, wei)
            assert await trainer.end() == 0
        assert unallocated_stake(world.client(A)) == STAKE
        assert not any(tags.read(world.store(A), pin)[0] for pin in world.store(A).pins()), "evidence was not deleted"


@pytest.mark.smoke
async def test_killed_trainer_rejoins_and_posts_its_backlog(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        # Slow enough for the killed trainer to rejoin before the job ends.
        job, trainers = await begin(world, 400, A, B, C, cpu_limit=0.03)
        await trainers[2].wait_for(at(30))
        trainers[2].process.kill()
        await trainers[2].end()
        last = trainers[2].steps()[-1]["step"]
        back = await world.train(C)
        first = (await back.wait_for(is_("step")))["step"]
        assert first > last, "the training started anew"
        assert len(set(await trained([trainers[0], trainers[1], back]))) == 1
        await back.wait_for(is_("awaiting_settlement"))

        mine = (await asyncio.to_thread(posted, world, job))[wallet(C).address]
        steps = [entry.step for segment in mine for entry in segment.entries]
        assert steps == sorted(set(steps)), "a step was posted twice"
        assert set(range(last + 1)) <= set(steps), "what the killed process had done was lost"
        assert max(steps) == 399


async def test_banned_trainer_is_ejected_and_training_continues(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        spec = await asyncio.to_thread(job_spec, world, 300)
        trainers = [await world.train(account, cpu_limit=0.1) for account in (A, B)]
        cheat = await world.train(C, adversary="equivocate@5")
        for trainer in (*trainers, cheat):
            await trainer.wait_for(is_("waiting"))
        job = await asyncio.to_thread(world.open_job, spec)
        await cheat.wait_for(at(10))
        await asyncio.to_thread(world.settle, job, {}, cheats=(C,), last=False)
        await cheat.wait_for(is_("banned"))
        assert len(set(await trained(trainers))) == 1
        steps = trainers[0].steps()
        # On a slow machine all remaining shard owners may receive the same version, which hides the equivocation.
        left_out = [step["step"] for step in steps if (step["peers"], step["contributors"]) == (3, 2)]
        assert left_out and max(left_out) > 5, "who signs two contributions to a step has none"
        assert steps[-1]["peers"] == 2
        await asyncio.to_thread(world.settle, job, {A: HYDRA})
        assert (await cheat.wait_for(is_("failed")))["error"] == "BannedError"
        assert await cheat.end() == 2
        assert world.client(0).stakes.stake_of(Role.TRAINER, wallet(C).address) == 0


async def test_unavailable_newer_job_is_skipped(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        spec = await asyncio.to_thread(job_spec, world, 40)
        job = await asyncio.to_thread(world.open_job, spec)
        dead = await asyncio.to_thread(world.open_job, spec, NOWHERE)
        trainers = [await world.train(account) for account in (A, B)]
        for trainer in trainers:
            assert (await trainer.wait_for(is_("passed_over")))["job"] == dead
        assert [(await trainer.wait_for(is_("joined")))["job"] for trainer in trainers] == [job, job]
        await trained(trainers)
        assert not any(has_joined(world.client(account), dead) for account in (A, B))


async def test_a_trainer_that_computes_another_first_gradient_declines_before_staking(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        spec = (await asyncio.to_thread(job_spec, world, 40)).model_copy(update={"first_gradient": "ab" * 32})
        job = await asyncio.to_thread(world.open_job, spec)
        failed = await (await world.train(A, job=job)).wait_for(is_("failed"))
        assert failed["error"] == "GradientMismatchError" and "the sponsor's abababab" in failed["text"]
        assert not has_joined(world.client(A), job)
        assert world.client(A).stakes.stake_of(Role.TRAINER, wallet(A).address) == 0


async def test_stake_and_train_imports_neither_transformers_nor_torch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HYDRA_HOME", str(tmp_path / "home"))
    async with World.start(tmp_path) as world:
        muon = {"name": "muon", "lr": 0.01}
        spec = await asyncio.to_thread(job_spec, world, 40, min_trainers=1, validation_split=0.1, optimizer=muon)
        job = await asyncio.to_thread(world.open_job, spec)
        monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")  # logs every import to stderr
        trainer = chaos.Trainer(world, A)
        await trainer.start("--threads", "2", "--cpu-limit", "1")
        await trainer.processes[0].wait_for(is_("awaiting_settlement"))
        await asyncio.to_thread(world.settle, job, {A: HYDRA})
        assert await trainer.processes[0].end() == 0
    log = (tmp_path / trainer.name / "errors.log").read_text().splitlines()
    imported = {line.rpartition("|")[2].strip() for line in log if line.startswith("import time:")}
    assert "numba" in imported
    assert not imported & {"torch", "transformers", "peft", "tokenizers"}


async def test_ended_job_rejects_trainers(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        spec = await asyncio.to_thread(job_spec, world, 40)
        job = await asyncio.to_thread(world.open_job, spec)
        await asyncio.to_thread(world.client(SPONSOR).settlements.cancel, job)
        trainer = await world.train(A, job=job)
        failed = await trainer.wait_for(is_("failed"))
        assert failed["error"] == "RegistrationError"
        assert not has_joined(world.client(A), job)


async def test_graceful_leave_does_not_stall_the_swarm(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        _, trainers = await begin(world, 120, A, B, C, cpu_limit=0.03)
        await trainers[2].wait_for(at(10))
        trainers[2].process.terminate()
        await trainers[2].end()
        assert not (tmp_path / f"trainer-{C}" / "errors.log").read_text().count("was never retrieved")
        assert len(set(await trained(trainers[:2]))) == 1
        assert trainers[0].steps()[-1]["peers"] == 2


async def test_paused_trainer_resumes(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        spec = await asyncio.to_thread(job_spec, world, 100_000)
        job = await asyncio.to_thread(world.open_job, spec)
        trainers = [await world.train(account, cpu_limit=0.1, job=job) for account in (A, B)]
        await asyncio.gather(*(trainer.wait_for(at(2)) for trainer in trainers))
        busy = tmp_path / f"trainer-{B}" / "busy"
        busy.touch()
        await trainers[1].wait_for(is_("paused"))
        reached = trainers[1].steps()[-1]["step"]
        await trainers[0].wait_for(at(reached + 2))
        busy.unlink()
        await trainers[1].wait_for(is_("resumed"))
        await trainers[1].wait_for(at(reached + 3))


async def test_final_model_survives_a_crash_before_posting(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        spec = (await asyncio.to_thread(job_spec, world, 40)).model_copy(update={"min_trainers": 1})
        job = await asyncio.to_thread(world.open_job, spec)
        trainer = await world.train(A, job=job)
        model = (await trainer.wait_for(is_("trained")))["checkpoint"]
        trainer.process.kill()
        await trainer.end()
        await (await world.train(A, job=job)).wait_for(is_("awaiting_settlement"))
        assert (await asyncio.to_thread(posted, world, job))[wallet(A).address][-1].checkpoint == model


async def test_an_ejected_trainer_is_told_leaves_and_claims(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        job, (stays, leaves) = await begin(world, 100_000, A, B)
        await leaves.wait_for(at(2))
        statements = [{"account": wallet(B).address.lower(), "unpaid": {"misled": 30}}]
        await asyncio.to_thread(
            world.settle, job, {B: HYDRA}, last=False, trainers=statements, ejected=[statements[0]["account"]]
        )
        await leaves.wait_for(is_("ejected"))
        await stays.wait_for(at(leaves.steps()[-1]["step"] + 5))
        await asyncio.to_thread(world.settle, job, {B: HYDRA}, trainers=statements)
        assert (await leaves.wait_for(is_("claimed")))["amount_wei"] == HYDRA
        assert await leaves.end() == 0


async def test_trainer_waits_for_the_committee_and_leaves_a_job_that_has_not_begun(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        job = await asyncio.to_thread(lambda: world.open_job(job_spec(world, 40), accept=False))
        trainer = await world.train(A, job=job)
        await trainer.wait_for(is_("awaiting_committee"))
        await asyncio.to_thread(form_committee, world.client(VALIDATOR), job)
        await trainer.wait_for(is_("joined"))
        trainer.process.terminate()
        await trainer.wait_for(is_("left"))
        assert unallocated_stake(world.client(A)) == STAKE


async def test_a_follower_leaves_a_job_that_nobody_else_joins(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        await asyncio.to_thread(lambda: world.open_job(job_spec(world, 40)))
        trainer = await world.train(A, patience=(1, 600))
        assert "too few trainers" in (await trainer.wait_for(is_("failed")))["text"]
        assert unallocated_stake(world.client(A)) == STAKE


async def test_a_follower_leaves_a_stalled_job_and_is_paid_for_its_work(tmp_path: Path) -> None:
    """Otherwise a sponsor could hold every unattended trainer until its job expires."""
    async with World.start(tmp_path) as world:
        job, (follower, silent) = await begin(world, 4000, A, B, patience=(20, 3))
        await follower.wait_for(at(3))
        silent.process.kill()
        await follower.wait_for(is_("left"))
        await follower.wait_for(is_("awaiting_settlement"))
        await seen(world, RecordPosted, trainer=wallet(A).address, last_step=follower.steps()[-1]["step"])
        await seen(world, TrainerLeft, trainer=wallet(A).address)
        await asyncio.to_thread(world.settle, job, {A: HYDRA})
        assert (await follower.wait_for(is_("done")))["claimed"] == HYDRA
        assert unallocated_stake(world.client(A)) == STAKE


@pytest.mark.parametrize("canceled", [True, False])
async def test_trainer_posts_before_work_ends_and_warns_of_an_adverse_result(tmp_path: Path, canceled: bool) -> None:
    async with World.start(tmp_path, Parameters(appeal_seconds=600)) as world:
        spec = (await asyncio.to_thread(job_spec, world, 100_000)).model_copy(update={"min_trainers": 1})
        job, sponsor = await asyncio.to_thread(world.open_job, spec), world.client(SPONSOR)
        trainer = await world.train(A, job=job, cpu_limit=0.1)
        await trainer.wait_for(at(2))
        if canceled:
            await asyncio.to_thread(sponsor.settlements.cancel, job)
        else:
            skip_time(sponsor, sponsor.escrow.job(job).work_end - chain_time(sponsor.rpc) - 120)
        await trainer.wait_for(is_("awaiting_settlement"))
        assert max(e["last"] for e in trainer.events if e["event"] == "record_posted") >= trainer.steps()[-1]["step"]
        await asyncio.to_thread(world.settle, job, {A: 1}, cheats=() if canceled else (A,))
        warning = (await trainer.wait_for(is_("result_adverse")))["text"]
        assert ("instead of" if canceled else "slashes") in warning and f"verify {job} --appeal" in warning
