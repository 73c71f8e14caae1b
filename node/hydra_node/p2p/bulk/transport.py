"""Transfer of large payloads over dedicated connections, separate from the control connection.

    async with BulkTransport.start(node, "gradients/1", reader) as bulk:
        await bulk.send(peer, header, payload)

`reader(sender, header, payload)` runs on one thread per sender and reads directly into the destination buffer. The
sender requests a ticket over the authenticated control connection and dials, and both ends prove that they know the
ticket's secret. If the bulk port is unreachable, payloads use the control connection (see `fallback`).
"""

import asyncio
import contextlib
import logging
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Self

import msgspec

from hydra_node.errors import HydraError
from hydra_node.p2p.bulk.fallback import BulkFallback
from hydra_node.p2p.bulk.stream import BulkReceiver, BulkSender, Reader, Ticket, new_ticket, stream
from hydra_node.p2p.dualstack import is_dualstack, unmap_ipv4
from hydra_node.p2p.errors import MalformedFrameError, PeerDisconnectedError, PeerError, PeerUnreachableError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer, Message
from hydra_node.p2p.transport.rate_limit import PendingConnections
from hydra_node.p2p.transport.upload_scheduler import BULK, UploadScheduler

log = logging.getLogger(__name__)

DIAL_TIMEOUT = 3.0
CONNECT_SLACK = 0.1
"""A TCP connect may take this many seconds beyond twice the ticket's round trip. A NAT drops it silently."""
TICKET_TIMEOUT = 10.0
MAX_TICKETS = 256
MAX_PENDING = 32
"""Limit on connections that have not yet presented a ticket."""
ACCEPT_RETRY_DELAY = 0.1
REDIAL_DELAY = 300.0
"""Seconds before an unreachable bulk port is dialed again."""


class _TicketRequest(msgspec.Struct, frozen=True, array_like=True):
    """A ticket request. `plain` means that the requester accepts an unencrypted connection."""

    plain: bool


_ticket_request = msgspec.msgpack.Decoder(_TicketRequest)
_ticket = msgspec.msgpack.Decoder(Ticket)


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
    """The bulk connections of one protocol on one node. Create it with `start`."""

    def __init__(
        self, node: PeerNode, protocol: str, reader: Reader, *, encrypted: bool, uploads: UploadScheduler
    ) -> None:
        self._uploads = uploads
        self._node = node
        self._protocol = protocol
        self._reader = reader
        self._plain = not encrypted
        self._channels: dict[PeerId, _Channel] = {}
        self._lock = threading.Lock()
        self._tickets: dict[bytes, tuple[PeerId, Ticket]] = {}
        self._receivers: dict[BulkReceiver, PeerId | None] = {}
        self._pending = PendingConnections(MAX_PENDING)
        self._closed = threading.Event()
        self._fallback = BulkFallback(node, f"{protocol}/fallback", self._accept_fallback, uploads)
        family = socket.AF_INET6 if ":" in node.host else socket.AF_INET
        self._listener = socket.create_server((node.host, 0), family=family, dualstack_ipv6=is_dualstack(node.host))

    @classmethod
    @contextlib.asynccontextmanager
    async def start(
        cls,
        node: PeerNode,
        protocol: str,
        reader: Reader,
        *,
        encrypted: bool = True,
        uploads: UploadScheduler | None = None,
    ) -> AsyncIterator[Self]:
        """Run the transport for the duration of an `async with` block.

        Encryption is off only if both ends pass `encrypted=False`, which is meant for trusted private networks.
        `uploads` limits the rate of sends.
        """
        bulk = cls(node, protocol, reader, encrypted=encrypted, uploads=uploads or UploadScheduler())
        unregister = [node.handle(bulk._protocol, bulk._issue_ticket), node.on_disconnect(bulk._disconnected)]
        threading.Thread(target=bulk._accept, name="payloads", daemon=True).start()
        try:
            yield bulk
        finally:
            for each in unregister:
                each()
            bulk._close()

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
                for batch in [[chunk] for chunk in chunks] if self._uploads.limited else [chunks]:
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
                    if self._channels.get(peer) is not channel:
                        channel.sender.close()
                except RuntimeError as error:
                    raise PeerDisconnectedError(f"peer {peer} disconnected before the dial") from error
                except (PeerError, OSError) as error:
                    log.debug("cannot open a bulk connection to %s: %s", peer, error)
                    channel.retry_at = now + REDIAL_DELAY
            return channel.sender

    async def _request_ticket(self, peer: PeerId) -> Ticket:
        request = msgspec.msgpack.encode(_TicketRequest(self._plain))
        try:
            response = await self._node.request(peer, self._protocol, request, timeout=TICKET_TIMEOUT)
            return _ticket.decode(response.body).bind(self._node.peer_id, peer)
        except (PeerError, msgspec.DecodeError, RecursionError) as error:
            raise PeerUnreachableError(f"bulk ticket request to peer {peer} failed: {error}") from error

    async def _dial(self, peer: PeerId, ticket: Ticket, channel: _Channel, connect_timeout: float) -> BulkSender:
        if ticket.plain and not self._plain:
            raise PeerUnreachableError("the peer offered only an unencrypted connection")
        host = self._node.remote_host(peer)
        dial = partial(BulkSender.dial, host, ticket, DIAL_TIMEOUT, connect_timeout)
        return await asyncio.get_running_loop().run_in_executor(channel.thread, dial)

    def _disconnected(self, peer: PeerId) -> None:
        """Drop the bulk connections of a peer that disconnected or reconnected, so that the next send redials."""
        channel = self._channels.pop(peer, None)
        if channel is not None:
            channel.close()
        self._fallback.disconnected(peer)
        with self._lock:
            gone = [receiver for receiver, sender in self._receivers.items() if sender == peer]
        for receiver in gone:
            receiver.interrupt()

    # Receiving

    async def _issue_ticket(self, peer: PeerId, message: Message) -> Message:
        try:
            request = _ticket_request.decode(message.body)
        except (msgspec.DecodeError, RecursionError) as error:
            raise MalformedFrameError(f"malformed ticket request: {error}") from error
        ticket = new_ticket(self._listener.getsockname()[1], plain=request.plain and self._plain)
        with self._lock:
            if len(self._tickets) >= MAX_TICKETS:
                self._tickets.pop(next(iter(self._tickets)))
            self._tickets[ticket.number] = (peer, ticket.bind(peer, self._node.peer_id))
        return Message(msgspec.msgpack.encode(ticket))

    def _accept(self) -> None:
        while True:
            try:
                connection, address = self._listener.accept()
            except OSError as error:
                if self._closed.wait(ACCEPT_RETRY_DELAY):
                    return
                log.warning("cannot accept bulk connection: %s", error)
                continue
            receiver = BulkReceiver(connection)
            with self._lock:
                self._receivers[receiver] = None
                self._pending.add(receiver, unmap_ipv4(address[0]), receiver.interrupt)
            threading.Thread(target=self._receive, args=(receiver,), name="payloads in", daemon=True).start()

    def _receive(self, receiver: BulkReceiver) -> None:
        """Authenticate the sender and read until it disconnects or violates the protocol."""
        found: list[PeerId] = []

        def find(number: bytes) -> Ticket | None:
            with self._lock:
                peer, ticket = self._tickets.pop(number, (None, None))
            if peer is not None:
                found.append(peer)
            return ticket

        with self._closing(receiver):
            receiver.authenticate(find, DIAL_TIMEOUT)
            with self._lock:
                self._receivers[receiver] = found[0]
                self._pending.remove(receiver)
            receiver.run(found[0], self._reader)

    def _accept_fallback(self, peer: PeerId, connection: socket.socket) -> None:
        """Start a reader thread for a fallback stream."""
        receiver = BulkReceiver(connection)
        with self._lock:
            self._receivers[receiver] = peer
        threading.Thread(target=self._receive_from, args=(peer, receiver), name="payloads in", daemon=True).start()

    def _receive_from(self, peer: PeerId, receiver: BulkReceiver) -> None:
        with self._closing(receiver):
            receiver.run(peer, self._reader)

    @contextlib.contextmanager
    def _closing(self, receiver: BulkReceiver) -> Iterator[None]:
        """Close the connection on exit, and warn about any error other than a disconnect."""
        try:
            yield
        except PeerDisconnectedError as error:
            log.debug("%s", error)
        except (HydraError, OSError) as error:
            log.warning("closing bulk connection: %s", error)
        finally:
            with self._lock:
                del self._receivers[receiver]
                self._pending.remove(receiver)
            receiver.close()

    def _close(self) -> None:
        self._closed.set()
        # On some platforms close() alone does not wake a thread blocked in accept().
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for channel in self._channels.values():
            channel.close()
        self._fallback.close()
        with self._lock:
            receiver = list(self._receivers)
        for each in receiver:
            each.interrupt()
