"""TCP hole punching: two peers dial each other at once, and each router takes the other's SYN for an answer.

This needs routers that give a local port the same external port for every destination (RFC 5382, REQ-1). A peer can
then learn that port from a third one. A symmetric NAT picks a new port for each destination, and cannot be punched.

Follows Ford, Srisuresh and Kegel, "Peer-to-Peer Communication Across Network Address Translators", 2005, section 4.
"""

import asyncio
import contextlib
import random
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass

from hydra_node.p2p.address import ANY_IPV4, Endpoint, PeerAddress, is_public
from hydra_node.p2p.errors import PeerUnreachableError
from hydra_node.p2p.transport import tcp
from hydra_node.p2p.transport.probe import open_probe

PUNCH_SECONDS = 5.0
"""How long hole punching lasts: long enough for the operating system to repeat a lost SYN twice."""
MAX_REDIAL_SECONDS = 0.05
_REMOTE_IPV6 = ("2001:db8::1", 9)


@dataclass(frozen=True, slots=True)
class Hole:
    """A local TCP port that is reserved for hole punching, with which two peers behind home routers connect directly.

    Attributes:
        local: The reserved port on this machine.
        external: The IP address and port under which it appears on the internet.
    """

    local: Endpoint
    external: Endpoint

    async def punch(self, remote: Endpoint) -> socket.socket:
        """Dial `remote` from the reserved port until a connection forms.

        The other peer must dial back at the same time.

        Raises TimeoutError after PUNCH_SECONDS.
        """
        async with asyncio.timeout(PUNCH_SECONDS):
            while True:
                try:
                    return await tcp.connected_socket(remote.host, remote.port, source=self.local)
                except OSError:
                    # Some routers reject a SYN that comes early. Random pauses let two later ones cross on the way.
                    await asyncio.sleep(random.uniform(0, MAX_REDIAL_SECONDS))


@contextlib.asynccontextmanager
async def ipv4_hole(observer: PeerAddress) -> AsyncIterator[Hole]:
    """Reserve a local port for hole punching, and ask the peer `observer` which public address the router gives it.

    The port is never the node's listening port. Sharing that would let other programs take its connections on Windows.
    Raises PeerError or OSError.
    """
    with tcp.shared_socket(Endpoint(ANY_IPV4, 0)) as reserved:
        local = Endpoint(*reserved.getsockname())
        # The connection stays open, because a router may forget a mapping that nothing uses.
        async with open_probe(observer.endpoint, observer.peer_id, source=local) as seen:
            yield Hole(local, seen.observed)


@contextlib.asynccontextmanager
async def ipv6_hole() -> AsyncIterator[Hole]:
    """Reserve a port on this machine's public IPv6 address for hole punching. Raises PeerError or OSError.

    IPv6 routers filter but do not translate, so no other peer has to report the external address.
    """
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as route:
        route.connect(_REMOTE_IPV6)  # sends nothing, but selects the address that this machine uses on the internet
        host = route.getsockname()[0]
    if not is_public(host):
        raise PeerUnreachableError("no public IPv6 address")
    with tcp.shared_socket(Endpoint(host, 0)) as reserved:
        local = Endpoint(host, reserved.getsockname()[1])
        yield Hole(local, local)
