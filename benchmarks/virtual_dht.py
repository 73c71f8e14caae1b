"""A thousand DHT nodes in one process: the real classes on an event loop whose time is made up, over a network that
delays and loses datagrams. Seeded; an hour passes as fast as the machine computes it."""

import asyncio
import hashlib
import random
import selectors
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

from hydra_node.p2p.dht import lookup, messages, records
from hydra_node.p2p.dht.lookup_state import Contact, Walk
from hydra_node.p2p.dht.service import Dht, DhtOptions
from hydra_node.p2p.identity import Identity

START = 1_700_000_000.0
Address = tuple[str, int]


class Clockwork(selectors.DefaultSelector):
    """Waiting takes no time: the clock is set forward instead."""

    now = 0.0

    def select(self, timeout: float | None = None) -> Any:
        assert timeout is not None, "nothing will ever happen any more"
        self.now += max(0.0, timeout)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop in virtual time whose datagrams go through `network`."""

    def __init__(self, network: "Network") -> None:
        self.clockwork = Clockwork()
        super().__init__(self.clockwork)
        self.network = network

    def time(self) -> float:
        return self.clockwork.now

    async def create_datagram_endpoint(self, protocol_factory: Any, local_addr: Any = None, *_: Any, **__: Any) -> Any:
        protocol = protocol_factory()
        transport = Wire(self.network, local_addr)
        self.network.protocols[local_addr] = protocol
        protocol.connection_made(transport)
        return transport, protocol


class PlayIdentity(Identity):
    """Signs and is verified by a hash, which takes a hundredth of the time. Nobody forges anything here."""

    def sign(self, message: bytes, *, domain: str = "message") -> bytes:
        return play_signature(self.peer_id, message, domain)


def play_signature(peer_id: str, message: bytes, domain: str) -> bytes:
    return hashlib.blake2b(message, key=hashlib.sha256(f"{domain} {peer_id}".encode()).digest()).digest()


def play_verify(peer_id: str, message: bytes, signature: bytes, *, domain: str) -> bool:
    return signature == play_signature(peer_id, message, domain)


class Wire(asyncio.DatagramTransport):
    """One node's socket."""

    def __init__(self, network: "Network", address: Address) -> None:
        super().__init__()
        self._network = network
        self._address = address

    def sendto(self, data: Any, addr: Any = None) -> None:
        self._network.carry(bytes(data), self._address, addr)

    def is_closing(self) -> bool:
        return self._address not in self._network.protocols

    def close(self) -> None:
        self._network.protocols.pop(self._address, None)


@dataclass
class Network:
    """Loses a share of the datagrams and delivers the others after 10 to 100 ms."""

    draw: random.Random
    loss: float = 0.05
    protocols: dict[Address, asyncio.DatagramProtocol] = field(default_factory=dict)
    carried: int = 0
    size: int = 0
    """Bytes of all that was carried."""
    sent: Counter[Address] = field(default_factory=Counter)
    """Datagrams by sender."""

    def carry(self, data: bytes, source: Address, target: Address) -> None:
        self.carried += 1
        self.size += len(data)
        self.sent[source] += 1
        if self.draw.random() >= self.loss:
            loop = asyncio.get_running_loop()
            # in whole milliseconds: what arrives together takes one turn of the loop
            arrival = round(loop.time() + self.draw.uniform(0.01, 0.1), 3)
            loop.call_at(arrival, self._deliver, data, source, target)

    def _deliver(self, data: bytes, source: Address, target: Address) -> None:
        protocol = self.protocols.get(target)
        if protocol is not None:
            protocol.datagram_received(data, source)


class MeasuredWalk(Walk):
    """Notes how many steps away from the asker the nearest node was found."""

    newest: ContextVar["MeasuredWalk"] = ContextVar("newest")
    """The last one that a task began."""

    def __init__(self, target: bytes, own_id: bytes, start: Iterable[Contact], **bounds: int) -> None:
        self.newest.set(self)
        start = list(start)
        self.depth = {contact.node_id: 1 for contact in start}
        super().__init__(target, own_id, start, **bounds)

    def answered(self, contact: Contact, nodes: Iterable[Contact]) -> None:
        nodes = list(nodes)
        for node in nodes:
            self.depth.setdefault(node.node_id, self.depth[contact.node_id] + 1)
        super().answered(contact, nodes)

    @property
    def hops(self) -> int:
        """How far the nearest node was; 0 if none answered."""
        found = self.nearest()
        return self.depth[found[0].node_id] if found else 0


@dataclass(eq=False)
class Node:
    """A running node. Dead ones leave without a word."""

    name: str
    dht: Dht
    address: Address
    task: "asyncio.Task[None] | None" = None


class World:
    """All nodes, and what happens to them."""

    def __init__(self, seed: int, loss: float = 0.05) -> None:
        self.draw = random.Random(seed)
        self.network = Network(random.Random(seed + 1), loss)
        self.nodes: list[Node] = []
        self.hops: list[int] = []
        self._count = 0

    def run(self, scenario: Callable[["World"], Coroutine[Any, Any, None]]) -> None:
        """Play a scenario to its end."""
        loop = VirtualLoop(self.network)
        with (
            patch.object(records, "verify", play_verify),
            patch.object(messages, "verify", play_verify),
            patch.object(lookup, "Walk", MeasuredWalk),
        ):
            try:
                loop.run_until_complete(self._play(scenario))
            finally:
                loop.close()

    async def _play(self, scenario: Callable[["World"], Coroutine[Any, Any, None]]) -> None:
        try:
            await scenario(self)
        finally:
            for node in list(self.nodes):
                await self.kill(node)

    async def start(self, bootstrap: Iterable[Address] = (), ahead: float = 0, state: Path | None = None) -> Node:
        """A new node, in a network of its own, that publishes its name; its clock is `ahead` seconds fast.

        Nodes with the same `state` file are one that comes back, elsewhere.
        """
        self._count += 1
        number = self._count
        address = (f"{11 + number // 65536}.{number // 256 % 256}.{number % 256}.1", 4001)
        identity = PlayIdentity.from_seed(
            hashlib.sha256(str(state).encode()).digest() if state else self.draw.randbytes(32)
        )
        loop = asyncio.get_running_loop()
        dht = Dht(identity, bootstrap, state, DhtOptions(), clock=lambda: START + ahead + loop.time())
        node = Node(f"name/{number}", dht, address)
        ready = asyncio.Event()
        node.task = asyncio.create_task(self._live(node, ready))
        await ready.wait()
        self.nodes.append(node)
        return node

    async def kill(self, node: Node) -> None:
        """End a node without a word to the others."""
        self.nodes.remove(node)
        self.network.protocols.pop(node.address, None)
        assert node.task is not None
        node.task.cancel()
        await asyncio.wait([node.task])

    async def _live(self, node: Node, ready: asyncio.Event) -> None:
        async with node.dht.open(*node.address):
            ready.set()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(node.dht.run())
                await node.dht.publish(node.name, node.name.encode(), 3600)

    async def found(self, reader: Node, name: str) -> bool:
        """Whether a node finds what was published under a name. How many hops away is added to `hops`."""
        records = await reader.dht.find(name)
        self.hops.append(MeasuredWalk.newest.get().hops)
        return any(record.value == name.encode() for record in records)
