"""DHT over real UDP sockets, with dead, late and malicious nodes."""

import asyncio
import socket
import time
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dht.messages import (
    CLIENT_ID,
    FindRequest,
    Ping,
    Response,
    Retry,
    Signed,
    StoreRequest,
    decode,
    encode,
    node_id_of,
    sign,
    verify_response,
)
from hydra_node.p2p.dht.records import location_of, make_record
from hydra_node.p2p.errors import InvalidDhtRecordError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from tests.support.p2p.peers import address_of, peer, peer_process, until


async def joined(*nodes: PeerNode, others: int | None = None) -> None:
    """Wait until every node has enough contacts."""
    wanted = len(nodes) - 1 if others is None else others
    await until(lambda: all(len(node.dht.contacts) >= wanted for node in nodes))


async def values(node: PeerNode, key: str) -> list[bytes]:
    return sorted(record.value for record in await node.dht.find(key))


async def test_eight_nodes_find_each_others_records_with_one_killed() -> None:
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(peer())]
        for _ in range(6):
            nodes.append(await stack.enter_async_context(peer(nodes[0])))
        process, at = await stack.enter_async_context(peer_process(nodes[0]))
        await joined(*nodes, others=7)
        for node in nodes:
            await node.dht.publish(f"name/{node.peer_id}", node.peer_id.encode(), 600)
        process.kill()
        await process.wait()
        for asking in nodes:
            for asked in nodes:
                assert await values(asking, f"name/{asked.peer_id}") == [asked.peer_id.encode()]
            assert await values(asking, f"name/{at.peer_id}") == [b"from another process"]


async def test_records_are_paginated_across_datagrams() -> None:
    """Only eight of twelve nodes store a key, so some readers must query remotely."""
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(peer())]
        for _ in range(11):
            nodes.append(await stack.enter_async_context(peer(nodes[0])))
        await joined(*nodes, others=8)
        expected = sorted(bytes([n]) * 4000 for n in range(6))
        for node, value in zip(nodes, expected, strict=False):
            assert await node.dht.publish("data/1", value, 600) >= 1
        for node in nodes:
            assert await values(node, "data/1") == expected


async def test_newer_value_replaces_older() -> None:
    async with peer() as a, peer(a) as b:
        await joined(a, b)
        await a.dht.publish("k", b"old", 600)
        await a.dht.publish("k", b"new", 600)
        assert await values(b, "k") == [b"new"]


async def test_withdrawn_value_is_not_republished() -> None:
    async with peer() as a:
        await a.dht.publish("k", b"v", 600)
        a.dht.withdraw("k")
        assert await values(a, "k") == []


async def test_a_peer_is_reached_by_id_alone() -> None:
    async with peer() as a, peer(a) as b, peer(a) as c:
        await joined(a, b, c)
        assert (await b.request(c.peer_id, "echo/1", b"x")).body == b"x"


async def test_nodes_join_once_bootstrap_peer_comes_online() -> None:
    identity = Identity.generate()
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    start = [PeerAddress("127.0.0.1", port, identity.peer_id)]
    async with PeerNode.start(Identity.generate(), bootstrap=start) as a:
        assert await a.dht.publish("early", b"v", 600) == 0
        async with (
            PeerNode.start(Identity.generate(), bootstrap=start) as b,
            peer(identity=identity, port=port),
        ):

            async def found() -> bool:
                return await values(b, "early") == [b"v"]

            await until(found)


async def test_record_is_replicated_to_later_nodes_and_outlives_publisher() -> None:
    async with peer() as a, AsyncExitStack() as publisher:
        b = await publisher.enter_async_context(peer(a))
        await joined(a, b)
        await b.dht.publish("k", b"v", 600)
        async with peer(a) as late:
            await joined(late, others=2)
            await publisher.aclose()
            assert await values(late, "k") == [b"v"]


async def test_known_nodes_survive_a_restart_without_any_bootstrap(tmp_path: Path) -> None:
    identity = Identity.generate()
    async with peer() as a:
        async with peer(a, identity=identity, state_dir=tmp_path) as b:
            await joined(a, b)
        await a.dht.publish("k", b"v", 600)
        async with peer(identity=identity, state_dir=tmp_path) as b:
            await joined(b, others=1)
            assert await values(b, "k") == [b"v"]


class RawEndpoint(asyncio.DatagramProtocol):
    """A raw UDP endpoint that records the datagrams it receives."""

    def __init__(self) -> None:
        self.got: asyncio.Queue[bytes] = asyncio.Queue()

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.got.put_nowait(data)


async def test_garbage_and_forged_records_change_nothing() -> None:
    async with peer() as a, peer(a) as b:
        await joined(a, b)
        await a.dht.publish("k", b"good", 600)
        loop = asyncio.get_running_loop()
        transport, stranger = await loop.create_datagram_endpoint(RawEndpoint, local_addr=("127.0.0.1", 0))
        target = (address_of(b).host, address_of(b).port)
        me = node_id_of(Identity.generate().peer_id)
        forged = msgspec.structs.replace(
            make_record(a.identity, "k", b"good", sequence=2**62, expires=int(time.time()) + 600), value=b"evil"
        )
        for data in [
            b"",
            b"\xff" * 100,
            b"\x91" * 8000,
            bytes(9000),
            encode(sign(Identity.generate(), Response(b"12345678", me))),
            encode(Response(b"12345678", me)),
            encode(Ping(b"1234", b"short")),
        ]:
            transport.sendto(data, target)
        transport.sendto(encode(StoreRequest(b"87654321", me, encode(forged))), target)
        async with asyncio.timeout(30):
            while not isinstance(reply := decode(await stranger.got.get()), Signed):
                pass
        assert verify_response(reply, {b"87654321"}) == Response(b"87654321", node_id_of(b.peer_id), stored=False), (
            "the forgery was kept"
        )
        transport.close()
        assert await values(b, "k") == [b"good"]


async def test_a_forged_source_address_does_not_enter_the_table() -> None:
    """A node is added only after it responds; this one only sends requests."""
    async with peer() as a:
        loop = asyncio.get_running_loop()
        transport, stranger = await loop.create_datagram_endpoint(RawEndpoint, local_addr=("127.0.0.1", 0))
        me = node_id_of(Identity.generate().peer_id)
        transport.sendto(encode(Ping(b"12345678", me)), (address_of(a).host, address_of(a).port))
        async with asyncio.timeout(30):
            await stranger.got.get()
        assert a.dht.contacts == []
        transport.close()


async def test_spoofed_request_is_not_amplified() -> None:
    """A requester that never echoes its cookie gets no records."""
    async with peer() as a, peer(a) as b:
        await joined(a, b)
        await a.dht.publish("k", bytes(4000), 600)
        loop = asyncio.get_running_loop()
        transport, stranger = await loop.create_datagram_endpoint(RawEndpoint, local_addr=("127.0.0.1", 0))
        target = (address_of(a).host, address_of(a).port)
        question = FindRequest(b"12345678", CLIENT_ID, location_of("k"), True)
        record = make_record(b.identity, "small", b"", sequence=1, expires=int(time.time()) + 600)
        storing = StoreRequest(b"12345678", CLIENT_ID, encode(record), nodes=True)
        for asked, cookie in ((storing, b""), (question, b""), (question, b"guessed!")):
            data = encode(msgspec.structs.replace(asked, cookie=cookie))
            transport.sendto(data, target)
            async with asyncio.timeout(30):
                reply = await stranger.got.get()
            assert len(reply) <= len(data)
        retry = decode(reply)
        assert isinstance(retry, Retry)
        transport.sendto(encode(msgspec.structs.replace(question, cookie=retry.cookie)), target)
        async with asyncio.timeout(30):
            assert len(await stranger.got.get()) > 4000, "a validated address gets the full response"
        transport.close()


async def test_invalid_publish_is_rejected() -> None:
    async with peer() as a:
        with pytest.raises(InvalidDhtRecordError):
            await a.dht.publish("k", bytes(4096), 600)
        with pytest.raises(InvalidDhtRecordError):
            await a.dht.publish(f"peer/{Identity.generate().peer_id}", b"", 600)
        with pytest.raises(InvalidDhtRecordError):
            await a.dht.publish("k", b"", 10**9)
