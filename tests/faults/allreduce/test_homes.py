"""A swarm of homes behind real NAT routers keeps training when its network changes."""

import asyncio
import contextlib
import re
import sys
from collections import defaultdict
from collections.abc import AsyncIterator

import pytest

from harness.homes import Home, Homes, Public
from tests.support.p2p.home_member import GLOBAL_BATCH
from tests.support.p2p.sites import Site, internet

pytestmark = pytest.mark.slow

PATIENCE = 180.0


class Members:
    """The output of the processes that train."""

    def __init__(self, outputs: list[asyncio.StreamReader]) -> None:
        self._outputs = outputs

    async def train(self, steps: int) -> None:
        """Wait for `steps` further steps that all have worked on as one swarm, with the same result."""
        latest = [0] * len(self._outputs)
        shares = defaultdict[tuple[bytes, bytes], list[int]](list)
        async with asyncio.timeout(PATIENCE):
            while steps:
                behind = latest.index(min(latest))
                line = await self._outputs[behind].readline()
                assert line, "a member has exited"
                step, digest, samples = line.split()
                latest[behind] = int(step)
                split = shares[step, digest]
                split.append(int(samples))
                if len(split) == len(latest) and all(split) and sum(split) == GLOBAL_BATCH:
                    steps -= 1


@contextlib.asynccontextmanager
async def running(
    network: Homes, relay: Site, hosts: range, *, width: int = 400, stderr: int | None = None
) -> AsyncIterator[list[asyncio.StreamReader]]:
    """Run a member on each of the hosts, and yield their outputs."""
    command = [sys.executable, "-m", "tests.support.p2p.home_member", str(relay.address), str(width)]
    outputs = []
    async with contextlib.AsyncExitStack() as stack:
        for host in hosts:
            member = await asyncio.create_subprocess_exec(
                *network.within(host), *command, stdout=asyncio.subprocess.PIPE, stderr=stderr
            )
            stack.push_async_callback(member.communicate)
            stack.callback(member.kill)
            assert member.stdout is not None
            outputs.append(member.stdout)
        yield outputs


@contextlib.asynccontextmanager
async def training(network: Homes, relay: Site) -> AsyncIterator[Members]:
    """Run the relay on host 0 and a member on each other host, and wait until they train together."""
    relay.start()
    async with running(network, relay, range(1, network.hosts)) as outputs:
        members = Members(outputs)
        await members.train(10)
        yield members


async def steps_until_work(output: asyncio.StreamReader) -> int:
    """Return the steps from a newcomer's first snapshot to its first samples, including those during the download."""
    snapshots = []
    async for line in output:
        print(line.decode(), end="")
        snapshots += re.findall(rb"downloaded the state before step (\d+)", line)
        if worked := re.fullmatch(rb"(\d+) \w+ [1-9]\d*\n", line):
            return int(worked[1]) - int(snapshots[0])
    pytest.fail("a newcomer has exited")


async def test_four_newcomers_work_within_five_steps_although_the_links_are_saturated() -> None:
    homes = [Home(rate=2.5e6, upnp=index % 2 == 0) for index in range(6)]
    width = 1000  # a step takes 0.2 s to compute, and 1.6 s to send
    with internet(Public(), *homes) as (network, (relay, *_)):
        relay.start()
        async with running(network, relay, range(1, 3), width=width) as founders:
            await Members(founders).train(5)
            arriving = running(network, relay, range(3, 7), width=width, stderr=asyncio.subprocess.STDOUT)
            async with arriving as newcomers, asyncio.timeout(PATIENCE):
                delays = await asyncio.gather(*map(steps_until_work, newcomers))
    assert max(delays) < 5


async def test_training_survives_the_death_of_the_only_relay() -> None:
    with internet(Public(), Home(), Home(), Home(udp=False)) as (network, (relay, *_)):
        async with training(network, relay) as members:
            relay.stop()
            await members.train(80)  # longer than it takes to give up on a silent connection


async def test_symmetric_nat_takes_part_and_finds_another_relay() -> None:
    with internet(Public(), Home(symmetric=True), Home(), Home(upnp=True)) as (network, (relay, *_)):
        async with training(network, relay) as members:
            relay.stop()
            await members.train(40)


async def test_training_resumes_after_routers_get_new_addresses() -> None:
    with internet(Public(), Home(), Home(upnp=True), Home()) as (network, (relay, *_)):
        async with training(network, relay) as members:
            for host in (1, 2):
                network.renumber(host)
                await members.train(20)
            relayed = relay.node.relay.bytes_relayed
            await members.train(10)
            assert relay.node.relay.bytes_relayed == relayed
