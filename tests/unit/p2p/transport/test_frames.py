"""Framing: round trips, and bounded memory on arbitrary input."""

import contextlib
from collections.abc import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.p2p.errors import (
    FrameError,
    FrameTooLargeError,
    MalformedFrameError,
    TooManyStreamsError,
    UnexpectedFrameError,
    UnsupportedVersionError,
)
from hydra_node.p2p.transport.frames import (
    MAX_DATA,
    PREFIX,
    VERSION,
    Control,
    Event,
    FrameKind,
    FrameReader,
    InboundLimits,
    MessageHeader,
    MessageReceived,
    MessageType,
    data_prefix,
    encode_control,
    encode_header,
)

SMALL = InboundLimits(header=1024, payload=4096, open_streams=4, open_bytes=8192)


def feed(reader: FrameReader, data: bytes, step: int = 1 << 30) -> list[Event]:
    """Feed bytes to a reader, at most `step` per read."""
    return [event for at in range(0, len(data), step) for event in reader.feed(data[at : at + step])]


def head(size: int = 0, *, body: bytes = b"", protocol: str = "p/1") -> MessageHeader:
    return MessageHeader(MessageType.REQUEST, protocol, 0, body, size)


def wire(messages: Iterable[tuple[int, bytes, bytes]]) -> bytes:
    """Encode (stream, body, payload) messages, one after another."""
    out = b""
    for stream, body, payload in messages:
        out += encode_header(stream, head(len(payload), body=body))
        if payload:
            out += data_prefix(stream, len(payload)) + payload
    return out


@given(
    bodies=st.lists(st.tuples(st.binary(max_size=400), st.binary(max_size=4096)), max_size=6),
    step=st.integers(1, 5000),
)
def test_round_trip_with_any_fragmentation(bodies: list[tuple[bytes, bytes]], step: int) -> None:
    messages = [(stream, body, payload) for stream, (body, payload) in enumerate(bodies)]
    events = feed(FrameReader(SMALL), wire(messages), step)
    got = [(e.stream, e.header.body, bytes(e.payload)) for e in events if isinstance(e, MessageReceived)]
    assert got == messages


@given(st.binary(max_size=3000), st.integers(1, 3000))
@settings(max_examples=300)
def test_random_bytes_parse_or_raise_frame_error(data: bytes, step: int) -> None:
    reader = FrameReader(SMALL)
    try:
        feed(reader, data, step)
    except FrameError:
        return
    assert reader.buffered <= PREFIX.size + SMALL.header + 4096


@given(
    kind=st.sampled_from([*FrameKind, 0, 6, 255]),
    version=st.sampled_from([VERSION, VERSION, VERSION, 0, 2]),
    zero=st.sampled_from([0, 0, 0, 1]),
    length=st.integers(0, 2**32 - 1),
    stream=st.integers(0, 2**64 - 1),
    rest=st.binary(max_size=200),
)
@settings(max_examples=300)
def test_lengths_are_checked_before_allocation(
    kind: int, version: int, zero: int, length: int, stream: int, rest: bytes
) -> None:
    reader = FrameReader(SMALL)
    try:
        feed(reader, PREFIX.pack(version, kind, zero, length, stream) + rest)
    except FrameError:
        return
    assert version == VERSION
    assert length <= SMALL.header


@given(st.data())
def test_truncated_stream_yields_a_prefix_of_its_messages(data: st.DataObject) -> None:
    whole = wire([(1, b"a", bytes(1000)), (2, b"b", b""), (3, b"c", bytes(4000))])
    cut = data.draw(st.integers(0, len(whole)))
    streams = [e.stream for e in feed(FrameReader(SMALL), whole[:cut]) if isinstance(e, MessageReceived)]
    assert streams == [1, 2, 3][: len(streams)]


@given(st.data())
@settings(max_examples=300)
def test_a_flipped_byte_never_crashes(data: st.DataObject) -> None:
    whole = bytearray(wire([(1, b"a" * 50, bytes(1000)), (2, b"b", b"")]))
    whole[data.draw(st.integers(0, len(whole) - 1))] ^= data.draw(st.integers(1, 255))
    with contextlib.suppress(FrameError):
        feed(FrameReader(SMALL), bytes(whole))


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (PREFIX.pack(2, FrameKind.PING, 0, 0, 0), UnsupportedVersionError),
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", UnsupportedVersionError),
        (PREFIX.pack(VERSION, 9, 0, 0, 0), MalformedFrameError),
        (PREFIX.pack(VERSION, FrameKind.PING, 0, 1, 0), FrameTooLargeError),
        (PREFIX.pack(VERSION, FrameKind.HEAD, 0, SMALL.header + 1, 0), FrameTooLargeError),
        (PREFIX.pack(VERSION, FrameKind.HEAD, 0, 3, 0) + b"\xc1\xc1\xc1", MalformedFrameError),
        (PREFIX.pack(VERSION, FrameKind.HEAD, 0, 1000, 0) + b"\x91" * 1000, MalformedFrameError),
        (encode_header(1, head(SMALL.payload + 1)), FrameTooLargeError),
        (encode_header(1, head(5)) + encode_header(1, head(5)), UnexpectedFrameError),
        (encode_header(1, head(5)) + data_prefix(1, 6) + b"123456", UnexpectedFrameError),
        (encode_header(1, head(5)) + data_prefix(1, 0), UnexpectedFrameError),
        (data_prefix(1, 5), UnexpectedFrameError),
        (encode_header(1, head(5)) + data_prefix(1, MAX_DATA + 1), FrameTooLargeError),
        (b"".join(encode_header(s, head(4096)) for s in range(3)), TooManyStreamsError),
        (b"".join(encode_header(s, head(1)) for s in range(5)), TooManyStreamsError),
    ],
)
def test_each_violation_raises_its_specific_error(data: bytes, error: type[FrameError]) -> None:
    with pytest.raises(error):
        feed(FrameReader(SMALL), data)


def test_reset_frees_partial_message() -> None:
    reader = FrameReader(SMALL)
    for _ in range(20):
        events = feed(
            reader, encode_header(1, head(4096)) + data_prefix(1, 10) + bytes(10) + encode_control(FrameKind.RESET, 1)
        )
        assert events == [Control(FrameKind.RESET, 1)]


def test_oversized_body_is_rejected_before_sending() -> None:
    with pytest.raises(FrameTooLargeError, match="payload"):
        encode_header(1, head(body=bytes(64 * 1024)))


def test_memory_follows_the_bytes_that_have_arrived() -> None:
    reader = FrameReader(InboundLimits())
    feed(reader, b"".join(encode_header(stream, head(InboundLimits().payload)) for stream in range(4)))
    feed(reader, data_prefix(1, 100) + bytes(100))
    assert reader.buffered <= 1000
