"""Trainers that lost most of their swarm, as real processes on a real chain: who goes on, and who may not."""

import asyncio
import time
from pathlib import Path

import pytest

from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.deploy import Parameters
from hydra_node.chain.events.logs import Event
from hydra_node.jobs.rulings import Verdict
from hydra_node.trainer.arbitration import Consent, statement
from tests.support.training.trainers import ROUND_STEPS, SPONSOR, A, B, C, World, at, begin, is_, seen, wallet

pytestmark = pytest.mark.slow


async def test_one_of_three_goes_on_through_the_chain_and_the_killed_come_back_to_it(tmp_path: Path) -> None:
    async with World.start(tmp_path, Parameters(takeover_seconds=16)) as world:
        job, trainers = await begin(world, 100_000, A, B, C, cpu_limit=0.05)
        await asyncio.gather(*(trainer.hear(at(5)) for trainer in trainers))
        for trainer in trainers[1:]:
            trainer.process.kill()
        left = trainers[0]
        await left.hear(is_("takeover_proposed"))
        reached = left.steps()[-1]["step"]
        await left.hear(at(reached + 3))
        back = await world.train(B)
        first = await back.hear(is_("step"))
        same = await left.hear(lambda event: event["event"] == "step" and event["step"] == first["step"])
        assert first["step"] > reached and same["digest"] == first["digest"]
        # The chain is told of those who joined: without it they could neither object nor take over.
        recorded = await seen(world, "ViewRecorded")
        assert set(recorded.args["members"]) == {wallet(A).address, wallet(B).address}
        assert (await seen(world, "TakeoverCompleted")).args["jobId"] == job


async def test_all_are_killed_at_once_and_go_on_from_what_they_kept(tmp_path: Path) -> None:
    async with World.start(tmp_path, Parameters(takeover_seconds=30)) as world:
        _, trainers = await begin(world, 100_000, A, B, cpu_limit=0.2)
        # By now both have kept the state after the first round.
        await asyncio.gather(*(trainer.hear(at(2 * ROUND_STEPS)) for trainer in trainers))
        for trainer in trainers:
            trainer.process.kill()
            await trainer.end()
        reached = max(trainer.steps()[-1]["step"] for trainer in trainers)
        back = [await world.train(account, cpu_limit=0.2) for account in (A, B)]
        there = max([await trainer.hear(at(reached + 3)) for trainer in back], key=lambda event: event["step"])
        for trainer in back:
            same = await trainer.hear(lambda event: event["event"] == "step" and event["step"] == there["step"])
            assert same["digest"] == there["digest"]
        assert min(trainer.steps()[0]["step"] for trainer in back) >= ROUND_STEPS, "the training began anew"
        assert (await seen(world, "TakeoverCompleted")).args["epoch"] == 1


async def cancelled_takeover(path: Path, window: int, at_work: float) -> tuple[Event, int]:
    """How a swarm that has been at work for so long answers one that would go on alone, and what the attempt costs."""
    async with World.start(path, Parameters(takeover_seconds=window)) as world:
        job, trainers = await begin(world, 100_000, A, B, C, cpu_limit=0.05)
        await asyncio.gather(*(trainer.hear(at(2)) for trainer in trainers))
        begun = time.monotonic()
        await asyncio.gather(*(trainer.hear(lambda _: time.monotonic() > begun + at_work) for trainer in trainers))

        client, lonely = world.client(SPONSOR), wallet(C)
        before = client.token.balance_of(client.address)
        typed = statement(client, job, Verdict(), Consent("takeover", (lonely.address,)))
        place = client.training.trainers(job).index(lonely.address)

        def propose() -> None:
            with actions.allowed(client, client.arbiter.address, client.arbiter.bond()):
                client.arbiter.propose_takeover(job, [], [place], [lonely.sign_typed_data(typed)])

        await asyncio.to_thread(propose)
        cancelled = await seen(world, "TakeoverCancelled")
        reached = trainers[2].steps()[-1]["step"]
        await asyncio.gather(*(trainer.hear(at(reached + 3)) for trainer in trainers))
        return cancelled, before - client.token.balance_of(client.address)


async def test_a_living_majority_objects_to_a_takeover(tmp_path: Path) -> None:
    cancelled, cost = await cancelled_takeover(tmp_path, window=30, at_work=16)
    assert not cancelled.args["pardoned"] and cost == Parameters().takeover_bond


async def test_a_majority_that_has_only_just_come_back_pardons_a_takeover(tmp_path: Path) -> None:
    cancelled, cost = await cancelled_takeover(tmp_path, window=600, at_work=0)
    assert cancelled.args["pardoned"] and cost == 0
