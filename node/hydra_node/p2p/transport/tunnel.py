"""The ends of a connection that goes through a relay.

Each end has a pair of connected sockets of its own. On one of them runs the same TLS and the same handshake as on any
TCP connection, the dialler as the client and the dialled as the server; the bytes on the other travel through the relay
in numbered pieces. So neither TLS nor what lies above it knows of the relay, and the relay knows none of the keys.
"""

import asyncio
import contextlib
import itertools
import logging
import secrets
import socket
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from hydra_node.p2p.errors import MalformedFrameError, NotRelayedError, PeerBusyError, PeerError, UnexpectedFrameError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.connection import Connection
from hydra_node.p2p.transport.frames import Buffer, Message
from hydra_node.p2p.transport.relay import ONWARD, PIECE_SECONDS, Onward, decode, encode

log = logging.getLogger(__name__)

PIECE = 64 * 1024
WINDOW = 8
"""How many pieces may be under way in one direction."""
MAX_TUNNELS = 256

Send = Callable[["Circuit", int, Buffer], Awaitable[None]]
Circuit = tuple[PeerId, str, bytes]
"""The relay, the peer at the other end, and the circuit's name."""


class _End:
    """One end: puts arriving pieces in their order onto its socket, and sends what comes from there."""

    def __init__(self, send: Send, circuit: Circuit, far: socket.socket) -> None:
        self._forward = send
        self._circuit = circuit
        self._far = far
        self._writer: asyncio.Future[asyncio.StreamWriter] = asyncio.get_running_loop().create_future()
        self._writing = asyncio.Lock()
        self._early: dict[int, Buffer] = {}
        self._next = 1

    async def run(self) -> None:
        """Send until either side ends."""
        reader, writer = await asyncio.open_connection(sock=self._far)
        self._writer.set_result(writer)
        try:
            await self._send_all(reader)
        except* PeerError as errors:
            log.debug("the connection with %s through %s ends: %s", *self._circuit[1::-1], errors.exceptions[0])
        finally:
            writer.close()

    async def arrived(self, number: int, piece: Buffer) -> None:
        """Take a piece; returns when there is room for another. An empty one is the end."""
        if not self._next <= number < self._next + 2 * WINDOW or number in self._early:
            raise UnexpectedFrameError(f"piece {number} of a relayed connection", expected=f"piece {self._next}")
        self._early[number] = piece
        writer = await asyncio.shield(self._writer)
        async with self._writing:
            while (data := self._early.pop(self._next, None)) is not None:
                self._next += 1
                if data:
                    writer.write(data)
                else:
                    writer.close()
            with contextlib.suppress(ConnectionError):
                await writer.drain()

    async def _send_all(self, reader: asyncio.StreamReader) -> None:
        room = asyncio.Semaphore(WINDOW)
        async with asyncio.TaskGroup() as sending:
            for number in itertools.count(1):
                await room.acquire()
                try:
                    piece = await reader.read(PIECE)
                except ConnectionError:
                    piece = b""
                sending.create_task(self._send(number, piece, room))
                if not piece:
                    return

    async def _send(self, number: int, piece: bytes, room: asyncio.Semaphore) -> None:
        await self._forward(self._circuit, number, piece)
        room.release()


class Tunnels:
    """All relayed connections that end here.

    `connection` is the one with a relay, if there is one now; `accept` takes the socket of a connection that another
    peer began.
    """

    def __init__(
        self,
        connection: Callable[[PeerId], Connection | None],
        tasks: TaskOwner,
        accept: Callable[[socket.socket], Coroutine[Any, Any, None]],
    ) -> None:
        self._connection = connection
        self._tasks = tasks
        self._accept = accept
        self._ends: dict[Circuit, _End] = {}
        self._running: dict[Circuit, asyncio.Task[None]] = {}

    async def open(self, relay: PeerId, peer: PeerId) -> socket.socket:
        """A socket whose other end is at `peer`. Raises PeerError when the relay or the peer refuses."""
        circuit = (relay, str(peer), secrets.token_bytes(16))
        near = self._begin(circuit)
        try:
            await self._send(circuit, 0, b"")
        except BaseException:
            near.close()
            raise
        return near

    async def arrived(self, relay: PeerId, message: Message) -> None:
        """Serves `relayed/1`: piece 0 begins a circuit, the others belong to one."""
        onward = decode(message)
        circuit = (relay, onward.peer, onward.circuit)
        end = self._ends.get(circuit)
        if onward.number == 0:
            if end is not None:
                raise MalformedFrameError("a relayed connection that was begun already")
            # its TLS needs the pieces that come after this one is answered
            self._tasks.start(self._accept(self._begin(circuit)))
        elif end is None:
            raise NotRelayedError("this relayed connection has ended")
        else:
            await end.arrived(onward.number, message.payload)

    def disconnected(self, relay: PeerId) -> None:
        """End what went through a relay that is gone."""
        for circuit, task in list(self._running.items()):
            if circuit[0] == relay:
                task.cancel()

    async def _send(self, circuit: Circuit, number: int, piece: Buffer) -> None:
        relay, peer, name = circuit
        connection = self._connection(relay)
        if connection is None:
            raise NotRelayedError(f"the connection with the relay {relay} is lost")
        await connection.request(ONWARD, Message(encode(Onward(peer, name, number)), piece), PIECE_SECONDS)

    def _begin(self, circuit: Circuit) -> socket.socket:
        """Start an end; the socket for its TLS side."""
        if len(self._ends) >= MAX_TUNNELS:
            raise PeerBusyError("too many relayed connections at once", expected=f"at most {MAX_TUNNELS}")
        near, far = socket.socketpair()
        for each in (near, far):
            each.setblocking(False)
        end = self._ends[circuit] = _End(self._send, circuit, far)
        task = self._running[circuit] = self._tasks.start(end.run())
        task.add_done_callback(lambda _: self._ended(circuit))
        return near

    def _ended(self, circuit: Circuit) -> None:
        del self._ends[circuit], self._running[circuit]
