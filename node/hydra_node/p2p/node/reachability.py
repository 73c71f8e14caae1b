"""NAT detection by dial-back, and relay selection (like libp2p's AutoNAT and AutoRelay).

A `reach/1` server dials only the request's observed IP address, so it cannot be made to dial third parties. A node that
is undialable or has only private addresses stays connected to a few dialable peers and advertises them as relays.
"""

import asyncio
import contextlib
import errno
import logging
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Annotated

import msgspec
import psutil

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dualstack import is_dualstack
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.frames import Message, decode_body
from hydra_node.p2p.transport.manager import Transport
from hydra_node.p2p.transport.peerstore import MAX_ADDRESSES
from hydra_node.p2p.transport.tcp import connected_socket
from hydra_node.p2p.transport.tls import TlsStream

log = logging.getLogger(__name__)

PROTOCOL = "reach/1"
MAX_OBSERVERS = 3
RELAYS = 2
DIAL_TIMEOUT = 3.0
REQUEST_TIMEOUT = 3 * DIAL_TIMEOUT
INITIAL_DELAY = 0.25
CHECK_INTERVAL = 60.0


class DialBack(msgspec.Struct, frozen=True, array_like=True):
    """A request to dial the sender back on `port`."""

    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]


class DialBackResult(msgspec.Struct, frozen=True, array_like=True):
    """The requester's observed IP address, the dial error (empty on success), and whether the responder relays."""

    host: Annotated[str, msgspec.Meta(max_length=45)]
    failure: Annotated[str, msgspec.Meta(max_length=256)]
    relays: bool


@dataclass(frozen=True, slots=True)
class DialBackReport:
    """A dial-back result and the address of the peer that reported it."""

    at: PeerAddress
    result: DialBackResult


async def dial_error(address: PeerAddress) -> str:
    """Dial an address and return a description of the failure, or an empty string on success."""
    endpoint = f"{address.host}:{address.port}"
    try:
        async with asyncio.timeout(DIAL_TIMEOUT):
            tls = await TlsStream.connect(await connected_socket(address.host, address.port), address.peer_id)
        tls.abort()
    except TimeoutError:
        return f"{endpoint} did not respond within {DIAL_TIMEOUT:g} s"
    except ssl.SSLError:
        return f"the service at {endpoint} is not a Hydra peer"
    except OSError as error:
        return f"{endpoint}: {os.strerror(error.errno or errno.ECONNABORTED).lower()}"
    except PeerError as error:
        return f"{endpoint}: {error}"[:256]
    return ""


def local_hosts(bound: str) -> list[str]:
    """Return the IP addresses of a socket bound to `bound`: those of all interfaces for 0.0.0.0 or ::."""
    if not ip_address(bound).is_unspecified:
        return [bound]
    families = {socket.AF_INET6 if ":" in bound else socket.AF_INET}
    if is_dualstack(bound):
        families.add(socket.AF_INET)
    found = [
        ip_address(each.address)
        for interface in psutil.net_if_addrs().values()
        for each in interface
        if each.family in families and "%" not in each.address
    ]
    # Public addresses first, loopback last.
    return [str(host) for host in sorted(found, key=lambda host: (host.is_loopback, not host.is_global))]


def addresses(own: Sequence[PeerAddress], observations: Iterable[DialBackReport]) -> list[PeerAddress]:
    """Return the addresses to advertise, best first: confirmed external, local, then relayed.

    Relay addresses are omitted once a public address is confirmed dialable.
    """
    reports = list(observations)
    reached = [
        PeerAddress(report.result.host, own[0].port, own[0].peer_id) for report in reports if not report.result.failure
    ]
    direct = list(dict.fromkeys([*(a for a in reached if a not in own), *own]))[: MAX_ADDRESSES - RELAYS]
    if any(ip_address(address.host).is_global for address in reached):
        return direct
    relayed = [report.at.circuit_to(own[0].peer_id) for report in reports if report.result.relays]
    return [*direct, *relayed[:RELAYS]]


class Reachability:
    """Client and server of `reach/1`.

    `candidates` returns peers to ask, best first. `announce(addresses, dialable)` is called when either value changes.
    """

    def __init__(
        self,
        transport: Transport,
        candidates: Callable[[], Iterable[PeerAddress]],
        announce: Callable[[list[PeerAddress], bool], Awaitable[None]],
        *,
        relays: bool,
    ) -> None:
        self._transport = transport
        self._candidates = candidates
        self._announce = announce
        self._relays = relays
        self._lost = asyncio.Event()

    async def serve(self, sender: PeerId, message: Message) -> Message:
        """Dial the requester back. Raises MalformedFrameError."""
        request = decode_body(DialBack, message.body)
        host = self._transport.host_of(sender)
        if not host:
            return Message(msgspec.msgpack.encode(DialBackResult("", "the request came through a relay", self._relays)))
        failure = await dial_error(PeerAddress(host, request.port, sender))
        return Message(msgspec.msgpack.encode(DialBackResult(host, failure, self._relays)))

    def disconnected(self, peer_id: PeerId) -> None:
        """Trigger an immediate check if the disconnected peer was one of this node's relays."""
        if any(address.relay == peer_id for address in self._transport.addresses):
            self._lost.set()

    async def run(self, own: Sequence[PeerAddress]) -> None:
        """Check reachability periodically and maintain relay connections until canceled."""
        delay = INITIAL_DELAY
        while True:
            self._lost.clear()
            reports = await self._observe(own[0].port)
            found = addresses(own, reports)
            dialable = not reports or any(not report.result.failure for report in reports)
            if found != self._transport.addresses or dialable != self._transport.dialable:
                await self._announce(found, dialable)
            delay = CHECK_INTERVAL if len(found) > len(own) else min(2 * delay, CHECK_INTERVAL)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._lost.wait()

    async def request_dial_back(self, address: PeerAddress, port: int) -> DialBackResult:
        """Ask the peer at `address` to dial back on `port`, connecting first if necessary. Raises PeerError."""
        connection = await self._transport.connect(address.peer_id, [address])
        response = await connection.request(PROTOCOL, Message(msgspec.msgpack.encode(DialBack(port))), REQUEST_TIMEOUT)
        return decode_body(DialBackResult, response.body)

    async def _observe(self, port: int) -> list[DialBackReport]:
        """Collect up to MAX_OBSERVERS dial-back results, only from dialable peers, which can serve as relays."""
        found: list[DialBackReport] = []
        for address in list(self._candidates()):
            if len(found) == MAX_OBSERVERS:
                break
            if address.peer_id in {report.at.peer_id for report in found} or await dial_error(address):
                continue
            try:
                found.append(DialBackReport(address, await self.request_dial_back(address, port)))
            except PeerError as error:
                log.debug("dial-back request to peer %s failed: %s", address.peer_id, error)
        return found
