"""A TLS connection as a message stream: frame parsing, interleaved writes and keepalive pings."""

import asyncio
import logging
import ssl
from collections.abc import Callable
from typing import Protocol, cast

from hydra_node.p2p.dualstack import unmap_ipv4
from hydra_node.p2p.errors import FrameError, PeerDisconnectedError, PeerError
from hydra_node.p2p.transport.frames import (
    Event,
    FrameReader,
    Head,
    Kind,
    Limits,
    MessageReceived,
    MessageType,
    encode_control,
    encode_head,
)
from hydra_node.p2p.transport.send_queue import Outgoing, SendQueue

log = logging.getLogger(__name__)

WRITE_BUFFER = 1024 * 1024
WRITE_SIZE = 256 * 1024
"""Bytes per write call."""
WRITE_BUDGET = 2 * 1024 * 1024
"""Bytes written before yielding to the event loop."""


class LinkHandler(Protocol):
    """Receiver of link events: first a handshake, then a Connection. Raising PeerError closes the link."""

    def on_ready(self, link: "Link") -> None:
        """Handle completion of the TLS handshake."""

    def on_message(self, link: "Link", event: MessageReceived) -> None:
        """Handle a complete message."""

    def on_reset(self, stream: int) -> None:
        """Handle a remote reset of `stream`."""

    def on_closed(self, reason: PeerError) -> None:
        """Handle loss of the link. Called once."""


class Link(asyncio.BufferedProtocol):
    """An asyncio protocol for framed messages. `handler` may be replaced at any time."""

    def __init__(self, handler: LinkHandler, limits: Limits) -> None:
        self.handler = handler
        self._reader = FrameReader(limits)
        self._send_queue = SendQueue()
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._writable = True
        self._pump_due = False
        self._reason: PeerError | None = None
        self.last_received = self._loop.time()
        self.bytes_received = 0
        self.closed: asyncio.Future[None] = self._loop.create_future()

    # Public interface

    @property
    def closing(self) -> bool:
        return self._transport is None or self._transport.is_closing()

    @property
    def connected(self) -> bool:
        return self._transport is not None and not self.closed.done()

    @property
    def buffered(self) -> int:
        """The bytes that this link holds for incomplete and unsent messages."""
        unwritten = 0 if self._transport is None or self.closing else self._transport.get_write_buffer_size()
        return self._reader.buffered + self._send_queue.buffered + unwritten

    def set_limits(self, limits: Limits) -> None:
        self._reader.limits = limits

    def remote_host(self) -> str | None:
        """Return the remote IP address, or None for a relayed connection."""
        assert self._transport is not None
        name = self._transport.get_extra_info("peername")
        return unmap_ipv4(name[0]) if isinstance(name, tuple) else None

    def certificate(self) -> bytes | None:
        """Return the remote certificate (DER), if one was presented."""
        assert self._transport is not None
        tls = cast(ssl.SSLObject, self._transport.get_extra_info("ssl_object"))
        return tls.getpeercert(binary_form=True)

    def send(self, message: Outgoing) -> None:
        """Queue a message, to be interleaved with other pending messages."""
        self._send_queue.add(message)
        self._pump()

    def send_body(self, protocol: str, body: bytes) -> None:
        """Queue a small one-way message."""
        head = Head(MessageType.ONE_WAY, protocol, 0, body, 0)
        self.send(Outgoing(0, encode_head(0, head), memoryview(b""), lambda: None))

    def abort_message(self, message: Outgoing) -> None:
        """Stop sending a message and reset its stream."""
        self._send_queue.remove(message)
        if message.started:
            self._write_control(Kind.RESET, message.stream)

    def ping(self) -> None:
        """Send a keepalive ping. The reply updates `last_received`."""
        self._write_control(Kind.PING)

    def close(self) -> None:
        """Close the link after flushing buffered data."""
        # In Python 3.11.2, a TLS transport that was closed twice can no longer be aborted.
        if self._transport is not None and not self._transport.is_closing():
            self._transport.close()

    def fail(self, reason: PeerError) -> None:
        """Abort the link immediately with the given reason."""
        self._reason = self._reason or reason
        if self._transport is not None:
            self._transport.abort()

    # asyncio callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # SSL transports implement asyncio.Transport but do not subclass it in every Python version.
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER)
        self._guarded(lambda: self.handler.on_ready(self))

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._reader.buffer()

    def buffer_updated(self, nbytes: int) -> None:
        self.last_received = self._loop.time()
        self.bytes_received += nbytes
        self._guarded(lambda: self._received(nbytes))

    def eof_received(self) -> None:
        return None

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self._pump()

    def connection_lost(self, exc: Exception | None) -> None:
        reason = self._reason or PeerDisconnectedError(f"the connection closed{f': {exc}' if exc else ''}")
        self._writable = False
        if not self.closed.done():
            self.closed.set_result(None)
        self.handler.on_closed(reason)

    # Internals

    def _guarded(self, step: Callable[[], None]) -> None:
        try:
            step()
        except PeerError as error:
            if isinstance(error, FrameError):
                log.warning("closing connection after a protocol violation: %s", error)
            self.fail(error)

    def _received(self, count: int) -> None:
        for event in self._reader.received(count):
            if self.closing:
                return
            self._dispatch(event)

    def _dispatch(self, event: Event) -> None:
        if isinstance(event, MessageReceived):
            self.handler.on_message(self, event)
        elif event.kind == Kind.PING:
            self._write_control(Kind.PONG)
        elif event.kind == Kind.RESET:
            self.handler.on_reset(event.stream)

    def _write_control(self, kind: Kind, stream: int = 0) -> None:
        if not self.closing:
            assert self._transport is not None
            self._transport.write(encode_control(kind, stream))

    def _pump(self) -> None:
        """Write until the transport pauses or the budget is spent, then continue in the next loop iteration."""
        written = 0
        while self._writable and self._send_queue and not self.closing and written < WRITE_BUDGET:
            assert self._transport is not None
            batch: list[bytes | memoryview] = []
            size = 0
            while self._send_queue and size < WRITE_SIZE:
                buffers = self._send_queue.take()
                batch += buffers
                size += sum(map(len, buffers))
            # Batching saves system calls.
            self._transport.writelines(batch)
            written += size
        if written >= WRITE_BUDGET and not self._pump_due:
            self._pump_due = True
            self._loop.call_soon(self._pump_again)

    def _pump_again(self) -> None:
        self._pump_due = False
        self._pump()
