"""A peer: identity, connections and DHT node."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Self

import msgspec

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dht.records import PEER_PREFIX
from hydra_node.p2p.dht.service import STATE_FILE, Dht, DhtOptions
from hydra_node.p2p.errors import PeerDisconnectedError, PeerUnreachableError, PortUnavailableError
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node import reachability
from hydra_node.p2p.node.liveness import LivenessProber
from hydra_node.p2p.node.reachability import DialBackResult, Reachability, local_hosts
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport import relay
from hydra_node.p2p.transport.connection import Connection, Handler
from hydra_node.p2p.transport.frames import Buffer, Message
from hydra_node.p2p.transport.manager import Transport, TransportOptions
from hydra_node.p2p.transport.peerstore import (
    MAX_ADDRESSES,
    PEERSTORE_FILE,
    PeerStore,
    parse_addresses,
    read_addresses,
    read_json,
    try_write_json,
)
from hydra_node.p2p.transport.rate_limit import subnet_of
from hydra_node.p2p.transport.relay import Relay

log = logging.getLogger(__name__)

PEER_TTL = 3600.0
SAVE_INTERVAL = 30.0
DUPLICATE_CHECK_INTERVAL = 60.0
"""Seconds between checks for another process using this node's key."""
_PORT_TRIES = 20
_RESOLVE_DELAYS = (0.2, 0.4, 0.8, 1.6)
_addresses_decoder = msgspec.msgpack.Decoder(list[str])


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """Settings of a `PeerNode`.

    Attributes:
        transport: Connection limits and timeouts.
        dht: DHT replication and timeouts.
        advertise: IP address for peers to dial. Defaults to the bound addresses.
        relay_limit: Bandwidth for relaying between other peers, in bytes per second; 0 disables relaying.
        reachability_interval: Seconds between checks of whether peers can dial this node.
        client_mode: Advertise no addresses or content. Use it for short-lived nodes, which peers should not redial.
    """

    transport: TransportOptions = field(default_factory=TransportOptions)
    dht: DhtOptions = field(default_factory=DhtOptions)
    advertise: str | None = None
    relay_limit: float = 2e6
    reachability_interval: float = 60.0
    client_mode: bool = False


class PeerNode:
    """A peer that sends and serves requests by peer ID and takes part in the DHT. Create it with `start`."""

    def __init__(
        self, identity: Identity, bootstrap: Iterable[PeerAddress], state_dir: Path | None, options: NodeOptions
    ):
        if state_dir is not None:
            state_dir.mkdir(parents=True, exist_ok=True)
        self.identity = identity
        self.host = "127.0.0.1"
        """The bound IP address; 0.0.0.0 or :: for all interfaces."""
        self.address: PeerAddress | None = None
        self._options = options
        self._handlers: dict[str, Handler] = {}
        self._peerstore = PeerStore()
        self._peerstore_file = state_dir / PEERSTORE_FILE if state_dir else None
        self._peerstore_saved: list[str] = []
        self._port_file = state_dir / "port.json" if state_dir and not options.client_mode else None
        self._peerstore.add(read_addresses(self._peerstore_file) if self._peerstore_file else [])
        entries = list(bootstrap)
        self._peerstore.add(entries)
        self._tasks = TaskOwner()
        self._transport = Transport(
            identity,
            self._handlers,
            self._tasks,
            options.transport,
            on_addresses=lambda _, found: self._peerstore.update(found),
        )
        self._prober = LivenessProber(
            self.peer_id, self._peerstore, lambda: self.peers, {entry.peer_id for entry in entries}
        )
        self._relay = Relay(self._transport.connection, options.relay_limit)
        self._reachability = Reachability(
            self._transport,
            self._direct_addresses,
            self._publish,
            relays=self._relay.enabled,
            interval=options.reachability_interval,
        )
        self._transport.on_disconnect(self._reachability.disconnected)
        self._handlers |= {
            relay.HOP_PROTOCOL: self._relay.serve,
            relay.STOP_PROTOCOL: self._transport.tunnels.on_message,
            reachability.PROTOCOL: self._reachability.serve,
        }
        self.dht = Dht(
            identity,
            [(entry.host, entry.port) for entry in entries],
            state_dir / STATE_FILE if state_dir else None,
            options.dht,
        )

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
        options: NodeOptions | None = None,
    ) -> AsyncIterator[Self]:
        """Run a node for the duration of an `async with` block.

        Args:
            identity: The node's key pair.
            host: IP address to bind.
            port: TCP and UDP port; 0 reuses the last run's port if possible, or else picks a free one.
            bootstrap: Bootstrap peers. Offline ones are retried indefinitely in the background.
            state_dir: Directory that persists the port and known peers across restarts.
            options: Transport, DHT and relay settings.

        Raises:
            PortUnavailableError: The address cannot be bound.
        """
        node = cls(identity, bootstrap, state_dir, options or NodeOptions())
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(node._save_peerstore)
            stack.push_async_callback(node._tasks.close)
            stack.push_async_callback(node._transport.close)
            await node._bind(stack, host, port)
            node._tasks.start(node._transport.keep_alive())
            node._tasks.start(node.dht.run())
            node._tasks.start(node._save_loop())
            node._tasks.start(node._prober.run())
            node._tasks.start(node._detect_duplicate_identity())
            if node._transport.addresses and not ip_address(node._transport.addresses[0].host).is_loopback:
                node._tasks.start(node._reachability.run(list(node._transport.addresses)))
            yield node

    @property
    def peer_id(self) -> PeerId:
        """This node's peer ID."""
        return self.identity.peer_id

    @property
    def client_mode(self) -> bool:
        """Whether this node advertises no addresses or content (see `NodeOptions`)."""
        return self._options.client_mode

    @property
    def peers(self) -> tuple[PeerId, ...]:
        """The currently connected peers."""
        return self._transport.peers

    def remote_host(self, peer_id: PeerId) -> str:
        """Return the remote IP address of the connection to `peer_id`.

        Raises:
            PeerDisconnectedError: The peer is not connected.
            PeerUnreachableError: The connection is relayed.
        """
        connection = self._transport.connection(peer_id)
        if connection is None:
            raise PeerDisconnectedError(f"peer {peer_id} is not connected")
        host = connection.link.remote_host()
        if host is None:
            raise PeerUnreachableError(f"peer {peer_id} is reachable only through a relay")
        return host

    def subnet(self, peer_id: PeerId) -> str:
        """Return the subnet of a peer's direct connection; empty for private addresses and all other peers."""
        connection = self._transport.connection(peer_id)
        return subnet_of((connection and connection.link.remote_host()) or "")

    def bytes_received(self, peer_id: PeerId) -> int:
        """Return the bytes received on the current connection to a peer, including incomplete messages."""
        connection = self._transport.connection(peer_id)
        return connection.link.bytes_received if connection else 0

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
            payload: Raw data, up to 64 MiB by default. It must not be modified during the call.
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
            with contextlib.suppress(msgspec.DecodeError, RecursionError):
                found += parse_addresses(_addresses_decoder.decode(record.value))
        own = [address for address in found if address.peer_id == peer_id][:MAX_ADDRESSES]
        self._peerstore.add(reversed(own))
        return own

    async def _bind(self, stack: contextlib.AsyncExitStack, host: str, port: int) -> None:
        """Bind TCP and UDP to the same port and publish the addresses in the DHT.

        Port 0 prefers the last run's port: it may be the only one that peers know, especially if they restarted too.
        """
        chosen = await (self._bind_both(stack, host, port) if port else self._bind_any(stack, host))
        if self._port_file is not None:
            try_write_json(self._port_file, chosen)
        self.host = host
        hosts = [self._options.advertise] if self._options.advertise else local_hosts(host)
        own = [PeerAddress(each, chosen, self.peer_id) for each in hosts[:MAX_ADDRESSES]]
        self.address = own[0]
        if self._options.client_mode:
            self.dht.server_mode = False
            return
        self._transport.addresses = own
        await self._publish(own, dialable=True)

    async def _bind_any(self, stack: contextlib.AsyncExitStack, host: str) -> int:
        for port in [*self._last_port(), *[0] * _PORT_TRIES]:
            with contextlib.suppress(PortUnavailableError):
                return await self._bind_both(stack, host, port)
        return await self._bind_both(stack, host, 0)

    async def _bind_both(self, stack: contextlib.AsyncExitStack, host: str, port: int) -> int:
        chosen = self._transport.listen(host, port)
        try:
            await stack.enter_async_context(self.dht.open(host, chosen))
        except PortUnavailableError:
            self._transport.stop_listening()
            raise
        return chosen

    def _last_port(self) -> list[int]:
        match read_json(self._port_file) if self._port_file is not None else None:
            case int(port) if 0 < port < 65536:
                return [port]
        return []

    async def _publish(self, addresses: list[PeerAddress], dialable: bool) -> None:
        """Publish this node's addresses, and put the DHT in client mode if the node is not dialable."""
        self.dht.server_mode = self._transport.dialable = dialable
        texts = [str(address) for address in addresses]
        await self.dht.publish(PEER_PREFIX + self.peer_id, msgspec.msgpack.encode(texts), PEER_TTL)

    def _direct_addresses(self) -> list[PeerAddress]:
        """Return other peers' direct addresses: connected peers first, then the most recently seen."""
        known = dict.fromkeys([*self.peers, *self._peerstore.peers()])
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
            if found := self._transport.connection(peer_id):
                return found
            if dialing.done():
                return dialing.result()
        finally:
            dialing.cancel()
            inbound.cancel()
            await asyncio.gather(dialing, inbound, return_exceptions=True)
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

    async def _detect_duplicate_identity(self) -> None:
        """Log one error if another process uses this node's key, for example from a copied data directory."""
        while True:
            if await self.dht.is_superseded(PEER_PREFIX + self.peer_id):
                log.error(
                    "another process runs with a copy of this node's key, so peers will keep disconnecting both; "
                    "give one of them its own data directory and wallet"
                )
                return
            await asyncio.sleep(DUPLICATE_CHECK_INTERVAL)

    async def _save_loop(self) -> None:
        while True:
            await asyncio.sleep(SAVE_INTERVAL)
            self._save_peerstore()

    def _save_peerstore(self) -> None:
        texts = self._peerstore.multiaddrs()
        if self._peerstore_file is None or texts == self._peerstore_saved:
            return
        if try_write_json(self._peerstore_file, texts):
            self._peerstore_saved = texts
