"""Segment encryption: round trips and tamper detection."""

import io
import socket
from typing import cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.p2p.bulk.stream import KEY_SIZE, SEGMENT, DecryptingReader, EncryptingWriter, read_exactly
from hydra_node.p2p.errors import MalformedFrameError, PeerDisconnectedError

KEY = bytes(range(KEY_SIZE))


class Wire:
    """A fake socket that returns at most `max_read` bytes per read."""

    def __init__(self, max_read: int = 2**30) -> None:
        self.segments: list[bytes] = []
        self.max_read = max_read
        self.stream = io.BytesIO()

    def sendall(self, data: memoryview) -> None:
        self.segments.append(bytes(data))

    def recv_into(self, buffer: memoryview, /) -> int:
        return self.stream.readinto(buffer[: self.max_read])

    def reader(self) -> DecryptingReader:
        self.stream = io.BytesIO(b"".join(self.segments))
        return DecryptingReader(self, KEY)


def written(*texts: bytes) -> Wire:
    wire = Wire()
    writer = EncryptingWriter(cast(socket.socket, wire), KEY)
    for text in texts:
        writer.sendall(text)
    return wire


def read(reader: DecryptingReader, size: int) -> bytes:
    place = bytearray(size)
    read_exactly(reader, memoryview(place))
    return bytes(place)


@settings(deadline=None)
@given(
    st.lists(st.integers(0, 3 * SEGMENT), max_size=4),
    st.lists(st.integers(1000, 2 * SEGMENT), min_size=1, max_size=4),
    st.integers(1000, 2 * SEGMENT),
)
def test_round_trip(sizes: list[int], places: list[int], max_read: int) -> None:
    texts = [bytes([number + 1]) * size for number, size in enumerate(sizes)]
    whole = b"".join(texts)
    wire = written(*texts)
    wire.max_read = max_read
    reader, got = wire.reader(), b""
    while len(got) < len(whole):
        got += read(reader, min(places[len(got) % len(places)], len(whole) - len(got)))
    assert got == whole
    with pytest.raises(PeerDisconnectedError):
        read(reader, 1)


@pytest.mark.parametrize("place", [0, 3, 4, 50, -1])
def test_bit_flip_is_detected(place: int) -> None:
    wire = written(b"gradient" * 100)
    changed = bytearray(wire.segments[0])
    changed[place] ^= 1
    wire.segments = [bytes(changed), bytes(SEGMENT)]
    with pytest.raises(MalformedFrameError):
        read(wire.reader(), 800)


@pytest.mark.parametrize("order", [(1,), (0, 0), (0, 2), (1, 0)])
def test_dropped_replayed_or_reordered_segments_are_detected(order: tuple[int, ...]) -> None:
    wire = written(b"aa", b"bb", b"cc")
    wire.segments = [wire.segments[number] for number in order]
    with pytest.raises(MalformedFrameError):
        read(wire.reader(), 4)


def test_truncated_segment_is_detected() -> None:
    wire = written(b"gradient")
    wire.segments = [wire.segments[0][:-1]]
    with pytest.raises(PeerDisconnectedError):
        read(wire.reader(), 8)


def test_wrong_key_cannot_decrypt() -> None:
    wire = written(b"gradient")
    wire.reader()
    with pytest.raises(MalformedFrameError):
        read(DecryptingReader(wire, bytes(KEY_SIZE)), 8)
    assert b"gradient" not in wire.segments[0]
