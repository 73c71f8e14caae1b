"""A swarm of homes behind real NAT routers keeps training when its network changes."""

import asyncio
import contextlib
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
async def training(network: Homes, relay: Site) -> AsyncIterator[Members]:
    """Run the relay on host 0 and a member on each other host, and wait until they train together."""
    relay.start()
    command = [sys.executable, "-m", "tests.support.p2p.home_member", str(relay.address)]
    outputs = []
    async with contextlib.AsyncExitStack() as stack:
        for host in range(1, network.hosts):
            member = await asyncio.create_subprocess_exec(
                *network.within(host), *command, stdout=asyncio.subprocess.PIPE
            )
            stack.push_async_callback(member.communicate)
            stack.callback(member.kill)
            assert member.stdout is not None
            outputs.append(member.stdout)
        members = Members(outputs)
        await members.train(10)
        yield members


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
