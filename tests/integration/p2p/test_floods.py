"""Strangers' requests take neither a node's memory nor the threads for its own work."""

import asyncio
import contextlib
import ssl
import threading

from hydra_node.p2p.errors import PeerDisconnectedError
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.node.peer import NodeOptions
from hydra_node.p2p.transport.connection import ConnectionOptions
from hydra_node.p2p.transport.frames import Head, Message, MessageType, encode_head
from hydra_node.p2p.transport.manager import TransportOptions
from tests.support.p2p.peers import RawClient, peer


async def test_a_peer_that_requests_without_reading_is_dropped() -> None:
    async def respond(_peer: PeerId, _message: Message) -> Message:
        return Message(b"", bytes(8 << 20))

    options = NodeOptions(transport=TransportOptions(keepalive=0.1, idle_timeout=600, max_buffered=32 << 20))
    async with peer(options=options) as node:
        dropped, client = asyncio.Event(), await RawClient.dial(node)
        node.handle("large", respond)
        node.on_disconnect(lambda _: dropped.set())
        client.say(client.prove(Identity.generate(), await client.challenge()))
        await client.result()
        for stream in range(1, 12):
            client.write(encode_head(stream, Head(MessageType.REQUEST, "large", 0, b"", 0)))
        await asyncio.wait_for(dropped.wait(), 30)
        with contextlib.suppress(ssl.SSLError):  # it has not read the responses
            await client.hang_up()


async def test_a_peer_whose_requests_pile_up_is_dropped() -> None:
    options = NodeOptions(transport=TransportOptions(keepalive=0.1, idle_timeout=600, max_buffered=4 << 20))
    async with peer(options=options) as node, peer(node) as flooder:
        requests = (flooder.request(node.peer_id, "hang/1", b"", bytes(1 << 20), timeout=30) for _ in range(5))
        outcomes = await asyncio.gather(*requests, return_exceptions=True)
    assert all(isinstance(each, PeerDisconnectedError) for each in outcomes)


async def test_a_jammed_protocol_leaves_the_others_usable() -> None:
    options = NodeOptions(transport=TransportOptions(connection=ConnectionOptions(max_handlers=1)))
    async with peer(options=options) as node, peer(node) as other:
        await other.send(node.peer_id, "hang/1", b"")
        assert (await other.request(node.peer_id, "echo/1", b"hello")).body == b"hello"


async def test_the_peers_of_one_subnet_cannot_occupy_all_threads_of_a_protocol() -> None:
    other, *sybils = (Identity.generate().peer_id for _ in range(20))
    threads, finish = HandlerThreads("test", lambda each: str(each == other), threads=2), threading.Event()
    flood = asyncio.gather(*(threads.run(sybil, finish.wait) for sybil in sybils))
    try:
        assert await asyncio.wait_for(asyncio.create_task(threads.run(other, lambda: "served")), 30) == "served"
    finally:
        finish.set()
        await flood
