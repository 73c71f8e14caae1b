"""Connection manager: listening, dialing and keepalive, with one connection per pair of peers.

On a simultaneous dial, the connection dialed by the smaller peer ID wins. Each side decides locally: the smaller peer
rejects the inbound connection while its own dial is pending or established, and the larger peer accepts.
"""

import asyncio
import contextlib
import ipaddress
import logging
import secrets
import socket
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterable

from hydra_node.p2p.address import PeerAddress, is_unicast_ip
from hydra_node.p2p.backoff import Backoff
from hydra_node.p2p.errors import (
    HandshakeFailedError,
    NotAdmittedError,
    PeerError,
    PeerUnreachableError,
    reason,
)
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport import handshake, tcp
from hydra_node.p2p.transport.connection import Connection, Handler
from hydra_node.p2p.transport.handshake import (
    DuplicateConnectionError,
    TlsStream,
    fingerprint,
    make_certificate,
    server_context,
)
from hydra_node.p2p.transport.peerstore import PeerStore
from hydra_node.p2p.transport.rate_limit import subnet_of, subnet_to_evict
from hydra_node.p2p.transport.relay import Tunnels

log = logging.getLogger(__name__)

MAX_DIAL_BACKS = 32
"""Concurrent dials that relays have asked for. Further peers stay on their circuits."""
MAX_PEERS = 1024
MAX_BUFFERED = 2 << 30
"""Bytes that all connections together may buffer."""
CONNECT_SECONDS = 3.0
KEEPALIVE_SECONDS = 2.5
IDLE_SECONDS = 10.0
"""Silence after which a peer counts as gone."""
SHUTDOWN_SECONDS = 1.0


def _is_global(host: str) -> bool:
    """Return whether a host is on the public internet. Names count as such."""
    return not is_unicast_ip(host) or ipaddress.ip_address(host).is_global


class Transport:
    """All connections of one node.

    Args:
        identity: The key that this node authenticates with.
        peerstore: Learns the addresses that peers advertise, and those that worked.

    Attributes:
        handlers: The handler of each protocol.
        addresses: The addresses that this node advertises.
        dialable: Whether peers can reach this node without a relay.
    """

    def __init__(self, identity: Identity, peerstore: PeerStore) -> None:
        self._identity = identity
        self._peerstore = peerstore
        self._tasks = TaskOwner()
        self._certificate = make_certificate(identity)
        self._server_tls = server_context(identity, self._certificate)
        self._incarnation = secrets.token_bytes(handshake.INCARNATION_SIZE)
        self._receiving: set[asyncio.Task[None]] = set()
        self._connections: dict[PeerId, Connection] = {}
        self._committed: set[PeerId] = set()
        self._arrivals: weakref.WeakValueDictionary[PeerId, asyncio.Event] = weakref.WeakValueDictionary()
        self._dial_backs = asyncio.Semaphore(MAX_DIAL_BACKS)
        self._locks: weakref.WeakValueDictionary[PeerId, asyncio.Lock] = weakref.WeakValueDictionary()
        self._backoff = Backoff()
        self._disconnect_callbacks: list[Callable[[PeerId], None]] = []
        self.addresses: list[PeerAddress] = []
        self.dialable = False
        self.handlers: dict[str, Handler] = {}
        self.listener = tcp.Listener(self._authenticate_client)
        self.tunnels = Tunnels(self.connection, self._tasks, self.listener.admit, self._reverse)

    def connection(self, peer_id: PeerId) -> Connection | None:
        """Return the open connection to a peer, if any."""
        connection = self._connections.get(peer_id)
        return None if connection is None or connection.closing else connection

    def host_of(self, peer_id: PeerId) -> str:
        """Return a peer's IP address, or "" unless it is directly connected."""
        connection = self.connection(peer_id)
        return "" if connection is None else connection.host

    @property
    def peers(self) -> tuple[PeerId, ...]:
        return tuple(self._connections)

    def on_disconnect(self, callback: Callable[[PeerId], None]) -> Callable[[], None]:
        """Register a callback for closed connections and return a function that unregisters it."""
        self._disconnect_callbacks.append(callback)

        def unregister() -> None:
            with contextlib.suppress(ValueError):
                self._disconnect_callbacks.remove(callback)

        return unregister

    async def connect(self, peer_id: PeerId, addresses: Iterable[PeerAddress]) -> Connection:
        """Return the existing connection to a peer, or dial its addresses in order. Raises PeerUnreachableError.

        After a failure the next dial waits with exponential backoff. An inbound connection ends the wait early.
        """
        lock = self._locks.setdefault(peer_id, asyncio.Lock())
        asked_at = asyncio.get_running_loop().time()
        async with lock:
            found = self.connection(peer_id)
            if found is not None:
                return found
            error = self._backoff.error_since(peer_id, asked_at)
            if error is not None:
                raise error
            await self.wait_connected(peer_id, self._backoff.delay(peer_id, asyncio.get_running_loop().time()))
            return self.connection(peer_id) or await self._dial_any(peer_id, addresses)

    async def wait_connected(self, peer_id: PeerId, timeout: float) -> None:
        """Wait until the peer is connected, at most `timeout` seconds."""
        if timeout <= 0 or self.connection(peer_id) is not None:
            return
        arrival = self._arrivals.setdefault(peer_id, asyncio.Event())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await arrival.wait()

    async def keep_alive(self) -> None:
        """Ping idle peers, and drop those that stay silent or hoard memory, until canceled."""
        while True:
            due = time.monotonic() + KEEPALIVE_SECONDS
            await asyncio.sleep(KEEPALIVE_SECONDS)
            self._limit_memory()
            if time.monotonic() - due > KEEPALIVE_SECONDS:
                # This process was suspended or starved, so data from live peers may still be unread.
                continue
            for connection in self._connections.values():
                idle = time.monotonic() - connection.last_received
                if idle > IDLE_SECONDS:
                    connection.abort(f"no data from the peer for {idle:.1f} s")
                elif idle > KEEPALIVE_SECONDS:
                    connection.ping()

    def _limit_memory(self) -> None:
        """Drop the largest consumers of the subnet that buffers most, since peer IDs are free to create."""
        held = {each: each.buffered for each in self._connections.values() if not each.closing}
        totals = Counter[str]()
        for connection, size in held.items():
            totals[subnet_of(connection.host)] += size
        while totals.total() > MAX_BUFFERED:
            largest = max(held, key=lambda each: (totals[subnet_of(each.host)], held[each]))
            totals[subnet_of(largest.host)] -= held.pop(largest)
            largest.abort("too much of its data is buffered")

    async def close(self) -> None:
        """Close all connections gracefully, then abort the rest. Disconnect callbacks are not called."""
        self._disconnect_callbacks.clear()
        try:
            await self.listener.close()
            for connection in self._connections.values():
                connection.close()
            if self._receiving:
                await asyncio.wait(self._receiving, timeout=SHUTDOWN_SECONDS)
        finally:
            await self._tasks.close()

    # Inbound connections

    async def _authenticate_client(self, sock: socket.socket) -> None:
        """Run the server's side of the handshake, and keep the connection if the client may connect."""
        tls = await TlsStream.accept(sock, self._server_tls)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(tls.abort)
            nonce = secrets.token_bytes(handshake.NONCE_SIZE)
            handshake.write(tls, handshake.Challenge(nonce, self._incarnation))
            proof = await handshake.read(tls, handshake.Proof)
            try:
                peer_id, addresses = handshake.check(proof, fingerprint(self._certificate), nonce)
                self._check_inbound(peer_id, proof.incarnation)
                if peer_id not in self._connections and len(self._connections) >= MAX_PEERS:
                    self._evict_for(tls.host)
            except HandshakeFailedError as error:
                handshake.write(tls, handshake.refusal_of(error))
                tls.writer.close()
                await tls.writer.wait_closed()
                raise
            handshake.write(tls, handshake.HandshakeResult())
            on_failure.pop_all()
        self._establish(tls, peer_id, dialed=None)
        self._peerstore.update(addresses)

    def _check_inbound(self, peer_id: PeerId, incarnation: bytes) -> None:
        if peer_id == self._identity.peer_id:
            raise HandshakeFailedError("a node cannot connect to itself")
        current = self._connections.get(peer_id)
        if self._identity.peer_id > peer_id:
            return
        if current is not None and current.dialed == incarnation and not current.closing:
            current.ping()
            raise DuplicateConnectionError("an outbound connection is already established")
        if current is None and peer_id in self._committed:
            raise DuplicateConnectionError("an outbound dial is in progress")

    def _evict_for(self, host: str) -> None:
        """Evict from the subnet with most connections (peer IDs are free to create), or raise NotAdmittedError."""
        incoming = [each for each in self._connections.values() if not (each.dialed or each.closing)]
        victim = subnet_to_evict(Counter(subnet_of(each.host) for each in incoming), subnet_of(host))
        if not victim:
            raise NotAdmittedError("connection limit reached")
        oldest = next(each for each in incoming if subnet_of(each.host) == victim)
        oldest.abort("evicted in favor of a peer from another subnet")

    def _establish(self, tls: TlsStream, peer_id: PeerId, dialed: bytes | None) -> None:
        """Make an authenticated stream the connection to its peer, in place of any earlier one."""
        if peer_id in self._connections:
            self._drop(self._connections[peer_id], "the peer reconnected")
        connection = self._connections[peer_id] = Connection(tls, peer_id, dialed, self.handlers, self._tasks)
        receiving = self._tasks.start(connection.receive())
        self._receiving.add(receiving)
        receiving.add_done_callback(self._receiving.discard)
        receiving.add_done_callback(lambda _: self._drop(connection, "the connection closed"))
        self._backoff.reset(peer_id)
        arrival = self._arrivals.pop(peer_id, None)
        if arrival is not None:
            arrival.set()

    def _drop(self, connection: Connection, why: str) -> None:
        connection.abort(why)
        peer_id = connection.peer_id
        if self._connections.get(peer_id) is not connection:
            return
        del self._connections[peer_id]
        self.tunnels.disconnected(peer_id)
        for callback in list(self._disconnect_callbacks):
            try:
                callback(peer_id)
            except Exception:
                # A failing callback must not prevent the others from running.
                log.exception("a disconnect callback failed")

    # Outbound connections

    async def _dial_any(self, peer_id: PeerId, addresses: Iterable[PeerAddress]) -> Connection:
        failures: list[str] = []
        for address in addresses:
            try:
                await self._dial(address)
            except (PeerError, OSError) as failure:
                way = "through " if address.relay else ""
                why = reason(failure) if isinstance(failure, OSError) else failure
                failures.append(f"{way}{address.host}:{address.port}: {why}")
            found = self.connection(peer_id)
            if found is not None:
                # Try this address first next time.
                self._peerstore.update([address])
                return found
        error = PeerUnreachableError(
            f"peer {peer_id} cannot be reached ({'; '.join(failures) or 'no address is known'})",
            remedy="check that it is running and that its address is correct",
        )
        self._backoff.record_failure(peer_id, asyncio.get_running_loop().time(), error)
        raise error

    async def _dial(self, address: PeerAddress) -> None:
        """Dial one address and keep the connection. Raises PeerError or OSError."""
        try:
            async with asyncio.timeout(tcp.HANDSHAKE_SECONDS):
                await self._authenticate_to(address.peer_id, await self._open(address))
        except DuplicateConnectionError:
            await self.wait_connected(address.peer_id, tcp.HANDSHAKE_SECONDS)  # the peer's own dial has won
        except TimeoutError as error:
            raise HandshakeFailedError("no response", expected=f"within {tcp.HANDSHAKE_SECONDS:g} s") from error
        finally:
            self._committed.discard(address.peer_id)

    async def _open(self, address: PeerAddress) -> socket.socket:
        """Connect a socket, directly or through a relay."""
        if address.relay is None:
            async with asyncio.timeout(CONNECT_SECONDS):
                return await tcp.connected_socket(address.host, address.port)
        await self.connect(address.relay, [PeerAddress(address.host, address.port, address.relay)])
        port = self.addresses[0].port if self.dialable else 0
        sock = await self.tunnels.open(address.relay, address.peer_id, port)
        if self.connection(address.peer_id) is not None:
            sock.close()
            raise DuplicateConnectionError("the peer dialed back")
        return sock

    async def _authenticate_to(self, peer_id: PeerId, sock: socket.socket) -> None:
        """Run the client's side of the handshake, and keep the connection if the server accepts it."""
        tls = await TlsStream.connect(sock, peer_id)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(tls.abort)
            server = fingerprint(tls.certificate)
            challenge = await handshake.read(tls, handshake.Challenge)
            if self.connection(peer_id) is not None:
                raise DuplicateConnectionError("an inbound connection was established first")
            self._committed.add(peer_id)  # the server may accept from now on, so peer IDs must break a tie
            proof = handshake.prove(self._identity, server, challenge.nonce, self._incarnation, self.addresses)
            handshake.write(tls, proof)
            result = await handshake.read(tls, handshake.HandshakeResult)
            if result.refusal:
                raise handshake.refusal_error(result, peer_id)
            on_failure.pop_all()
        self._establish(tls, peer_id, dialed=challenge.incarnation)

    async def _reverse(self, relay: PeerId, address: PeerAddress) -> None:
        """Try to dial a peer that asks for a circuit, so that the pair's traffic does not cross the relay.

        The request is unauthenticated, so only this node's own relays are heeded, and a failure causes no backoff.
        """
        # A relay on the internet must not be able to point this node at its own machine or network.
        hosts = [own.host for own in self.addresses if own.relay == relay]
        if not hosts or (_is_global(hosts[0]) and not _is_global(address.host)) or self._dial_backs.locked():
            return
        lock = self._locks.setdefault(address.peer_id, asyncio.Lock())
        try:
            async with self._dial_backs, asyncio.timeout(CONNECT_SECONDS), lock:
                if self.connection(address.peer_id) is None:
                    await self._dial(address)
        except (PeerError, OSError) as error:
            log.debug("cannot dial back %s: %r", address, error)
