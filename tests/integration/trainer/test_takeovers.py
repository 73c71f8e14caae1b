"""Takeovers after quorum loss and pauses for attestations, with trainer processes on a real chain."""

import asyncio
import time
from pathlib import Path

import pytest

from hydra_node.chain.bindings.events import TakeoverCancelled, TakeoverCompleted, ViewRecorded
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import connect
from hydra_node.chain.contracts.deploy import Parameters
from hydra_node.jobs.attestations import Attestations
from hydra_node.jobs.rulings import ArbiterState
from hydra_node.trainer.arbitration import ArbiterRequest, build_typed_data
from hydra_node.trainer.exposure import EXPOSURE_SECONDS
from tests.support.chain.committee import skip_time
from tests.support.training.trainers import HYDRA, SEGMENT_STEPS, VALIDATOR, A, B, C, World, at, begin, is_, seen, wallet

pytestmark = pytest.mark.slow


async def test_sole_survivor_takes_over_and_killed_trainers_rejoin(tmp_path: Path) -> None:
    async with World.start(tmp_path, Parameters(takeover_seconds=16)) as world:
        job, trainers = await begin(world, 100_000, A, B, C, cpu_limit=0.05)
        await asyncio.gather(*(trainer.wait_for(at(5)) for trainer in trainers))
        for trainer in trainers[1:]:
            trainer.process.kill()
        left = trainers[0]
        await left.wait_for(is_("takeover_proposed"))
        reached = left.steps()[-1]["step"]
        await left.wait_for(at(reached + 3))
        back = await world.train(B)
        first = await back.wait_for(is_("step"))
        same = await left.wait_for(lambda event: event["event"] == "step" and event["step"] == first["step"])
        assert first["step"] > reached and same["digest"] == first["digest"]
        # Rejoined members must be recorded on chain to be able to object or take over.
        recorded = await seen(world, ViewRecorded, epoch=1)
        assert set(recorded.members) == {wallet(A).address, wallet(B).address}
        assert (await seen(world, TakeoverCompleted)).job_id == job


async def test_cold_restart_resumes_from_local_checkpoints(tmp_path: Path) -> None:
    async with World.start(tmp_path, Parameters(takeover_seconds=30)) as world:
        _, trainers = await begin(world, 100_000, A, B, cpu_limit=0.2)
        # By now both have a local checkpoint of the first round.
        await asyncio.gather(*(trainer.wait_for(at(2 * SEGMENT_STEPS)) for trainer in trainers))
        for trainer in trainers:
            trainer.process.kill()
            await trainer.end()
        reached = max(trainer.steps()[-1]["step"] for trainer in trainers)
        back = [await world.train(account, cpu_limit=0.2) for account in (A, B)]
        there = max([await trainer.wait_for(at(reached + 3)) for trainer in back], key=lambda event: event["step"])
        for trainer in back:
            same = await trainer.wait_for(lambda event: event["event"] == "step" and event["step"] == there["step"])
            assert same["digest"] == there["digest"]
        assert min(trainer.steps()[0]["step"] for trainer in back) >= SEGMENT_STEPS, "the training began anew"
        assert (await seen(world, TakeoverCompleted)).epoch == 1


async def test_trainers_wait_for_validators_to_attest_their_posts(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        job, trainers = await begin(world, 100_000, A, B, cpu_limit=0.05)
        await asyncio.gather(*(trainer.wait_for(is_("record_posted")) for trainer in trainers))
        validator = world.client(VALIDATOR)
        await asyncio.to_thread(skip_time, validator, EXPOSURE_SECONDS + 1)
        await asyncio.gather(*(trainer.wait_for(is_("awaiting_attestation")) for trainer in trainers))
        await asyncio.sleep(3)  # in which a swarm that has not paused commits many steps
        reached = trainers[0].steps()[-1]["step"]
        assert reached < 3 * SEGMENT_STEPS
        await asyncio.to_thread(validator.history.refresh)
        known = Attestations(validator.history.all())
        (attestation,) = known.missing(validator.address, range(len(known.posts)))
        await asyncio.to_thread(validator.committees.send, "attest", job, *attestation)
        await asyncio.gather(*(trainer.wait_for(at(reached + SEGMENT_STEPS)) for trainer in trainers))


async def cancelled_takeover(path: Path, window: int, at_work: float) -> tuple[TakeoverCancelled, int]:
    """Propose a solo takeover of a swarm active for `at_work` seconds; return the cancellation and its cost."""
    async with World.start(path, Parameters(takeover_seconds=window)) as world:
        job, trainers = await begin(world, 100_000, A, B, C, cpu_limit=0.05)
        await asyncio.gather(*(trainer.wait_for(at(2)) for trainer in trainers))
        begun = time.monotonic()
        await asyncio.gather(*(trainer.wait_for(lambda _: time.monotonic() > begun + at_work) for trainer in trainers))

        client, lonely = connect(world.rpc_url, world.deployment, wallet(C), path / f"trainer-{C}"), wallet(C)
        before = client.token.balance_of(client.address)
        typed = build_typed_data(client, job, ArbiterState(), ArbiterRequest("takeover", (lonely.address,)))
        members = (await seen(world, ViewRecorded)).members
        place = members.index(lonely.address)

        def propose() -> None:
            with actions.ensure_allowance(client, client.arbiter.address, client.arbiter.bond()):
                client.arbiter.propose_takeover(job, members, [place], [lonely.sign_typed_data(typed)])

        await asyncio.to_thread(propose)
        cancelled = await seen(world, TakeoverCancelled)
        reached = trainers[2].steps()[-1]["step"]
        await asyncio.gather(*(trainer.wait_for(at(reached + 3)) for trainer in trainers))
        return cancelled, before - client.token.balance_of(client.address)


async def test_live_majority_objects_to_a_takeover(tmp_path: Path) -> None:
    cancelled, cost = await cancelled_takeover(tmp_path, window=30, at_work=16)
    assert not cancelled.pardoned and cost == 50 * HYDRA


async def test_recently_recovered_majority_pardons_a_takeover(tmp_path: Path) -> None:
    cancelled, cost = await cancelled_takeover(tmp_path, window=600, at_work=0)
    assert cancelled.pardoned and cost == 0
