"""Killing any member process never restarts training, and all members converge to the same state."""

import asyncio
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.allreduce.collective_swarm import STEPS, Swarm, assert_converged, swarm_in


@pytest.fixture
async def swarm(tmp_path: Path) -> AsyncIterator[Swarm]:
    async with swarm_in(tmp_path) as sim:
        yield sim


async def kill_one(swarm: Swarm, leader: bool) -> None:
    spares = await swarm.load_spares()
    members = await swarm.start_four()
    seen = await next(iter(members.values()))[1].until("step", 10)
    victim = next(peer for peer in members if (peer == seen["leader"]) is leader)
    name, process = members.pop(victim)
    await process.kill()
    restarted = spares[name]
    restarted.release()
    survivors = [member for _, member in members.values()]
    assert_converged(await asyncio.gather(*(member.until("done") for member in (*survivors, restarted))))
    assert all(survivor.steps == list(range(STEPS)) for survivor in survivors)


async def test_killed_member_rejoins_without_restarting_training(swarm: Swarm) -> None:
    await kill_one(swarm, leader=False)


@pytest.mark.smoke
async def test_killed_leader_is_replaced_and_rejoins(swarm: Swarm) -> None:
    await kill_one(swarm, leader=True)


async def test_suspended_leader_is_replaced_fenced_and_rejoins(swarm: Swarm) -> None:
    members = await swarm.start_four(seconds=0.2)
    seen = await next(iter(members.values()))[1].until("step", 5)
    _, stopped = members.pop(seen["leader"])
    stopped.process.send_signal(signal.SIGSTOP)
    survivors = [member for _, member in members.values()]
    await asyncio.gather(*(survivor.until("step", 15) for survivor in survivors))
    assert all(event["leader"] != seen["leader"] for event in survivors[0].events if event.get("step", 0) == 15)
    stopped.process.send_signal(signal.SIGCONT)
    assert_converged(await asyncio.gather(*(member.until("done") for member in (*survivors, stopped))))
    assert all(survivor.steps == list(range(STEPS)) for survivor in survivors)


async def test_catch_up_excludes_no_member_and_keeps_memory_bounded(swarm: Swarm) -> None:
    steps, seconds = 300, 0.02
    spares = await swarm.load_spares(steps=steps, seconds=seconds)
    members = await swarm.start_four(steps=steps, seconds=seconds)
    seen = await next(iter(members.values()))[1].until("step", 20)
    name, victim = members.pop(next(peer for peer in members if peer != seen["leader"]))
    await victim.kill()
    survivors = [member for _, member in members.values()]
    await asyncio.gather(*(survivor.until("step", 160) for survivor in survivors))
    restarted = spares[name]
    restarted.release()
    done = await asyncio.gather(*(member.until("done") for member in (*survivors, restarted)))
    assert_converged(done, steps)
    for survivor in survivors:
        reports = [event for event in survivor.events if event["event"] == "step" and event["step"] > 160]
        # A member that misses the deadline is excluded.
        assert all(event["contributors"] == event["members"] for event in reports)
        assert {event["members"] for event in reports} == {3, 4}
    assert max(event["peak_mb"] for event in done) < 160, done
