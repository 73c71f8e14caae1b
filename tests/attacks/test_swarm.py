"""Attacks on the membership of a swarm, against real trainers and a real validator."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.jobs.rulings import arbiter_state
from hydra_node.trainer.arbitration import ArbiterRequest, build_typed_data
from tests.support.chain.committee import skip_time
from tests.support.training import trainers
from tests.support.training.trainers import TrainerProcess, is_
from tests.support.validator.audited_job import RATE, STAKE, AuditedJob, audited_job
from tests.support.validator.validators import World, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


@contextlib.asynccontextmanager
async def joined(job: AuditedJob, *names: str) -> AsyncIterator[list[TrainerProcess]]:
    """Run `stake-and-train` for each name until it has joined."""
    world, running = job.world, []
    try:
        for name in names:
            home = world.folder / name
            command = [
                *(sys.executable, "-m", "hydra_node", "stake-and-train", "--json", "--yes", "--stake", f"{STAKE} wei"),
                *("--rpc", world.chain.rpc_url, "--deployment", str(world.folder / "deployment.json")),
                *("--keystore", str(home / "keystore"), "--wallet", name, "--password-file", str(home / "password")),
                *("--data-dir", str(home / "data"), "--bootstrap", str(job.host.address)),
            ]
            running.append(await trainers.run(command, home))
        await asyncio.gather(*(each.wait_for(is_("joined")) for each in running))
        yield running
    finally:
        await trainers.stop(running)


async def test_idle_accounts_that_anchor_first_are_replaced(world: World, outcome: Any) -> None:
    async with audited_job(world, {"val": ()}, "eve", "sybil", "ann", min_trainers=1, segment_steps=8) as job:
        await job.anchor("eve", "sybil")
        job_id, eve = job.job.job_id, world.client("eve")
        idle = sorted(job.clients.values(), key=lambda client: client.address.lower())
        wallets = tuple(client.address for client in idle)

        def signed(request: ArbiterRequest) -> list[bytes]:
            eve.history.refresh()
            typed = build_typed_data(eve, job_id, arbiter_state(eve.history.all(), job_id), request)
            return [client.sign_typed_data(typed) for client in idle]

        async with joined(job, "ann") as (ann,):
            # They record the waiting trainer as a member, so that it appears to share the blame.
            everyone = tuple(sorted((*wallets, world.client("ann").address), key=str.lower))
            eve.arbiter.record_view(job_id, 1, everyone, wallets, signed(ArbiterRequest("view", everyone, number=1)))
            skip_time(eve, 2 * 86_400)
            assert set((await job.settled(2)).ejected) == set(map(str.lower, wallets))
            with pytest.raises(RevertedError, match=r"anchor too early|already anchored"):
                eve.arbiter.anchor_view(job_id, wallets, signed(ArbiterRequest("view", wallets)))
            with pytest.raises(RevertedError, match="wrong members"):
                eve.arbiter.propose_takeover(job_id, wallets, [0, 1], signed(ArbiterRequest("takeover", wallets)))
            assert await ann.end() == 0
        gain, loss = await job.profit("eve") + await job.profit("sybil"), 96 * RATE - await job.profit("ann")
        outcome("idle joiners anchor first, then try to take the job over", attacker_gain=gain, honest_loss=loss)


async def test_trainers_resume_from_the_verified_checkpoint(world: World, outcome: Any) -> None:
    async with audited_job(world, {"val": ()}, "eve", "sybil", "ann", "bob", min_trainers=2) as job:
        swarm = await job.anchor("eve", "sybil")
        await asyncio.to_thread(swarm.train, 4)
        await job.post(swarm)
        async with joined(job, "ann", "bob") as honest:
            assert (await job.settled(1)).steps == 4
            swarm.state.parameters += np.float32(1)
            await asyncio.to_thread(swarm.train, 4)
            await job.post(swarm)
            assert [(await each.wait_for(is_("rolled_back")))["steps"] for each in honest] == [4, 4]
            skip_time(job.sponsor, job.sponsor.arbiter.takeover_seconds())
            for each in honest:
                assert await each.end() == 0
                assert [step["step"] for step in each.steps()] == [4, 5, 6, 7]
        gain = await job.profit("eve") + await job.profit("sybil") - 48 * RATE
        loss = 48 * RATE - await job.profit("ann") - await job.profit("bob")
        outcome("a whole view switches to a false state after verified work", attacker_gain=gain, honest_loss=loss)
