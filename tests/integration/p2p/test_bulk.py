"""Payload connections: bytes arrive where the reader puts them, and nobody gets in without a ticket."""

import asyncio
import contextlib
import errno
import socket
import threading
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import psutil
import pytest

from hydra_node.p2p import event_loop
from hydra_node.p2p.bulk.fallback import Detour
from hydra_node.p2p.bulk.stream import MAX_PAYLOAD, Payload, Sending, Ticket, new_ticket
from hydra_node.p2p.bulk.transport import MAX_STRANGERS, Bulk
from hydra_node.p2p.errors import (
    FrameTooLargeError,
    MalformedFrameError,
    PeerDisconnectedError,
    PeerUnreachableError,
    RemoteError,
    WrongPeerError,
)
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import PeerNode
from tests.support.p2p.peers import peer, until

PROTOCOL = "test/1"


class Inbox:
    """Keeps what comes; reads only `limit` bytes of each payload."""

    def __init__(self, limit: int = 2**30) -> None:
        self.limit = limit
        self.got: list[tuple[PeerId, bytes, bytes]] = []

    def read(self, sender: PeerId, header: bytes, payload: Payload) -> None:
        place = bytearray(min(self.limit, payload.size))
        payload.read_into(place)
        self.got.append((sender, header, bytes(place)))


@contextlib.asynccontextmanager
async def pair(inbox: Inbox, *, encrypted: tuple[bool, bool] = (True, True)) -> AsyncIterator[tuple[Bulk, PeerNode]]:
    """The way from one node to another that fills the inbox."""
    async with (
        peer() as target,
        peer(target) as source,
        Bulk.start(target, PROTOCOL, inbox.read, encrypted=encrypted[0]),
        Bulk.start(source, PROTOCOL, Inbox().read, encrypted=encrypted[1]) as bulk,
    ):
        yield bulk, target


@contextlib.asynccontextmanager
async def behind_a_wall(inbox: Inbox) -> AsyncIterator[tuple[Bulk, PeerNode]]:
    """The same to a node whose payload port lets nobody in."""
    async with pair(inbox) as (bulk, target):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Sending, "dial", refuse)
            yield bulk, target


def refuse(*_: object) -> Sending:
    raise ConnectionRefusedError(errno.ECONNREFUSED, "a firewall")


@pytest.mark.parametrize("encrypted", [(True, True), (False, False), (True, False), (False, True)])
async def test_payloads_arrive_whole_and_in_order(encrypted: tuple[bool, bool]) -> None:
    inbox = Inbox()
    payloads = [bytes([number]) * (number * 1_500_000) for number in range(4)]
    async with pair(inbox, encrypted=encrypted) as (bulk, target):
        for number, payload in enumerate(payloads):
            await bulk.send(target.peer_id, str(number).encode(), payload)
        await until(lambda: len(inbox.got) == 4)
    assert [(header, payload) for _, header, payload in inbox.got] == [
        (str(number).encode(), payload) for number, payload in enumerate(payloads)
    ]


async def test_connections_without_a_ticket_do_not_keep_others_out() -> None:
    inbox = Inbox()
    async with pair(inbox) as (bulk, target):
        answer = await bulk._node.request(target.peer_id, PROTOCOL, msgspec.msgpack.encode((False,)))
        port = msgspec.msgpack.decode(answer.body, type=Ticket).port
        with contextlib.ExitStack() as stack:
            for _ in range(2 * MAX_STRANGERS):
                stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            await bulk.send(target.peer_id, b"", b"abc")
            await until(lambda: len(inbox.got) == 1)


async def test_a_moment_without_room_for_connections_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    accept, left = socket.socket.accept, [errno.EMFILE] * 4

    def accept_later(listener: socket.socket) -> object:
        if left:
            raise OSError(left.pop(), "no room")
        return accept(listener)

    monkeypatch.setattr(socket.socket, "accept", accept_later)
    inbox = Inbox()
    async with pair(inbox) as (bulk, target):
        await bulk.send(target.peer_id, b"", b"abc")
        await until(lambda: len(inbox.got) == 1)


def test_a_claimed_size_takes_no_memory_until_it_is_sent() -> None:
    for claimed in (10**9, MAX_PAYLOAD):
        one, two = socket.socketpair()
        with one, two:
            payload = Payload(two, claimed)
            one.sendall(b"little")
            one.close()
            before = psutil.Process().memory_info().rss
            with pytest.raises((PeerDisconnectedError, FrameTooLargeError)):
                payload.read()
            assert psutil.Process().memory_info().rss - before < 10**8


async def test_what_the_reader_leaves_is_thrown_away() -> None:
    inbox = Inbox(limit=3)
    async with pair(inbox) as (bulk, target):
        for _ in range(2):
            await bulk.send(target.peer_id, b"", b"abc" * 1_000_000)
        await until(lambda: len(inbox.got) == 2)
    assert {payload for _, _, payload in inbox.got} == {b"abc"}


async def test_a_reader_whose_connection_is_shut_gets_no_ciphertext() -> None:
    begun, shut, ended = threading.Event(), threading.Event(), threading.Event()
    got = bytearray()

    def read(sender: PeerId, header: bytes, payload: Payload) -> None:
        piece = bytearray(16_384)
        try:
            while payload.left:
                payload.read_into(piece)
                got.extend(piece)
                begun.set()
                shut.wait(30)
        finally:
            ended.set()

    async with peer() as target, peer(target) as source, Bulk.start(source, PROTOCOL, Inbox().read) as bulk:
        async with Bulk.start(target, PROTOCOL, read):
            sending = asyncio.create_task(bulk.send(target.peer_id, b"", b"a" * 16_384_000))
            await asyncio.to_thread(begun.wait, 30)
        shut.set()
        assert await asyncio.to_thread(ended.wait, 30)
        with contextlib.suppress(PeerDisconnectedError):
            await sending
    assert set(got) == set(b"a")


async def test_a_peer_without_payload_connections_is_named_unreachable_at_once() -> None:
    async with peer() as target, peer(target) as source, Bulk.start(source, PROTOCOL, Inbox().read) as bulk:
        for _ in range(2):
            with pytest.raises(PeerUnreachableError):
                await bulk.send(target.peer_id, b"", b"abc")


async def test_a_peer_that_was_gone_while_it_was_sent_to_gets_what_follows_its_return() -> None:
    inbox, identity = Inbox(), Identity.generate()
    async with peer() as source, Bulk.start(source, PROTOCOL, Inbox().read) as bulk:
        async with peer(source, identity=identity) as target, Bulk.start(target, PROTOCOL, inbox.read):
            await target.request(source.peer_id, "echo/1")
            await bulk.send(target.peer_id, b"", b"before")
        with pytest.raises((PeerUnreachableError, PeerDisconnectedError)):
            while True:
                await bulk.send(target.peer_id, b"", b"to nobody")
        async with peer(source, identity=identity) as target, Bulk.start(target, PROTOCOL, inbox.read):
            await target.request(source.peer_id, "echo/1")
            await bulk.send(target.peer_id, b"", b"after")
            await until(lambda: len(inbox.got) == 2)
    assert [payload for _, _, payload in inbox.got] == [b"before", b"after"]


async def test_payloads_of_any_size_reach_a_peer_whose_payload_port_is_closed() -> None:
    inbox = Inbox()
    payloads = [bytes([number]) * size for number, size in enumerate((100_000_000, 0, 3_000_000))]
    async with behind_a_wall(inbox) as (bulk, target):
        for payload in payloads:
            await bulk.send(target.peer_id, b"in pieces", payload[:1000], payload[1000:])
        await until(lambda: len(inbox.got) == 3)
    assert [payload for _, _, payload in inbox.got] == payloads


async def test_a_sender_that_was_interrupted_begins_anew_on_the_common_connection() -> None:
    inbox = Inbox()
    async with behind_a_wall(inbox) as (bulk, target):
        sending = asyncio.create_task(bulk.send(target.peer_id, b"", bytes(200_000_000)))
        await asyncio.wait([sending], timeout=0.2)
        assert sending.cancel()
        await asyncio.wait([sending])
        await bulk.send(target.peer_id, b"whole", b"abc")
        await until(lambda: len(inbox.got) == 1)
    assert inbox.got[0][1:] == (b"whole", b"abc")


async def test_a_sender_that_waits_for_a_peer_that_takes_nothing_ends_with_the_node() -> None:
    stop = threading.Event()

    def stuck(sender: PeerId, header: bytes, payload: Payload) -> None:
        stop.wait(30)

    async with peer() as target, peer(target) as source, Bulk.start(target, PROTOCOL, stuck):
        async with Bulk.start(source, PROTOCOL, Inbox().read) as bulk:
            sending = asyncio.create_task(bulk.send(target.peer_id, b"", bytes(100_000_000)))
            await asyncio.wait([sending], timeout=0.5)
            assert not sending.done()
        with pytest.raises(PeerDisconnectedError):
            await sending
        stop.set()


async def test_all_that_waits_for_a_peer_is_told_when_it_is_gone() -> None:
    stop = threading.Event()

    def stuck(sender: PeerId, header: bytes, payload: Payload) -> None:
        stop.wait(30)

    async with peer() as source, Bulk.start(source, PROTOCOL, Inbox().read) as bulk:
        async with peer(source) as target, Bulk.start(target, PROTOCOL, stuck):
            await target.request(source.peer_id, "echo/1")
            sending = [asyncio.create_task(bulk.send(target.peer_id, b"", bytes(100_000_000))) for _ in range(3)]
            await asyncio.wait(sending, timeout=0.5)
        stop.set()
        failures = await asyncio.gather(*sending, return_exceptions=True)
    assert [type(failure) for failure in failures] == [PeerDisconnectedError] * 3


async def test_a_peer_that_leaves_between_its_ticket_and_the_dial_is_told_as_gone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with pair(Inbox()) as (bulk, target):
        ask = bulk._ask

        async def ask_and_lose(peer_id: PeerId) -> Ticket:
            ticket = await ask(peer_id)
            bulk._disconnected(peer_id)
            return ticket

        monkeypatch.setattr(bulk, "_ask", ask_and_lose)
        with pytest.raises(PeerDisconnectedError):
            await bulk.send(target.peer_id, b"", b"abc")


async def test_pieces_of_a_lost_connection_never_mix_with_those_after_it() -> None:
    inbox = Inbox()
    async with behind_a_wall(inbox) as (bulk, target):
        for _ in range(5):
            broken = asyncio.create_task(bulk.send(target.peer_id, b"broken", bytes(50_000_000)))
            await asyncio.wait([broken], timeout=0.02)
            bulk._detour.disconnected(target.peer_id)
            await bulk.send(target.peer_id, b"whole", b"x" * 5_000_000)
            await asyncio.wait([broken])
        await until(lambda: [header for _, header, _ in inbox.got].count(b"whole") == 5)
    assert {payload for _, header, payload in inbox.got if header == b"whole"} == {b"x" * 5_000_000}


class Moody(Inbox):
    """Breaks off at each message called `refused`."""

    def read(self, sender: PeerId, header: bytes, payload: Payload) -> None:
        if header == b"refused":
            raise MalformedFrameError("a message that nobody wants")
        super().read(sender, header, payload)


@pytest.mark.parametrize("way", [pair, behind_a_wall])
async def test_a_reader_that_gives_up_keeps_no_sender_waiting_and_gets_what_follows(way: Any) -> None:
    inbox = Moody()
    async with way(inbox) as (bulk, target):
        with pytest.raises((RemoteError, PeerDisconnectedError)):
            await bulk.send(target.peer_id, b"refused", bytes(50_000_000))
        await bulk.send(target.peer_id, b"", b"abc")
        await until(lambda: len(inbox.got) == 1)


def test_a_closed_reader_is_named_on_a_node_s_own_loop_too() -> None:
    async def refusal() -> str:
        read_from: list[socket.socket] = []
        async with peer() as target, peer(target) as source:
            taking = Detour(target, PROTOCOL, lambda _, connection: read_from.append(connection))
            sending = Detour(source, PROTOCOL, lambda *_: None)
            await sending.send(target.peer_id, b"")
            read_from[0].close()
            await until(taking._arriving[source.peer_id].writer.transport.is_closing)
            with pytest.raises(RemoteError) as refused:
                await sending.send(target.peer_id, b"")
            return refused.value.name

    assert event_loop.run(refusal()) == "UnexpectedFrameError"


async def test_nothing_is_taken_by_the_detour_after_the_end() -> None:
    inbox = Inbox()
    async with peer() as target, peer(target) as source, Bulk.start(source, PROTOCOL, Inbox().read) as bulk:
        async with Bulk.start(target, PROTOCOL, inbox.read):
            pass
        with pytest.raises(RemoteError, match="UnknownProtocolError"):
            await bulk._detour.send(target.peer_id, b"", b"abc")
    assert not inbox.got


async def ticket_for(source: PeerNode, target: PeerNode, *, plain: bool = False) -> Ticket:
    answer = await source.request(target.peer_id, PROTOCOL, msgspec.msgpack.encode([plain]))
    return msgspec.msgpack.decode(answer.body, type=Ticket).between(source.peer_id, target.peer_id)


def knock(ticket: Ticket) -> None:
    Sending.dial("127.0.0.1", ticket, 10.0).close()


@pytest.mark.parametrize("plain", [False, True])
async def test_a_ticket_opens_one_connection_and_half_of_it_none(plain: bool) -> None:
    inbox = Inbox()
    async with (
        peer() as target,
        peer(target) as source,
        Bulk.start(target, PROTOCOL, inbox.read, encrypted=not plain),
        Bulk.start(source, PROTOCOL, inbox.read, encrypted=not plain) as bulk,
    ):
        good, used = await ticket_for(source, target, plain=plain), await ticket_for(source, target, plain=plain)
        await asyncio.to_thread(knock, used)
        for wrong in (
            used,
            msgspec.structs.replace(good, secret=bytes(32)),
            msgspec.structs.replace(good, number=bytes(16)),
        ):
            with pytest.raises(PeerDisconnectedError):
                await asyncio.to_thread(knock, wrong)
        await bulk.send(target.peer_id, b"honest", b"")
        await until(lambda: len(inbox.got) == 1)
    assert inbox.got[0][1] == b"honest"


async def test_another_peer_that_answers_is_noticed() -> None:
    async with peer() as target, peer(target) as source, Bulk.start(target, PROTOCOL, Inbox().read):
        ticket = await ticket_for(source, target)
        with socket.create_server(("127.0.0.1", 0)) as other:
            knocking = asyncio.create_task(
                asyncio.to_thread(knock, msgspec.structs.replace(ticket, port=other.getsockname()[1]))
            )
            connection, _ = await asyncio.to_thread(other.accept)
            with connection:
                # it sends back what it was shown
                connection.sendall(connection.recv(48)[16:])
                with pytest.raises(WrongPeerError):
                    await knocking


async def test_who_passes_on_anothers_ticket_as_its_own_opens_nothing() -> None:
    async with (
        peer() as target,
        peer(target) as source,
        peer(target) as between,
        Bulk.start(target, PROTOCOL, Inbox().read),
    ):
        answer = await between.request(target.peer_id, PROTOCOL, msgspec.msgpack.encode([False]))
        passed_on = msgspec.msgpack.decode(answer.body, type=Ticket).between(source.peer_id, between.peer_id)
        with pytest.raises(PeerDisconnectedError):
            await asyncio.to_thread(knock, passed_on)


def test_who_answers_a_byte_at_a_time_is_not_waited_for() -> None:
    ticket, gone = new_ticket(1, plain=False), threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as slow:

        def trickle() -> None:
            connection, _ = slow.accept()
            with connection, contextlib.suppress(OSError):
                while not gone.wait(0.05):
                    connection.sendall(b"a")

        thread = threading.Thread(target=trickle)
        thread.start()
        try:
            with pytest.raises(PeerDisconnectedError):
                Sending.dial("127.0.0.1", msgspec.structs.replace(ticket, port=slow.getsockname()[1]), 0.2)
        finally:
            gone.set()
            thread.join()


async def test_a_sender_hears_of_the_end_while_it_waits_for_room() -> None:
    begun, shut = threading.Event(), threading.Event()

    def read(sender: PeerId, header: bytes, payload: Payload) -> None:
        begun.set()
        shut.wait(30)

    async with peer() as target, peer(target) as source, Bulk.start(source, PROTOCOL, Inbox().read) as bulk:
        async with Bulk.start(target, PROTOCOL, read):
            sending = asyncio.create_task(bulk.send(target.peer_id, b"", bytes(50_000_000)))
            await asyncio.to_thread(begun.wait, 30)
        shut.set()
        with pytest.raises(PeerDisconnectedError):
            await asyncio.wait_for(sending, 30)


async def test_a_request_for_a_ticket_that_cannot_be_read_is_refused_by_name() -> None:
    async with peer() as target, peer(target) as source, Bulk.start(target, PROTOCOL, Inbox().read):
        with pytest.raises(RemoteError) as caught:
            await source.request(target.peer_id, PROTOCOL, b"\xc1")
    assert caught.value.name == "MalformedFrameError"
