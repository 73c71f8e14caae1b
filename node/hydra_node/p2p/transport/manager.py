"""Connection manager: listening, dialing and keepalive, with one connection per pair of peers.

On a simultaneous dial, the connection dialed by the smaller peer ID wins. Each side decides locally: the smaller peer
rejects the inbound connection while its own dial is pending or established, and the larger peer accepts.
"""

import asyncio
import contextlib
import logging
import secrets
import socket
import time
import weakref
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any

import msgspec

from hydra_node.p2p.address import PeerAddress, is_loopback, is_routable
from hydra_node.p2p.admission import MemberFilter, Membership
from hydra_node.p2p.backoff import Backoff
from hydra_node.p2p.errors import (
    HandshakeFailedError,
    NotAdmittedError,
    PeerBusyError,
    PeerError,
    PeerUnreachableError,
    describe_error,
)
from hydra_node.p2p.identity import PUBLIC_KEY_SIZE, Identity, PeerId, public_key_of
from hydra_node.p2p.tasks import TaskOwner, cancel_all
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
from hydra_node.p2p.transport.rate_limit import RateLimit, subnet_of, subnet_to_evict
from hydra_node.p2p.transport.relay import Circuits
from hydra_node.system import release

log = logging.getLogger(__name__)

MAX_PEERS = 1024
MAX_BUFFERED = 2 << 30
"""The most bytes of messages that all connections together may hold in memory.

Beyond it, connections of the subnet or member that holds the most are closed.
"""
HEAD_START_SECONDS = 0.25
"""The seconds to wait for one address of a peer before its next address is dialed too (RFC 8305, section 5)."""
KEEPALIVE_SECONDS = 2.5
IDLE_SECONDS = 10.0
"""The seconds without any data from a peer, despite pings, after which its connection is closed."""
SHUTDOWN_SECONDS = 1.0


class Transport:
    """A node's connection manager: it listens, dials, authenticates, and keeps one connection to each peer.

    Args:
        identity: The key that this node authenticates with.
        peerstore: Learns the addresses that peers advertise, and those that worked.
        membership: This node's credentials for a hosted network. Only the peers of members can then connect, in either
            direction.

    Attributes:
        admission: The member list of a hosted network, or None if anybody may connect.
        handlers: The request handler of each protocol.
        addresses: The addresses that this node advertises.
        incarnation: Random bytes that tell this process from others with the same key; see `handshake`.
        on_relayed: Runs for each connection that this node has dialed through a relay, at most until it closes.
        listener: Accepts TCP connections.
        circuits: This node's ends of relayed connections.
    """

    def __init__(self, identity: Identity, peerstore: PeerStore, membership: Membership | None = None) -> None:
        self.admission = MemberFilter(membership, self._disconnect_removed) if membership else None
        self._own_pass = membership.pass_for(identity.peer_id) if membership else b""
        self._other_protocols: dict[str, Callable[[TlsStream], Awaitable[None]]] = {}
        self._identity = identity
        self._peerstore = peerstore
        self._tasks = TaskOwner()
        self._certificate = make_certificate(identity)
        self._server_tls = server_context(identity, self._certificate)
        self.incarnation = secrets.token_bytes(handshake.INCARNATION_SIZE)
        self._receiving: set[asyncio.Task[None]] = set()
        self._connections: dict[PeerId, Connection] = {}
        self._committed: set[PeerId] = set()
        self._arrivals: weakref.WeakValueDictionary[PeerId, asyncio.Event] = weakref.WeakValueDictionary()
        self._locks: weakref.WeakValueDictionary[PeerId, asyncio.Lock] = weakref.WeakValueDictionary()
        self._backoff = Backoff()
        self._handshake_rate = RateLimit()
        self._disconnect_callbacks: list[Callable[[PeerId], None]] = []
        self.addresses: list[PeerAddress] = []
        self.on_relayed: Callable[[Connection], Coroutine[Any, Any, None]] | None = None
        self.handlers: dict[str, Handler] = {}
        self.listener = tcp.Listener(self._authenticate_client)
        self.circuits = Circuits(self.connection, self._tasks, self.accept, self.charge_handshake)

    def share_port(self, protocol: str, authenticate: Callable[[TlsStream], Awaitable[None]]) -> None:
        """Serve another TLS protocol on this peer's port, so that a router needs to forward only one.

        Args:
            protocol: The name that clients of the other protocol send with ALPN.
            authenticate: Receives the TLS stream of each such client, under the listener's limits on the time and the
                number of handshakes. Unless it raises, it owns the stream.
        """
        self._other_protocols[protocol] = authenticate
        self._server_tls.set_alpn_protocols(list(self._other_protocols))

    def connection(self, peer_id: PeerId) -> Connection | None:
        """Return the open connection to a peer, if any."""
        connection = self._connections.get(peer_id)
        return None if connection is None or connection.closing else connection

    def host_of(self, peer_id: PeerId) -> str:
        """Return a peer's IP address, or "" unless it is directly connected."""
        connection = self.connection(peer_id)
        return "" if connection is None else connection.host

    def owner_of(self, peer_id: PeerId) -> str:
        """Return the group whose resource limits a peer shares, or "" if that is unknown, as behind a relay.

        Limits cannot apply to peer IDs, which cost nothing. So the group is the peer's member on a hosted network, and
        its IP subnet on any other.
        """
        connection = self.connection(peer_id)
        return "" if connection is None else self._owner_of(connection)

    def charge_handshake(self, peer_id: PeerId) -> None:
        """Apply the rate limit to a peer's request that makes this node start a TLS handshake, such as a dial-back.

        Raises PeerBusyError if the peer's subnet, or its member of a hosted network, sends too many.
        """
        if not self._handshake_rate.allow(self.owner_of(peer_id), time.monotonic()):
            raise PeerBusyError("too many requests for new connections", remedy="retry later")

    def direct_addresses(self, peer_id: PeerId) -> list[PeerAddress]:
        """Return the known addresses of a peer that involve no relay."""
        return [address for address in self._peerstore.get(peer_id) if address.relay is None]

    @property
    def peers(self) -> tuple[PeerId, ...]:
        """The IDs of the connected peers."""
        return tuple(self._connections)

    def on_disconnect(self, callback: Callable[[PeerId], None]) -> Callable[[], None]:
        """Register a callback for closed connections and return a function that unregisters it."""
        self._disconnect_callbacks.append(callback)

        def unregister() -> None:
            with contextlib.suppress(ValueError):
                self._disconnect_callbacks.remove(callback)

        return unregister

    async def connect(self, peer_id: PeerId, addresses: Iterable[PeerAddress]) -> Connection:
        """Return the existing connection to a peer, or dial its addresses. Raises PeerUnreachableError.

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
        """Ping idle peers, and disconnect those that stay silent or make this node buffer too much, until canceled."""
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
        """Drop the largest consumers of the owner that buffers most."""
        held = {each: each.buffered for each in self._connections.values() if not each.closing}
        totals = Counter[str]()
        for connection, size in held.items():
            totals[self._owner_of(connection)] += size
        while totals.total() > MAX_BUFFERED:
            largest = max(held, key=lambda each: (totals[self._owner_of(each)], held[each]))
            totals[self._owner_of(largest)] -= held.pop(largest)
            largest.abort("too much of its data is buffered")

    def _owner_of(self, connection: Connection) -> str:
        member = self.admission.member_of(connection.peer_id) if self.admission else None
        return self._owner(connection.host, member or b"")

    def _owner(self, host: str, member_pass: bytes) -> str:
        return subnet_of(host) if self.admission is None else member_pass[:PUBLIC_KEY_SIZE].hex()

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

    async def accept(self, sock: socket.socket, relay: PeerId | None = None, subnet: str = "") -> None:
        """Run the server's side of the handshake on a socket that did not come from this node's listening port.

        Args:
            sock: The end of a relayed connection, a socket from hole punching, or a stream from a hosted network's
                proxy.
            relay: The peer that relays the connection, if any. For a stream from the proxy, this is the host itself.
            subnet: The caller's subnet, if it is known, for the limit on unfinished handshakes.
        """
        await self.listener.admit(partial(self._authenticate_client, sock, relay), subnet)

    async def _authenticate_client(self, sock: socket.socket, relay: PeerId | None = None) -> None:
        """Run the server's side of the handshake, and keep the connection if the client may connect."""
        tls = await TlsStream.accept(sock, self._server_tls, relay)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(tls.abort)
            if self._other_protocols and tls.protocol is not None:
                await self._other_protocols[tls.protocol](tls)
                on_failure.pop_all()
                return
            nonce = secrets.token_bytes(handshake.NONCE_SIZE)
            challenge = handshake.Challenge(nonce, self.incarnation, tls.remote, int(time.time()), release.current())
            handshake.write(tls, challenge)
            proof = await handshake.read(tls, handshake.Proof)
            try:
                peer_id, addresses = handshake.check(proof, fingerprint(self._certificate), nonce)
                if self.admission is not None:
                    await self.admission.check(peer_id, proof.member_pass)
                if proof.resumes:
                    self._check_movable(peer_id, proof.resumes, tls)
                else:
                    self._check_inbound(peer_id, proof.incarnation)
                if peer_id not in self._connections and len(self._connections) >= MAX_PEERS:
                    self._evict_for(self._owner(tls.host, proof.member_pass))
            except HandshakeFailedError as error:
                handshake.write(tls, handshake.refusal_of(error))
                tls.writer.close()
                await tls.writer.wait_closed()
                raise
            handshake.write(tls, handshake.HandshakeResult(member_pass=self._own_pass))
            on_failure.pop_all()
        if proof.resumes:
            self._connections[peer_id].move_to(tls)
        else:
            self._establish(tls, peer_id, nonce, proof.release, dialed=None, member_pass=proof.member_pass)
        # A remote peer's loopback addresses would make this node dial services on its own machine.
        on_this_machine = bool(tls.host) and is_loopback(tls.host)
        self._peerstore.update([address for address in addresses if on_this_machine or is_routable(address.host)])

    def _disconnect_removed(self, peer_id: PeerId) -> None:
        self._drop(self._connections[peer_id], "the host has removed its member")

    def _check_inbound(self, peer_id: PeerId, incarnation: bytes) -> None:
        """Raise HandshakeFailedError if an inbound connection loses the tie-break against this node's own dial."""
        if peer_id == self._identity.peer_id:
            raise HandshakeFailedError("a node cannot connect to itself")
        current = self._connections.get(peer_id)
        if self._identity.peer_id > peer_id:
            return
        if current is not None and current.dialed == incarnation and not current.closing:
            # If that connection has in fact died, writing to it is what reveals that.
            current.ping()
            raise DuplicateConnectionError("an outbound connection is already established")
        if current is None and peer_id in self._committed:
            raise DuplicateConnectionError("an outbound dial is in progress")

    def _evict_for(self, newcomer: str) -> None:
        """Evict a peer of the owner that has the most connections, or raise NotAdmittedError."""
        incoming = [each for each in self._connections.values() if not (each.dialed or each.closing)]
        victim = subnet_to_evict(Counter(map(self._owner_of, incoming)), newcomer)
        if not victim:
            raise NotAdmittedError("connection limit reached")
        oldest = next(each for each in incoming if self._owner_of(each) == victim)
        oldest.abort("evicted in favor of a peer from another subnet or member")

    def _establish(
        self, tls: TlsStream, peer_id: PeerId, nonce: bytes, version: str, *, dialed: bytes | None, member_pass: bytes
    ) -> None:
        """Make an authenticated stream the connection to its peer, in place of any earlier one."""
        if peer_id in self._connections:
            self._drop(self._connections[peer_id], "the peer reconnected")
        connection = Connection(tls, peer_id, nonce, dialed, handlers=self.handlers, tasks=self._tasks)
        connection.release = version
        self._connections[peer_id] = connection
        if self.admission is not None:
            self.admission.connected(peer_id, member_pass)
        receiving = self._tasks.start(connection.receive())
        self._receiving.add(receiving)
        receiving.add_done_callback(self._receiving.discard)
        receiving.add_done_callback(lambda _: self._drop(connection, "the connection closed"))
        self._backoff.reset(peer_id)
        arrival = self._arrivals.pop(peer_id, None)
        if arrival is not None:
            arrival.set()
        if dialed and connection.relay and self.on_relayed:
            upgrading = self._tasks.start(self.on_relayed(connection))
            receiving.add_done_callback(lambda _: upgrading.cancel())

    def _drop(self, connection: Connection, why: str) -> None:
        connection.abort(why)
        peer_id = connection.peer_id
        if self._connections.get(peer_id) is not connection:
            return
        del self._connections[peer_id]
        if self.admission is not None:
            self.admission.disconnected(peer_id)
        self.circuits.disconnected(peer_id)
        for callback in list(self._disconnect_callbacks):
            try:
                callback(peer_id)
            except Exception:
                # A failing callback must not prevent the others from running.
                log.exception("a disconnect callback failed")

    # Outbound connections

    async def _dial_any(self, peer_id: PeerId, addresses: Iterable[PeerAddress]) -> Connection:
        cause = "its own dial did not arrive"
        try:
            address, tls = await self._open_first([*addresses, *self._routes_through_host(peer_id)])
            if address.relay != peer_id:
                self._peerstore.update([address])  # to try it first next time
            await self._authenticate_to(peer_id, tls)
        except DuplicateConnectionError:
            await self.wait_connected(peer_id, tcp.HANDSHAKE_SECONDS)  # the peer's own dial has won
        except (PeerError, OSError) as failure:
            cause = describe_error(failure)
        finally:
            self._committed.discard(peer_id)
        found = self.connection(peer_id)
        if found is not None:
            return found
        error = PeerUnreachableError(
            f"peer {peer_id} cannot be reached ({cause})",
            remedy="check that it is running and that its address is correct",
        )
        self._backoff.record_failure(peer_id, asyncio.get_running_loop().time(), error)
        raise error

    def _routes_through_host(self, peer_id: PeerId) -> list[PeerAddress]:
        """Return the way to any peer of a hosted network, which works even if all of its own addresses are private.

        The way to the host itself is its proxy, which counts as the host's own relay. Like a circuit, such a connection
        is tried last, has no IP address, and moves to a direct path once there is one.
        """
        if self.admission is None:
            return []
        host = self.admission.membership.host
        has_route = self.admission.membership.proxy if peer_id == host else self.connection(host)
        if not has_route:
            return []
        return [address.circuit_to(peer_id) for address in self.direct_addresses(host)[:1]]

    async def _open_first(self, addresses: Iterable[PeerAddress]) -> tuple[PeerAddress, TlsStream]:
        """Race the addresses, relays last, and return the first at which the right peer answers. Raises PeerError.

        Most addresses of a home computer are private, and a dial from elsewhere gets no answer at all.
        """
        waiting = sorted(dict.fromkeys(addresses), key=lambda address: address.relay is not None)
        dials: dict[asyncio.Task[TlsStream], PeerAddress] = {}
        failures = []
        try:
            while waiting or dials:
                if waiting:
                    address = waiting.pop(0)
                    dials[asyncio.create_task(self._open(address))] = address
                patience = HEAD_START_SECONDS if waiting else None
                done, _ = await asyncio.wait(dials, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
                for dial in done:
                    address = dials.pop(dial)
                    try:
                        return address, dial.result()
                    except (PeerError, OSError) as failure:
                        way = "through " if address.relay else ""
                        failures.append(f"{way}{address.endpoint}: {describe_error(failure)}")
        finally:
            for dial in dials:
                if dial.done() and not dial.cancelled() and dial.exception() is None:
                    dial.result().abort()
            await cancel_all(dials)
        raise PeerUnreachableError("; ".join(failures) or "no address is known")

    async def _open(self, address: PeerAddress) -> TlsStream:
        """Open a stream to the peer, directly or through a relay. Raises PeerError or OSError."""
        async with asyncio.timeout(tcp.HANDSHAKE_SECONDS):
            if address.relay is None:
                async with asyncio.timeout(tcp.CONNECT_SECONDS):
                    sock = await tcp.connected_socket(address.host, address.port)
            elif address.relay == address.peer_id:
                sock = await self._open_proxy(address.peer_id)
            else:
                # The peer may know its relay by an IP version that this node lacks.
                named = PeerAddress(address.host, address.port, address.relay)
                await self.connect(address.relay, [named, *self.direct_addresses(address.relay)])
                sock = await self.circuits.open(address.relay, address.peer_id)
            return await TlsStream.connect(sock, address.peer_id, address.relay)

    async def _open_proxy(self, peer_id: PeerId) -> socket.socket:
        """Return a socket to a hosted network's host. If the proxy fails, it reads as closed. Raises PeerError."""
        membership = self.admission.membership if self.admission else None
        if membership is None or membership.host != peer_id or not membership.proxy:
            raise PeerUnreachableError("a peer cannot be its own relay")
        from hydra_node.system.routes import websocket

        sock, _ = websocket.connect(membership.proxy, public_key_of(peer_id))
        return sock

    async def _authenticate_to(self, peer_id: PeerId, tls: TlsStream) -> None:
        """Run the client's side of the handshake, and keep the connection if the server accepts it."""
        async with _handshaking(tls) as challenge:
            if self.connection(peer_id) is not None:
                raise DuplicateConnectionError("an inbound connection was established first")
            self._committed.add(peer_id)  # the server may accept from now on, so peer IDs must break a tie
            member_pass = await self._prove(peer_id, tls, challenge)
        self._establish(
            tls, peer_id, challenge.nonce, challenge.release, dialed=challenge.incarnation, member_pass=member_pass
        )

    async def _prove(
        self, peer_id: PeerId, tls: TlsStream, challenge: handshake.Challenge, resumes: bytes = b""
    ) -> bytes:
        """Answer the server's challenge, and return its pass."""
        server = fingerprint(tls.certificate)
        proof = handshake.prove(self._identity, server, challenge.nonce, self.incarnation, self.addresses)
        handshake.write(tls, msgspec.structs.replace(proof, resumes=resumes, member_pass=self._own_pass))
        result = await handshake.read(tls, handshake.HandshakeResult)
        if result.refusal:
            raise handshake.refusal_error(result, peer_id)
        if self.admission is not None:  # the server can send requests on this connection too
            await self.admission.check(peer_id, result.member_pass)
        return result.member_pass

    # Leaving a relay

    async def move_to_any(self, connection: Connection, addresses: Iterable[PeerAddress]) -> None:
        """Move a relayed connection to the first direct address of its peer that answers, without losing a message.

        Raises PeerError or OSError.
        """
        address, tls = await self._open_first(addresses)
        self._peerstore.update([address])
        await self._move(connection, tls)

    async def move_to_socket(self, connection: Connection, sock: socket.socket) -> None:
        """Move a relayed connection onto a direct socket to the same peer, as hole punching yields one.

        The peer must pass its end of the socket to `accept`. Raises PeerError or OSError.
        """
        async with asyncio.timeout(tcp.HANDSHAKE_SECONDS):
            tls = await TlsStream.connect(sock, connection.peer_id)
        await self._move(connection, tls)

    async def _move(self, connection: Connection, tls: TlsStream) -> None:
        async with _handshaking(tls) as challenge:
            await self._prove(connection.peer_id, tls, challenge, resumes=connection.nonce)
            self._check_movable(connection.peer_id, connection.nonce, tls)  # it may have closed meanwhile
        connection.move_to(tls)

    def _check_movable(self, peer_id: PeerId, nonce: bytes, target: TlsStream) -> None:
        connection = self.connection(peer_id)
        if connection is None or connection.nonce != nonce:
            raise HandshakeFailedError("the connection to resume has closed")
        if connection.relay is None or target.relay is not None:
            raise HandshakeFailedError("a connection can move only from a relay to a direct path")


@contextlib.asynccontextmanager
async def _handshaking(tls: TlsStream) -> AsyncIterator[handshake.Challenge]:
    """Yield the server's challenge, and close the stream unless the block succeeds in time."""
    try:
        async with asyncio.timeout(tcp.HANDSHAKE_SECONDS):
            yield await handshake.read(tls, handshake.Challenge)
    except BaseException:
        tls.abort()
        raise
