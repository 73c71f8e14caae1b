"""A peer: identity, connections and DHT node.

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
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Self

import msgspec
import psutil

from hydra_node.p2p.address import PeerAddress, is_dualstack
from hydra_node.p2p.dht.records import PEER_PREFIX
from hydra_node.p2p.dht.service import STATE_FILE, Dht
from hydra_node.p2p.errors import MalformedFrameError, PeerError, PeerUnreachableError, PortUnavailableError
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.tasks import TaskOwner, cancel_all
from hydra_node.p2p.transport import relay
from hydra_node.p2p.transport.connection import Connection, Handler
from hydra_node.p2p.transport.frames import Buffer, Message, decode_body
from hydra_node.p2p.transport.handshake import TlsStream
from hydra_node.p2p.transport.manager import Transport
from hydra_node.p2p.transport.peerstore import (
    MAX_ADDRESSES,
    PEERSTORE_FILE,
    PeerStore,
    parse_addresses,
    read_addresses,
    read_state,
    save_state,
)
from hydra_node.p2p.transport.rate_limit import subnet_of
from hydra_node.p2p.transport.relay import Relay
from hydra_node.p2p.transport.tcp import connected_socket

log = logging.getLogger(__name__)


# NAT detection by dial-back, and relay selection (like libp2p's AutoNAT and AutoRelay).


DIAL_BACK_PROTOCOL = "reach/1"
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
        response = await connection.request(
            DIAL_BACK_PROTOCOL, Message(msgspec.msgpack.encode(DialBack(port))), REQUEST_TIMEOUT
        )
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


# A peer: identity, connections and DHT node.


PEER_TTL = 3600.0
SAVE_INTERVAL = 30.0
MAX_RELAY_CANDIDATES = 32
_PORT_FILE = "port.json"
_PORT_TRIES = 20
_RESOLVE_DELAYS = (0.2, 0.4, 0.8, 1.6)


@dataclass(frozen=True, slots=True)
class PeerOptions:
    """Settings of a `PeerNode`.

    Attributes:
        advertise: IP address for peers to dial. Defaults to the bound addresses.
        relay_limit: Bandwidth for relaying between other peers, in bytes per second; 0 disables relaying.
        client_mode: Advertise no addresses or content. Use it for short-lived nodes, which peers should not redial.
    """

    advertise: str | None = None
    relay_limit: float = 2e6
    client_mode: bool = False


class PeerNode:
    """A peer that sends and serves requests by peer ID and takes part in the DHT. Create it with `start`."""

    def __init__(
        self, identity: Identity, bootstrap: Iterable[PeerAddress], state_dir: Path | None, options: PeerOptions
    ):
        self.identity = identity
        self.host = "127.0.0.1"
        """The bound IP address; 0.0.0.0 or :: for all interfaces."""
        self.address: PeerAddress | None = None
        self._options = options
        self._bootstrap = list(bootstrap)
        self._state_dir = state_dir
        self._peerstore = PeerStore()
        self._transport = Transport(identity, self._peerstore)
        self._handlers = self._transport.handlers
        self._relay = Relay(self._transport.connection, options.relay_limit)
        self._reachability = Reachability(
            self._transport, self._relay_candidates, self._publish, relays=self._relay.enabled
        )
        entries = [(entry.host, entry.port) for entry in self._bootstrap]
        self.dht = Dht(identity, entries, state_dir / STATE_FILE if state_dir else None)

    @classmethod
    @contextlib.asynccontextmanager
    async def start(
        cls,
        identity: Identity,
        host: str = "127.0.0.1",
        port: int = 0,
        bootstrap: Iterable[PeerAddress] = (),
        state_dir: Path | None = None,
        *,
        options: PeerOptions | None = None,
    ) -> AsyncIterator[Self]:
        """Run a node for the duration of an `async with` block.

        Args:
            identity: The node's key pair.
            host: IP address to bind.
            port: TCP and UDP port; 0 reuses the last run's port if possible, or else picks a free one.
            bootstrap: Bootstrap peers. Offline ones are retried indefinitely in the background.
            state_dir: Directory that persists the port and known peers across restarts.
            options: How the node presents itself to peers.

        Raises:
            PortUnavailableError: The address cannot be bound.
        """
        node = cls(identity, bootstrap, state_dir, options or PeerOptions())
        node.handle(relay.HOP_PROTOCOL, node._relay.serve)
        node.handle(relay.STOP_PROTOCOL, node._transport.tunnels.on_message)
        node.handle(DIAL_BACK_PROTOCOL, node._reachability.serve)
        node.on_disconnect(node._reachability.disconnected)
        node._load_peerstore()

        async with contextlib.AsyncExitStack() as stack:
            tasks = TaskOwner()
            stack.callback(node._save_peerstore)
            stack.push_async_callback(node._transport.close)
            stack.push_async_callback(tasks.close)
            await node._bind(stack, host, port)
            tasks.start(node._transport.keep_alive())
            tasks.start(node.dht.run())
            tasks.start(node._save_loop())
            tasks.start(node._relay.report())
            advertised = node._transport.addresses
            if advertised and not ip_address(advertised[0].host).is_loopback:
                tasks.start(node._reachability.run(advertised))
            yield node

    @property
    def peer_id(self) -> PeerId:
        """This node's peer ID."""
        return self.identity.peer_id

    @property
    def client_mode(self) -> bool:
        """Whether this node advertises no addresses or content (see `PeerOptions`)."""
        return self._options.client_mode

    @property
    def peers(self) -> tuple[PeerId, ...]:
        """The currently connected peers."""
        return self._transport.peers

    def remote_host(self, peer_id: PeerId) -> str:
        """Return the IP address of a peer, or "" unless it is connected without a relay."""
        return self._transport.host_of(peer_id)

    def subnet(self, peer_id: PeerId) -> str:
        """Return the subnet of a peer's direct connection; empty for private addresses and all other peers."""
        return subnet_of(self.remote_host(peer_id))

    def bytes_received(self, peer_id: PeerId) -> int:
        """Return the bytes received on the current connection to a peer, including incomplete messages."""
        connection = self._transport.connection(peer_id)
        return connection.bytes_received if connection else 0

    def handle(self, protocol: str, handler: Handler) -> Callable[[], None]:
        """Register a request handler. Handlers run concurrently and in no guaranteed order.

        Args:
            protocol: Protocol ID, such as `"echo/1"`.
            handler: `async (peer_id, message) -> Message | None`. Its errors reach the requester as `RemoteError`.

        Returns:
            A function that unregisters the handler.

        Raises:
            ValueError: The protocol already has a handler.
        """
        if protocol in self._handlers:
            raise ValueError(f"protocol {protocol!r} already has a handler")
        self._handlers[protocol] = handler

        def unregister() -> None:
            self._handlers.pop(protocol, None)

        return unregister

    async def request(
        self, peer_id: PeerId, protocol: str, body: bytes = b"", payload: Buffer = b"", timeout: float = 30.0
    ) -> Message:
        """Send a request, connecting first if necessary, and return the response.

        Args:
            peer_id: Destination peer.
            protocol: Protocol ID of the remote handler.
            body: Encoded request, under 63 KiB.
            payload: Raw data, up to 64 MiB. It must not be modified during the call.
            timeout: Total seconds allowed, including connecting.

        Raises:
            PeerUnreachableError: No connection could be established.
            PeerDisconnectedError: The connection was lost. The peer may or may not have handled the request.
            RequestTimeoutError: No response arrived in time.
            RemoteError: The peer responded with an error.
            FrameTooLargeError: The body or payload exceeds its limit.
        """
        deadline = asyncio.get_running_loop().time() + timeout
        connection = await self._connected(peer_id, timeout)
        left = deadline - asyncio.get_running_loop().time()
        return await connection.request(protocol, Message(body, payload), left)

    async def send(
        self, peer_id: PeerId, protocol: str, body: bytes = b"", payload: Buffer = b"", timeout: float = 30.0
    ) -> None:
        """Send a one-way message. Arguments and errors are those of `request`, except for `RemoteError`."""
        deadline = asyncio.get_running_loop().time() + timeout
        connection = await self._connected(peer_id, timeout)
        await connection.send(protocol, Message(body, payload), deadline - asyncio.get_running_loop().time())

    def on_disconnect(self, callback: Callable[[PeerId], None]) -> Callable[[], None]:
        """Call `callback(peer_id)` whenever a connection closes, and return a function that unregisters it."""
        return self._transport.on_disconnect(callback)

    async def request_dial_back(self, address: PeerAddress) -> DialBackResult:
        """Ask the peer at `address` to dial this node back, and return the observed IP address and any dial error.

        Raises:
            PeerError: The request failed.
        """
        assert self.address is not None
        return await self._reachability.request_dial_back(address, self.address.port)

    async def connect(self, address: PeerAddress) -> None:
        """Dial `address` without the DHT, unless its peer is connected. Raises PeerUnreachableError."""
        await self._transport.connect(address.peer_id, [address])

    def add_addresses(self, addresses: Iterable[PeerAddress]) -> None:
        """Add `addresses` to the peer store."""
        self._peerstore.add(addresses)

    def set_extra_bootstrap(self, addresses: Sequence[PeerAddress]) -> None:
        """Use `addresses` as additional bootstrap peers, replacing those of the previous call."""
        self._peerstore.add(addresses)
        self.dht.set_extra_bootstrap([(address.host, address.port) for address in addresses])

    async def resolve(self, peer_id: PeerId) -> list[PeerAddress]:
        """Look up the addresses of `peer_id` in the DHT, add them to the peer store and return them."""
        found: list[PeerAddress] = []
        for record in await self.dht.find(PEER_PREFIX + peer_id):
            # A peer can sign a malformed record, so a valid signature does not imply that it decodes.
            with contextlib.suppress(MalformedFrameError):
                found += parse_addresses(decode_body(list[str], record.value))
        own = [address for address in found if address.peer_id == peer_id][:MAX_ADDRESSES]
        self._peerstore.add(reversed(own))
        return own

    async def _bind(self, stack: contextlib.AsyncExitStack, host: str, port: int) -> None:
        """Bind TCP and UDP to the same port and publish the addresses in the DHT.

        Port 0 prefers the last run's port: it may be the only one that peers know, especially if they restarted too.
        """
        port_file = self._state_dir / _PORT_FILE if self._state_dir and not self.client_mode else None
        last_port = read_state(port_file, int) if port_file else None
        ports = [port] if port else [0] * _PORT_TRIES  # a free TCP port may be taken for UDP
        if not port and last_port and 0 < last_port < 65536:
            ports[0] = last_port
        chosen = await self._bind_first(stack, host, ports)
        if port_file is not None:
            save_state(port_file, chosen)
        self.host = host
        hosts = [self._options.advertise] if self._options.advertise else local_hosts(host)
        own = [PeerAddress(each, chosen, self.peer_id) for each in hosts[:MAX_ADDRESSES]]
        self.address = own[0]
        if self._options.client_mode:
            self.dht.set_server_mode(False)
            return
        await self._publish(own, dialable=True)

    async def _bind_first(self, stack: contextlib.AsyncExitStack, host: str, ports: list[int]) -> int:
        for port in ports:
            try:
                chosen = self._transport.listener.open(host, port)
                await stack.enter_async_context(self.dht.open(host, chosen))
                return chosen
            except PortUnavailableError as error:
                failure = error
                await self._transport.listener.close()
        raise failure

    async def _publish(self, addresses: list[PeerAddress], dialable: bool) -> None:
        """Publish this node's addresses, and put the DHT in client mode if the node is not dialable."""
        self._transport.addresses = addresses
        self.dht.set_server_mode(dialable)
        self._transport.dialable = dialable
        texts = [str(address) for address in addresses]
        await self.dht.publish(PEER_PREFIX + self.peer_id, msgspec.msgpack.encode(texts), PEER_TTL)

    def _relay_candidates(self) -> list[PeerAddress]:
        """Return direct addresses of connected peers, bootstrap peers and recently seen ones, in this order."""
        recent = self._peerstore.peers()[:MAX_RELAY_CANDIDATES]  # older ones have mostly left, and would time out
        known = dict.fromkeys([*self.peers, *(entry.peer_id for entry in self._bootstrap), *recent])
        return [address for peer in known for address in self._peerstore.get(peer) if address.relay is None]

    async def _connected(self, peer_id: PeerId, timeout: float) -> Connection:
        """Return the existing connection to a peer, or the first one that either side establishes."""
        connection = self._transport.connection(peer_id)
        if connection is not None:
            return connection
        dialing = asyncio.create_task(self._connect(peer_id))
        inbound = asyncio.create_task(self._transport.wait_connected(peer_id, timeout))
        try:
            await asyncio.wait([dialing, inbound], timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            connection = self._transport.connection(peer_id)
            if connection is not None:
                return connection
            if dialing.done():
                return dialing.result()
        finally:
            await cancel_all([dialing, inbound])
        raise PeerUnreachableError(
            f"connecting to peer {peer_id} timed out", expected=f"a connection within {timeout:g} s"
        )

    async def _connect(self, peer_id: PeerId) -> Connection:
        """Dial the addresses in the peer store, then those found in the DHT."""
        known = self._peerstore.get(peer_id)
        failure: PeerUnreachableError | None = None
        if known:
            try:
                return await self._transport.connect(peer_id, known)
            except PeerUnreachableError as error:
                failure = error
        fresh = [address for address in await self.resolve(peer_id) if address not in known]
        if failure is not None and not fresh:
            raise failure
        return await self._transport.connect(peer_id, fresh or await self._await_address(peer_id))

    async def _await_address(self, peer_id: PeerId) -> Sequence[PeerAddress]:
        """Poll for the addresses of a peer that may have just started and not yet published them."""
        for delay in _RESOLVE_DELAYS:
            await asyncio.sleep(delay)
            found = self._peerstore.get(peer_id) or await self.resolve(peer_id)
            if found:
                return found
        return ()

    async def _save_loop(self) -> None:
        while True:
            await asyncio.sleep(SAVE_INTERVAL)
            self._save_peerstore()

    def _load_peerstore(self) -> None:
        if self._state_dir is not None:
            self._state_dir.mkdir(parents=True, exist_ok=True)
            self._peerstore.add(read_addresses(self._state_dir / PEERSTORE_FILE))
        self._peerstore.add(self._bootstrap)

    def _save_peerstore(self) -> None:
        if self._state_dir is not None:
            save_state(self._state_dir / PEERSTORE_FILE, self._peerstore.multiaddrs())
