"""Multiplexed requests, responses and one-way messages over a link to an authenticated peer."""

import asyncio
import itertools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from hydra_node.errors import HydraError
from hydra_node.p2p.errors import (
    FrameTooLargeError,
    MalformedFrameError,
    PeerBusyError,
    PeerDisconnectedError,
    PeerError,
    RemoteError,
    RequestTimeoutError,
    TooManyStreamsError,
    UnexpectedFrameError,
    UnknownProtocolError,
    public_name,
)
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.frames import Head, Limits, Message, MessageReceived, MessageType, encode_head
from hydra_node.p2p.transport.link import Link
from hydra_node.p2p.transport.send_queue import Outgoing

log = logging.getLogger(__name__)

Handler = Callable[[PeerId, Message], Awaitable[Message | None]]
Spawn = Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]

MAX_ERROR_TEXT = 1024


@dataclass(frozen=True, slots=True)
class ConnectionOptions:
    """Per-connection limits on inbound messages and on the concurrent handlers of each protocol."""

    limits: Limits = field(default_factory=Limits)
    max_handlers: int = 256


class Failure(msgspec.Struct, frozen=True, array_like=True):
    """An error response: the exception's class name and message."""

    name: str
    text: str


_failure_decoder = msgspec.msgpack.Decoder(Failure)


class Connection:
    """The single connection to a peer, inbound or outbound. `incarnation` changes when the peer restarts."""

    def __init__(
        self,
        link: Link,
        *,
        peer_id: PeerId,
        incarnation: bytes,
        outbound: bool,
        handlers: Mapping[str, Handler],
        spawn: Spawn,
        on_closed: Callable[["Connection", PeerError], None],
        options: ConnectionOptions,
    ) -> None:
        self.link = link
        self.peer_id = peer_id
        self.incarnation = incarnation
        self.outbound = outbound
        self._handlers = handlers
        self._spawn = spawn
        self._on_closed = on_closed
        self._options = options
        self._streams = itertools.count(1)
        self._pending: dict[int, asyncio.Future[Message]] = {}
        self._sending: set[asyncio.Future[None]] = set()
        self._handling: dict[int, asyncio.Task[None]] = {}
        self._active = Counter[str]()  # handlers, by protocol
        self._held = 0  # bytes of their requests

    @property
    def buffered(self) -> int:
        """The bytes of incomplete, unhandled and unsent messages."""
        return self._held + self.link.buffered

    async def request(self, protocol: str, message: Message, timeout: float) -> Message:
        """Send a request and wait up to `timeout` seconds for the response. Do not modify the payload meanwhile.

        Raises RequestTimeoutError, PeerDisconnectedError, RemoteError or FrameTooLargeError.
        """
        stream = next(self._streams)
        response: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        outgoing = self._outgoing(stream, MessageType.REQUEST, protocol, message)
        self._pending[stream] = response
        try:
            self.link.send(outgoing)
            async with asyncio.timeout(timeout):
                return await response
        except TimeoutError as error:
            raise RequestTimeoutError(
                f"{public_name(protocol)} request to peer {self.peer_id} timed out",
                expected=f"a response within {timeout:.2g} s",
            ) from error
        finally:
            del self._pending[stream]
            if not response.done() or response.cancelled():
                self.link.abort_message(outgoing)

    async def send(self, protocol: str, message: Message, timeout: float) -> None:
        """Send a one-way message and return once TLS has buffered it. Do not modify the payload meanwhile.

        Raises RequestTimeoutError, PeerDisconnectedError or FrameTooLargeError.
        """
        sent: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def mark_sent() -> None:
            if not sent.done():
                sent.set_result(None)

        outgoing = self._outgoing(next(self._streams), MessageType.ONE_WAY, protocol, message, sent=mark_sent)
        self._sending.add(sent)
        try:
            self.link.send(outgoing)
            if sent.done():
                return sent.result()
            async with asyncio.timeout(timeout):
                await sent
        except TimeoutError as error:
            raise RequestTimeoutError(
                f"{public_name(protocol)} message to peer {self.peer_id} was not sent in time",
                expected=f"within {timeout:.2g} s",
            ) from error
        finally:
            self._sending.discard(sent)
            if not sent.done() or sent.cancelled():
                self.link.abort_message(outgoing)

    # LinkHandler interface

    def on_ready(self, link: Link) -> None:
        """Do nothing: the link is ready before the connection is created."""

    def on_message(self, link: Link, event: MessageReceived) -> None:
        """Dispatch a response to its waiter, or a request to its handler."""
        match event.head.type:
            case MessageType.RESPONSE:
                self._resolve(event, Message(event.head.body, event.payload))
            case MessageType.FAILURE:
                self._resolve(event, self._remote_error(event.head))
            case MessageType.REQUEST | MessageType.ONE_WAY:
                self._serve(event)

    def on_reset(self, stream: int) -> None:
        """Cancel the handler of the request on `stream`."""
        task = self._handling.get(stream)
        if task is not None:
            task.cancel()

    def on_closed(self, reason: PeerError) -> None:
        """Fail pending calls, cancel running handlers and notify the owner."""
        lost = PeerDisconnectedError(f"the connection with peer {self.peer_id} was lost: {reason.what}")
        for response in self._pending.values():
            if not response.done():
                response.set_exception(lost)
        for sent in self._sending:
            if not sent.done():
                sent.set_exception(lost)
        for task in self._handling.values():
            task.cancel()
        self._on_closed(self, reason)

    # Internals

    def _outgoing(
        self,
        stream: int,
        kind: MessageType,
        protocol: str,
        message: Message,
        *,
        reply_to: int = 0,
        sent: Callable[[], None] = lambda: None,
    ) -> Outgoing:
        if self.link.closing:
            raise PeerDisconnectedError(f"the connection with peer {self.peer_id} is closed")
        payload = memoryview(message.payload).cast("B")
        bound = self._options.limits.payload
        if len(payload) > bound:
            raise FrameTooLargeError(f"payload too large: {len(payload)} bytes", expected=f"at most {bound}")
        head = Head(kind, protocol, reply_to, message.body, len(payload))
        return Outgoing(stream, encode_head(stream, head), payload, sent)

    def _resolve(self, event: MessageReceived, result: Message | RemoteError) -> None:
        future = self._pending.get(event.head.reply_to)
        if future is None or future.done():
            return
        if isinstance(result, Message):
            future.set_result(result)
        else:
            future.set_exception(result)

    def _remote_error(self, head: Head) -> RemoteError:
        try:
            failure = _failure_decoder.decode(head.body)
        except (msgspec.DecodeError, RecursionError) as error:
            raise MalformedFrameError("malformed error response") from error
        return RemoteError(self.peer_id, head.protocol, failure.name[:64], failure.text[:MAX_ERROR_TEXT])

    def _serve(self, event: MessageReceived) -> None:
        if event.stream in self._handling:
            raise UnexpectedFrameError(f"duplicate request on stream {event.stream}")
        # Per protocol, or circuits that a third party has opened could block the other requests of this peer.
        protocol = event.head.protocol if event.head.protocol in self._handlers else ""
        if self._active[protocol] >= self._options.max_handlers:
            if event.head.type == MessageType.ONE_WAY:
                raise TooManyStreamsError("too many concurrent one-way messages")
            self._respond_error(event, PeerBusyError("too many concurrent requests", remedy="retry later"))
            return
        stream, size = event.stream, len(event.head.body) + len(event.payload)

        def finished(_: object) -> None:
            del self._handling[stream]
            self._active[protocol] -= 1
            self._held -= size

        self._handling[stream] = task = self._spawn(self._handle(event))
        self._active[protocol] += 1
        self._held += size
        task.add_done_callback(finished)

    async def _handle(self, event: MessageReceived) -> None:
        protocol = event.head.protocol
        try:
            handler = self._handlers.get(protocol)
            if handler is None:
                raise UnknownProtocolError(f"no handler for {public_name(protocol)!r}")
            response = await handler(self.peer_id, Message(event.head.body, event.payload))
            if event.head.type == MessageType.REQUEST:
                self._respond(event, MessageType.RESPONSE, response or Message())
        except PeerDisconnectedError:
            log.debug("peer %s disconnected during its %s request", self.peer_id, public_name(protocol))
        except HydraError as error:
            self._respond_error(event, error)
        except Exception as error:
            # A bug in a handler must not stop the node.
            log.exception("the handler of %s failed", public_name(protocol))
            self._respond_error(event, error)

    def _respond(self, event: MessageReceived, kind: MessageType, message: Message) -> None:
        self.link.send(self._outgoing(next(self._streams), kind, event.head.protocol, message, reply_to=event.stream))

    def _respond_error(self, event: MessageReceived, error: Exception) -> None:
        if event.head.type != MessageType.REQUEST or self.link.closing:
            return
        failure = Failure(type(error).__name__, str(error)[:MAX_ERROR_TEXT])
        self._respond(event, MessageType.FAILURE, Message(msgspec.msgpack.encode(failure)))
