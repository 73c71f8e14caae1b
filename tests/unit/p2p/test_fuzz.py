"""Fuzzing: corrupt, truncated, oversized and replayed frames and datagrams raise typed errors and leak no memory.

HYDRA_FUZZ=1000000 runs a million cases; the default is a few thousand.
"""

import asyncio
import os
import random
from collections.abc import Iterator

import msgspec
import psutil
import pytest

from hydra_node.p2p.dht import messages, rpc
from hydra_node.p2p.dht.messages import Contact, FindRequest, Ping, Response, Retry, StoreRequest, node_id_of, sign
from hydra_node.p2p.dht.records import RecordStore, make_record
from hydra_node.p2p.errors import FrameError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport.frames import (
    FrameKind,
    FrameReader,
    InboundLimits,
    MessageHeader,
    MessageType,
    data_prefix,
    encode_control,
    encode_header,
)
from tests.support.seeds import SEED

COUNT = int(os.environ.get("HYDRA_FUZZ", "10000")) // 2
GROWTH = 64 * 1024 * 1024
LIMITS = InboundLimits(header=4096, payload=100_000, open_streams=8, open_bytes=300_000)

pytestmark = pytest.mark.timeout(7200)


def damaged(draw: random.Random, data: bytes) -> bytes:
    """Return the bytes, randomly mutated or unchanged."""
    at = draw.randrange(len(data))
    match draw.randrange(7):
        case 0:
            return data[:at]
        case 1:
            return data[:at] + bytes([data[at] ^ 1 << draw.randrange(8)]) + data[at + 1 :]
        case 2:
            return data[:at] + draw.randbytes(draw.randrange(1, 40)) + data[at:]
        case 3:
            return data[:at] + b"\xff" * draw.choice([4, 8]) + data[at + 4 :]
        case 4:
            return data + data
        case 5:
            return draw.randbytes(draw.randrange(1, 200))
        case _:
            return data


def frames(draw: random.Random) -> Iterator[bytes]:
    """Generate valid frames on only a few streams, so that stream IDs collide."""
    while True:
        stream = draw.randrange(4)
        size = draw.choice([0, 10, 5000, 99_999, 100_001, 2**40])
        yield encode_header(stream, MessageHeader(MessageType(draw.randrange(4)), "echo/1", 0, draw.randbytes(9), size))
        length = draw.choice([1, 10, 5000])
        yield data_prefix(stream, length) + bytes(length)
        yield encode_control(draw.choice([FrameKind.RESET, FrameKind.PING, FrameKind.PONG]), stream)


def test_no_frame_breaks_the_reader() -> None:
    draw = random.Random(5 * SEED)
    before = psutil.Process().memory_info().rss
    reader, dropped = FrameReader(LIMITS), 0
    for _, frame in zip(range(COUNT), frames(draw), strict=False):
        data = damaged(draw, frame) if draw.random() < 0.5 else frame
        try:
            list(reader.feed(data))
        except FrameError as error:
            # A real node would close the connection and log this message.
            assert error.what
            reader, dropped = FrameReader(LIMITS), dropped + 1
        assert reader.buffered <= LIMITS.open_bytes
    assert COUNT // 20 < dropped < COUNT
    assert psutil.Process().memory_info().rss - before < GROWTH


class NullTransport(asyncio.DatagramTransport):
    """A transport that counts and discards its output."""

    sent = 0

    def sendto(self, data: object, addr: object = None) -> None:
        self.sent += 1

    def is_closing(self) -> bool:
        return False


async def test_no_datagram_breaks_a_node() -> None:
    draw = random.Random(6 * SEED)
    now = 1_700_000_000.0
    storage = RecordStore()
    protocol = rpc.DhtProtocol(Identity.generate(), storage, lambda: now)
    protocol.connection_made(wire := NullTransport())
    other = Identity.generate()
    sender, tag = node_id_of(other.peer_id), bytes(8)
    record = make_record(other, "k", b"v" * 100, sequence=1, expires=int(now) + 60)
    samples = [
        messages.encode(each)
        for each in (
            Ping(tag, sender, prove=False),
            StoreRequest(tag, sender, msgspec.msgpack.encode(record), nodes=True),
            StoreRequest(tag, sender, msgspec.msgpack.encode(record), prove=False),
            FindRequest(tag, sender, sender, True, prove=False),
            Retry(tag, tag),
            Response(tag, sender, nodes=[Contact(sender, "192.0.2.1", 1)] * 16),
            sign(other, Response(tag, sender)),
            bytes(9000),
        )
    ]
    before = psutil.Process().memory_info().rss
    for number in range(COUNT):
        data = draw.choice(samples)
        source = (f"8.{draw.randrange(256)}.{draw.randrange(256)}.1", draw.randrange(1, 65536))
        protocol.datagram_received(damaged(draw, data), source)
        if number % 500 == 0:
            await asyncio.sleep(0)
    assert 0 < wire.sent <= 5 * COUNT
    assert len(protocol._pending) <= rpc.MAX_PENDING + 1
    assert protocol.table.contacts() == [], "a node was added without responding"
    assert [found.value for found in storage.get(record.location, now)] in ([record.value], [])
    assert len(storage) <= 1, "a corrupt record was stored"
    assert psutil.Process().memory_info().rss - before < GROWTH
