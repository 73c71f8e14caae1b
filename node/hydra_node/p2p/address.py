"""Peer addresses: their multiaddr form, and their IP addresses on a socket of either family.

A direct address is `/ip4/127.0.0.1/tcp/4001/p2p/PEER`. The DHT listens on the same port number over UDP. A peer that is
not directly dialable advertises a circuit relay address: `/ip4/198.51.100.7/tcp/4001/p2p/RELAY/p2p-circuit/p2p/PEER`. A
bootstrap peer may have a name: `/dns/peer.example.org/tcp/4001/p2p/PEER`.

Where the OS supports it, a socket bound to `::` serves both IPv4 and IPv6. Such sockets use IPv4-mapped addresses
(::ffff:192.0.2.1), which are converted at the socket boundary.
"""

import asyncio
import re
import socket
from dataclasses import dataclass, replace
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Annotated, NamedTuple, Self

import msgspec
import psutil

from hydra_node.p2p.errors import InvalidAddressError, InvalidPeerIdError, PeerUnreachableError
from hydra_node.p2p.identity import PeerId, parse_peer_id

ANY_IPV4 = "0.0.0.0"  # noqa: S104  used only once a peer is remote
MAX_ADDRESS_TEXT = 256
_FORM = "/ip4/ADDRESS/tcp/PORT/p2p/PEER (or ip6, or dns with a name)"
_DNS_FAMILIES = {"dns", "dns4", "dns6"}
_FAMILIES = {"ip4", "ip6", *_DNS_FAMILIES}
# The last label starts with a letter, because resolvers read names such as 127.1 as IP addresses.
_DNS_NAME = re.compile(r"([a-z0-9][a-z0-9_-]{0,62}\.)*[a-z][a-z0-9_-]{0,62}")
MAX_HOSTS_PER_FAMILY = 2


class Endpoint(NamedTuple):
    """An IP address and a port. Unlike a `PeerAddress`, it does not say which peer listens there."""

    host: Annotated[str, msgspec.Meta(max_length=45)]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]

    @property
    def is_ipv6(self) -> bool:
        return ":" in self.host

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if self.is_ipv6 else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """A dialable address of a peer. `str()` returns its multiaddr.

    Attributes:
        host: IPv4 or IPv6 literal, or the DNS name of a bootstrap peer.
        port: TCP and UDP port, 1 to 65535.
        peer_id: The peer to connect to.
        relay: The relay to connect through, if any. `host` and `port` are then the relay's.
    """

    host: str
    port: int
    peer_id: PeerId
    relay: PeerId | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a multiaddr.

        Args:
            text: A direct or circuit relay address of at most 256 characters.

        Raises:
            InvalidAddressError: The address is malformed.
        """
        if len(text) > MAX_ADDRESS_TEXT:
            raise InvalidAddressError(f"peer address too long: {len(text)} characters", expected=_FORM)
        direct, circuit, peer = text.partition("/p2p-circuit/p2p/")
        parts = direct.split("/")
        if len(parts) != 7 or parts[0] or parts[1] not in _FAMILIES or parts[3::2] != ["tcp", "p2p"]:
            raise InvalidAddressError(f"{text!r} is not a peer address", expected=_FORM)
        host = _parse_host(parts[1], parts[2])
        try:
            dialed = parse_peer_id(parts[6])
            if not circuit:
                return cls(host, parse_port(parts[4]), dialed)
            return cls(host, parse_port(parts[4]), parse_peer_id(peer), relay=dialed)
        except InvalidPeerIdError as error:
            raise InvalidAddressError(f"invalid peer ID in {text!r}: {error.what}", expected=_FORM) from error

    def __str__(self) -> str:
        family = "ip6" if ":" in self.host else "ip4"
        if is_name(self.host):
            family = "dns"
        end = f"/p2p-circuit/p2p/{self.peer_id}" if self.relay else ""
        return f"/{family}/{self.host}/tcp/{self.port}/p2p/{self.relay or self.peer_id}{end}"

    @property
    def endpoint(self) -> Endpoint:
        """The host and port to dial, which are the relay's if this is a relay address."""
        return Endpoint(self.host, self.port)

    async def resolve(self) -> list[Self]:
        """Return one copy of this address for each IP address that its DNS name resolves to.

        An address that already has an IP address is returned as it is. Raises PeerUnreachableError if the name is
        unknown.
        """
        return [replace(self, host=host) for host in await resolve_host(self.host)]

    @property
    def route(self) -> tuple[PeerId, str, PeerId | None]:
        """The peer ID, the host and the relay.

        Addresses with the same route differ only in their port, as after a restart.
        """
        return self.peer_id, self.host, self.relay

    def circuit_to(self, peer_id: PeerId) -> Self:
        """Return the address that reaches the peer `peer_id` through this address's peer, which acts as the relay."""
        return type(self)(self.host, self.port, peer_id, relay=self.peer_id)


def parse_port(text: str) -> int:
    """Parse a decimal port number. Raises InvalidAddressError."""
    if not (text.isascii() and text.isdecimal() and len(text) <= 5 and 0 < int(text) < 65536):
        raise InvalidAddressError(f"{text!r} is not a port", expected="a number from 1 to 65535")
    return int(text)


def _parse_host(family: str, text: str) -> str:
    if family in _DNS_FAMILIES:
        if not is_name(text.lower()):
            raise InvalidAddressError(f"{text!r} is not a DNS name", expected="a name such as peer.example.org")
        return text.lower()
    kind = IPv4Address if family == "ip4" else IPv6Address
    try:
        host = ip_address(text)
    except ValueError as error:
        raise InvalidAddressError(f"{text!r} is not an IP address", expected=f"an {family} literal") from error
    # A zone ID is arbitrary text that would reach the resolver, and it has no meaning on another machine.
    if not isinstance(host, kind) or "%" in text:
        raise InvalidAddressError(f"{text!r} is not an {family} address", expected=f"an {family} literal")
    return str(host)


def is_name(host: str) -> bool:
    """Return whether `host` is a lower-case DNS name, as opposed to an IP address."""
    return _DNS_NAME.fullmatch(host) is not None


async def resolve_host(host: str) -> list[str]:
    """Return the IP addresses of a name or literal. IPv4 comes first, since nearly every peer has it.

    Raises:
        PeerUnreachableError: The name cannot be resolved.
    """
    if not is_name(host):
        return [host]
    try:
        answers = await asyncio.to_thread(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM)
    except OSError as error:
        raise PeerUnreachableError(
            f"DNS cannot resolve {host} ({error.strerror})", remedy="check the name and the internet connection"
        ) from error
    hosts = []
    for wanted in (socket.AF_INET, socket.AF_INET6):
        found = [str(address[0]) for family, *_, address in answers if family == wanted]
        hosts += found[:MAX_HOSTS_PER_FAMILY]
    return hosts


def is_loopback(host: str) -> bool:
    """Return whether `host` is "localhost" or a loopback IP address."""
    return host == "localhost" if is_name(host) else ip_address(host).is_loopback


def is_routable(text: str) -> bool:
    """Return whether untrusted text is a unicast IP address that is neither loopback nor link-local.

    A node must not dial such local addresses at another peer's request. They lead to services that trust their callers,
    such as a cloud's metadata server.
    """
    return is_unicast_ip(text) and not (ip_address(text).is_loopback or ip_address(text).is_link_local)


@lru_cache(maxsize=4096)
def is_public(text: str) -> bool:
    """Return whether untrusted text is the IP address of a host on the internet."""
    return is_unicast_ip(text) and ip_address(text).is_global


def local_hosts(bound: str) -> list[str]:
    """Return the IP addresses at which a socket that is bound to `bound` can be reached.

    For 0.0.0.0 or ::, these are the addresses of all interfaces except link-local ones. Loopback addresses come last,
    and otherwise IPv4 comes before IPv6, and public addresses before private ones.
    """
    if not ip_address(bound).is_unspecified:
        return [bound]
    found = [
        ip_address(each.address)
        for interface in psutil.net_if_addrs().values()
        for each in interface
        if each.family in (socket.AF_INET, socket.AF_INET6) and can_reach(bound, each.address)
    ]
    usable = [host for host in found if not host.is_link_local]
    usable.sort(key=lambda host: (host.is_loopback, host.version, not host.is_global))
    return [str(host) for host in usable]


def default_route_host() -> str:
    """Return the IPv4 address from which this machine sends to the internet, which is a private one behind a router.

    Without a default route, this is the address of any interface, or else 127.0.0.1.
    """
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        # Connecting a UDP socket selects a route and sends nothing.
        if not probe.connect_ex(("192.0.2.1", 9)):
            return str(probe.getsockname()[0])
    return [*local_hosts(ANY_IPV4), "127.0.0.1"][0]  # a network without the internet may have no default route


def is_in_own_network(host: str) -> bool:
    """Return whether `host` is an IP address in the same IPv4 network as one of this machine's interfaces.

    A DNS name, a loopback address and a link-local address never count.
    """
    own = (each for interface in psutil.net_if_addrs().values() for each in interface if each.family == socket.AF_INET)
    networks = (ip_network(f"{each.address}/{each.netmask or 32}", strict=False) for each in own)
    return is_routable(host) and any(ip_address(host) in network for network in networks)


@lru_cache(maxsize=16)
def is_dualstack(bound: str) -> bool:
    """Return whether a socket that is bound to the IP address `bound` serves both IPv4 and IPv6."""
    return bound == "::" and socket.has_dualstack_ipv6()


def can_reach(bound: str, host: str) -> bool:
    """Return whether a socket bound to the IP address `bound` supports the IP version of the address `host`."""
    return (":" in bound) == (":" in host) or is_dualstack(bound)


def unmap_ipv4(host: str) -> str:
    """Convert an IPv4-mapped address to IPv4, leaving other addresses unchanged."""
    if host.startswith("::ffff:"):
        return str(IPv6Address(host).ipv4_mapped)
    return host


def map_ipv4(bound: str, host: str) -> str:
    """Return the IP address `host` as a socket bound to `bound` needs it: IPv4-mapped, if that is an IPv6 socket."""
    return f"::ffff:{host}" if ":" in bound and ":" not in host else host


@lru_cache(maxsize=4096)
def is_unicast_ip(text: str) -> bool:
    """Return whether untrusted text is an IP address of a single machine, written in its canonical form.

    DNS names, multicast and unspecified addresses, IPv4-mapped addresses and addresses with a zone ID do not count.
    """
    try:
        address = ip_address(text)
    except ValueError:
        return False
    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        return False  # it would pass the checks for IPv6, and then reach an IPv4 host such as 127.0.0.1
    return str(address) == text and "%" not in text and not (address.is_multicast or address.is_unspecified)


def parse_listen(text: str) -> tuple[str, int]:
    """Parse HOST:PORT, where HOST is an IP literal (IPv6 in brackets) and PORT may be 0. Raises InvalidAddressError."""
    name, _, port = text.rpartition(":")
    try:
        host = str(ip_address(name.removeprefix("[").removesuffix("]")))
    except ValueError as error:
        raise InvalidAddressError(
            f"invalid listen address {text!r}", expected="IP:PORT such as 127.0.0.1:4001"
        ) from error
    return host, 0 if port == "0" else parse_port(port)
