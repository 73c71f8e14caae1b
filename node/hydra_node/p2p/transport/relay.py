"""Circuit relay: forwards bytes between two peers that are both connected to this one.

    A -> relay   relay/1     RelayHeader(to B, circuit, number) + bytes
    relay -> B   relayed/1   RelayHeader(from A, circuit, number) + bytes

Each endpoint has a local socket pair. One socket runs the usual TLS session and handshake, and the bytes on the other
cross the relay in numbered chunks, so the relay sees only ciphertext. It keeps no state for a circuit: the only flow
control is that each chunk is acknowledged end to end.
"""

import asyncio
import contextlib
import itertools
import logging
import secrets
import socket
from collections.abc import Awaitable, Callable, Coroutine
from typing import Annotated, Any

import msgspec

from hydra_node.p2p.errors import MalformedFrameError, NotRelayedError, PeerError, UnexpectedFrameError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.connection import Connection
from hydra_node.p2p.transport.frames import Buffer, Message, decode_body
from hydra_node.p2p.transport.upload_scheduler import UploadScheduler

log = logging.getLogger(__name__)

HOP_PROTOCOL = "relay/1"
STOP_PROTOCOL = "relayed/1"
MAX_CHUNK = 256 * 1024
CHUNK_TIMEOUT = 30.0
"""The seconds in which the far end of a relayed connection must acknowledge one chunk of its traffic."""
CHUNK = 64 * 1024
MAX_IN_FLIGHT = 8
"""The most chunks that one end of a relayed connection sends before it waits for the other end to acknowledge one."""
MAX_CIRCUITS = 256
"""The most relayed connections that this node has accepted, and also the most that it has dialed.

A further one replaces the oldest of its kind. The two kinds are counted separately, so that a flood of incoming
connections cannot close those that this node has dialed.
"""
MAX_CIRCUITS_PER_PEER = 4
"""The most relayed connections with one peer through one relay, in each direction. A further one replaces the oldest.

A peer keeps only one, but opens several for a moment when it dials several addresses of the relay at once.
"""
REPORT_SECONDS = 10.0

FindConnection = Callable[[PeerId], Connection | None]
Send = Callable[["Circuit", int, Buffer], Awaitable[None]]
Circuit = tuple[PeerId, str, bytes]
"""Identifies a relayed connection: the relay's peer ID, the peer ID at the far end, and the connection's random ID."""


class RelayHeader(msgspec.Struct, frozen=True, array_like=True):
    """The header of one chunk of a relayed connection (a *circuit*).

    Attributes:
        peer: The destination on the way to the relay, and the source on the way from it.
        circuit: The random ID of the relayed connection.
        number: The chunk's sequence number. Chunk 0 opens the circuit.
    """

    peer: Annotated[str, msgspec.Meta(max_length=64)]
    circuit: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    number: Annotated[int, msgspec.Meta(ge=0, le=2**62)]


def decode(message: Message) -> RelayHeader:
    """Return the header of a chunk of relayed traffic. Raises MalformedFrameError, also if the chunk is too large."""
    if len(message.payload) > MAX_CHUNK:
        raise MalformedFrameError(
            f"relay chunk too large: {len(message.payload)} bytes", expected=f"at most {MAX_CHUNK}"
        )
    return decode_body(RelayHeader, message.body)


class Relay:
    """Forwards encrypted traffic between two peers that cannot connect directly, but are both connected to this node.

    Args:
        connection: Returns the open connection to a peer, if any.
        rate: The limit on all relayed traffic, in bytes per second; 0 disables relaying.
        origin: Returns the name of a peer's queue. Peers with the same name share one turn at the bandwidth.
        charge: Called with the sender of each new relayed connection. It raises to refuse it.

    Attributes:
        uploads: The limit on all that the node uploads, of which relaying is a part.
    """

    def __init__(
        self, connection: FindConnection, rate: float, origin: Callable[[PeerId], str], charge: Callable[[PeerId], None]
    ) -> None:
        self._charge = charge
        self._connection = connection
        self.enabled = rate > 0
        self._scheduler = UploadScheduler(rate or None, origin)
        self.uploads = UploadScheduler()
        self.bytes_relayed = 0

    async def report(self) -> None:
        """Log how much of this node's uplink goes to other peers' traffic, until canceled."""
        while True:
            before = self.bytes_relayed
            try:
                await asyncio.sleep(REPORT_SECONDS)
            finally:
                if self.bytes_relayed > before:
                    log.info("relayed %d bytes between other peers", self.bytes_relayed - before)

    async def serve(self, sender: PeerId, message: Message) -> None:
        """Forward one chunk of relayed traffic to its destination, and wait until that has acknowledged it.

        Raises NotRelayedError, PeerBusyError or MalformedFrameError.
        """
        routing = decode(message)
        if not self.enabled:
            raise NotRelayedError("relaying is disabled on this peer", remedy="choose another relay")
        if routing.number == 0:
            self._charge(sender)
        await self._scheduler.acquire(sender, len(message.payload))
        await self.uploads.acquire(sender, len(message.payload))
        connection = self._connection(PeerId(routing.peer))
        if connection is None or routing.peer == sender:
            raise NotRelayedError(f"peer {routing.peer} is not connected to this relay")
        self.bytes_relayed += len(message.payload)
        header = msgspec.msgpack.encode(RelayHeader(sender, routing.circuit, routing.number))
        # The response is not passed on, because its payload would escape both limits.
        await connection.request(STOP_PROTOCOL, Message(header, message.payload), CHUNK_TIMEOUT)


class _Endpoint:
    """A circuit endpoint that writes inbound chunks to its socket in order and forwards outbound bytes."""

    def __init__(self, send: Send, circuit: Circuit, far: socket.socket) -> None:
        self._forward = send
        self._circuit = circuit
        self._far = far
        self._writer: asyncio.Future[asyncio.StreamWriter] = asyncio.get_running_loop().create_future()
        self._writing = asyncio.Lock()
        self._reorder_buffer: dict[int, Buffer] = {}
        self._next = 1

    async def run(self) -> None:
        """Forward outbound bytes until either side closes."""
        reader, writer = await asyncio.open_connection(sock=self._far)
        self._writer.set_result(writer)
        try:
            await self._send_all(reader)
        except* PeerError as errors:
            relay, peer, _ = self._circuit
            log.debug("connection to %s via relay %s closed: %s", peer, relay, errors.exceptions[0])
        finally:
            writer.close()

    async def on_message(self, number: int, chunk: Buffer) -> None:
        """Accept a chunk and wait for the socket to drain. An empty chunk signals EOF."""
        if not self._next <= number < self._next + 2 * MAX_IN_FLIGHT or number in self._reorder_buffer:
            raise UnexpectedFrameError(f"unexpected relay chunk {number}", expected=f"chunk {self._next}")
        self._reorder_buffer[number] = chunk
        writer = await asyncio.shield(self._writer)
        async with self._writing:
            while (data := self._reorder_buffer.pop(self._next, None)) is not None:
                self._next += 1
                if not data:
                    writer.close()
                elif not writer.is_closing():  # the peer sends on until it learns of a close, and uvloop would raise
                    writer.write(data)
            with contextlib.suppress(ConnectionError):
                await writer.drain()

    async def _send_all(self, reader: asyncio.StreamReader) -> None:
        window = asyncio.Semaphore(MAX_IN_FLIGHT)
        async with asyncio.TaskGroup() as sending:
            for number in itertools.count(1):
                await window.acquire()
                try:
                    chunk = await reader.read(CHUNK)
                except ConnectionError:
                    chunk = b""
                sending.create_task(self._send(number, chunk, window))
                if not chunk:
                    return

    async def _send(self, number: int, chunk: bytes, window: asyncio.Semaphore) -> None:
        await self._forward(self._circuit, number, chunk)
        window.release()


class Circuits:
    """This node's ends of the connections that pass through a relay (*circuits*). Each one appears as a local socket.

    Args:
        connection: Returns the open connection to a relay, if any.
        tasks: Runs the background work.
        accept: Called with the socket and the relay of each circuit that another peer opens.
        charge: Called with the relay before `accept`. It raises to refuse the circuit.
    """

    def __init__(
        self,
        connection: FindConnection,
        tasks: TaskOwner,
        accept: Callable[[socket.socket, PeerId], Coroutine[Any, Any, None]],
        charge: Callable[[PeerId], None],
    ) -> None:
        self._charge = charge
        self._connection = connection
        self._tasks = tasks
        self._accept = accept
        self._endpoints: dict[Circuit, _Endpoint] = {}
        self._running: dict[Circuit, asyncio.Task[None]] = {}
        self._dialed: list[Circuit] = []  # oldest first
        self._accepted: list[Circuit] = []

    async def open(self, relay: PeerId, peer: PeerId) -> socket.socket:
        """Return a socket connected to `peer` via `relay`. Raises PeerError if either refuses."""
        circuit = (relay, str(peer), secrets.token_bytes(16))
        near = self._begin(circuit, self._dialed)
        try:
            await self._send(circuit, 0, b"")
        except BaseException:
            near.close()
            raise
        return near

    async def on_message(self, relay: PeerId, message: Message) -> None:
        """Handle a chunk that `relay` has forwarded to this node.

        Chunk 0 opens a connection, and later ones carry its data.
        """
        routing = decode(message)
        circuit = (relay, routing.peer, routing.circuit)
        end = self._endpoints.get(circuit)
        if routing.number == 0:
            if end is not None:
                raise MalformedFrameError("relay circuit is already open")
            self._charge(relay)
            # Accept in the background: TLS needs chunks that are sent only after this one is acknowledged.
            self._tasks.start(self._accept(self._begin(circuit, self._accepted), relay))
        elif end is None:
            raise NotRelayedError("relay circuit is closed")
        else:
            await end.on_message(routing.number, message.payload)

    def disconnected(self, relay: PeerId) -> None:
        """Close all of this node's connections that pass through `relay`, because that peer has disconnected."""
        for circuit, task in list(self._running.items()):
            if circuit[0] == relay:
                task.cancel()

    async def _send(self, circuit: Circuit, number: int, chunk: Buffer) -> None:
        relay, peer, name = circuit
        connection = self._connection(relay)
        if connection is None:
            raise NotRelayedError(f"lost the connection to relay {relay}")
        header = msgspec.msgpack.encode(RelayHeader(peer, name, number))
        await connection.request(HOP_PROTOCOL, Message(header, chunk), CHUNK_TIMEOUT)

    def _begin(self, circuit: Circuit, pool: list[Circuit]) -> socket.socket:
        """Start an endpoint and return the socket for its TLS side."""
        same_peer = [each for each in pool if each[:2] == circuit[:2]]
        if len(same_peer) >= MAX_CIRCUITS_PER_PEER:  # or one peer could displace the circuits of all others
            pool.remove(same_peer[0])
            self._running[same_peer[0]].cancel()
        elif len(pool) >= MAX_CIRCUITS:
            # A relay hides who is calling. If newcomers were refused, one stranger could keep every place for good.
            self._running[pool.pop(0)].cancel()
        near, far = socket.socketpair()
        for each in (near, far):
            each.setblocking(False)
        end = self._endpoints[circuit] = _Endpoint(self._send, circuit, far)
        task = self._running[circuit] = self._tasks.start(end.run())
        pool.append(circuit)
        task.add_done_callback(lambda _: self._ended(circuit, pool))
        return near

    def _ended(self, circuit: Circuit, pool: list[Circuit]) -> None:
        if circuit in pool:
            pool.remove(circuit)
        del self._endpoints[circuit], self._running[circuit]
