"""Peers on the hosts of an emulated internet, each with an event loop on its own thread."""

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import pytest

from harness.homes import Home, Homes, Public
from harness.networks import NamespacesUnavailableError
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.bulk.transport import BulkTransport
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode, PeerOptions
from tests.support.p2p.peers import TIMEOUT, address_of, echo, until


class Site:
    """One host, which runs a node and a bulk transport between `start` and `stop`."""

    node: PeerNode
    bulk: BulkTransport

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._running = contextlib.AsyncExitStack()
        self._sizes = queue.SimpleQueue[int]()

    @property
    def address(self) -> PeerAddress:
        return address_of(self.node)

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(2 * TIMEOUT)

    def wait(self, condition: Callable[[], object]) -> None:
        self.run(until(lambda: bool(condition())))

    def start(self, *bootstrap: PeerAddress, host: str = "::", port: int = 0, **options: Any) -> None:
        node = PeerNode.start(Identity.generate(), host, port, bootstrap, options=PeerOptions(**options))
        self.node = self.run(self._running.enter_async_context(node))
        self.node.handle("echo/1", echo)
        bulk = BulkTransport(self.node, "test/1", lambda _, __, data: self._sizes.put(len(data.read())))
        self.bulk = self.run(self._running.enter_async_context(bulk))

    def stop(self) -> None:
        self.run(self._running.aclose())

    def settle(self) -> None:
        """Wait until the node knows whether it has an open port."""
        self.wait(lambda: self.node.reachability.confirmed or self.node.reachability.mapping.failure)

    def send(self, receiver: Site, size: int) -> None:
        """Transfer `size` bytes, as gradients would be, and wait for them to arrive."""
        self.run(self.bulk.send(receiver.node.peer_id, b"", bytes(size)))
        assert receiver._sizes.get(timeout=TIMEOUT) == size


@contextlib.contextmanager
def internet(*kinds: Public | Home, rtt: float = 0.0) -> Iterator[tuple[Homes, list[Site]]]:
    """Yield a network and its sites, or skip the test if this machine cannot emulate them."""
    with contextlib.ExitStack() as stack:
        try:
            network = stack.enter_context(Homes(kinds, rtt))
        except NamespacesUnavailableError as error:
            pytest.skip(str(error))
        yield network, [stack.enter_context(site_on(network, host)) for host in range(len(kinds))]


@contextlib.contextmanager
def site_on(network: Homes, host: int) -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        loop = stack.enter_context(contextlib.closing(asyncio.new_event_loop()))
        thread = threading.Thread(target=loop.run_forever)
        with network.joined(host):
            thread.start()
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        site = Site(loop)
        stack.callback(site.stop)
        yield site
