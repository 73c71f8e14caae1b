"""Peers behind NAT, on emulated home links."""

import asyncio
import contextlib
import queue
import threading
import time
from collections.abc import AsyncIterator, Coroutine, Iterator
from typing import Any, TypeVar

import pytest

from harness.networks import Link, NamespacesUnavailableError, SlowLinks
from hydra_node.client.diagnosis import check_network
from hydra_node.p2p.bulk.transport import DIAL_TIMEOUT, BulkTransport
from hydra_node.p2p.node.peer import PeerNode, PeerOptions
from hydra_node.p2p.transport import manager
from tests.support.p2p.peers import TIMEOUT, address_of, peer, until

pytestmark = pytest.mark.slow

T = TypeVar("T")

RELAY, PUBLIC, HOME, OTHER_HOME = range(4)
LINKS = [Link(2.5e6, 0.01), Link(2.5e6, 0.02), Link(625e3, 0.02, nat=True), Link(375e3, 0.02, nat=True)]
SIZE = 200_000


class Host:
    """An event loop in a host's namespace, with a node and a bulk transport once started."""

    node: PeerNode
    bulk: BulkTransport

    def __init__(self, network: SlowLinks, number: int) -> None:
        self.address, self.loop = network.address(number), asyncio.new_event_loop()
        self.stack, self.sizes = contextlib.AsyncExitStack(), queue.SimpleQueue[int]()
        self._thread = threading.Thread(target=self.loop.run_forever)
        with network.joined(number):
            self._thread.start()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(TIMEOUT)

    def start(self, *known: "Host", relay_limit: float = 2e6) -> None:
        @contextlib.asynccontextmanager
        async def running() -> AsyncIterator[None]:
            options = PeerOptions(relay_limit=relay_limit)
            async with (
                peer(*(each.node for each in known), host=self.address, options=options) as self.node,
                BulkTransport.start(
                    self.node, "test/1", lambda _, __, data: self.sizes.put(len(data.read()))
                ) as self.bulk,
            ):
                yield

        self.run(self.stack.enter_async_context(running()))

    async def advertises_relay(self) -> None:
        await until(lambda: any(address.relay for address in self.node._transport.addresses))

    def close(self) -> None:
        self.run(self.stack.aclose())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowLinks]:
    monkeypatch.setattr("hydra_node.p2p.node.peer.DIAL_TIMEOUT", 1.0)
    monkeypatch.setattr(manager, "CONNECT_SECONDS", 1.0)
    with contextlib.ExitStack() as stack:
        try:
            links = stack.enter_context(SlowLinks(LINKS))
        except NamespacesUnavailableError as error:
            pytest.skip(str(error))
        yield links


@pytest.fixture
def hosts(network: SlowLinks) -> Iterator[list[Host]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(contextlib.closing(Host(network, number))) for number in range(len(LINKS))]


@pytest.mark.parametrize("caller", [PUBLIC, OTHER_HOME])
def test_payload_crosses_the_relay_only_between_two_nats(network: SlowLinks, hosts: list[Host], caller: int) -> None:
    relay, home, sender = hosts[RELAY], hosts[HOME], hosts[caller]
    relay.start()
    for host in (home, sender):
        host.start(relay)
    for host in (home, sender):
        host.run(host.advertises_relay())
    sender.run(sender.node.request(home.node.peer_id, "echo/1"))
    started = time.monotonic()
    sender.run(sender.bulk.send(home.node.peer_id, b"", bytes(SIZE)))
    assert home.sizes.get(timeout=TIMEOUT) == SIZE
    assert time.monotonic() - started < DIAL_TIMEOUT, "the payload waited for a dial that the NAT dropped"
    assert (network.sent[RELAY] > SIZE) == LINKS[caller].nat


@pytest.mark.parametrize(
    ("host", "relay_limit", "expected"),
    [(PUBLIC, 0, "directly at 10.78.0.2 port"), (HOME, 1e6, "through the relay {relay};"), (HOME, 0, "not at all")],
)
def test_doctor_says_how_a_peer_is_reached(hosts: list[Host], host: int, relay_limit: float, expected: str) -> None:
    hosts[RELAY].start(relay_limit=relay_limit)
    relay = str(address_of(hosts[RELAY].node))
    finding = hosts[host].run(check_network("", [relay]))[-1]
    assert finding.found.startswith(expected.format(relay=relay))
    assert ("forward port" in finding.problem) == bool(finding.problem) == (expected == "not at all")
