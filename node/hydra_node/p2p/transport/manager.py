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
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.backoff import Backoff
from hydra_node.p2p.congestion import tune_tcp
from hydra_node.p2p.dualstack import is_unicast_ip
from hydra_node.p2p.errors import (
    HandshakeFailedError,
    NotAdmittedError,
    PeerDisconnectedError,
    PeerError,
    PeerUnreachableError,
    reason,
)
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.connection import Connection, ConnectionOptions, Handler
from hydra_node.p2p.transport.frames import HANDSHAKE_LIMITS
from hydra_node.p2p.transport.handshake import (
    INCARNATION_SIZE,
    ClientHandshake,
    DuplicateConnectionError,
    ServerHandshake,
)
from hydra_node.p2p.transport.link import Link
from hydra_node.p2p.transport.listener import Listener
from hydra_node.p2p.transport.rate_limit import subnet_of, subnet_to_evict
from hydra_node.p2p.transport.tls import client_context, fingerprint, make_certificate, server_context
from hydra_node.p2p.transport.tunnel import Tunnels

log = logging.getLogger(__name__)

MAX_DIAL_BACKS = 32
"""Concurrent dials that relays have asked for. Further peers stay on their circuits."""

SHUTDOWN_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class TransportOptions:
    """Connection limits and timeouts, in seconds.

    An idle peer is pinged every `keepalive` and dropped after `idle_timeout`. `connect` limits the TCP connect to each
    address, and `handshake` the whole dial. `admit`, if set, gates inbound connections by peer ID.
    Connections are dropped while together they buffer more than `max_buffered` bytes, checked every `keepalive`.
    """

    connect: float = 3.0
    handshake: float = 10.0
    keepalive: float = 2.5
    idle_timeout: float = 10.0
    max_pending: int = 128
    max_peers: int = 1024
    max_buffered: int = 2 << 30
    connection: ConnectionOptions = field(default_factory=ConnectionOptions)
    admit: Callable[[PeerId], bool] | None = None


def _is_global(host: str) -> bool:
    """Return whether a host is on the public internet. Names count as such."""
    return not is_unicast_ip(host) or ipaddress.ip_address(host).is_global


async def connected_socket(host: str, port: int) -> socket.socket:
    """Open a TCP connection to an IP literal. Raises OSError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    sock.setblocking(False)
    tune_tcp(sock)
    try:
        await asyncio.get_running_loop().sock_connect(sock, (host, port))
    except BaseException:
        sock.close()
        raise
    return sock


class Transport:
    """All connections of one node. `handlers` is consulted on every request, so it may change later."""

    def __init__(
        self,
        identity: Identity,
        handlers: Mapping[str, Handler],
        tasks: TaskOwner,
        options: TransportOptions,
        on_addresses: Callable[[PeerId, list[PeerAddress]], None] = lambda peer, addresses: None,
    ) -> None:
        self._identity = identity
        self._handlers = handlers
        self._tasks = tasks
        self._options = options
        self._on_addresses = on_addresses
        certificate = make_certificate(identity)
        self._fingerprint = fingerprint(certificate)
        self._client_tls = client_context()
        self._incarnation = secrets.token_bytes(INCARNATION_SIZE)
        self._listener = Listener(
            server_context(identity, certificate),
            self._make_link,
            tasks,
            capacity=options.max_pending,
            timeout=options.handshake,
            shutdown=SHUTDOWN_SECONDS,
        )
        self._links: weakref.WeakSet[Link] = weakref.WeakSet()
        self._connections: dict[PeerId, Connection] = {}
        self._committed: set[PeerId] = set()
        self._connect_waiters: dict[PeerId, set[asyncio.Future[None]]] = {}
        self._dial_backs = asyncio.Semaphore(MAX_DIAL_BACKS)
        self._locks: weakref.WeakValueDictionary[PeerId, asyncio.Lock] = weakref.WeakValueDictionary()
        self._backoff = Backoff()
        self._disconnect_callbacks: list[Callable[[PeerId], None]] = []
        self.addresses: list[PeerAddress] = []
        self.dialable = False
        self.tunnels = Tunnels(self.connection, tasks, self._listener.upgrade, self._reverse)

    def listen(self, host: str, port: int) -> int:
        """Start listening and return the port (chosen by the OS if 0). Raises PortUnavailableError."""
        return self._listener.open(host, port)

    def connection(self, peer_id: PeerId) -> Connection | None:
        """Return the open connection to a peer, if any."""
        connection = self._connections.get(peer_id)
        return None if connection is None or connection.link.closing else connection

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
            if found := self.connection(peer_id):
                return found
            if error := self._backoff.error_since(peer_id, asked_at):
                raise error
            await self.wait_connected(peer_id, self._backoff.delay(peer_id, asyncio.get_running_loop().time()))
            return self.connection(peer_id) or await self._dial_any(peer_id, addresses)

    async def wait_connected(self, peer_id: PeerId, timeout: float) -> None:
        """Wait until the peer is connected, at most `timeout` seconds."""
        if timeout <= 0 or self.connection(peer_id) is not None:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self._connect_waiters.setdefault(peer_id, set())
        waiting.add(future)
        try:
            await asyncio.wait([future], timeout=timeout)
        finally:
            waiting.discard(future)
            if not waiting and self._connect_waiters.get(peer_id) is waiting:
                del self._connect_waiters[peer_id]

    async def keep_alive(self) -> None:
        """Ping idle peers and drop unresponsive ones until canceled."""
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + self._options.keepalive
            await asyncio.sleep(self._options.keepalive)
            self._limit_memory()
            if loop.time() - due > self._options.keepalive:
                # This process was suspended or starved, so data from live peers may still be unread.
                continue
            for connection in list(self._connections.values()):
                self._check_alive(connection.link, loop.time())

    def _limit_memory(self) -> None:
        """Drop the largest consumers of the subnet that buffers most, since peer IDs are free to create."""
        held = {each.link: each.buffered for each in self._connections.values() if not each.link.closing}
        if sum(held.values()) <= self._options.max_buffered:
            return
        subnets, totals = {link: subnet_of(link.remote_host() or "") for link in held}, Counter[str]()
        for link, size in held.items():
            totals[subnets[link]] += size
        while totals.total() > self._options.max_buffered:
            link = max(held, key=lambda each: (totals[subnets[each]], held[each]))
            totals[subnets[link]] -= held.pop(link)
            link.fail(PeerDisconnectedError("too much of its data is buffered"))

    def stop_listening(self) -> None:
        self._listener.close()

    async def close(self) -> None:
        """Close all connections gracefully, then abort the rest. Disconnect callbacks are not called."""
        self.stop_listening()
        self._disconnect_callbacks.clear()
        links = [link for link in self._links if link.connected]
        for link in links:
            link.close()
        if links:
            _, stuck = await asyncio.wait([link.closed for link in links], timeout=SHUTDOWN_SECONDS)
            for link in links:
                link.fail(PeerDisconnectedError("this node is stopping"))
            if stuck:
                await asyncio.wait(stuck, timeout=SHUTDOWN_SECONDS)

    # Inbound connections

    def _make_link(self, done: Callable[[], None]) -> Link:
        handshake = ServerHandshake(
            self._fingerprint,
            incarnation=self._incarnation,
            accept=self._accept,
            done=done,
            timeout=self._options.handshake,
        )
        link = Link(handshake, HANDSHAKE_LIMITS)
        self._links.add(link)
        return link

    def _accept(self, link: Link, peer_id: PeerId, incarnation: bytes, addresses: list[PeerAddress]) -> None:
        """Register an authenticated inbound link, or raise to reject it."""
        self._check_inbound(peer_id, incarnation)
        if peer_id not in self._connections and len(self._connections) >= self._options.max_peers:
            self._evict_for(link)
        self._establish(link, peer_id, incarnation, outbound=False)
        self._on_addresses(peer_id, addresses)

    def _check_inbound(self, peer_id: PeerId, incarnation: bytes) -> None:
        if peer_id == self._identity.peer_id:
            raise HandshakeFailedError("a node cannot connect to itself")
        if self._options.admit is not None and not self._options.admit(peer_id):
            raise NotAdmittedError("this peer is not admitted here")
        current = self._connections.get(peer_id)
        if self._identity.peer_id > peer_id:
            return
        if current is not None and current.outbound and current.incarnation == incarnation and not current.link.closing:
            current.link.ping()
            raise DuplicateConnectionError("an outbound connection is already established")
        if current is None and peer_id in self._committed:
            raise DuplicateConnectionError("an outbound dial is in progress")

    def _evict_for(self, newcomer: Link) -> None:
        """Evict from the subnet with most connections (peer IDs are free to create), or raise NotAdmittedError."""
        incoming = [each for each in self._connections.values() if not (each.outbound or each.link.closing)]
        subnets = {each: subnet_of(each.link.remote_host() or "") for each in incoming}
        victim = subnet_to_evict(Counter(subnets.values()), subnet_of(newcomer.remote_host() or ""))
        if not victim:
            raise NotAdmittedError("connection limit reached")
        oldest = next(connection for connection, subnet in subnets.items() if subnet == victim)
        oldest.link.fail(PeerDisconnectedError("evicted in favor of a peer from another subnet"))

    def _establish(self, link: Link, peer_id: PeerId, incarnation: bytes, *, outbound: bool) -> None:
        connection = Connection(
            link,
            peer_id=peer_id,
            incarnation=incarnation,
            outbound=outbound,
            handlers=self._handlers,
            spawn=self._tasks.start,
            on_closed=self._closed,
            options=self._options.connection,
        )
        old = self._connections.pop(peer_id, None)
        if old is not None:
            old.link.fail(PeerDisconnectedError("the peer reconnected"))
            self._notify_disconnected(peer_id)
        link.set_limits(self._options.connection.limits)
        link.handler = connection
        self._connections[peer_id] = connection
        self._backoff.reset(peer_id)
        for future in self._connect_waiters.pop(peer_id, ()):
            if not future.done():
                future.set_result(None)

    def _closed(self, connection: Connection, reason: PeerError) -> None:
        if self._connections.get(connection.peer_id) is connection:
            del self._connections[connection.peer_id]
            log.debug("connection with %s closed: %s", connection.peer_id, reason)
            self._notify_disconnected(connection.peer_id)

    def _notify_disconnected(self, peer_id: PeerId) -> None:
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
            if found := self.connection(peer_id):
                # Try this address first next time.
                self._on_addresses(peer_id, [address])
                return found
        error = PeerUnreachableError(
            f"peer {peer_id} cannot be reached ({'; '.join(failures) or 'no address is known'})",
            remedy="check that it is running and that its address is correct",
        )
        self._backoff.record_failure(peer_id, asyncio.get_running_loop().time(), error)
        raise error

    async def _dial(self, address: PeerAddress) -> None:
        """Dial one address and register the connection. Raises HandshakeFailedError or OSError."""
        peer_id = address.peer_id
        handshake = ClientHandshake(
            self._identity,
            expected=peer_id,
            incarnation=self._incarnation,
            addresses=self.addresses,
            commit=lambda: self._commit(peer_id),
            establish=lambda link, incarnation: self._establish(link, peer_id, incarnation, outbound=True),
        )
        link = Link(handshake, self._options.connection.limits)
        self._links.add(link)
        try:
            async with asyncio.timeout(self._options.handshake):
                await self._open(link, address)
                await handshake.result
        except DuplicateConnectionError:
            # Simultaneous dial: wait for the peer's inbound connection.
            await self.wait_connected(peer_id, self._options.handshake)
        except TimeoutError as error:
            raise HandshakeFailedError("no response", expected=f"within {self._options.handshake:g} s") from error
        finally:
            self._committed.discard(peer_id)
            if handshake.result.cancelled() or not handshake.result.done():
                handshake.result.cancel()
                link.fail(HandshakeFailedError("dial aborted"))

    async def _open(self, link: Link, address: PeerAddress) -> None:
        """Connect, directly or through a relay, and start TLS."""
        if address.relay is None:
            async with asyncio.timeout(self._options.connect):
                sock = await connected_socket(address.host, address.port)
        else:
            await self.connect(address.relay, [PeerAddress(address.host, address.port, address.relay)])
            port = self.addresses[0].port if self.dialable else 0
            sock = await self.tunnels.open(address.relay, address.peer_id, port)
            if self.connection(address.peer_id) is not None:
                sock.close()
                raise DuplicateConnectionError("the peer dialed back")
        await asyncio.get_running_loop().create_connection(
            lambda: link,
            sock=sock,
            ssl=self._client_tls,
            server_hostname=address.host,
            ssl_shutdown_timeout=SHUTDOWN_SECONDS,
        )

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
            async with self._dial_backs, asyncio.timeout(self._options.connect), lock:
                if self.connection(address.peer_id) is None:
                    await self._dial(address)
        except (PeerError, OSError) as error:
            log.debug("cannot dial back %s: %r", address, error)

    def _commit(self, peer_id: PeerId) -> None:
        """Mark a dial as pending just before its proof is sent. From then on, ties are broken by peer ID."""
        if self.connection(peer_id) is not None:
            raise DuplicateConnectionError("an inbound connection was established first")
        self._committed.add(peer_id)

    def _check_alive(self, link: Link, now: float) -> None:
        idle = now - link.last_received
        if idle > self._options.idle_timeout:
            link.fail(PeerDisconnectedError(f"no data from the peer for {idle:.1f} s"))
        elif idle > self._options.keepalive:
            link.ping()
