"""Sans-IO framing for the wire protocol above TLS.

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
_GROWTH = 4  # of a payload's buffer

Buffer = bytes | bytearray | memoryview


class Kind(IntEnum):
    HEAD = 1
    DATA = 2
    RESET = 3
    PING = 4
    PONG = 5


class MessageType(IntEnum):
    REQUEST = 0
    RESPONSE = 1
    FAILURE = 2
    ONE_WAY = 3


class Head(msgspec.Struct, frozen=True, array_like=True):
    """A message header. `reply_to` is the stream ID of the corresponding request, or 0."""

    type: MessageType
    protocol: Annotated[str, msgspec.Meta(max_length=128)]
    reply_to: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    body: bytes
    payload_size: Annotated[int, msgspec.Meta(ge=0, le=2**40)]


@dataclass(frozen=True, slots=True)
class Message:
    """A small encoded `body` (under 63 KiB) and a raw `payload`.

    A received payload is a bytearray that the receiver owns and may modify.
    """

    body: bytes = b""
    payload: Buffer = b""


@dataclass(frozen=True, slots=True)
class Limits:
    """Inbound limits of one connection. Sizes are in bytes."""

    header: int = MAX_HEADER
    payload: int = 64 * MiB
    open_streams: int = 64
    open_bytes: int = 256 * MiB


HANDSHAKE_LIMITS = Limits(header=4096, payload=0, open_streams=0, open_bytes=0)
"""Limits that apply until the client has authenticated."""


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A fully reassembled message."""

    stream: int
    head: Head
    payload: bytearray


@dataclass(frozen=True, slots=True)
class Control:
    """A RESET, PING or PONG frame."""

    kind: Kind
    stream: int


Event = MessageReceived | Control

_head_decoder = msgspec.msgpack.Decoder(Head)
_encode = msgspec.msgpack.Encoder().encode


def encode_head(stream: int, head: Head) -> bytes:
    """Encode a HEAD frame. Raises FrameTooLargeError if the body does not fit."""
    content = _encode(head)
    if len(content) > MAX_HEADER:
        raise FrameTooLargeError(
            f"message header too large: {len(content)} bytes",
            expected=f"at most {MAX_HEADER}",
            remedy="move large data to the payload",
        )
    return PREFIX.pack(VERSION, Kind.HEAD, 0, len(content), stream) + content


def data_prefix(stream: int, length: int) -> bytes:
    return PREFIX.pack(VERSION, Kind.DATA, 0, length, stream)


def encode_control(kind: Kind, stream: int = 0) -> bytes:
    return PREFIX.pack(VERSION, kind, 0, 0, stream)


@dataclass(slots=True)
class _Assembly:
    head: Head
    payload: bytearray
    filled: int = 0


class FrameReader:
    """Incremental parser that reassembles messages from received bytes.

    Write incoming bytes to `buffer()`, then call `received(count)`. Payload bytes go directly into the message's own
    buffer. The reader must not be reused after an error.
    """

    _SMALL_READ = 4096

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self._scratch = bytearray(PREFIX.size + MAX_HEADER)
        self._start = 0
        self._end = 0
        self._direct: memoryview | None = None
        self._direct_stream = 0
        self._open: dict[int, _Assembly] = {}
        self._open_bytes = 0

    @property
    def buffered(self) -> int:
        """The bytes allocated for incomplete messages."""
        return sum(len(assembly.payload) for assembly in self._open.values())

    def buffer(self) -> memoryview:
        """Return a non-empty buffer for the next read."""
        if self._direct is not None:
            return self._direct
        if self._start:
            kept = self._end - self._start
            self._scratch[:kept] = self._scratch[self._start : self._end]
            self._start, self._end = 0, kept
        # Keep idle reads small, so that only the start of a large payload is copied twice.
        until = max(self._SMALL_READ, self._end + self._wanted())
        return memoryview(self._scratch)[self._end : min(until, len(self._scratch))]

    def received(self, count: int) -> list[Event]:
        """Consume `count` bytes written to `buffer()` and return the completed events. Raises FrameError."""
        if self._direct is None:
            self._end += count
            return list(self._parse())
        rest = self._direct[count:]
        assembly = self._open[self._direct_stream]
        assembly.filled += count
        if len(rest):
            self._direct = rest
            return []
        self._direct = None
        return list(self._complete(self._direct_stream, assembly))

    def _wanted(self) -> int:
        """Return how many more bytes are needed to parse the partial frame in the scratch buffer."""
        have = self._end - self._start
        if have < PREFIX.size:
            return PREFIX.size - have
        _, kind, _, length, _ = PREFIX.unpack_from(self._scratch, self._start)
        return int(PREFIX.size + length - have) if kind == Kind.HEAD else 0

    def _parse(self) -> Iterator[Event]:
        while self._direct is None and self._end - self._start >= PREFIX.size:
            version, kind, zero, length, stream = PREFIX.unpack_from(self._scratch, self._start)
            self._check_prefix(version, kind, zero, length)
            if kind == Kind.HEAD:
                if self._end - self._start < PREFIX.size + length:
                    return
                yield from self._begin(stream, length)
            elif kind == Kind.DATA:
                yield from self._data(stream, length)
            else:
                self._start += PREFIX.size
                yield self._control(Kind(kind), stream)

    def _check_prefix(self, version: int, kind: int, zero: int, length: int) -> None:
        if version != VERSION:
            raise UnsupportedVersionError(f"unsupported frame version {version}", expected=f"version {VERSION}")
        if zero or kind not in Kind.__members__.values():
            raise MalformedFrameError(f"unknown frame kind {kind}")
        bound = {Kind.HEAD: self.limits.header, Kind.DATA: MAX_DATA}.get(Kind(kind), 0)
        if length > bound:
            raise FrameTooLargeError(f"{Kind(kind).name} frame too large: {length} bytes", expected=f"at most {bound}")

    def _begin(self, stream: int, length: int) -> Iterator[Event]:
        start = self._start + PREFIX.size
        try:
            head = _head_decoder.decode(memoryview(self._scratch)[start : start + length])
        except (msgspec.DecodeError, RecursionError) as error:
            raise MalformedFrameError(f"malformed message header: {error}") from error
        self._start = start + length
        size = head.payload_size
        if size > self.limits.payload:
            raise FrameTooLargeError(f"payload too large: {size} bytes", expected=f"at most {self.limits.payload}")
        if stream in self._open:
            raise UnexpectedFrameError(f"stream {stream} is already open")
        if not size:
            yield MessageReceived(stream, head, bytearray())
            return
        if len(self._open) >= self.limits.open_streams or self._open_bytes + size > self.limits.open_bytes:
            raise TooManyStreamsError("too many open streams or buffered bytes")
        self._open[stream] = _Assembly(head, bytearray())
        self._open_bytes += size

    def _data(self, stream: int, length: int) -> Iterator[Event]:
        assembly = self._open.get(stream)
        if assembly is None:
            raise UnexpectedFrameError(f"data for stream {stream}, which is not open")
        if not 0 < length <= (size := assembly.head.payload_size) - assembly.filled:
            raise UnexpectedFrameError(f"DATA frame of {length} bytes does not fit the remaining payload")
        if assembly.filled + length > len(assembly.payload):
            # A new buffer, because the transport may still hold a view of the old one.
            old, assembly.payload = assembly.payload, bytearray(min(size, _GROWTH * (assembly.filled + length)))
            assembly.payload[: len(old)] = old
        self._start += PREFIX.size
        here = min(length, self._end - self._start)
        assembly.payload[assembly.filled : assembly.filled + here] = memoryview(self._scratch)[
            self._start : self._start + here
        ]
        self._start += here
        assembly.filled += here
        if here < length:
            end = assembly.filled + length - here
            self._direct = memoryview(assembly.payload)[assembly.filled : end]
            self._direct_stream = stream
            return
        yield from self._complete(stream, assembly)

    def _complete(self, stream: int, assembly: _Assembly) -> Iterator[Event]:
        if assembly.filled == assembly.head.payload_size:
            self._close(stream)
            yield MessageReceived(stream, assembly.head, assembly.payload)

    def _control(self, kind: Kind, stream: int) -> Control:
        if kind == Kind.RESET:
            self._close(stream)
        return Control(kind, stream)

    def _close(self, stream: int) -> None:
        assembly = self._open.pop(stream, None)
        if assembly is not None:
            self._open_bytes -= assembly.head.payload_size
