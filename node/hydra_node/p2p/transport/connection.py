"""Concurrent requests, responses and one-way messages on the one connection between two peers."""

import asyncio
import contextlib
import itertools
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

import msgspec

from hydra_node.errors import HydraError
from hydra_node.p2p.errors import (
    FrameError,
    FrameTooLargeError,
    PeerBusyError,
    PeerDisconnectedError,
    RemoteError,
    RequestTimeoutError,
    TooManyStreamsError,
    UnexpectedFrameError,
    UnknownProtocolError,
    redact_protocol,
)
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport import frames
from hydra_node.p2p.transport.frames import CHUNK, FrameKind, Message, MessageHeader, MessageReceived, MessageType
from hydra_node.p2p.transport.handshake import TlsStream
from hydra_node.p2p.transport.tcp import HANDSHAKE_SECONDS
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)

Handler = Callable[[PeerId, Message], Awaitable[Message | None]]

LIMITS = frames.InboundLimits()
MAX_HANDLERS = 256
"""The most messages of one protocol from one peer that this node handles at once. Further ones are refused."""
MAX_LARGE = 3
"""The most payloads of several frames that one connection sends at once, with their frames interleaved.

Further ones wait. Sending more at once would delay all of them, and use more of the receiver's memory.
"""
MAX_ERROR_TEXT = 1024
_READ_BYTES = 128 * 1024
"""What is parsed in one turn of the event loop. The smallest frames take about 0.3 s for each megabyte."""
_FRAMES_PER_TURN = 64


class Connection:
    """The TLS connection to one authenticated peer, which carries many requests at once in both directions.

    `receive` must be running for anything to arrive.

    Attributes:
        host: The peer's IP address, or "" if the connection is relayed.
        nonce: The handshake's nonce. Only the two peers know it, and it names the connection when it leaves a relay.
        dialed: If this node dialed, the random bytes that identify the peer's running process. Otherwise None.
        release: The version of Hydra that the peer claims to run.
        last_received: The `time.monotonic()` at which the latest byte arrived.
    """

    def __init__(
        self,
        tls: TlsStream,
        peer_id: PeerId,
        nonce: bytes,
        dialed: bytes | None,
        *,
        handlers: Mapping[str, Handler],
        tasks: TaskOwner,
    ) -> None:
        self.peer_id = peer_id
        self.host = tls.host
        self.nonce = nonce
        self.dialed = dialed
        self.release = ""
        self.last_received = time.monotonic()
        self.bytes_received = 0
        self._tls = tls
        self._first_tls = tls
        self._reader = tls.reader
        self._moved = asyncio.Event()
        self._pong = asyncio.Event()
        self._handlers = handlers
        self._tasks = tasks
        self._frames = frames.FrameReader(LIMITS)
        self._streams = itertools.count(1)
        self._write_turn = asyncio.Lock()
        self._large_payloads = asyncio.Semaphore(MAX_LARGE)
        self._responses: dict[int, asyncio.Future[MessageReceived | None]] = {}
        self._handling: dict[int, asyncio.Task[None]] = {}
        self._active = Counter[str]()  # running handlers, by protocol
        self._held = 0  # bytes of the messages that are being handled or sent
        self._abort_reason = ""
        self._has_answered_ping = False  # pings that arrive together share one answer

    @property
    def relay(self) -> PeerId | None:
        """The peer that relays this connection, or None if it is direct."""
        return self._tls.relay

    @property
    def closing(self) -> bool:
        """Whether the connection has been closed or aborted, so that nothing more can be sent."""
        return bool(self._abort_reason) or self._tls.writer.is_closing()

    @property
    def buffered(self) -> int:
        """The bytes that this connection holds for messages that are incomplete, being handled or not yet sent."""
        return self._held + self._frames.buffered + self._tls.writer.transport.get_write_buffer_size()

    async def request(self, protocol: str, message: Message, timeout: float) -> Message:
        """Send a request and wait up to `timeout` seconds for the response. Raises like `PeerNode.request`."""
        async with self._new_stream(protocol, timeout) as stream:
            self._responses[stream] = asyncio.get_running_loop().create_future()
            await self._write_message(stream, MessageType.REQUEST, protocol, message)
            response = await self._responses[stream]
        if response is None:
            raise self._lost()
        if response.header.type is MessageType.FAILURE:
            name, text = frames.decode_body(tuple[str, str], response.header.body)
            raise RemoteError(self.peer_id, protocol, name[:64], text[:MAX_ERROR_TEXT])
        return Message(response.header.body, response.payload)

    async def send(self, protocol: str, message: Message, timeout: float) -> None:
        """Send a one-way message and return once TLS has buffered it. Raises like `PeerNode.send`."""
        async with self._new_stream(protocol, timeout) as stream:
            await self._write_message(stream, MessageType.ONE_WAY, protocol, message)

    def ping(self) -> None:
        """Send a ping without waiting. The peer's answer updates `last_received`, and so shows that it is alive."""
        self._write(frames.encode_control(FrameKind.PING))

    async def round_trip(self, timeout: float) -> float:
        """Ping the peer, and return the round-trip time in seconds. Raises TimeoutError after `timeout` seconds."""
        started = time.perf_counter()
        self._pong.clear()
        self.ping()
        async with asyncio.timeout(timeout):
            await self._pong.wait()
        return time.perf_counter() - started

    def move_to(self, direct: TlsStream) -> None:
        """Continue a relayed connection on a direct stream. The peer must do the same.

        Each side ends the old stream with MOVED, and reads the new one only after the other's MOVED. No frame is lost
        or reordered, so requests in progress, even half-sent ones, do not notice.
        """
        self._write(frames.encode_control(FrameKind.MOVED))
        self._tls = direct
        self.host = direct.host
        self._moved.set()
        log.info("the connection with peer %s has left the relay for %s", self.peer_id, direct.remote)

    def close(self) -> None:
        """Close the connection once its buffered data has been sent."""
        if not self.closing:
            self._tls.writer.close()

    def abort(self, reason: str) -> None:
        """Close the connection at once, and log the `reason`.

        Requests that await the peer's response fail, and the handlers that are serving the peer's requests are
        canceled.
        """
        if self._abort_reason:
            return
        log.debug("connection with %s closed: %s", self.peer_id, reason)
        self._abort_reason = reason
        self._tls.abort()
        self._close_circuit()
        for response in self._responses.values():
            if not response.done():
                response.set_result(None)
        for task in self._handling.values():
            task.cancel()

    # Sending

    @contextlib.asynccontextmanager
    async def _new_stream(self, protocol: str, timeout: float | None) -> AsyncIterator[int]:
        """Yield the ID for a message. If the block times out or is canceled, tell the peer to forget the message."""
        stream = next(self._streams)
        try:
            async with asyncio.timeout(timeout):
                try:
                    yield stream
                except asyncio.CancelledError:
                    self._write(frames.encode_control(FrameKind.RESET, stream))
                    raise
        except TimeoutError as error:
            what = f"{redact_protocol(protocol)} request to peer {self.peer_id} timed out"
            raise RequestTimeoutError(what, expected=f"completion within {timeout:.2g} s") from error
        finally:
            self._responses.pop(stream, None)

    async def _write_message(
        self, stream: int, kind: MessageType, protocol: str, message: Message, reply_to: int = 0
    ) -> None:
        """Write a message chunk by chunk, in turn with the others, so that a small one overtakes a large one."""
        payload = memoryview(message.payload).cast("B")
        if len(payload) > LIMITS.payload:
            raise FrameTooLargeError(f"payload too large: {len(payload)} bytes", expected=f"at most {LIMITS.payload}")
        header = frames.encode_header(stream, MessageHeader(kind, protocol, reply_to, message.body, len(payload)))
        admission = self._large_payloads if len(payload) > CHUNK else contextlib.nullcontext()
        self._held += len(header) + len(payload)
        try:
            async with admission:
                await self._write_chunk(stream, payload[:CHUNK], header)
                for start in range(CHUNK, len(payload), CHUNK):
                    await asyncio.sleep(0)  # on a fast link, writing alone never yields to other tasks
                    await self._write_chunk(stream, payload[start : start + CHUNK])
        finally:
            self._held -= len(header) + len(payload)

    async def _write_chunk(self, stream: int, chunk: memoryview, header: bytes = b"") -> None:
        async with self._write_turn:
            try:
                await self._tls.writer.drain()
            except OSError as error:
                raise self._lost() from error
            if self.closing:
                raise self._lost()
            prefix = frames.data_prefix(stream, len(chunk)) if chunk else b""
            self._write(header + prefix + chunk)

    def _write(self, data: bytes) -> None:
        if not self.closing:
            self._tls.writer.write(data)

    def _lost(self) -> PeerDisconnectedError:
        reason = self._abort_reason or "it closed"
        return PeerDisconnectedError(f"the connection with peer {self.peer_id} was lost: {reason}")

    # Receiving

    async def receive(self) -> None:
        """Read from the connection until it closes: start a handler for each request, and deliver each response.

        If the peer violates the protocol, the connection is aborted.
        """
        try:
            while data := await self._reader.read(_READ_BYTES):
                self.last_received = time.monotonic()
                self.bytes_received += len(data)
                self._has_answered_ping = False
                for count, event in enumerate(self._frames.feed(data), 1):
                    if self._abort_reason:
                        return
                    await self._dispatch(event)
                    must_yield = isinstance(event, MessageReceived) or count % _FRAMES_PER_TURN == 0
                    del event  # or an idle connection would keep its last payload, uncounted
                    if must_yield:
                        await asyncio.sleep(0)  # lets quick handlers finish, or a burst would exceed MAX_HANDLERS
                if len(data) == _READ_BYTES:
                    await asyncio.sleep(0)  # reading does not yield while data is buffered
        except FrameError as error:
            log_refusal(log, "closing connection after a protocol violation: %s", error)
            self.abort(error.what)
        except OSError as error:
            self.abort(repr(error))

    async def _dispatch(self, event: frames.Event) -> None:
        match event:
            case frames.Control(kind=FrameKind.PING):
                if not self._has_answered_ping:
                    self._write(frames.encode_control(FrameKind.PONG))
                self._has_answered_ping = True
            case MessageReceived(header=MessageHeader(type=MessageType.REQUEST | MessageType.ONE_WAY)):
                self._start_handler(event)
            case MessageReceived():
                response = self._responses.get(event.header.reply_to)
                if response is not None and not response.done():
                    response.set_result(event)
            case frames.Control(kind=FrameKind.RESET) if event.stream in self._handling:
                self._handling[event.stream].cancel()
            case frames.Control(kind=FrameKind.PONG):
                self._pong.set()
            case frames.Control(kind=FrameKind.MOVED):
                await self._follow_move()
            case frames.Control(kind=FrameKind.DRAINED):
                self._close_circuit()  # any earlier, and frames that are still at the relay could be lost

    async def _follow_move(self) -> None:
        if self._first_tls.relay is None or self._reader is not self._first_tls.reader:
            raise UnexpectedFrameError("only a relayed connection can move")
        async with asyncio.timeout(HANDSHAKE_SECONDS):
            await self._moved.wait()  # the peer's MOVED can overtake the end of the new stream's handshake
        self._reader = self._tls.reader
        self._write(frames.encode_control(FrameKind.DRAINED))

    def _close_circuit(self) -> None:
        if self._moved.is_set() and not self._first_tls.writer.is_closing():
            self._first_tls.abort()

    def _start_handler(self, request: MessageReceived) -> None:
        if request.stream in self._handling:
            raise UnexpectedFrameError(f"duplicate request on stream {request.stream}")
        # Per protocol, or circuits that a third party has opened could block the other requests of this peer.
        protocol = request.header.protocol if request.header.protocol in self._handlers else ""
        if self._active[protocol] >= MAX_HANDLERS:
            if request.header.type is MessageType.ONE_WAY:
                raise TooManyStreamsError("too many concurrent one-way messages")
            self._refuse(request, PeerBusyError("too many concurrent requests", remedy="retry later"))
            return
        size = len(request.header.body) + len(request.payload)

        def finished(_: object) -> None:
            del self._handling[request.stream]
            self._active[protocol] -= 1
            self._held -= size

        self._active[protocol] += 1
        self._held += size
        self._handling[request.stream] = self._tasks.start(self._handle(request))
        self._handling[request.stream].add_done_callback(finished)

    async def _handle(self, request: MessageReceived) -> None:
        protocol = request.header.protocol
        try:
            if protocol not in self._handlers:
                raise UnknownProtocolError(f"no handler for {redact_protocol(protocol)!r}")
            response = await self._handlers[protocol](self.peer_id, Message(request.header.body, request.payload))
            if request.header.type is MessageType.REQUEST:
                async with self._new_stream(protocol, None) as stream:
                    await self._write_message(stream, MessageType.RESPONSE, "", response or Message(), request.stream)
        except HydraError as error:
            self._refuse(request, error)
        except Exception as error:  # a bug in a handler must not stop the node
            log.exception("the handler of %s failed", redact_protocol(protocol))
            self._refuse(request, error)

    def _refuse(self, request: MessageReceived, error: Exception) -> None:
        if request.header.type is MessageType.REQUEST:
            body = msgspec.msgpack.encode((type(error).__name__, str(error)[:MAX_ERROR_TEXT]))
            self._write(
                frames.encode_header(
                    next(self._streams), MessageHeader(MessageType.FAILURE, "", request.stream, body, 0)
                )
            )
