"""Whether a node can be dialed, and which addresses it advertises (like libp2p's AutoNAT and AutoRelay).

The node asks a few dialable peers, its observers, to dial it back. If those on the internet cannot, it asks the router
to open the port. As long as that does not help, it advertises the observers as its relays.

A `reach/1` server dials only the request's observed IP address, so it cannot be made to dial third parties.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec

from hydra_node.p2p.address import ANY_IPV4, Endpoint, PeerAddress, is_loopback, is_public, is_unicast_ip, local_hosts
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.nat.port_mapping import PortMapping
from hydra_node.p2p.transport.frames import Message, decode_body
from hydra_node.p2p.transport.manager import Transport
from hydra_node.p2p.transport.peerstore import MAX_ADDRESSES
from hydra_node.p2p.transport.probe import probe

log = logging.getLogger(__name__)

DIAL_BACK_PROTOCOL = "reach/1"
MAX_OBSERVERS = 3
RELAYS = 2
CONCURRENT_PROBES = 8
REQUEST_SECONDS = 15.0
FIRST_RETRY_SECONDS = 0.5
MAX_RETRY_SECONDS = 10.0
CHECK_SECONDS = 60.0
MAX_FAILURE_TEXT = 256


class DialBack(msgspec.Struct, frozen=True, array_like=True):
    """A request that the receiver dial the sender's IP address on `port`, to test whether the sender can be reached."""

    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]


class DialBackResult(msgspec.Struct, frozen=True, array_like=True):
    """A peer's answer to the request that it dial the requester back.

    Attributes:
        host: The requester's IP address as the peer sees it.
        failure: Why the dial failed, or "" if it succeeded.
        relays: Whether the peer offers to relay traffic for others.
    """

    host: Annotated[str, msgspec.Meta(max_length=45)]
    failure: Annotated[str, msgspec.Meta(max_length=MAX_FAILURE_TEXT)]
    relays: bool


@dataclass(frozen=True, slots=True)
class DialBackReport:
    """The outcome of asking another peer to dial this node, as a test of whether this node can be reached.

    Attributes:
        at: The address of the peer that was asked.
        port: The port of this node that it dialed.
        result: Its answer.
    """

    at: PeerAddress
    port: int
    result: DialBackResult


def addresses(own: Sequence[PeerAddress], reports: Sequence[DialBackReport]) -> list[PeerAddress]:
    """Return the addresses at which this node tells other peers to dial it, best first.

    First come the addresses at which the `reports` say that peers have reached it, and then those of its `own`
    interfaces. Addresses through relays follow, unless a public IPv4 port is known to be open.
    """
    peer_id = own[0].peer_id
    reached = [PeerAddress(host, port, peer_id) for host, port in _confirmed(reports)]
    direct = list(dict.fromkeys([*reached, *own]))[: MAX_ADDRESSES - RELAYS]
    # An open IPv6 port does not replace the relays, because many peers have only IPv4.
    is_open = any(is_public(address.host) and not address.endpoint.is_ipv6 for address in reached)
    if is_open and not _is_anyone_refused(reports):
        return direct
    relayed = [report.at.circuit_to(peer_id) for report in reports if report.result.relays]
    return [*direct, *relayed[:RELAYS]]


def _confirmed(reports: Sequence[DialBackReport]) -> list[Endpoint]:
    reached = [Endpoint(report.result.host, report.port) for report in reports if not report.result.failure]
    return list(dict.fromkeys(reached))


def _is_anyone_refused(reports: Sequence[DialBackReport]) -> bool:
    """Return whether an observer has failed to reach a public IPv4 address of this node.

    That outweighs the others' success. A false failure only adds a way in, but a false success would leave none.
    """
    refused = [Endpoint(report.result.host, report.port) for report in reports if report.result.failure]
    return any(is_public(endpoint.host) and not endpoint.is_ipv6 for endpoint in refused)


class Reachability:
    """Finds out whether other peers can dial this node and, if not, opens a port on the router or chooses relays.

    It asks a few peers, its *observers*, to dial back, and does the same for others.

    Args:
        transport: The node's connections.
        bound: The address on which the node listens.
        advertise: The IP address that its user says peers can dial, if any.
        relays: Whether this node relays for others.

    Attributes:
        reports: What the observers said in the latest check.
        mapping: The forwarded port on the router. Whoever runs the node must `remove` it at the end.
    """

    def __init__(self, transport: Transport, bound: PeerAddress, advertise: str | None, *, relays: bool) -> None:
        self.reports: list[DialBackReport] = []
        self.mapping = PortMapping(bound.port)
        self._transport = transport
        self._bound = bound
        self._advertise = advertise
        self._relays = relays
        self._lost = asyncio.Event()

    @property
    def confirmed(self) -> list[Endpoint]:
        """The IP addresses and ports at which other peers have succeeded in dialing this node."""
        return _confirmed(self.reports)

    def own_addresses(self) -> list[PeerAddress]:
        """Return this node's addresses on its current network interfaces, or the one that the user has set."""
        hosts = [self._advertise] if self._advertise else local_hosts(self._bound.host)
        return [PeerAddress(host, self._bound.port, self._bound.peer_id) for host in hosts[:MAX_ADDRESSES]]

    def own_hosts(self) -> list[str]:
        """Return the IP addresses of this machine and of its router."""
        return [*local_hosts("::"), *local_hosts(ANY_IPV4), *(report.result.host for report in self.reports)]

    async def serve(self, sender: PeerId, message: Message) -> Message:
        """Handle a peer's request to dial it back, and tell it the outcome.

        Raises MalformedFrameError or PeerBusyError.
        """
        request = decode_body(DialBack, message.body)
        host = self._transport.host_of(sender)
        failure = "the request came through a relay"
        if host:
            self._transport.charge_handshake(sender)
            failure = await _dial_error(PeerAddress(host, request.port, sender))
        return Message(msgspec.msgpack.encode(DialBackResult(host, failure[:MAX_FAILURE_TEXT], self._relays)))

    def disconnected(self, peer_id: PeerId) -> None:
        """Test again at once how this node can be reached, if the disconnected peer took part in the latest test.

        That peer may have been this node's relay, or the connection may have closed because the router has a new
        address.
        """
        if any(report.at.peer_id == peer_id for report in self.reports):
            self._lost.set()

    async def run(
        self,
        candidates: Callable[[], Awaitable[list[PeerAddress]]],
        announce: Callable[[list[PeerAddress], bool], Awaitable[None]],
    ) -> None:
        """Keep this node's advertised addresses, its relays and its forwarded port up to date, until canceled.

        Args:
            candidates: Returns the peers to ask for a dial-back, best first.
            announce: Called with the addresses to advertise, and whether the node can be dialed directly, when either
                changes.
        """
        announced = (self._transport.addresses, True)
        logged = ""
        retry = FIRST_RETRY_SECONDS
        while True:
            self._lost.clear()
            await self.observe(await candidates())
            dialable = bool(self.confirmed) or not self.reports
            current = (addresses(self.own_addresses(), self.reports), dialable)
            if current != announced:
                announced = current
                await announce(*current)  # before the search for a router, so that the relays serve meanwhile
            if await self.map_port():
                continue
            if self.reports and self.describe() != logged:
                logged = self.describe()
                log.info("peers reach this node %s", logged)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_SECONDS if self.reports else retry):
                    await self._lost.wait()
            retry = FIRST_RETRY_SECONDS if self.reports else min(2 * retry, MAX_RETRY_SECONDS)

    def describe(self) -> str:
        """Return a phrase for the user on how peers reach this node, such as "directly at 198.51.100.7 port 4001"."""
        if self.confirmed:
            host, port = max(self.confirmed, key=lambda each: is_public(each.host))
            means = ", which the router opened with UPnP" if self.mapping.external_port and is_public(host) else ""
            return f"directly at {host} port {port}{means}"
        if any(report.result.relays for report in self.reports):
            return f"by hole punching or through a relay, because {self.obstacle()}"
        return f"not at all, because {self.obstacle()}, and no peer offers to relay"

    def obstacle(self) -> str:
        """Return a phrase for the user on why other peers cannot dial this node, such as "no router offers UPnP"."""
        if self.mapping.external_port:
            return "a firewall blocks the port that the router has opened"
        return self.mapping.failure or "a router or firewall blocks the port"

    async def map_port(self) -> bool:
        """Create or renew the port mapping if the node needs one. Return whether the external port has changed.

        A node whose peers are all on a private network never opens itself to the internet.
        """
        # The first node of a network has no observers, but its user has named the router's address.
        claimed = self._advertise or ""
        announces_router = is_public(claimed) and claimed not in local_hosts(self._bound.host) and not self.confirmed
        on_internet = [report for report in self.reports if is_public(report.at.host)]
        is_refused = (bool(on_internet) and not self.confirmed) or _is_anyone_refused(on_internet)
        is_needed = is_refused or announces_router or self.mapping.external_port is not None
        if is_loopback(self._bound.host) or not is_needed:
            return False
        before = self.mapping.external_port
        await self.mapping.renew()
        return self.mapping.external_port != before

    async def observe(self, candidates: Sequence[PeerAddress]) -> None:
        """Ask up to three of the `candidates` to dial this node back, and keep their answers in `reports`.

        Peers on the internet are preferred to local ones, and among them those that offer to relay.
        """
        public = [address for address in candidates if is_public(address.host)]
        private = [address for address in candidates if not is_public(address.host)]
        # That a machine in the same home gets through says nothing about the router.
        self.reports = await self._collect(public) or await self._collect(private)

    async def request_dial_back(self, address: PeerAddress, port: int) -> DialBackResult:
        """Ask the peer at `address` to dial back on `port`, connecting first if necessary. Raises PeerError."""
        connection = await self._transport.connect(address.peer_id, [address])
        request = Message(msgspec.msgpack.encode(DialBack(port)))
        response = await connection.request(DIAL_BACK_PROTOCOL, request, REQUEST_SECONDS)
        return decode_body(DialBackResult, response.body)

    async def _collect(self, candidates: Sequence[PeerAddress]) -> list[DialBackReport]:
        """Try the candidates in batches, since those that have left take seconds to time out.

        Most peers do not relay, so the search goes on until it has found one that does.
        """
        reports: dict[PeerId, DialBackReport] = {}
        for start in range(0, len(candidates), CONCURRENT_PROBES):
            batch = candidates[start : start + CONCURRENT_PROBES]
            errors = await asyncio.gather(*map(_dial_error, batch))
            observers: dict[PeerId, PeerAddress] = {}
            for address, error in zip(batch, errors, strict=True):
                if not error and address.peer_id not in reports:
                    observers.setdefault(address.peer_id, address)
            unasked = list(observers.values())
            while unasked and sum(report.result.relays for report in reports.values()) < RELAYS:
                answers = await asyncio.gather(*map(self._ask, unasked[:MAX_OBSERVERS]))
                reports |= {report.at.peer_id: report for report in answers if report}
                del unasked[:MAX_OBSERVERS]
            if any(report.result.relays for report in reports.values()):
                break
        relays_first = sorted(reports.values(), key=lambda report: not report.result.relays)
        return relays_first[:MAX_OBSERVERS]

    async def _ask(self, observer: PeerAddress) -> DialBackReport | None:
        port = self.mapping.external_port or self._bound.port
        try:
            result = await self.request_dial_back(observer, port)
        except PeerError as error:
            log.debug("dial-back request to peer %s failed: %s", observer.peer_id, error)
            return None
        return DialBackReport(observer, port, result) if is_unicast_ip(result.host) else None


async def _dial_error(address: PeerAddress) -> str:
    """Return why an address cannot be dialed, or "" if it can."""
    try:
        await probe(address.endpoint, address.peer_id)
    except PeerError as error:
        return error.what
    return ""
