"""Trainer processes on a real chain: identical models, rewards, bans, pauses and departures."""

import asyncio
import re
from pathlib import Path

import numpy as np
import pytest

from harness.single_process import train_single
from hydra_node.chain.bindings.events import Certified, JobOpened
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.compute.engine.state import read_checkpoint
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.jobs.certified_head import LEAD_SEGMENTS
from hydra_node.protocol.jobs.job_files import final_checkpoint
from hydra_node.protocol.jobs.registration import has_joined, stake_up_to, unallocated_stake
from tests.support.chain.committee import begin_training, form_committee, skip_time
from tests.support.chain.history import wait_for_event
from tests.support.training import chaos
from tests.support.training.loading import load
from tests.support.training.trainers import (
    HUNG_SECONDS,
    SEGMENT_STEPS,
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
    rate_of,
    seen,
    wallet,
)

pytestmark = pytest.mark.slow

NOWHERE = "bafyreiepcdjchzpfvsajpm4jiw5f6arhth52ojpxj2onzyzsqttzbqu5t4"

PAUSE_SECONDS = 10.0


async def start_validator(world: World) -> None:
    await (await world.validate()).wait_for(is_("staked"))


async def trained(trainers: list[TrainerProcess]) -> list[str]:
    return [(await trainer.wait_for(is_("trained")))["digest"] for trainer in trainers]


async def test_trainers_agree_are_paid_and_match_single_process_training(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        job, trainers = await begin(world, 40, A, B, C)
        loaded = await asyncio.to_thread(load, world.client(0), world.host.ipfs, job)
        spec, opened = loaded.spec, await seen(world, JobOpened, job_id=job)
        inputs = set(map(Cid.parse, (opened.terms.spec_cid, spec.dataset, spec.program)))
        for account, trainer in zip((A, B, C), trainers, strict=True):
            await trainer.wait_for(is_("joined"))
            store = world.store(account)
            assert inputs <= {tags.read(store, pin)[1] for pin in store.pins()}, "only the sponsor has them"
        assert len(set(await trained(trainers))) == 1, "members ended different"

        for trainer in trainers:
            done = await trainer.wait_for(is_("done"))
            assert (done["steps"], done["claimed_wei"]) == (40, trainer.steps()[-1]["credited"] * rate_of(spec))
            assert await trainer.end() == 0
        assert unallocated_stake(world.client(A)) == STAKE
        assert not any(tags.read(world.store(A), pin)[0] for pin in world.store(A).pins()), "inputs are still pinned"

        model = await final_checkpoint(world.client(0), world.host.ipfs, job)
        together = read_checkpoint(loaded.program, await asyncio.to_thread(world.host.ipfs.cat, model))
        alone = await asyncio.to_thread(train_single, loaded.program, loaded.samples, loaded.samples)
        # AdamW's normalization amplifies rounding errors in tiny gradients, so the tolerance cannot be tighter.
        assert np.linalg.norm(together - alone.parameters) <= 2e-2 * np.linalg.norm(alone.parameters)


async def test_a_convicted_trainer_is_expelled_and_banned_and_training_continues(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        trainers = [await world.train(account) for account in (A, B)]
        cheat = await world.train(C, adversary="bit-flip@25")
        await start_validator(world)
        spec = await asyncio.to_thread(job_spec, world, 60, min_trainers=3, audit_rate=1.0)
        await asyncio.to_thread(world.open_job, spec)
        assert "hydra-node doctor" in (await cheat.wait_for(is_("expelled")))["message"]
        for trainer in trainers:
            done = await trainer.wait_for(is_("done"))
            last = trainer.steps()[-1]
            assert (last["step"], last["peers"], last["launch"]) == (59, 2, 2)
            assert done["claimed_wei"] == last["credited"] * rate_of(spec)
        assert (await cheat.wait_for(is_("failed")))["error"] == "BannedError"
        assert await cheat.end() == 2
        assert world.client(0).stakes.stake_of(Role.TRAINER, wallet(C).address) == 0


async def test_unavailable_newer_job_is_skipped(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        spec = await asyncio.to_thread(job_spec, world, 40)
        job = await asyncio.to_thread(world.open_job, spec)
        dead = await asyncio.to_thread(world.open_job, spec, NOWHERE)
        await asyncio.to_thread(form_committee, world.client(VALIDATOR), dead)
        trainer = await world.train(A)
        assert (await trainer.wait_for(is_("passed_over")))["job"] == dead
        await asyncio.to_thread(form_committee, world.client(VALIDATOR), job)
        assert (await trainer.wait_for(is_("joined")))["job"] == job
        assert not has_joined(world.client(A), dead)


async def test_a_trainer_that_computes_another_first_gradient_declines_before_staking(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        spec = (await asyncio.to_thread(job_spec, world, 40)).replace(first_gradient="ab" * 32)
        job = await asyncio.to_thread(world.open_job, spec)
        failed = await (await world.train(A, job=job)).wait_for(is_("failed"))
        assert failed["error"] == "GradientMismatchError" and "the sponsor's abababab" in failed["message"]
        assert not has_joined(world.client(A), job)
        assert world.client(A).stakes.stake_of(Role.TRAINER, wallet(A).address) == 0


async def test_stake_and_train_imports_neither_transformers_nor_torch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HYDRA_HOME", str(tmp_path / "home"))
    async with World.start(tmp_path) as world:
        await start_validator(world)
        spec = await asyncio.to_thread(job_spec, world, 40, min_trainers=1, validation_split=0.1)
        await asyncio.to_thread(world.open_job, spec)
        monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")  # logs every import to stderr
        trainer = chaos.Trainer(world, A)
        await trainer.start("--threads", "2", "--cpu-limit", "1")
        await trainer.processes[0].wait_for(is_("claimed"))
        assert await trainer.processes[0].end() == 0
    log = (tmp_path / trainer.name / "errors.log").read_text()
    imported = set(re.findall(r"import time:.*\| +([\w.]+)", log))
    assert "sandbox: import time:" in log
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


async def test_trainers_pause_and_leave_without_losing_a_step(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        job, (stays, pauses) = await begin(world, 100_000, A, B, cpu_limit=0.1)
        await pauses.wait_for(at(2))
        busy = tmp_path / f"trainer-{B}" / "busy"
        busy.touch()
        await pauses.wait_for(is_("paused"))
        reached = pauses.steps()[-1]["step"]
        await stays.wait_for(at(reached + 2))
        busy.unlink()
        await pauses.wait_for(lambda event: at(reached + 3)(event) and event["loss"] is not None)

        pauses.process.terminate()
        await pauses.end()
        assert (await stays.wait_for(at(pauses.steps()[-1]["step"] + 3)))["peers"] == 1
        stays.process.terminate()
        await stays.end()

        head = await asyncio.to_thread(world.head, job)
        assert head.launch == 1
        assert head.step == stays.steps()[-1]["step"] + 1, "the last member left before its steps were certified"
        for account in (A, B):
            assert "was never retrieved" not in (tmp_path / f"trainer-{account}" / "errors.log").read_text()


async def test_a_trainer_leaves_a_long_step_within_seconds_and_is_paid(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        job, (first, second) = await begin(world, 100_000, A, B, cpu_limit=0.1, can_slow_down=True)
        slow, busy = (tmp_path / f"trainer-{B}" / name for name in ("slow", "busy"))

        async def slow_step(after: int) -> int:
            """Keep the second trainer computing in some step after `after`, and return that step."""
            await second.wait_for(lambda event: at(after)(event) and event["loss"] is not None)
            slow.touch()
            begun = await second.wait_for(lambda event: event["event"] == "slow" and event["step"] > after)
            return int(begun["step"])

        # Its owner returns while it computes.
        paused_in = await slow_step(after=2)
        busy.touch()
        await second.wait_for(is_("paused"), PAUSE_SECONDS)
        await first.wait_for(at(paused_in), PAUSE_SECONDS)
        slow.unlink()
        busy.unlink()

        # The first trainer leads by now. It is stopped while it waits for the second.
        stopped_in = await slow_step(after=paused_in + 2)
        first.process.terminate()
        await first.end(PAUSE_SECONDS)
        slow.unlink()
        await second.wait_for(at(stopped_in), PAUSE_SECONDS)

        restarted = await world.train(A, job=job, cpu_limit=0.1)
        await restarted.wait_for(lambda event: at(stopped_in + 2)(event) and event["loss"] is not None)
        sponsor = world.client(SPONSOR)
        await wait_for_event(
            sponsor.history,
            lambda history: [each for each in history.find(Certified) if each.certificate.step > stopped_in + 2],
            "a certificate after both departures",
            HUNG_SECONDS,
        )
        assert (await asyncio.to_thread(world.head, job)).launch == 1, "the swarm lost its quorum"
        records = await asyncio.to_thread(world.certified_records, job)
        for step in (paused_in, stopped_in):
            (leaver,) = records[step].ranges.keys() - set(records[step].members)
            abandoned = {at for part in records[step].ranges[leaver] for at in range(*part)}
            retried = {at for parts in records[step + 1].ranges.values() for part in parts for at in range(*part)}
            assert abandoned and abandoned <= retried

        await asyncio.to_thread(sponsor.settlements.cancel, job)
        for trainer in (restarted, second):
            await trainer.wait_for(is_("awaiting_settlement"))
        await asyncio.to_thread(lambda: skip_time(sponsor, sponsor.escrow.job(job).work_end - chain_time(sponsor.rpc)))
        paid = [await trainer.wait_for(is_("done")) for trainer in (restarted, second)]
        certified = sum(sum(record.samples) for record in await asyncio.to_thread(world.certified_records, job))
        assert sum(done["claimed_wei"] for done in paid) == certified * sponsor.training.terms(job).rate_per_sample
        assert unallocated_stake(world.client(A)) == unallocated_stake(world.client(B)) == STAKE


async def test_trainer_waits_for_the_committee_and_leaves_a_job_that_has_not_begun(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        job = await asyncio.to_thread(lambda: world.open_job(job_spec(world, 40)))
        trainer = await world.train(A, job=job)
        await trainer.wait_for(is_("awaiting_committee"))
        await asyncio.to_thread(form_committee, world.client(VALIDATOR), job)
        await trainer.wait_for(is_("joined"))
        trainer.process.terminate()
        await trainer.wait_for(is_("left"))
        assert unallocated_stake(world.client(A)) == STAKE


async def test_a_follower_leaves_a_job_that_nobody_else_joins_for_another(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        job = await asyncio.to_thread(lambda: world.open_job(job_spec(world, 40)))
        await asyncio.to_thread(form_committee, world.client(VALIDATOR), job)
        trainer = await world.train(A, patience=(1, 600))
        await trainer.wait_for(is_("joined"))
        other = await asyncio.to_thread(lambda: world.open_job(job_spec(world, 40)))
        await asyncio.to_thread(form_committee, world.client(VALIDATOR), other)
        assert "too few trainers" in (await trainer.wait_for(is_("failed")))["message"]
        assert unallocated_stake(world.client(A)) == STAKE


async def test_a_follower_stops_two_segments_ahead_and_moves_on_if_nothing_is_certified(tmp_path: Path) -> None:
    """Otherwise a sponsor's own committee could use, or hold, every unattended trainer until its job expires."""
    async with World.start(tmp_path) as world:
        job = await asyncio.to_thread(lambda: world.open_job(job_spec(world, 4000, min_trainers=1)))
        committee = world.client(VALIDATOR)
        await asyncio.to_thread(form_committee, committee, job)
        follower = await world.train(A, patience=(15, 3))
        await follower.wait_for(is_("joined"))
        await asyncio.to_thread(begin_training, committee, job)
        await follower.wait_for(lambda _: len(follower.steps()) >= LEAD_SEGMENTS * SEGMENT_STEPS)

        other = await asyncio.to_thread(lambda: world.open_job(job_spec(world, 40)))
        await asyncio.to_thread(stake_up_to, world.client(A), STAKE)
        await asyncio.to_thread(form_committee, committee, other)
        await follower.wait_for(lambda event: event["event"] == "joined" and event["job"] == other)
        assert not committee.training.trainer(job, wallet(A).address).left_at, "it could never return"
        assert len(follower.steps()) == LEAD_SEGMENTS * SEGMENT_STEPS


@pytest.mark.parametrize("canceled", [True, False])
async def test_a_trainer_stops_in_time_for_its_last_steps_to_be_paid(tmp_path: Path, canceled: bool) -> None:
    async with World.start(tmp_path) as world:
        job, (trainer,) = await begin(world, 100_000, A, cpu_limit=0.1)
        sponsor = world.client(SPONSOR)

        def skip_to(seconds_before_end: int) -> None:
            skip_time(sponsor, max(0, sponsor.escrow.job(job).work_end - chain_time(sponsor.rpc) - seconds_before_end))

        await trainer.wait_for(at(2))
        if canceled:
            await asyncio.to_thread(sponsor.settlements.cancel, job)
        else:
            await asyncio.to_thread(skip_to, 120)
        await trainer.wait_for(is_("awaiting_settlement"))
        last = trainer.steps()[-1]
        await wait_for_event(
            sponsor.history,
            lambda history: [each for each in history.find(Certified) if each.certificate.step > last["step"]],
            "the last step's certificate",
            HUNG_SECONDS,
        )
        await asyncio.to_thread(skip_to, 0)
        done = await trainer.wait_for(is_("done"))
        assert done["samples"] >= last["credited"]
        assert done["claimed_wei"] == done["samples"] * sponsor.training.terms(job).rate_per_sample
        assert unallocated_stake(world.client(A)) == STAKE
