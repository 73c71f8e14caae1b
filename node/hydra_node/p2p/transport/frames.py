"""The wire format of an authenticated connection.

A frame is a 16-byte prefix (version, kind, zero, length, stream; big-endian) and `length` bytes. A message is a HEAD
frame (msgpack) followed by its payload, if any, in DATA frames on the same stream, so large payloads can interleave.
RESET aborts a message. Every length is checked against its limit, and memory is allocated only as data arrives.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated

import msgspec

from hydra_node.p2p.errors import (
    FrameTooLargeError,
    MalformedFrameError,
    TooManyStreamsError,
    UnexpectedFrameError,
    UnsupportedVersionError,
)

VERSION = 1
PREFIX = struct.Struct(">BBHIQ")
MAX_HEADER = 64 * 1024
CHUNK = 256 * 1024
MAX_DATA = 1024 * 1024
MiB = 1024 * 1024

Buffer = bytes | bytearray | memoryview


class FrameKind(IntEnum):
    """The type of a frame on a peer connection: a message's header or data, or a control signal such as a ping."""

    HEAD = 1
    DATA = 2
    RESET = 3
    PING = 4
    PONG = 5
    MOVED = 6  # the last frame on a relayed stream; see `Connection.move_to`
    DRAINED = 7  # the sender has read the relayed stream to its end


class MessageType(IntEnum):
    """The role of a message between peers: a request, its response, an error in place of that, or a one-way message."""

    REQUEST = 0
    RESPONSE = 1
    FAILURE = 2
    ONE_WAY = 3


class MessageHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first frame of a message between peers.

    Attributes:
        type: Whether the message is a request, a response, an error or one-way.
        protocol: Selects the receiver's handler. It is empty in a response.
        reply_to: The stream ID of the request that this message answers, or 0.
        body: The message's small encoded part.
        payload_size: The bytes of raw payload that follow in further frames.
    """

    type: MessageType
    protocol: Annotated[str, msgspec.Meta(max_length=128)]
    reply_to: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    body: bytes
    payload_size: Annotated[int, msgspec.Meta(ge=0, le=2**40)]


@dataclass(frozen=True, slots=True)
class Message:
    """The content of a request or response between peers: a small encoded `body` (under 63 KiB) and a raw `payload`.

    A received payload is a bytearray that the receiver owns and may modify.
    """

    body: bytes = b""
    payload: Buffer = b""


@dataclass(frozen=True, slots=True)
class InboundLimits:
    """Limits on what a peer may send on one connection, which bound the receiver's memory.

    Attributes:
        header: The most bytes in a message's header, including its body.
        payload: The most bytes in a message's payload.
        open_streams: The most messages that may be incomplete at once.
        open_bytes: The most payload bytes that those messages may announce together.
    """

    header: int = MAX_HEADER
    payload: int = 64 * MiB
    open_streams: int = 64
    open_bytes: int = 256 * MiB


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A message that `FrameReader` has reassembled from its frames. `stream` is the ID that the sender gave it."""

    stream: int
    header: MessageHeader
    payload: bytearray


@dataclass(frozen=True, slots=True)
class Control:
    """A received frame that has no content, such as a ping, or the reset of the message with the ID `stream`."""

    kind: FrameKind
    stream: int


Event = MessageReceived | Control


def decode_body[T](kind: type[T], data: Buffer) -> T:
    """Decode and validate msgpack that a peer has sent. Raises MalformedFrameError."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedFrameError(f"malformed {kind.__name__}: {error}") from error


def encode_header(stream: int, header: MessageHeader) -> bytes:
    """Encode the frame that begins the message with the ID `stream`.

    Raises FrameTooLargeError if its body is too large.
    """
    content = msgspec.msgpack.encode(header)
    if len(content) > MAX_HEADER:
        raise FrameTooLargeError(
            f"message header too large: {len(content)} bytes",
            expected=f"at most {MAX_HEADER}",
            remedy="move large data to the payload",
        )
    return PREFIX.pack(VERSION, FrameKind.HEAD, 0, len(content), stream) + content


def data_prefix(stream: int, length: int) -> bytes:
    """Return the 16 bytes that precede `length` bytes of payload of the message with the ID `stream`."""
    return PREFIX.pack(VERSION, FrameKind.DATA, 0, length, stream)


def encode_control(kind: FrameKind, stream: int = 0) -> bytes:
    """Encode a frame that has no content, such as a ping, or the reset of the message with the ID `stream`."""
    return PREFIX.pack(VERSION, kind, 0, 0, stream)


class FrameReader:
    """Reassembles messages from received bytes, without doing I/O. It must not be reused after an error."""

    def __init__(self, limits: InboundLimits) -> None:
        self._limits = limits
        bounds = {FrameKind.HEAD: limits.header, FrameKind.DATA: MAX_DATA}
        self._kinds = {kind.value: (kind, bounds.get(kind, 0)) for kind in FrameKind}
        self._unparsed = bytearray()
        self._open: dict[int, MessageReceived] = {}

    @property
    def buffered(self) -> int:
        """The bytes held for incomplete messages."""
        return len(self._unparsed) + sum(len(each.header.body) + len(each.payload) for each in self._open.values())

    def feed(self, data: bytes) -> Iterator[Event]:
        """Parse bytes from the connection, and yield the messages and control frames that they complete.

        Raises FrameError.
        """
        self._unparsed += data
        while len(self._unparsed) >= PREFIX.size:
            kind, length, stream = self._read_prefix()
            end = PREFIX.size + length
            if len(self._unparsed) < end:
                return
            content = self._unparsed[PREFIX.size : end]
            del self._unparsed[:end]
            if kind is FrameKind.HEAD:
                self._begin(stream, decode_body(MessageHeader, content))
            elif kind is FrameKind.DATA:
                self._open[stream].payload.extend(content)
            else:
                self._open.pop(stream, None)
                yield Control(kind, stream)
            if stream in self._open and not self._remaining(stream):
                yield self._open.pop(stream)

    def _read_prefix(self) -> tuple[FrameKind, int, int]:
        """Check the next frame before its content arrives, and return its kind, length and stream."""
        version, code, zero, length, stream = PREFIX.unpack_from(self._unparsed)
        if version != VERSION:
            raise UnsupportedVersionError(f"unsupported frame version {version}", expected=f"version {VERSION}")
        if zero or code not in self._kinds:
            raise MalformedFrameError(f"unknown frame kind {code}")
        kind, bound = self._kinds[code]
        if length > bound:
            raise FrameTooLargeError(f"{kind.name} frame too large: {length} bytes", expected=f"at most {bound}")
        if kind is FrameKind.DATA and not 0 < length <= self._remaining(stream):
            raise UnexpectedFrameError(f"stream {stream} does not expect {length} more bytes")
        return kind, length, stream

    def _begin(self, stream: int, header: MessageHeader) -> None:
        size = header.payload_size
        if size > self._limits.payload:
            raise FrameTooLargeError(f"payload too large: {size} bytes", expected=f"at most {self._limits.payload}")
        if stream in self._open:
            raise UnexpectedFrameError(f"stream {stream} is already open")
        announced = size + sum(message.header.payload_size for message in self._open.values())
        if len(self._open) >= self._limits.open_streams or announced > self._limits.open_bytes:
            raise TooManyStreamsError("too many open streams or buffered bytes")
        self._open[stream] = MessageReceived(stream, header, bytearray())

    def _remaining(self, stream: int) -> int:
        message = self._open.get(stream)
        return 0 if message is None else message.header.payload_size - len(message.payload)
