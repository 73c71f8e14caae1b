"""Sends large payloads over dedicated *bulk* connections or, failing that, over the peers' ordinary connection.

    async with BulkTransport(node, "gradients/1", reader) as bulk:
        await bulk.send(peer, header, payload)

`reader(sender, header, payload)` runs on one thread per sender and reads directly into the destination buffer. The
sender requests a ticket over the ordinary, authenticated *control* connection and dials, and both ends prove that they
know the ticket's secret. If the bulk port is unreachable, as behind a home router, payloads use the control connection,
for which `nat` has found a direct path.

This fallback sends a payload in chunks, which form the same byte stream as a bulk connection (see `stream`). The
receiver feeds them into a socket pair, which a thread reads like any other bulk connection. Each chunk is acknowledged,
so a payload delays other messages by at most one chunk, and a slow reader applies backpressure. The chunk size follows
the link's speed.
"""

import asyncio
import contextlib
import itertools
import logging
import secrets
import socket
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Self

import msgspec
from cachetools import FIFOCache

from hydra_node.errors import HydraError
from hydra_node.p2p.bulk.stream import (
    NUMBER_SIZE,
    PROOF_SIZE,
    BulkReceiver,
    BulkSender,
    Reader,
    Ticket,
    new_ticket,
    stream,
)
from hydra_node.p2p.errors import (
    HandshakeFailedError,
    PeerDisconnectedError,
    PeerError,
    PeerUnreachableError,
    UnexpectedFrameError,
)
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer, Message, decode_body
from hydra_node.p2p.transport.tcp import Listener
from hydra_node.p2p.transport.upload_scheduler import BULK, UploadScheduler
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)


CHUNK_TIMEOUT = 60.0
"""The seconds in which a peer must acknowledge one chunk, of at most 1 MiB, of a large payload, or the send fails."""
CHUNK_SECONDS = 1.5
"""The seconds that one chunk of a large payload should take on an ordinary connection. Chunks are sized to match.

Each chunk waits for an acknowledgment, so it should last much longer than a round trip. It also delays other messages,
so it must be much shorter than the silence after which a peer counts as failed.
"""
MIN_CHUNK = 64 * 1024
FIRST_CHUNK = 256 * 1024
MAX_CHUNK = 1024 * 1024


class _Position(msgspec.Struct, frozen=True, array_like=True):
    """A stream ID and a zero-based chunk index."""

    stream: int
    chunk: int


@dataclass(slots=True)
class _InboundStream:
    expected: _Position
    writer: asyncio.StreamWriter


class BulkFallback:
    """Sends and receives large payloads in chunks over a peer's ordinary connection, if no dedicated one can be opened.

    Args:
        node: The local peer.
        protocol: The protocol ID of the chunks.
        receive: Called with a sender and a socket when that sender begins a stream of chunks. It must start a thread
            that reads the reassembled bytes from the socket.
        uploads: Limits the rate of sending.
    """

    def __init__(
        self, node: PeerNode, protocol: str, receive: Callable[[PeerId, socket.socket], None], uploads: UploadScheduler
    ) -> None:
        self._uploads = uploads
        self._node = node
        self._protocol = protocol
        self._receive = receive
        self._send_locks: dict[PeerId, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._streams = itertools.count()
        self._next: dict[PeerId, _Position] = {}
        self._chunk_sizes: dict[PeerId, int] = {}
        self._inbound: dict[PeerId, _InboundStream] = {}
        self._unregister = node.handle(protocol, self._on_chunk)

    async def send(self, peer: PeerId, header: bytes, *payload: Buffer) -> None:
        """Send a message, preserving per-peer order. Raises the same errors as `PeerNode.request`."""
        async with self._send_locks[peer]:
            # A partial send loses the message boundary, so the next message must start a new stream.
            position = self._next.pop(peer, None) or _Position(next(self._streams), 0)
            buffers = deque(stream(header, *payload))
            size = self._chunk_sizes.get(peer, FIRST_CHUNK)
            while buffers:
                chunk = _take(buffers, size)
                await self._uploads.acquire(BULK, len(chunk))
                started = time.monotonic()
                await self._node.request(peer, self._protocol, msgspec.msgpack.encode(position), chunk, CHUNK_TIMEOUT)
                if len(chunk) >= MIN_CHUNK:  # a smaller one measures latency
                    speed = len(chunk) / max(time.monotonic() - started, 1e-3)
                    # Growth is gradual, because transfers to other peers may have been idle meanwhile.
                    size = max(MIN_CHUNK, min(int(speed * CHUNK_SECONDS), 2 * size, MAX_CHUNK))
                position = _Position(position.stream, position.chunk + 1)
            self._next[peer] = position
            self._chunk_sizes[peer] = size

    async def _on_chunk(self, peer: PeerId, message: Message) -> Message:
        position = decode_body(_Position, message.body)
        if position.chunk == 0:
            await self._begin(peer, position)
        inbound = self._inbound.get(peer)
        if inbound is None or inbound.expected != position:
            raise UnexpectedFrameError(f"unexpected chunk {position.chunk}: out of order, or its stream is not open")
        inbound.expected = _Position(position.stream, position.chunk + 1)
        try:
            inbound.writer.write(message.payload)
            await inbound.writer.drain()
        except (OSError, RuntimeError) as error:  # uvloop raises RuntimeError on a closed transport
            self._end(peer)
            raise UnexpectedFrameError(f"reader closed before chunk {position.chunk}: {error}") from error
        return Message()

    async def _begin(self, peer: PeerId, position: _Position) -> None:
        self._end(peer)
        near, far = socket.socketpair()
        _, writer = await asyncio.open_connection(sock=near)
        self._inbound[peer] = _InboundStream(position, writer)
        self._receive(peer, far)

    def disconnected(self, peer: PeerId) -> None:
        """Discard the half-sent and half-received payloads of a peer whose connection has closed."""
        self._next.pop(peer, None)
        self._chunk_sizes.pop(peer, None)
        self._end(peer)

    def close(self) -> None:
        """Abort the payloads that are arriving, and stop handling requests with further chunks."""
        self._unregister()
        for peer in list(self._inbound):
            self._end(peer)

    def _end(self, peer: PeerId) -> None:
        inbound = self._inbound.pop(peer, None)
        if inbound is not None:
            inbound.writer.transport.abort()


def _take(buffers: deque[Buffer], size: int) -> bytes:
    """Remove and join the first `size` bytes, so that small buffers do not cost a round trip each."""
    parts = []
    while buffers and size:
        first = memoryview(buffers.popleft())
        parts.append(first[:size])
        if len(first) > size:
            buffers.appendleft(first[size:])
        size -= len(parts[-1])
    return b"".join(parts)


DIAL_TIMEOUT = 3.0
CONNECT_SLACK = 0.1
"""The seconds, beyond two round trips, to wait for a peer's port for large payloads to accept a TCP connection.

A home router drops such an attempt without an answer, so waiting longer would only delay the payload, which can also
take the peers' ordinary connection.
"""
TICKET_TIMEOUT = 10.0
MAX_TICKETS = 256
REDIAL_DELAY = 300.0
"""The seconds before a peer's port for large payloads is dialed again after a failure.

Meanwhile, payloads take the two peers' ordinary connection.
"""


class _Channel:
    """Outbound state for one peer: its bulk connection, once open, and its writer thread."""

    def __init__(self, peer: PeerId) -> None:
        self.opening = asyncio.Lock()
        self.writing = asyncio.Lock()
        self.sender: BulkSender | None = None
        self.retry_at = 0.0
        self.thread = ThreadPoolExecutor(1, thread_name_prefix=f"to {peer[-6:]}")

    def close(self) -> None:
        if self.sender is not None:
            self.sender.close()
        # Let queued sends fail: canceling them would also cancel the tasks that await them.
        self.thread.shutdown(wait=False)


class BulkTransport:
    """Sends and receives large payloads, such as gradients, on dedicated connections that threads serve.

    It runs for the duration of an `async with` block.

    Args:
        node: The local peer.
        protocol: The protocol ID, which both sides must use.
        reader: Called with the sender, the header and the payload of each message, on a thread for that sender.
        encrypted: Encryption is off only if both sides pass False, which is meant for trusted private networks.
        uploads: Limits the rate of sending. Default: no limit.
        is_banned: Tells whether a peer's connections are to be closed unread.
    """

    def __init__(
        self,
        node: PeerNode,
        protocol: str,
        reader: Reader,
        *,
        encrypted: bool = True,
        uploads: UploadScheduler | None = None,
        is_banned: Callable[[PeerId], bool] = lambda peer: False,
    ) -> None:
        self._is_banned = is_banned
        self._uploads = uploads or UploadScheduler()
        self._node = node
        self._protocol = protocol
        self._reader = reader
        self._plain = not encrypted
        self._channels: dict[PeerId, _Channel] = {}
        self._tickets = FIFOCache[bytes, tuple[PeerId, Ticket]](MAX_TICKETS)
        self._receivers: dict[BulkReceiver, PeerId] = {}  # each thread removes its own entry, so iterate over a copy
        self._fallback = BulkFallback(node, f"{protocol}/fallback", self._start_receiver, self._uploads)
        self._port = 0

    async def __aenter__(self) -> Self:
        listener = Listener(self._authenticate)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._close)
            stack.push_async_callback(listener.close)
            self._port = listener.open(self._node.host, 0)
            stack.callback(self._node.handle(self._protocol, self._issue_ticket))
            stack.callback(self._node.on_disconnect(self._disconnected))
            self._running = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._running.aclose()

    async def send(self, peer: PeerId, header: bytes, *payload: Buffer) -> None:
        """Send a message, preserving per-peer order, and return once the kernel has accepted it.

        The `payload` buffers arrive concatenated and must not be modified during the call. Raises PeerError.
        """
        channel = self._channels.get(peer)
        if channel is None:
            channel = self._channels[peer] = _Channel(peer)
        sender = await self._connect(peer, channel)
        if sender is None:
            await self._fallback.send(peer, header, *payload)
            return
        chunks = list(stream(header, *payload))
        try:
            async with channel.writing:
                # Without a limit, the thread sends the whole message and never waits for the event loop.
                batches = [[chunk] for chunk in chunks] if self._uploads.limited else [chunks]
                for batch in batches:
                    await self._uploads.acquire(BULK, sum(map(len, batch)))
                    await asyncio.get_running_loop().run_in_executor(channel.thread, sender.send, batch)
        except (OSError, RuntimeError, asyncio.CancelledError) as error:
            # A partial send loses the message boundary, so the next message needs a new connection.
            if self._channels.get(peer) is channel:
                del self._channels[peer]
            channel.close()
            if isinstance(error, asyncio.CancelledError):
                raise
            raise PeerDisconnectedError(f"lost the bulk connection to {peer}: {error}") from error

    # Sending

    async def _connect(self, peer: PeerId, channel: _Channel) -> BulkSender | None:
        """Return the bulk connection, dialing if necessary, or None if the peer's port is unreachable."""
        async with channel.opening:
            now = asyncio.get_running_loop().time()
            if channel.sender is None and now >= channel.retry_at:
                ticket = await self._request_ticket(peer)
                rtt = asyncio.get_running_loop().time() - now
                try:
                    channel.sender = await self._dial(peer, ticket, channel, 2 * rtt + CONNECT_SLACK)
                    # The peer has disconnected during the dial, so nothing else would close the new socket.
                    if self._channels.get(peer) is not channel:
                        channel.sender.close()
                except RuntimeError as error:
                    raise PeerDisconnectedError(f"peer {peer} disconnected before the dial") from error
                except (PeerError, OSError) as error:
                    log.debug("cannot open a bulk connection to %s: %s", peer, error)
                    channel.retry_at = now + REDIAL_DELAY
            return channel.sender

    async def _request_ticket(self, peer: PeerId) -> Ticket:
        request = msgspec.msgpack.encode(self._plain)
        try:
            response = await self._node.request(peer, self._protocol, request, timeout=TICKET_TIMEOUT)
            return decode_body(Ticket, response.body).bind(self._node.peer_id, peer)
        except PeerError as error:
            raise PeerUnreachableError(f"bulk ticket request to peer {peer} failed: {error}") from error

    async def _dial(self, peer: PeerId, ticket: Ticket, channel: _Channel, connect_timeout: float) -> BulkSender:
        if ticket.plain and not self._plain:
            raise PeerUnreachableError("the peer offered only an unencrypted connection")
        host = self._node.remote_host(peer)
        if not host:
            raise PeerUnreachableError("the peer is not directly connected")
        dial = partial(BulkSender.dial, host, ticket, DIAL_TIMEOUT, connect_timeout)
        return await asyncio.get_running_loop().run_in_executor(channel.thread, dial)

    def _disconnected(self, peer: PeerId) -> None:
        """Drop the bulk connections of a peer that disconnected or reconnected, so that the next send redials."""
        channel = self._channels.pop(peer, None)
        if channel is not None:
            channel.close()
        self._fallback.disconnected(peer)
        self._stop_receiving(peer)

    def _stop_receiving(self, peer: PeerId) -> None:
        for receiver, sender in self._receivers.copy().items():
            if sender == peer:
                receiver.interrupt()

    def _close(self) -> None:
        self._fallback.close()
        for channel in self._channels.values():
            channel.close()
        for receiver in self._receivers.copy():
            receiver.interrupt()

    # Receiving

    async def _issue_ticket(self, peer: PeerId, message: Message) -> Message:
        accepts_plain = decode_body(bool, message.body)
        ticket = new_ticket(self._port, plain=accepts_plain and self._plain)
        self._tickets[ticket.number] = (peer, ticket.bind(peer, self._node.peer_id))
        return Message(msgspec.msgpack.encode(ticket))

    async def _authenticate(self, connection: socket.socket) -> None:
        """Redeem the ticket that a new connection presents, and prove that this node issued it."""
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(connection.close)
            presented = await loop.sock_recv(connection, NUMBER_SIZE + PROOF_SIZE)
            number, proof = presented[:NUMBER_SIZE], presented[NUMBER_SIZE:]
            if number not in self._tickets:
                raise HandshakeFailedError("bulk connection presented an unknown ticket")
            # The ticket is used up before its proof is checked, so nobody gets a second guess.
            peer, ticket = self._tickets.pop(number)
            if not secrets.compare_digest(proof, ticket.derive_key(b"sender")):
                raise HandshakeFailedError("bulk connection presented an invalid ticket proof")
            await loop.sock_sendall(connection, ticket.derive_key(b"receiver"))
            on_failure.pop_all()
        self._start_receiver(peer, connection, ticket)

    def _start_receiver(self, peer: PeerId, connection: socket.socket, ticket: Ticket | None = None) -> None:
        """Give the peer its one reader thread, which replaces an earlier one."""
        self._stop_receiving(peer)
        if self._is_banned(peer):
            connection.close()
            return
        connection.setblocking(True)
        receiver = BulkReceiver(connection, ticket)
        self._receivers[receiver] = peer
        threading.Thread(target=self._receive, args=(peer, receiver), name="payloads in", daemon=True).start()

    def _receive(self, peer: PeerId, receiver: BulkReceiver) -> None:
        """Read on this thread until the sender disconnects or violates the protocol."""
        try:
            receiver.run(peer, self._reader)
        except PeerDisconnectedError as error:
            log.debug("%s", error)
        except (HydraError, OSError) as error:
            log_refusal(log, "closing bulk connection: %s", error)
        finally:
            del self._receivers[receiver]
            receiver.close()
