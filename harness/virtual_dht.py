"""A seeded DHT simulation: real nodes in one process, in virtual time, over a network with latency and packet loss."""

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

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hydra_node.p2p.dht import messages, records, service
from hydra_node.p2p.dht.messages import Contact
from hydra_node.p2p.dht.service import Dht, LookupState
from hydra_node.p2p.identity import Identity

START = 1_700_000_000.0
Address = tuple[str, int]


class VirtualSelector(selectors.DefaultSelector):
    """A selector that advances the clock instead of blocking."""

    now = 0.0

    def select(self, timeout: float | None = None) -> Any:
        assert timeout is not None, "deadlock: no events are scheduled"
        self.now += max(0.0, timeout)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop in virtual time whose datagrams go through `network`."""

    def __init__(self, network: Network) -> None:
        self.virtual_selector = VirtualSelector()
        super().__init__(self.virtual_selector)
        self.network = network

    def time(self) -> float:
        return self.virtual_selector.now

    async def create_datagram_endpoint(self, protocol_factory: Any, local_addr: Any = None, *_: Any, **__: Any) -> Any:
        protocol = protocol_factory()
        transport = VirtualTransport(self.network, local_addr)
        self.network.protocols[local_addr] = protocol
        protocol.connection_made(transport)
        return transport, protocol


class FakeIdentity(Identity):
    """An identity with hash-based fake signatures, which are 100 times faster. The simulation has no forgers."""

    def sign(self, message: bytes, *, domain: str = "message") -> bytes:
        return fake_signature(self.peer_id, message, domain)


def fake_signature(peer_id: str, message: bytes, domain: str) -> bytes:
    return hashlib.blake2b(message, key=hashlib.sha256(f"{domain} {peer_id}".encode()).digest()).digest()


def fake_verify(peer_id: str, message: bytes, signature: bytes, *, domain: str) -> bool:
    return signature == fake_signature(peer_id, message, domain)


class VirtualTransport(asyncio.DatagramTransport):
    """One node's socket."""

    def __init__(self, network: Network, address: Address) -> None:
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
    """Drops a fraction `loss` of the datagrams and delivers the rest after 10 to 100 ms."""

    draw: random.Random
    loss: float = 0.05
    protocols: dict[Address, asyncio.DatagramProtocol] = field(default_factory=dict)
    carried: int = 0
    size: int = 0
    """Total bytes sent."""
    sent: Counter[Address] = field(default_factory=Counter)
    """Datagrams by sender."""

    def carry(self, data: bytes, source: Address, target: Address) -> None:
        self.carried += 1
        self.size += len(data)
        self.sent[source] += 1
        if self.draw.random() >= self.loss:
            loop = asyncio.get_running_loop()
            # Rounding to milliseconds batches arrivals into fewer loop iterations.
            arrival = round(loop.time() + self.draw.uniform(0.01, 0.1), 3)
            loop.call_at(arrival, self._deliver, data, source, target)

    def _deliver(self, data: bytes, source: Address, target: Address) -> None:
        protocol = self.protocols.get(target)
        if protocol is not None:
            protocol.datagram_received(data, source)


class MeasuredLookup(LookupState):
    """A lookup that records the hop count to each node."""

    newest: ContextVar[MeasuredLookup] = ContextVar("newest")
    """The current task's latest lookup."""

    def __init__(self, target: bytes, own_id: bytes, start: Iterable[Contact], **bounds: int) -> None:
        self.newest.set(self)
        start = list(start)
        self.depth = {contact.node_id: 1 for contact in start}
        super().__init__(target, own_id, start, **bounds)

    def on_response(self, contact: Contact, nodes: Iterable[Contact]) -> None:
        nodes = list(nodes)
        for node in nodes:
            self.depth.setdefault(node.node_id, self.depth[contact.node_id] + 1)
        super().on_response(contact, nodes)

    @property
    def hops(self) -> int:
        """The hop count to the closest node, or 0 if no node responded."""
        found = self.nearest()
        return self.depth[found[0].node_id] if found else 0


@dataclass(eq=False)
class Node:
    """A running node."""

    name: str
    dht: Dht
    address: Address
    task: asyncio.Task[None] | None = None


class World:
    """The simulated nodes and their network."""

    def __init__(self, seed: int, loss: float = 0.05) -> None:
        self.draw = random.Random(seed)
        self.network = Network(random.Random(seed + 1), loss)
        self.nodes: list[Node] = []
        self.hops: list[int] = []
        self._count = 0

    def run(self, scenario: Callable[[World], Coroutine[Any, Any, None]]) -> None:
        """Run a scenario to completion."""
        loop = VirtualLoop(self.network)
        with (
            patch.object(records, "verify", fake_verify),
            patch.object(messages, "verify", fake_verify),
            patch.object(service, "LookupState", MeasuredLookup),
        ):
            try:
                loop.run_until_complete(self._run_scenario(scenario))
            finally:
                loop.close()

    async def _run_scenario(self, scenario: Callable[[World], Coroutine[Any, Any, None]]) -> None:
        try:
            await scenario(self)
        finally:
            for node in list(self.nodes):
                await self.kill(node)

    async def start(self, bootstrap: Iterable[Address] = (), ahead: float = 0, state: Path | None = None) -> Node:
        """Start a node in its own subnet and publish its name. Its clock is `ahead` seconds fast.

        Reusing a `state` file restarts the same node at a new address.
        """
        self._count += 1
        number = self._count
        address = (f"{11 + number // 65536}.{number // 256 % 256}.{number % 256}.1", 4001)
        seed = hashlib.sha256(str(state).encode()).digest() if state else self.draw.randbytes(32)
        identity = FakeIdentity(Ed25519PrivateKey.from_private_bytes(seed))
        loop = asyncio.get_running_loop()
        dht = Dht(identity, bootstrap, state, clock=lambda: START + ahead + loop.time())
        node = Node(f"name/{number}", dht, address)
        ready = asyncio.Event()
        node.task = asyncio.create_task(self._run_node(node, ready))
        await ready.wait()
        self.nodes.append(node)
        return node

    async def kill(self, node: Node) -> None:
        """Crash a node without notifying its peers."""
        self.nodes.remove(node)
        self.network.protocols.pop(node.address, None)
        assert node.task is not None
        node.task.cancel()
        await asyncio.wait([node.task])

    async def _run_node(self, node: Node, ready: asyncio.Event) -> None:
        async with node.dht.open(*node.address):
            ready.set()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(node.dht.run())
                await node.dht.publish(node.name, node.name.encode(), 3600)

    async def found(self, reader: Node, name: str) -> bool:
        """Return whether `reader` finds the record for `name`, and append the hop count to `hops`."""
        records = await reader.dht.find(name)
        self.hops.append(MeasuredLookup.newest.get().hops)
        return any(record.value == name.encode() for record in records)
