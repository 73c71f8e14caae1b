"""Moves relayed connections to a direct path, like libp2p's DCUtR.

The peer that dialed through the relay is the *leader*, and the other one the *follower*. They coordinate over the
relayed connection itself, which is authenticated and encrypted:

    reverse/1   Both name the endpoints at which they can be dialed, if any. The follower dials first, then the leader.
    punch/1     Both name a reserved port and dial each other at the same moment, over IPv6 and then over IPv4.

The connection is in use all the while, and `Connection.move_to` loses no message. Failed attempts are repeated less and
less often.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from ipaddress import ip_address, ip_network
from typing import Annotated

import msgspec

from hydra_node.p2p.address import Endpoint, PeerAddress, is_public, is_routable
from hydra_node.p2p.errors import PeerBusyError, PeerError, PeerUnreachableError, UnexpectedFrameError, describe_error
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.nat.hole_punching import Hole, ipv4_hole, ipv6_hole
from hydra_node.p2p.nat.reachability import MAX_OBSERVERS, Reachability
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.connection import Connection
from hydra_node.p2p.transport.frames import Message, decode_body
from hydra_node.p2p.transport.manager import Transport

log = logging.getLogger(__name__)

REVERSE_PROTOCOL = "reverse/1"
PUNCH_PROTOCOL = "punch/1"
REQUEST_SECONDS = 30.0
FIRST_RETRY_SECONDS = 1.0
MAX_RETRY_SECONDS = 300.0
MAX_FOLLOWED = 32
"""The most relayed peers that this node dials at once because they have asked for a direct connection.

Further peers are refused as busy, and keep using their relay until they ask again.
"""
_HOME_PREFIX_BITS = {4: 32, 6: 64}


class DialableEndpoints(msgspec.Struct, frozen=True, array_like=True):
    """A message with the IP addresses and ports at which the sender is known to accept direct connections."""

    endpoints: Annotated[list[Endpoint], msgspec.Meta(max_length=MAX_OBSERVERS)]


def may_dial(host: str, relay_host: str, own_hosts: Sequence[str]) -> bool:
    """Return whether it is safe to dial the IP address `host`, which a peer has named over a relayed connection.

    A stranger must not reach what this node's firewall protects: the machine, its router and its local network, which
    with IPv6 has public addresses too. Private addresses are acceptable only if the relay is on a private network.

    Args:
        host: The address that the peer has named.
        relay_host: The IP address of the relay, or "" if it is unknown.
        own_hosts: The IP addresses of this machine and of its router.
    """
    if not is_routable(host):
        return False
    target = ip_address(host)
    for own in map(ip_address, own_hosts):
        if target in ip_network((own, _HOME_PREFIX_BITS[own.version]), strict=False):
            return False
    relay_is_private = bool(relay_host) and not is_public(relay_host)
    return is_public(host) or relay_is_private


class Upgrader:
    """Moves a node's relayed connections to direct ones, by dialing an open port or by hole punching.

    `lead` acts for connections that this node has dialed, and the `serve_` methods answer the other side's attempts.
    Background work runs in `tasks`.
    """

    def __init__(self, transport: Transport, reachability: Reachability, tasks: TaskOwner) -> None:
        self._transport = transport
        self._reachability = reachability
        self._tasks = tasks
        self._followed = 0

    # The leader

    async def lead(self, connection: Connection) -> None:
        """Keep trying to replace the relay of a connection with a direct path, until that succeeds or it closes.

        Only the side that dialed the connection calls this.
        """
        ways: dict[str, Callable[[Connection], Awaitable[None]]] = {
            "open port": self._reverse,
            "IPv6": partial(self._punch, ipv6=True),
            "IPv4": partial(self._punch, ipv6=False),
            "known addresses": self._redial,
        }
        delay = FIRST_RETRY_SECONDS
        level = logging.INFO
        while True:
            failures = []
            for name, attempt in ways.items():
                if connection.closing or connection.relay is None:
                    return
                try:
                    await attempt(connection)
                    return
                except (PeerError, OSError) as error:
                    failures.append(f"{name}: {describe_error(error)}")
            log.log(level, "traffic with peer %s stays on a relay (%s)", connection.peer_id, "; ".join(failures))
            level = logging.DEBUG
            await asyncio.sleep(delay)
            delay = min(2 * delay, MAX_RETRY_SECONDS)

    async def _reverse(self, connection: Connection) -> None:
        response = await connection.request(REVERSE_PROTOCOL, self._listening(), REQUEST_SECONDS)
        if connection.relay is not None:
            await self._dial(connection, decode_body(DialableEndpoints, response.body))

    async def _punch(self, connection: Connection, *, ipv6: bool) -> None:
        async with self._hole(connection, ipv6=ipv6) as hole:
            offer = Message(msgspec.msgpack.encode(hole.external))
            response = await connection.request(PUNCH_PROTOCOL, offer, REQUEST_SECONDS)
            remote = decode_body(Endpoint, response.body)
            self._check_target(connection, remote, hole.external)
            try:
                sock = await hole.punch(remote)
            except TimeoutError:
                raise PeerUnreachableError(
                    "hole punching failed, so one of the routers may be a symmetric NAT"
                ) from None
            await self._transport.move_to_socket(connection, sock)

    async def _redial(self, connection: Connection) -> None:
        """Repeat the ordinary dial. Between two machines in one home, the relay may merely have answered first."""
        await self._transport.move_to_any(connection, self._transport.direct_addresses(connection.peer_id))

    # The follower

    async def serve_reverse(self, sender: PeerId, message: Message) -> Message:
        """Handle a relayed peer's request to connect directly: dial its open ports, and answer with this node's own.

        The peer is not told why a dial failed, or it could use this node to scan ports.
        """
        listening = decode_body(DialableEndpoints, message.body)
        with self._following(sender) as connection:
            try:
                await self._dial(connection, listening)
            except (PeerError, OSError) as error:
                log.debug("cannot dial peer %s back: %s", sender, describe_error(error))
        return self._listening()

    async def serve_punch(self, sender: PeerId, message: Message) -> Message:
        """Handle a relayed peer's request for hole punching: answer with a reserved port, and then dial the peer's.

        The dial is delayed by half a round trip, so that it coincides with the peer's own, which begins when the answer
        arrives.
        """
        remote = decode_body(Endpoint, message.body)
        async with contextlib.AsyncExitStack() as stack:
            connection = stack.enter_context(self._following(sender))
            try:
                hole = await stack.enter_async_context(self._hole(connection, ipv6=remote.is_ipv6))
                self._check_target(connection, remote, hole.external)
                round_trip = await connection.round_trip(REQUEST_SECONDS)
            except OSError as error:
                raise PeerUnreachableError(describe_error(error)) from error
            self._tasks.start(self._follow_punch(hole, remote, round_trip / 2, stack.pop_all()))
        return Message(msgspec.msgpack.encode(hole.external))

    async def _follow_punch(self, hole: Hole, remote: Endpoint, delay: float, held: contextlib.AsyncExitStack) -> None:
        async with held:
            await asyncio.sleep(delay)
            try:
                sock = await hole.punch(remote)
            except TimeoutError:
                log.debug("hole punching to %s timed out", remote)
            else:
                await self._transport.accept(sock)  # both have dialed, so the leader acts as the TLS client

    @contextlib.contextmanager
    def _following(self, leader: PeerId) -> Iterator[Connection]:
        """Take one of the MAX_FOLLOWED places, and yield the relayed connection to `leader`. Raises PeerError."""
        connection = self._transport.connection(leader)
        if connection is None or connection.relay is None:
            raise UnexpectedFrameError("the connection is not relayed")
        if self._followed >= MAX_FOLLOWED:
            raise PeerBusyError("too many connections are being upgraded", remedy="retry later")
        self._followed += 1
        try:
            yield connection
        finally:
            self._followed -= 1

    # Both

    def _listening(self) -> Message:
        return Message(msgspec.msgpack.encode(DialableEndpoints(self._reachability.confirmed)))

    async def _dial(self, connection: Connection, listening: DialableEndpoints) -> None:
        for endpoint in listening.endpoints:
            self._check_target(connection, endpoint)
        addresses = [PeerAddress(host, port, connection.peer_id) for host, port in listening.endpoints]
        await self._transport.move_to_any(connection, addresses)

    def _check_target(self, connection: Connection, target: Endpoint, *own: Endpoint) -> None:
        relay_host = self._transport.host_of(connection.relay) if connection.relay else ""
        own_hosts = [*self._reachability.own_hosts(), *(endpoint.host for endpoint in own)]
        if not may_dial(target.host, relay_host, own_hosts):
            raise PeerUnreachableError("the offered address is local or private")

    def _hole(self, connection: Connection, *, ipv6: bool) -> contextlib.AbstractAsyncContextManager[Hole]:
        if ipv6:
            return ipv6_hole()
        # A node that has only just started has no reports yet, but it has reached the relay.
        observers = [report.at for report in self._reachability.reports if self._transport.host_of(report.at.peer_id)]
        if connection.relay is not None:
            relay_host = self._transport.host_of(connection.relay)
            observers += [at for at in self._transport.direct_addresses(connection.relay) if at.host == relay_host]
        usable = [observer for observer in observers if not observer.endpoint.is_ipv6]
        if not usable:
            raise PeerUnreachableError("no peer can tell this node its IPv4 address")
        return ipv4_hole(max(usable, key=lambda observer: is_public(observer.host)))
