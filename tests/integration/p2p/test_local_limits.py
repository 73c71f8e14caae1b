"""Machines in one local network do not share a limit. Addresses in 127.0.0.0/8 stand for those machines."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator

import msgspec
import pytest

from hydra_node.chain.rpc import greeting
from hydra_node.hosting.endpoint import Caller, ChainEndpoint
from hydra_node.p2p.errors import PeerBusyError, RemoteError
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport import manager, rate_limit, relay, tcp
from hydra_node.p2p.transport.handshake import client_context
from tests.support.p2p.peers import TIMEOUT, address_of, peer, request_dial_back

pytestmark = pytest.mark.skipif(sys.platform == "darwin", reason="macOS has only one loopback address")
MEMBER, OUTSIDER = "127.0.0.2", "127.0.0.3"


@contextlib.asynccontextmanager
async def dial(node: PeerNode, source: str) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    reader, writer = await asyncio.open_connection(*address_of(node).endpoint, local_addr=(source, 0))
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


def pretend(node: PeerNode, other: PeerNode, host: str) -> None:
    """Make `node` see its connection to `other` as one from `host`."""
    node.transport._connections[other.peer_id].host = host


async def test_an_outsiders_silent_connections_do_not_evict_a_members_handshake() -> None:
    endpoint = ChainEndpoint(lambda *_: None, lambda _: Caller({}))
    context = client_context()
    context.set_alpn_protocols([greeting.PROTOCOL])
    async with asyncio.timeout(TIMEOUT), peer() as host, contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(endpoint.close)
        host.transport.share_port(greeting.PROTOCOL, endpoint.authenticate)
        reader, writer = await stack.enter_async_context(dial(host, MEMBER))
        await writer.start_tls(context)

        silent = [await stack.enter_async_context(dial(host, OUTSIDER)) for _ in range(tcp.MAX_PENDING + 1)]
        oldest, _ = silent[0]
        assert await oldest.read() == b""

        writer.write(greeting.frame(msgspec.json.encode(greeting.Greeting(bytes(32)))))
        length = int.from_bytes(await reader.readexactly(greeting.LENGTH_SIZE))
        assert msgspec.json.decode(await reader.readexactly(length), type=greeting.GreetingReply).refusal is None


async def test_a_machine_that_connects_too_often_is_turned_away_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limit, "BURST", 1)
    monkeypatch.setattr(rate_limit, "REQUESTS_PER_SECOND", 0)
    monkeypatch.setattr(tcp, "HANDSHAKE_SECONDS", 2 * TIMEOUT)
    async with asyncio.timeout(TIMEOUT), peer() as node, dial(node, OUTSIDER), dial(node, OUTSIDER) as (refused, _):
        assert await refused.read() == b""
        async with dial(node, MEMBER) as (_, writer):
            await writer.start_tls(client_context())


async def test_a_machine_that_holds_all_connections_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "MAX_PEERS", 2)
    async with peer() as node, peer() as first, peer() as second, peer() as neighbor:
        for sybil in (first, second):
            await sybil.connect(address_of(node))
            pretend(node, sybil, "192.168.1.66")
        await neighbor.connect(address_of(node))
        assert (await neighbor.request(node.peer_id, "echo/1", b"hello")).body == b"hello"


async def test_requests_for_handshakes_are_charged_to_their_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limit, "BURST", 2)
    monkeypatch.setattr(rate_limit, "REQUESTS_PER_SECOND", 0)
    async with peer() as hub, peer() as target, peer() as flooder, peer() as neighbor:
        for each in (target, flooder, neighbor):
            await each.connect(address_of(hub))
        pretend(hub, flooder, OUTSIDER)
        pretend(hub, neighbor, MEMBER)

        await request_dial_back(flooder, address_of(hub))
        with await flooder.transport.circuits.open(hub.peer_id, target.peer_id):
            with pytest.raises(RemoteError, match=PeerBusyError.__name__):
                await flooder.transport.circuits.open(hub.peer_id, target.peer_id)
            with pytest.raises(RemoteError, match=PeerBusyError.__name__):
                await request_dial_back(flooder, address_of(hub))
            await neighbor.connect(address_of(hub).circuit_to(target.peer_id))


async def test_one_peers_circuits_do_not_displace_anothers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "MAX_CIRCUITS", 2 * relay.MAX_CIRCUITS_PER_PEER)
    async with peer() as hub, peer() as target, peer() as flooder, peer() as neighbor:
        for each in (target, flooder):
            await each.connect(address_of(hub))
        await neighbor.connect(address_of(hub).circuit_to(target.peer_id))
        circuit = neighbor.transport.connection(target.peer_id)
        with contextlib.ExitStack() as stack:
            for _ in range(2 * relay.MAX_CIRCUITS):
                stack.enter_context(await flooder.transport.circuits.open(hub.peer_id, target.peer_id))
            await neighbor.request(target.peer_id, "echo/1")
        assert neighbor.transport.connection(target.peer_id) is circuit
