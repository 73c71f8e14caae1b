"""Volunteer processes spread over jobs, wait for seats and replace each other."""

import asyncio
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from hydra_node.chain.bindings.events import Accepted, Certified
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.deploy import Funds, fund
from hydra_node.chain.enums import Role
from hydra_node.chain.tx.sender import Sender
from hydra_node.p2p.tasks import race
from hydra_node.protocol.jobs import certification_timing
from hydra_node.protocol.jobs.registration import has_joined, unallocated_stake
from hydra_node.protocol.jobs.seats import free_stake, occupancy_of
from hydra_node.trainer.monitor import TICK_SECONDS
from tests.support.training import chaos
from tests.support.training.trainers import (
    FIRST_TRAINER,
    HUNG_SECONDS,
    HYDRA,
    STAKE,
    A,
    B,
    Event,
    World,
    is_,
    job_spec,
    seen,
    wallet,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

ENDLESS = 100_000


def has_contributed(event: Event) -> bool:
    return event["event"] == "step" and event["loss"] is not None


async def until(client: ChainClient, condition: Callable[[], object]) -> None:
    """Poll the chain until a condition on the client's history holds."""
    async with asyncio.timeout(3 * HUNG_SECONDS):
        while True:
            await asyncio.to_thread(client.history.refresh)
            if condition():
                return
            await asyncio.sleep(TICK_SECONDS)


async def open_two_jobs(world: World, seats: int) -> list[int]:
    """Start a validator and two equal jobs, each of which needs two trainers."""
    await (await world.validate(stake=2_000 * HYDRA)).wait_for(is_("staked"))
    spec = await asyncio.to_thread(job_spec, world, ENDLESS, min_trainers=2, seats=seats)
    jobs = [await asyncio.to_thread(world.open_job, spec) for _ in range(2)]
    for job in jobs:
        await seen(world, Accepted, job_id=job)
    return jobs


async def test_twelve_volunteers_run_two_jobs_and_one_that_waits_replaces_one_that_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HYDRA_HOME", str(tmp_path / "home"))
    async with World.start(tmp_path) as world:
        world.max_segment_steps = certification_timing.MAX_SEGMENT_STEPS  # as in the unmodified command
        client = world.client(0)
        volunteers = {wallet(n).address: chaos.Trainer(world, n) for n in range(FIRST_TRAINER, FIRST_TRAINER + 12)}
        grants = dict.fromkeys(volunteers, Funds(ether=10**18, tokens=STAKE))
        await asyncio.to_thread(fund, Sender(client.rpc, wallet(0), tmp_path / "deployer"), client.deployment, grants)
        jobs = await open_two_jobs(world, seats=4)
        await asyncio.gather(*(each.start("--follow", "--min-pay", "1 wei") for each in volunteers.values()))
        processes = {address: each.processes[0] for address, each in volunteers.items()}

        def all_have_settled() -> bool:
            found = [occupancy_of(client, job) for job in jobs]
            return all(each.is_full for each in found) and sum(len(each.waiting) for each in found) == 4

        await until(client, all_have_settled)
        before = {job: occupancy_of(client, job) for job in jobs}
        for job, occupancy in before.items():
            for address in occupancy.seated:
                assert (await processes[address].wait_for(has_contributed))["job"] == job
                assert client.stakes.account_of(Role.TRAINER, address).allocated == STAKE
            for address in occupancy.waiting:
                assert client.stakes.account_of(Role.TRAINER, address).allocated == 0
            await seen(world, Certified, job_id=job)

        job = max(jobs, key=lambda each: len(before[each].waiting))
        launch = (await asyncio.to_thread(world.head, job)).launch
        killed = before[job].seated[0]
        await processes[killed].kill()
        await race(*(processes[address].wait_for(has_contributed) for address in before[job].waiting))

        assert (await asyncio.to_thread(world.head, job)).launch == launch, "a restart drops uncertified work"
        await asyncio.to_thread(client.history.refresh)
        assert set(before[job].seated) - set(occupancy_of(client, job).seated) == {killed}
        assert client.training.trainer(job, killed).allocation == STAKE, "its past steps can still be accused"
        assert max(step["peers"] for each in processes.values() for step in each.steps()) == 4


async def test_two_volunteers_in_different_jobs_meet_and_one_that_slept_gets_its_seat_back(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        jobs = await open_two_jobs(world, seats=2)
        mover = await world.train(A, cpu_limit=0.01)
        first = (await mover.wait_for(is_("awaiting_seat")))["job"]
        (other,) = set(jobs) - {first}
        await world.train(B, job=other, cpu_limit=0.01)
        assert (await mover.wait_for(has_contributed))["job"] == other
        client = world.client(A)
        assert not has_joined(client, first)

        mover.process.send_signal(signal.SIGSTOP)
        await until(client, lambda: occupancy_of(client, other).waiting)
        assert free_stake(client.history, client.address) == unallocated_stake(client) == 0
        mover.process.send_signal(signal.SIGCONT)
        await mover.wait_for(lambda event: has_contributed(event) and event["launch"] > 1)
