"""Visit a peer's port without completing the handshake, to learn who is there and how it sees this node."""

import asyncio
import contextlib
import ssl
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

from hydra_node.p2p.address import Endpoint, is_unicast_ip
from hydra_node.p2p.errors import PeerError, PeerUnreachableError, describe_error
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport import handshake, tcp
from hydra_node.p2p.transport.handshake import TlsStream


@dataclass(frozen=True, slots=True)
class Probe:
    """What this node has learned from a test connection to a peer's port.

    Attributes:
        peer_id: The peer's authenticated ID.
        observed: This machine's address as the peer sees it.
        clock_offset: Seconds by which the peer's clock is ahead of this machine's.
    """

    peer_id: PeerId
    observed: Endpoint
    clock_offset: float


async def probe(endpoint: Endpoint, expected: PeerId | None) -> Probe:
    """Test that the peer `expected` answers at `endpoint`, and return how it sees this machine's address and clock.

    If `expected` is None, any peer may answer. The handshake is not completed, so the peer does not count this node as
    connected. Raises PeerUnreachableError, which names the cause.
    """
    async with open_probe(endpoint, expected) as result:
        return result


@contextlib.asynccontextmanager
async def open_probe(
    endpoint: Endpoint, expected: PeerId | None, source: Endpoint | None = None
) -> AsyncIterator[Probe]:
    """Open a test connection to the peer `expected`, yield what it reports, and stay connected until the block ends.

    If `expected` is None, any peer may answer. `source` is the local port to call from, whose public address hole
    punching needs. Raises PeerUnreachableError.
    """
    with contextlib.ExitStack() as stack:
        try:
            async with asyncio.timeout(tcp.CONNECT_SECONDS):
                sock = await tcp.connected_socket(endpoint.host, endpoint.port, source)
            async with asyncio.timeout(tcp.HANDSHAKE_SECONDS):
                tls = await TlsStream.connect(sock, expected)
                stack.callback(tls.abort)
                challenge = await handshake.read(tls, handshake.Challenge)
        except (PeerError, OSError) as error:
            raise PeerUnreachableError(f"{endpoint}: {_explain(error)}") from error
        if challenge.observed is None or not is_unicast_ip(challenge.observed.host):
            raise PeerUnreachableError(f"{endpoint}: the peer reported an invalid address")
        yield Probe(tls.peer_id, challenge.observed, challenge.time - time.time())


def _explain(error: PeerError | OSError) -> str:
    match error:
        case TimeoutError():
            return "timed out (the machine is off, or a router or firewall drops the connection)"
        case ConnectionRefusedError():
            return "connection refused (no peer runs on this port, or a firewall rejects the connection)"
        case ssl.SSLError():
            return "the service there is not a Hydra peer"
        case _:
            return describe_error(error)
