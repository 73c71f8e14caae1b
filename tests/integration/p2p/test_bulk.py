"""Bulk transport: delivery, ticket authentication and fallback."""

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

from hydra_node.p2p import tasks
from hydra_node.p2p.bulk.stream import MAX_PAYLOAD, BulkSender, InboundPayload, Ticket, new_ticket
from hydra_node.p2p.bulk.transport import BulkFallback, BulkTransport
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
from hydra_node.p2p.transport.tcp import MAX_PENDING
from hydra_node.p2p.transport.upload_scheduler import UploadScheduler
from tests.support.p2p.peers import TIMEOUT, peer, until

PROTOCOL = "test/1"


class Inbox:
    """A reader that records up to `limit` bytes of each payload."""

    def __init__(self, limit: int = 2**30) -> None:
        self.limit = limit
        self.got: list[tuple[PeerId, bytes, bytes]] = []

    def read(self, sender: PeerId, header: bytes, payload: InboundPayload) -> None:
        place = bytearray(min(self.limit, payload.size))
        payload.read_into(place)
        self.got.append((sender, header, bytes(place)))


@contextlib.asynccontextmanager
async def pair(
    inbox: Inbox, *, encrypted: tuple[bool, bool] = (True, True), uploads: UploadScheduler | None = None
) -> AsyncIterator[tuple[BulkTransport, PeerNode]]:
    """Set up a bulk transport to a node that reads into the inbox."""
    async with (
        peer() as target,
        peer(target) as source,
        BulkTransport(target, PROTOCOL, inbox.read, encrypted=encrypted[0]),
        BulkTransport(source, PROTOCOL, Inbox().read, encrypted=encrypted[1], uploads=uploads) as bulk,
    ):
        yield bulk, target


@contextlib.asynccontextmanager
async def firewalled_pair(inbox: Inbox) -> AsyncIterator[tuple[BulkTransport, PeerNode]]:
    """Set up a pair whose bulk port is unreachable."""
    async with pair(inbox) as (bulk, target):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(BulkSender, "dial", refuse)
            yield bulk, target


def refuse(*_: object) -> BulkSender:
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


@pytest.mark.parametrize("firewalled", [False, True])
async def test_limited_payload_is_interleaved_with_blocks(firewalled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if firewalled:
        monkeypatch.setattr(BulkSender, "dial", refuse)
    inbox, uploads, payload = Inbox(), UploadScheduler(20e6), bytes(range(256)) * 40_000
    async with pair(inbox, uploads=uploads) as (bulk, target), asyncio.TaskGroup() as tasks:
        tasks.create_task(bulk.send(target.peer_id, b"", payload))
        await until(lambda: uploads.sent > 0)
        await uploads.acquire(target.peer_id, 1000)
        assert uploads.sent < len(payload), "a block waited for the whole payload"
        await until(lambda: len(inbox.got) == 1)
    assert inbox.got[0][2] == payload and uploads.sent > len(payload)


async def test_unauthenticated_connections_do_not_block_others() -> None:
    inbox = Inbox()
    async with pair(inbox) as (bulk, target):
        answer = await bulk._node.request(target.peer_id, PROTOCOL, msgspec.msgpack.encode(False))
        port = msgspec.msgpack.decode(answer.body, type=Ticket).port
        with contextlib.ExitStack() as stack:
            for _ in range(2 * MAX_PENDING):
                stack.enter_context(await asyncio.to_thread(socket.create_connection, ("127.0.0.1", port)))
            await bulk.send(target.peer_id, b"", b"abc")
            await until(lambda: len(inbox.got) == 1)


async def test_accept_recovers_from_file_descriptor_exhaustion(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_claimed_size_uses_no_memory_until_sent() -> None:
    for claimed in (10**9, MAX_PAYLOAD):
        one, two = socket.socketpair()
        with one, two:
            payload = InboundPayload(two, claimed)
            one.sendall(b"little")
            one.close()
            before = psutil.Process().memory_info().rss
            with pytest.raises((PeerDisconnectedError, FrameTooLargeError)):
                payload.read()
            assert psutil.Process().memory_info().rss - before < 10**8


async def test_unread_payload_bytes_are_discarded() -> None:
    inbox = Inbox(limit=3)
    async with pair(inbox) as (bulk, target):
        for _ in range(2):
            await bulk.send(target.peer_id, b"", b"abc" * 1_000_000)
        await until(lambda: len(inbox.got) == 2)
    assert {payload for _, _, payload in inbox.got} == {b"abc"}


async def test_interrupted_reader_never_sees_ciphertext() -> None:
    begun, shut, ended = threading.Event(), threading.Event(), threading.Event()
    got = bytearray()

    def read(sender: PeerId, header: bytes, payload: InboundPayload) -> None:
        piece = bytearray(16_384)
        try:
            while payload.left:
                payload.read_into(piece)
                got.extend(piece)
                begun.set()
                shut.wait(30)
        finally:
            ended.set()

    async with peer() as target, peer(target) as source, BulkTransport(source, PROTOCOL, Inbox().read) as bulk:
        async with BulkTransport(target, PROTOCOL, read):
            sending = asyncio.create_task(bulk.send(target.peer_id, b"", b"a" * 16_384_000))
            await asyncio.to_thread(begun.wait, 30)
        shut.set()
        assert await asyncio.to_thread(ended.wait, 30)
        with contextlib.suppress(PeerDisconnectedError):
            await sending
    assert set(got) == set(b"a")


async def test_peer_without_bulk_transport_fails_fast() -> None:
    async with peer() as target, peer(target) as source, BulkTransport(source, PROTOCOL, Inbox().read) as bulk:
        for _ in range(2):
            with pytest.raises(PeerUnreachableError):
                await bulk.send(target.peer_id, b"", b"abc")


async def test_delivery_resumes_after_reconnect() -> None:
    inbox, identity = Inbox(), Identity.generate()
    async with peer() as source, BulkTransport(source, PROTOCOL, Inbox().read) as bulk:
        async with peer(source, identity=identity) as target, BulkTransport(target, PROTOCOL, inbox.read):
            await target.request(source.peer_id, "echo/1")
            await bulk.send(target.peer_id, b"", b"before")
        with pytest.raises((PeerUnreachableError, PeerDisconnectedError)):
            while True:
                await bulk.send(target.peer_id, b"", b"to nobody")
        async with peer(source, identity=identity) as target, BulkTransport(target, PROTOCOL, inbox.read):
            await target.request(source.peer_id, "echo/1")
            await bulk.send(target.peer_id, b"", b"after")
            await until(lambda: len(inbox.got) == 2)
    assert [payload for _, _, payload in inbox.got] == [b"before", b"after"]


async def test_fallback_delivers_payloads_of_any_size() -> None:
    inbox = Inbox()
    payloads = [bytes([number]) * size for number, size in enumerate((100_000_000, 0, 3_000_000))]
    async with firewalled_pair(inbox) as (bulk, target):
        for payload in payloads:
            await bulk.send(target.peer_id, b"in pieces", payload[:1000], payload[1000:])
        await until(lambda: len(inbox.got) == 3)
    assert [payload for _, _, payload in inbox.got] == payloads


async def test_fallback_sends_small_buffers_in_one_round_trip() -> None:
    inbox, buffers = Inbox(), [bytes([number]) * 1000 for number in range(100)]
    async with firewalled_pair(inbox) as (bulk, target):
        await bulk.send(target.peer_id, b"header", *buffers)
        assert bulk._fallback._next[target.peer_id].chunk == 1
        await until(lambda: len(inbox.got) == 1)
    assert inbox.got[0][2] == b"".join(buffers)


async def test_interrupted_fallback_send_starts_a_new_stream() -> None:
    inbox = Inbox()
    async with firewalled_pair(inbox) as (bulk, target):
        sending = asyncio.create_task(bulk.send(target.peer_id, b"", bytes(200_000_000)))
        await asyncio.wait([sending], timeout=0.2)
        assert sending.cancel()
        await asyncio.wait([sending])
        await bulk.send(target.peer_id, b"whole", b"abc")
        await until(lambda: len(inbox.got) == 1)
    assert inbox.got[0][1:] == (b"whole", b"abc")


async def test_blocked_send_ends_on_shutdown() -> None:
    stop = threading.Event()

    def stuck(sender: PeerId, header: bytes, payload: InboundPayload) -> None:
        stop.wait(30)

    async with peer() as target, peer(target) as source, BulkTransport(target, PROTOCOL, stuck):
        async with BulkTransport(source, PROTOCOL, Inbox().read) as bulk:
            sending = asyncio.create_task(bulk.send(target.peer_id, b"", bytes(100_000_000)))
            await asyncio.wait([sending], timeout=0.5)
            assert not sending.done()
        with pytest.raises(PeerDisconnectedError):
            await sending
        stop.set()


async def test_disconnect_fails_all_queued_sends() -> None:
    stop = threading.Event()

    def stuck(sender: PeerId, header: bytes, payload: InboundPayload) -> None:
        stop.wait(30)

    async with peer() as source, BulkTransport(source, PROTOCOL, Inbox().read) as bulk:
        async with peer(source) as target, BulkTransport(target, PROTOCOL, stuck):
            await target.request(source.peer_id, "echo/1")
            sending = [asyncio.create_task(bulk.send(target.peer_id, b"", bytes(100_000_000))) for _ in range(3)]
            await asyncio.wait(sending, timeout=0.5)
        stop.set()
        failures = await asyncio.gather(*sending, return_exceptions=True)
    assert [type(failure) for failure in failures] == [PeerDisconnectedError] * 3


async def test_disconnect_between_ticket_and_dial_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with pair(Inbox()) as (bulk, target):
        ask = bulk._request_ticket

        async def ask_and_lose(peer_id: PeerId) -> Ticket:
            ticket = await ask(peer_id)
            bulk._disconnected(peer_id)
            return ticket

        monkeypatch.setattr(bulk, "_request_ticket", ask_and_lose)
        with pytest.raises(PeerDisconnectedError):
            await bulk.send(target.peer_id, b"", b"abc")


@pytest.mark.slow
async def test_fallback_chunks_do_not_mix_across_connections() -> None:
    inbox = Inbox()
    async with firewalled_pair(inbox) as (bulk, target):
        for _ in range(5):
            broken = asyncio.create_task(bulk.send(target.peer_id, b"broken", bytes(50_000_000)))
            await asyncio.wait([broken], timeout=0.02)
            bulk._fallback.disconnected(target.peer_id)
            await bulk.send(target.peer_id, b"whole", b"x" * 5_000_000)
            await asyncio.wait([broken])
        await until(lambda: [header for _, header, _ in inbox.got].count(b"whole") == 5)
    assert {payload for _, header, payload in inbox.got if header == b"whole"} == {b"x" * 5_000_000}


class FailingInbox(Inbox):
    """A reader that raises on every message with the header `refused`."""

    def read(self, sender: PeerId, header: bytes, payload: InboundPayload) -> None:
        if header == b"refused":
            raise MalformedFrameError("a message that nobody wants")
        super().read(sender, header, payload)


@pytest.mark.parametrize("way", [pair, firewalled_pair])
async def test_failing_reader_unblocks_sender_and_receives_later_messages(way: Any) -> None:
    inbox = FailingInbox()
    async with way(inbox) as (bulk, target):
        with pytest.raises((RemoteError, PeerDisconnectedError)):
            await bulk.send(target.peer_id, b"refused", bytes(50_000_000))
        await bulk.send(target.peer_id, b"", b"abc")
        await until(lambda: len(inbox.got) == 1)


def test_closed_reader_is_reported_on_uvloop() -> None:
    async def refusal() -> str:
        read_from: list[socket.socket] = []
        async with peer() as target, peer(target) as source:
            taking = BulkFallback(
                target, PROTOCOL, lambda _, connection: read_from.append(connection), UploadScheduler()
            )
            sending = BulkFallback(source, PROTOCOL, lambda *_: None, UploadScheduler())
            await sending.send(target.peer_id, b"")
            read_from[0].close()
            await until(taking._inbound[source.peer_id].writer.transport.is_closing)
            with pytest.raises(RemoteError) as refused:
                await sending.send(target.peer_id, b"")
            return refused.value.name

    assert tasks.run(refusal()) == "UnexpectedFrameError"


async def test_fallback_rejects_chunks_after_close() -> None:
    inbox = Inbox()
    async with peer() as target, peer(target) as source, BulkTransport(source, PROTOCOL, Inbox().read) as bulk:
        async with BulkTransport(target, PROTOCOL, inbox.read):
            pass
        with pytest.raises(RemoteError, match="UnknownProtocolError"):
            await bulk._fallback.send(target.peer_id, b"", b"abc")
    assert not inbox.got


async def ticket_for(source: PeerNode, target: PeerNode, *, plain: bool = False) -> Ticket:
    answer = await source.request(target.peer_id, PROTOCOL, msgspec.msgpack.encode(plain))
    return msgspec.msgpack.decode(answer.body, type=Ticket).bind(source.peer_id, target.peer_id)


def dial_with_ticket(ticket: Ticket) -> None:
    BulkSender.dial("127.0.0.1", ticket, 10.0).close()


@pytest.mark.parametrize("plain", [False, True])
async def test_ticket_is_single_use_and_requires_its_secret(plain: bool) -> None:
    inbox = Inbox()
    async with (
        peer() as target,
        peer(target) as source,
        BulkTransport(target, PROTOCOL, inbox.read, encrypted=not plain),
        BulkTransport(source, PROTOCOL, inbox.read, encrypted=not plain) as bulk,
    ):
        good, used = await ticket_for(source, target, plain=plain), await ticket_for(source, target, plain=plain)
        await asyncio.to_thread(dial_with_ticket, used)
        for wrong in (
            used,
            msgspec.structs.replace(good, secret=bytes(32)),
            msgspec.structs.replace(good, number=bytes(16)),
        ):
            with pytest.raises(PeerDisconnectedError):
                await asyncio.to_thread(dial_with_ticket, wrong)
        await bulk.send(target.peer_id, b"honest", b"")
        await until(lambda: len(inbox.got) == 1)
    assert inbox.got[0][1] == b"honest"


async def test_impostor_receiver_is_detected() -> None:
    async with peer() as target, peer(target) as source, BulkTransport(target, PROTOCOL, Inbox().read):
        ticket = await ticket_for(source, target)
        with socket.create_server(("127.0.0.1", 0)) as other:
            knocking = asyncio.create_task(
                asyncio.to_thread(dial_with_ticket, msgspec.structs.replace(ticket, port=other.getsockname()[1]))
            )
            connection, _ = await asyncio.to_thread(other.accept)
            with connection:
                # Reflect the sender's proof.
                connection.sendall(connection.recv(48)[16:])
                with pytest.raises(WrongPeerError):
                    await knocking


async def test_forwarded_ticket_is_rejected() -> None:
    async with (
        peer() as target,
        peer(target) as source,
        peer(target) as between,
        BulkTransport(target, PROTOCOL, Inbox().read),
    ):
        answer = await between.request(target.peer_id, PROTOCOL, msgspec.msgpack.encode(False))
        passed_on = msgspec.msgpack.decode(answer.body, type=Ticket).bind(source.peer_id, between.peer_id)
        with pytest.raises(PeerDisconnectedError):
            await asyncio.to_thread(dial_with_ticket, passed_on)


def test_trickled_handshake_times_out() -> None:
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
                BulkSender.dial("127.0.0.1", msgspec.structs.replace(ticket, port=slow.getsockname()[1]), 0.2)
        finally:
            gone.set()
            thread.join()


async def test_sender_blocked_on_full_window_detects_close() -> None:
    begun, shut = threading.Event(), threading.Event()

    def read(sender: PeerId, header: bytes, payload: InboundPayload) -> None:
        begun.set()
        shut.wait(30)

    async with peer() as target, peer(target) as source, BulkTransport(source, PROTOCOL, Inbox().read) as bulk:
        async with BulkTransport(target, PROTOCOL, read):
            sending = asyncio.create_task(bulk.send(target.peer_id, b"", bytes(50_000_000)))
            await asyncio.to_thread(begun.wait, 30)
        shut.set()
        with pytest.raises(PeerDisconnectedError):
            await asyncio.wait_for(sending, 30)


async def test_malformed_ticket_request_is_rejected() -> None:
    async with peer() as target, peer(target) as source, BulkTransport(target, PROTOCOL, Inbox().read):
        with pytest.raises(RemoteError) as caught:
            await source.request(target.peer_id, PROTOCOL, b"\xc1")
    assert caught.value.name == "MalformedFrameError"


@pytest.mark.parametrize(("is_banned", "threads"), [(False, 1), (True, 0)])
async def test_a_peer_gets_at_most_one_reader_thread(is_banned: bool, threads: int) -> None:
    async with (
        peer() as target,
        peer(target) as source,
        BulkTransport(target, PROTOCOL, Inbox().read, is_banned=lambda _: is_banned) as bulk,
    ):
        with contextlib.ExitStack() as senders:
            for _ in range(10):
                answer = await source.request(target.peer_id, PROTOCOL, msgspec.msgpack.encode(False))
                ticket = msgspec.msgpack.decode(answer.body, type=Ticket).bind(source.peer_id, target.peer_id)
                sender = await asyncio.to_thread(BulkSender.dial, "127.0.0.1", ticket, TIMEOUT)
                senders.callback(sender.close)
            await until(lambda: len(bulk._receivers) == threads)
