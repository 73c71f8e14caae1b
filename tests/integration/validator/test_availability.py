"""Slow links and absent trainers delay pay, and never cost a trainer its stake."""

import asyncio
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.chain.bindings.events import RoundOpened
from hydra_node.trainer.posting import discard_evidence
from tests.support.chain.committee import skip_time
from tests.support.validator.audited_job import RATE, audited_job
from tests.support.validator.validators import World, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


async def test_large_vectors_on_a_slow_link_are_paid_although_chain_time_jumps(world: World) -> None:
    hidden = (2900, 2900)  # 132 blocks a vector
    async with audited_job(world, {"val": ()}, "ann", "ben", upload=15e6, hidden=hidden, steps=1) as job:
        swarm = await job.anchor("ann", "ben")
        await asyncio.to_thread(swarm.train, 1)
        await job.post(swarm)
        skip_time(job.sponsor, 86_400)
        assert [await job.profit(name) for name in ("ann", "ben")] == [6 * RATE] * 2


async def test_late_evidence_is_paid_and_withheld_evidence_forfeits_only_pay(world: World) -> None:
    async with audited_job(world, {"val": ()}, "ann", "ben", steps=4) as job:
        swarm, (validator,) = await job.anchor("ann", "ben"), world.validators
        await asyncio.to_thread(swarm.train, 4)
        files = swarm.segment(swarm.peers[0]).files
        validator.send(signal.SIGSTOP)
        await job.post(swarm)
        discard_evidence(job.host.store, job.job.job_id)  # both go offline right after posting
        await asyncio.to_thread(job.host.ipfs.add, files.results)
        validator.send(signal.SIGCONT)
        assert [each.unpaid for each in (await job.settled(1)).trainers] == [{"missing": 24}] * 2
        await asyncio.to_thread(job.host.ipfs.add, files.contributions)
        assert list((await job.settled(2)).rewards().values()) == [24 * RATE]
        skip_time(job.sponsor, 3600)
        assert [await job.profit(name) for name in ("ann", "ben")] == [24 * RATE, 0]
        assert len(job.sponsor.history.find(RoundOpened)) == 3
