"""Where a peer can be dialled, as multiaddr text: `/ip4/127.0.0.1/tcp/4001/p2p/12D3KooW...`.

The DHT listens on the UDP port of the same number. A peer that cannot be dialled itself gives the address of one that
passes its connections on: `/ip4/198.51.100.7/tcp/4001/p2p/RELAY/p2p-circuit/p2p/PEER`.
"""

from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Self

from hydra_node.p2p.errors import InvalidAddressError, InvalidPeerIdError
from hydra_node.p2p.identity import PeerId, parse_peer_id

MAX_ADDRESS_TEXT = 256
_FORM = "/ip4/ADDRESS/tcp/PORT/p2p/PEER (or ip6)"


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """A peer and one place where it can be dialled. `host` is an IP literal, `port` 1..65535.

    With a `relay`, host and port are the relay's.
    """

    host: str
    port: int
    peer_id: PeerId
    relay: PeerId | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read multiaddr text; raises InvalidAddressError."""
        if len(text) > MAX_ADDRESS_TEXT:
            raise InvalidAddressError(f"an address of {len(text)} characters", expected=_FORM)
        direct, circuit, peer = text.partition("/p2p-circuit/p2p/")
        parts = direct.split("/")
        if len(parts) != 7 or parts[0] or parts[1] not in {"ip4", "ip6"} or parts[3::2] != ["tcp", "p2p"]:
            raise InvalidAddressError(f"{text!r} is not a peer address", expected=_FORM)
        host = _parse_host(parts[1], parts[2])
        try:
            dialled = parse_peer_id(parts[6])
            if not circuit:
                return cls(host, parse_port(parts[4]), dialled)
            return cls(host, parse_port(parts[4]), parse_peer_id(peer), relay=dialled)
        except InvalidPeerIdError as error:
            raise InvalidAddressError(f"{text!r} names no peer: {error.what}", expected=_FORM) from error

    def __str__(self) -> str:
        family = "ip6" if ":" in self.host else "ip4"
        end = f"/p2p-circuit/p2p/{self.peer_id}" if self.relay else ""
        return f"/{family}/{self.host}/tcp/{self.port}/p2p/{self.relay or self.peer_id}{end}"

    @property
    def place(self) -> tuple[PeerId, str, PeerId | None]:
        """What stays the same when the peer listens at another port."""
        return self.peer_id, self.host, self.relay

    def through(self, peer_id: PeerId) -> Self:
        """The address of another peer whose connections this one passes on."""
        return type(self)(self.host, self.port, peer_id, relay=self.peer_id)


def parse_port(text: str) -> int:
    """A port number as decimal text; raises InvalidAddressError."""
    if not (text.isascii() and text.isdecimal() and len(text) <= 5 and 0 < int(text) < 65536):
        raise InvalidAddressError(f"{text!r} is not a port", expected="a number from 1 to 65535")
    return int(text)


def _parse_host(family: str, text: str) -> str:
    kind = IPv4Address if family == "ip4" else IPv6Address
    try:
        host = ip_address(text)
    except ValueError as error:
        raise InvalidAddressError(f"{text!r} is not an IP address", expected=f"an {family} literal") from error
    if not isinstance(host, kind):
        raise InvalidAddressError(f"{text!r} is not of the family {family}", expected=f"an {family} literal")
    return str(host)
