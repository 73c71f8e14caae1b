"""Slow links and absent trainers delay pay, and never cost a trainer its stake."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.chain.rpc.clock import chain_time
from tests.support.validator.audited_job import RATE, Seat, audited_job
from tests.support.validator.coalition import coalition
from tests.support.validator.validators import World, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0)


async def test_large_vectors_on_a_slow_link_are_paid_although_chain_time_jumps(world: World) -> None:
    hidden = (1000, 1000)  # a result takes five requests, and longer than a lost quorum is tolerated
    async with (
        audited_job(world, {"val": Seat()}, "ann", "ben", hidden=hidden, steps=1) as job,
        coalition(job, "ann", "ben", upload=350e3) as trainers,
    ):
        await trainers.train(await trainers.swarm(), 1)
        await job.skip_to(chain_time(job.sponsor.rpc) + 86_400)
        assert [await job.profit(name) for name in ("ann", "ben")] == [6 * RATE] * 2


async def test_late_records_are_paid_and_withheld_ones_forfeit_only_their_pay(world: World) -> None:
    async with audited_job(world, {"val": Seat()}, "ann", "ben") as job, coalition(job, "ann", "ben") as trainers:
        swarm = await trainers.swarm()
        late = await asyncio.to_thread(swarm.train, 4)
        for member in trainers.members.values():
            member.steps = 8
        await job.skip_to(chain_time(job.sponsor.rpc) + 86_400)
        await trainers.publish(swarm, late, "ben")
        await job.certified(4)
        await job.skip_to(job.sponsor.escrow.job(job.job.job_id).work_end)
        assert [await job.profit(name) for name in ("ann", "ben")] == [24 * RATE] * 2
