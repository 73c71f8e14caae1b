"""Strangers' requests take neither a node's memory nor the threads for its own work."""

import asyncio
import contextlib
import socket
import ssl
import sys
import threading
from functools import partial

import pytest

from hydra_node.p2p.errors import PeerDisconnectedError
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.tasks import cancel_all
from hydra_node.p2p.transport import connection, manager, tcp
from hydra_node.p2p.transport.frames import Message, MessageHeader, MessageType, encode_header
from hydra_node.p2p.transport.rate_limit import subnet_of
from tests.support.p2p.peers import RawClient, peer, until


async def test_a_peer_that_requests_without_reading_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    async def respond(_peer: PeerId, _message: Message) -> Message:
        return Message(b"", bytes(8 << 20))

    monkeypatch.setattr(manager, "KEEPALIVE_SECONDS", 0.1)
    monkeypatch.setattr(manager, "IDLE_SECONDS", 600)
    monkeypatch.setattr(manager, "MAX_BUFFERED", 32 << 20)
    async with peer() as node:
        dropped, client = asyncio.Event(), await RawClient.dial(node)
        node.handle("large", respond)
        node.on_disconnect(lambda _: dropped.set())
        client.say(client.prove(Identity.generate(), await client.challenge()))
        await client.result()
        for stream in range(1, 12):
            client.write(encode_header(stream, MessageHeader(MessageType.REQUEST, "large", 0, b"", 0)))
        await asyncio.wait_for(dropped.wait(), 30)
        with contextlib.suppress(ssl.SSLError):  # it has not read the responses
            await client.hang_up()


async def test_a_peer_whose_requests_pile_up_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "KEEPALIVE_SECONDS", 0.1)
    monkeypatch.setattr(manager, "IDLE_SECONDS", 600)
    monkeypatch.setattr(manager, "MAX_BUFFERED", 4 << 20)
    async with peer() as node, peer(node) as flooder:
        requests = (flooder.request(node.peer_id, "hang/1", b"", bytes(1 << 20), timeout=30) for _ in range(5))
        outcomes = await asyncio.gather(*requests, return_exceptions=True)
    assert all(isinstance(each, PeerDisconnectedError) for each in outcomes)


async def test_a_jammed_protocol_leaves_the_others_usable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "MAX_HANDLERS", 1)
    async with peer() as node, peer(node) as other:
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


async def test_connection_flood_evicts_its_own_subnet(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(_client: socket.socket) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(tcp, "MAX_PENDING", 3)
    listener = tcp.Listener(never)
    with socket.socket() as client:
        subnets = [subnet_of(host) for host in ("9.9.9.9", *(f"8.8.8.{n}" for n in range(5)))]
        waiting = [asyncio.create_task(listener.admit(partial(never, client), subnet)) for subnet in subnets]
        await asyncio.wait(waiting[1:4])
        assert [task.done() for task in waiting] == [False, True, True, True, False, False]
        await cancel_all(waiting)


async def test_an_idle_connection_does_not_keep_its_last_payload(monkeypatch: pytest.MonkeyPatch) -> None:
    payloads = []

    async def note(_peer: PeerId, message: Message) -> None:
        payloads.append(message.payload)

    monkeypatch.setattr(manager, "KEEPALIVE_SECONDS", 600)
    async with peer() as node:
        node.handle("note", note)
        client = await RawClient.dial(node)
        client.say(client.prove(Identity.generate(), await client.challenge()))
        await client.result()
        client.write(encode_header(1, MessageHeader(MessageType.ONE_WAY, "note", 0, b"", 0)))
        await until(lambda: bool(payloads))
        await until(lambda: sys.getrefcount(payloads[0]) == 2)  # the list and the argument
        await client.hang_up()
