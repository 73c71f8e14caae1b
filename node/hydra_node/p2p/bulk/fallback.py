"""Payloads for peers whose payload port cannot be reached: in pieces, on the connection that carries everything else.

The pieces make up the same stream of bytes as a payload connection carries (`bulk_wire`). The receiver feeds it to a
socket of its own, at whose other end a thread reads as it does from any other sender. Each piece is answered once it is
taken: a payload holds up other messages for one piece at most, and a reader that takes its time slows the sender.
"""

import asyncio
import itertools
import socket
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from hydra_node.p2p.bulk.stream import stream
from hydra_node.p2p.errors import MalformedFrameError, UnexpectedFrameError, UnknownProtocolError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer, Message

PIECE_SECONDS = 60.0
"""A piece is a megabyte at most: whoever takes longer for it than this is no use as a peer."""


class _Place(msgspec.Struct, frozen=True, array_like=True):
    """Which piece of which stream: the first has place 0."""

    stream: int
    piece: int


_place = msgspec.msgpack.Decoder(_Place)


@dataclass(slots=True)
class _Arriving:
    expected: _Place
    writer: asyncio.StreamWriter


class Detour:
    """Both ends of it on one node. `receive(sender, connection)` has a thread read what comes from a new sender."""

    def __init__(self, node: PeerNode, protocol: str, receive: Callable[[PeerId, socket.socket], None]) -> None:
        self._node = node
        self._protocol = protocol
        self._receive = receive
        self._turns: dict[PeerId, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._streams = itertools.count()
        self._next: dict[PeerId, _Place] = {}
        self._arriving: dict[PeerId, _Arriving] = {}
        self._closed = False
        self._undo = node.handle(protocol, self._take)

    async def send(self, peer: PeerId, header: bytes, *payload: Buffer) -> None:
        """Sends one message after those sent before it; raises what `PeerNode.request` does."""
        async with self._turns[peer]:
            # where a message breaks off, what follows could not be told from its rest: the next one begins a new stream
            place = self._next.pop(peer, None) or _Place(next(self._streams), 0)
            for piece in stream(header, *payload):
                await self._node.request(peer, self._protocol, msgspec.msgpack.encode(place), piece, PIECE_SECONDS)
                place = _Place(place.stream, place.piece + 1)
            self._next[peer] = place

    async def _take(self, peer: PeerId, message: Message) -> Message:
        if self._closed:
            raise UnknownProtocolError("no payloads are taken any more")
        try:
            place = _place.decode(message.body)
        except msgspec.DecodeError as error:
            raise MalformedFrameError(f"a piece of a payload without its place: {error}") from error
        if place.piece == 0:
            await self._begin(peer, place)
        arriving = self._arriving.get(peer)
        if arriving is None or arriving.expected != place:
            raise UnexpectedFrameError(f"piece {place.piece} of a payload that did not begin here, or has ended")
        arriving.expected = _Place(place.stream, place.piece + 1)
        try:
            arriving.writer.write(message.payload)
            await arriving.writer.drain()
        except (OSError, RuntimeError) as error:  # uvloop names a closed transport differently
            self._end(peer)
            raise UnexpectedFrameError(f"the reader gave up before piece {place.piece}: {error}") from error
        return Message()

    async def _begin(self, peer: PeerId, place: _Place) -> None:
        self._end(peer)
        near, far = socket.socketpair()
        _, writer = await asyncio.open_connection(sock=near)
        self._arriving[peer] = _Arriving(place, writer)
        self._receive(peer, far)

    def disconnected(self, peer: PeerId) -> None:
        """Whoever is gone begins anew."""
        self._next.pop(peer, None)
        self._end(peer)

    def close(self) -> None:
        """Ends what is still arriving, and takes nothing more."""
        self._closed = True
        self._undo()
        for peer in list(self._arriving):
            self._end(peer)

    def _end(self, peer: PeerId) -> None:
        arriving = self._arriving.pop(peer, None)
        if arriving is not None:
            arriving.writer.transport.abort()
