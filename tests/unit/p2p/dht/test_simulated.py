"""Simulated DHT lookups under packet loss, churn and network partitions.

`pytest -m stress` simulates an hour with a thousand nodes.
"""

import asyncio
import contextlib
import os
import statistics
from pathlib import Path
from unittest.mock import patch

import pytest

from harness.virtual_dht import Node, World
from hydra_node.p2p.dht.messages import Contact
from hydra_node.p2p.dht.records import location_of

NODES = int(os.environ.get("HYDRA_DHT_NODES", "1000"))
MINUTES = float(os.environ.get("HYDRA_DHT_MINUTES", "60"))
TOGETHER = 20


async def grow(world: World, size: int) -> None:
    """Start nodes that each bootstrap from two of the first four."""
    entries = [(await world.start()).address]
    for _ in range(size - 1):
        node = await world.start(world.draw.sample(entries, min(2, len(entries))))
        if len(entries) < 4:
            entries.append(node.address)
        await asyncio.sleep(0.1)


async def success_rate(world: World, names: list[str], count: int) -> float:
    """Return the fraction of random lookups that succeed."""

    async def one() -> bool:
        return await world.found(world.draw.choice(world.nodes), world.draw.choice(names))

    found = 0
    for _ in range(count // TOGETHER):
        found += sum(await asyncio.gather(*(one() for _ in range(TOGETHER))))
    return found / count


async def lose_a_fifth(world: World) -> None:
    """Kill a fifth of the nodes, including the bootstrap nodes, which are no longer needed."""
    for node in world.draw.sample(world.nodes, len(world.nodes) // 5):
        await world.kill(node)


def test_lookups_survive_packet_loss_and_dead_nodes() -> None:
    async def scenario(world: World) -> None:
        await grow(world, 30)
        await asyncio.sleep(60)
        names = [node.name for node in world.nodes]
        await lose_a_fifth(world)
        assert await success_rate(world, names, 100) == 1.0

    World(seed=1).run(scenario)


def test_publish_queries_each_known_neighbor_once() -> None:
    async def scenario(world: World) -> None:
        await grow(world, 12)
        await asyncio.sleep(60)
        before = world.network.carried
        assert await world.nodes[5].dht.publish("k", b"v", 600) == 8
        assert world.network.carried - before < 3 * 8, "8 requests, 8 responses and background traffic"

    World(seed=4, loss=0).run(scenario)


def test_clocks_may_differ_by_ten_minutes() -> None:
    async def scenario(world: World) -> None:
        first = await world.start()
        nodes = [first, *[await world.start([first.address], ahead) for ahead in (-290, 300, 7200)]]
        await asyncio.sleep(60)
        for node in nodes:
            await node.dht.publish(f"short/{node.name}", node.name.encode(), 10)
        seen = [[len(await reader.dht.find(f"short/{node.name}")) for node in nodes] for reader in nodes[:3]]
        assert [row[:3] for row in seen] == [[1, 1, 1]] * 3
        assert not await nodes[3].dht.find(f"short/{first.name}")

    World(seed=5, loss=0).run(scenario)


def test_publish_survives_clock_rollback(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        others = [await world.start()]
        others += [await world.start([others[0].address]) for _ in range(3)]
        for ahead, value in ((600, b"old"), (0, b"new")):
            node = await world.start([others[0].address], ahead, tmp_path / "dht.json")
            await asyncio.sleep(60)
            await node.dht.publish("k", value, 3600)
            await world.kill(node)
        for other in others:
            assert [record.value for record in await other.dht.find("k")] == [b"new"]

    World(seed=6, loss=0).run(scenario)


@pytest.mark.slow
def test_fake_contacts_do_not_stall_lookups() -> None:
    async def scenario(world: World) -> None:
        await grow(world, 40)
        await asyncio.sleep(60)
        attackers, honest = world.nodes[5:9], [*world.nodes[:5], *world.nodes[9:]]

        def invented(target: bytes) -> list[Contact]:
            """Return fake contacts closer to the target than any real node."""
            nearest = int.from_bytes(target)
            return [
                Contact(
                    (nearest ^ world.draw.randrange(1, 2**64)).to_bytes(20),
                    f"200.{n}.{world.draw.randrange(256)}.1",
                    4001,
                )
                for n in range(16)
            ]

        loop, seconds = asyncio.get_running_loop(), []
        with contextlib.ExitStack() as stack:
            for attacker in attackers:
                stack.enter_context(patch.object(attacker.dht._protocol, "_near", invented))
            for _ in range(40):
                began = loop.time()
                assert await world.found(world.draw.choice(honest), world.draw.choice(honest).name)
                seconds.append(loop.time() - began)
        assert statistics.median(seconds) < 2

    World(seed=3).run(scenario)


@pytest.mark.slow
def test_departed_nodes_cause_no_lasting_traffic() -> None:
    async def scenario(world: World) -> None:
        await grow(world, 40)
        for _ in range(20):
            await world.kill(world.draw.choice(world.nodes))
            await world.start([node.address for node in world.draw.sample(world.nodes, 2)])
            await asyncio.sleep(60)
        before = world.network.carried
        await asyncio.sleep(300)
        assert (world.network.carried - before) / len(world.nodes) / 5 < 60, "datagrams per node per minute"

    World(seed=6).run(scenario)


class Victim(asyncio.DatagramProtocol):
    """A third-party host that records the sizes of received datagrams."""

    def __init__(self) -> None:
        self.sizes: list[int] = []

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.sizes.append(len(data))


def test_fake_contact_cannot_redirect_records_to_a_victim() -> None:
    async def scenario(world: World) -> None:
        await grow(world, 12)
        await asyncio.sleep(60)
        publisher, *attackers = world.nodes
        world.network.protocols["203.0.113.1", 9] = victim = Victim()
        nearest = Contact(location_of("k"), "203.0.113.1", 9)
        for attacker in attackers:
            attacker.dht._protocol._near = lambda target: [nearest]  # type: ignore[method-assign]
        assert await publisher.dht.publish("k", bytes(4000), 600) >= 7
        assert 0 < max(victim.sizes) < 100, "the victim receives only small requests"

    World(seed=5, loss=0).run(scenario)


def test_partition_heals_through_one_bridge_node() -> None:
    async def scenario(world: World) -> None:
        halves: list[list[Node]] = []
        for _ in range(2):
            entry = await world.start()
            halves.append([entry, *[await world.start([entry.address]) for _ in range(9)]])
        await asyncio.sleep(30)
        left, right = halves
        assert not await world.found(left[3], right[5].name)
        await world.start([left[0].address, right[0].address])
        await asyncio.sleep(60)
        for one, other in zip(left, reversed(right), strict=True):
            assert await world.found(one, other.name)
            assert await world.found(other, one.name)

    World(seed=2).run(scenario)


@pytest.mark.stress
@pytest.mark.timeout(7200)
def test_large_network_survives_an_hour_of_churn() -> None:
    """Half of the nodes are replaced within an hour, without notice."""

    async def scenario(world: World) -> None:
        await grow(world, NODES)
        await asyncio.sleep(60)
        names = [node.name for node in world.nodes]
        await lose_a_fifth(world)
        found = await success_rate(world, names, 1000)
        hops = statistics.median(world.hops)
        print(f"\n{NODES} nodes, a fifth dead: {found:.2%} found, median {hops:g} hops", flush=True)
        assert found >= 0.995
        assert hops <= 4

        for minute in range(int(MINUTES)):
            for _ in range(round(len(world.nodes) / 2 / 60)):
                await world.kill(world.draw.choice(world.nodes))
                await world.start([node.address for node in world.draw.sample(world.nodes, 2)])
            await asyncio.sleep(60)
            if minute % 10 == 9:
                living = [node.name for node in world.nodes]
                found = await success_rate(world, living, 1000)
                print(f"after {minute + 1} minutes: {found:.2%} found", flush=True)
                assert found >= 0.995

    World(seed=3).run(scenario)
