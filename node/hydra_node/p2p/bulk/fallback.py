"""Bulk transfer over the control connection, for peers whose bulk port is unreachable.

The chunks form the same byte stream as a bulk connection (see `stream`). The receiver feeds them into a socket pair,
which a thread reads like any other bulk connection. Each chunk is acknowledged, so a payload delays other messages by
at most one chunk, and a slow reader applies backpressure. The chunk size follows the link's speed.
"""

import asyncio
import itertools
import socket
import time
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from hydra_node.p2p.bulk.stream import stream
from hydra_node.p2p.errors import UnexpectedFrameError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer, Message, decode_body
from hydra_node.p2p.transport.upload_scheduler import BULK, UploadScheduler

CHUNK_TIMEOUT = 60.0
"""Seconds allowed per chunk of at most 1 MiB. A slower peer is unusable."""
CHUNK_SECONDS = 1.5
"""The targeted time per chunk: long against a round trip, and short against the failure detector's timeout."""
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
    """Sender and receiver of fallback streams. `receive(sender, socket)` starts a reader thread for a new stream."""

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
        """Discard the peer's streams in both directions."""
        self._next.pop(peer, None)
        self._chunk_sizes.pop(peer, None)
        self._end(peer)

    def close(self) -> None:
        """Abort inbound streams and reject new ones."""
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
