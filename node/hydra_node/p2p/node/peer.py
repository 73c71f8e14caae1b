"""`PeerNode`, which sends a request to any peer given only its peer ID, and serves the requests of other peers."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Self

import msgspec

from hydra_node.p2p.address import PeerAddress, is_loopback, is_name, is_public, is_routable
from hydra_node.p2p.admission import Membership
from hydra_node.p2p.dht.messages import node_id_of
from hydra_node.p2p.dht.records import PEER_PREFIX, Record
from hydra_node.p2p.dht.service import STATE_FILE, Dht
from hydra_node.p2p.errors import MalformedFrameError, PeerError, PeerUnreachableError, PortUnavailableError
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.nat.reachability import DIAL_BACK_PROTOCOL, Reachability
from hydra_node.p2p.nat.upgrade import PUNCH_PROTOCOL, REVERSE_PROTOCOL, Upgrader
from hydra_node.p2p.node import member_list
from hydra_node.p2p.tasks import TaskOwner, cancel_all
from hydra_node.p2p.transport import relay
from hydra_node.p2p.transport.connection import Connection, Handler
from hydra_node.p2p.transport.frames import Buffer, Message, decode_body
from hydra_node.p2p.transport.manager import Transport
from hydra_node.p2p.transport.peerstore import (
    MAX_ADDRESSES,
    PEERSTORE_FILE,
    PeerStore,
    parse_addresses,
    read_state,
    save_state,
)
from hydra_node.p2p.transport.rate_limit import THIS_MACHINE, subnet_of
from hydra_node.p2p.transport.relay import Relay
from hydra_node.p2p.transport.upload_scheduler import UploadScheduler
from hydra_node.system import release

log = logging.getLogger(__name__)


PEER_TTL = 3600.0
MAX_RELAY_CANDIDATES = 32
RELAY_SPEED = 2e6  # bytes per second that a peer relays for others, by default
BLOCKS_PROTOCOL = "blocks/1"
"""The protocol for fetching IPFS blocks, and the only one that works between different releases of Hydra.

It must, so that a user who has upgraded can still download the list of rewards that is needed to claim pay on a network
that runs an older release.
"""
_PORT_FILE = "port.json"
_PORT_TRIES = 20
_RESOLVE_DELAYS = (0.2, 0.4, 0.8, 1.6)


@dataclass(frozen=True, slots=True)
class PeerOptions:
    """Settings of a `PeerNode`.

    Attributes:
        advertise: IP address for peers to dial. Defaults to the bound addresses.
        relay_limit: Bandwidth for relaying between other peers, in bytes per second; 0 disables relaying.
        stranger_limit: Bandwidth for serving blocks to all strangers together, in bytes per second; None for no limit.
            `PeerNode.is_stranger` says who is one.
        client_mode: Advertise no addresses or content. Use it for short-lived nodes, which peers should not redial.
        membership: This node's credentials for a hosted network. The bootstrap peers must then begin with its host.
    """

    advertise: str | None = None
    relay_limit: float = RELAY_SPEED
    stranger_limit: float | None = None
    client_mode: bool = False
    membership: Membership | None = None


class PeerNode:
    """A peer that sends and serves requests by peer ID, and takes part in the DHT. Create it with `start`.

    Attributes:
        identity: The node's key pair.
        peer_id: The ID by which other peers know it.
        client_mode: Whether it advertises no addresses or content.
        address: The best of its own addresses, once it listens.
        transport: Its connections and its listening port.
        admission: The member list of its hosted network, or None if anybody may connect.
        relay: Forwards traffic between other peers.
        dht: Its node of the distributed hash table.
        reachability: What it knows about how other peers can reach it.
        stranger_uploads: Limits the rate at which it serves blocks to the peers for which `is_stranger` holds.
    """

    reachability: Reachability  # once the port is bound

    def __init__(
        self, identity: Identity, bootstrap: Iterable[PeerAddress], state_dir: Path | None, options: PeerOptions
    ):
        self.identity = identity
        self.peer_id = identity.peer_id
        self.client_mode = options.client_mode
        self.host = "127.0.0.1"
        """The bound IP address; 0.0.0.0 or :: for all interfaces."""
        self.address: PeerAddress | None = None
        self.partners: frozenset[PeerId] = frozenset()
        """The peers that are never treated as strangers, wherever they connect from."""
        self.stranger_uploads = UploadScheduler(options.stranger_limit, self.origin)
        self._advertise = options.advertise
        self._bootstrap = list(bootstrap)
        self._extra_bootstrap: Sequence[PeerAddress] = ()
        self._state_dir = state_dir
        if state_dir is not None:
            state_dir.mkdir(parents=True, exist_ok=True)
        self._peerstore = PeerStore(state_dir / PEERSTORE_FILE if state_dir else None)
        self._peerstore.add(self._bootstrap)
        self.transport = Transport(identity, self._peerstore, options.membership)
        self.admission = self.transport.admission
        self.relay = Relay(self.transport.connection, options.relay_limit, self.origin, self.transport.charge_handshake)
        entries = [(entry.host, entry.port) for entry in self._bootstrap]
        if options.membership is not None:
            # The host is the only node of the DHT. Requests take the connection to it, wherever that leads, so the
            # address is only a label, which must not depend on the DNS.
            entries = sorted(entries, key=lambda entry: is_name(entry[0]))[:1]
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
        node.handle(relay.HOP_PROTOCOL, node.relay.serve)
        node.handle(relay.STOP_PROTOCOL, node.transport.circuits.on_message)

        async with contextlib.AsyncExitStack() as stack:
            stack.callback(node._peerstore.save)
            stack.push_async_callback(node.transport.close)
            tasks = await stack.enter_async_context(TaskOwner())
            node.dht.fall_back_to(node.transport, tasks)
            node._learn_members(tasks)
            await node._bind(stack, host, port)
            tasks.start(node.transport.keep_alive())
            tasks.start(node.dht.run())
            tasks.start(node._peerstore.keep_saving())
            tasks.start(node.relay.report())
            if not is_loopback(node._advertise or host):
                await node._traverse_nat(stack)
            yield node

    @property
    def peers(self) -> tuple[PeerId, ...]:
        """The currently connected peers."""
        return self.transport.peers

    def remote_host(self, peer_id: PeerId) -> str:
        """Return the IP address of a peer, or "" unless it is connected without a relay."""
        return self.transport.host_of(peer_id)

    def subnet(self, peer_id: PeerId) -> str:
        """Return the group whose resource limits a peer shares: its IP subnet, or its hosted network's member.

        The result is "" for a peer that is not connected, or whose subnet a relay hides.
        """
        return self.transport.owner_of(peer_id)

    def origin(self, peer_id: PeerId) -> str:
        """Return the name of the queue in which uploads to a peer wait. Under an upload limit, the queues take turns.

        The name is the result of `subnet`, so that running many peers gains nobody more bandwidth. Only peers on this
        machine each have a queue of their own.
        """
        subnet = self.subnet(peer_id)
        return peer_id if subnet in THIS_MACHINE else subnet

    def is_stranger(self, peer_id: PeerId) -> bool:
        """Return whether the lower upload limit for unknown peers on the internet applies to a peer.

        It does not apply to `partners`, such as validators, to direct connections from a local network, or on a hosted
        network.
        """
        if self.admission is not None:
            return False
        host = self.remote_host(peer_id)
        is_nearby = bool(host) and subnet_of(host) == host
        return not is_nearby and peer_id not in self.partners

    def bytes_received(self, peer_id: PeerId) -> int:
        """Return the bytes received on the current connection to a peer, including incomplete messages."""
        connection = self.transport.connection(peer_id)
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
        if protocol in self.transport.handlers:
            raise ValueError(f"protocol {protocol!r} already has a handler")
        self.transport.handlers[protocol] = handler

        def unregister() -> None:
            self.transport.handlers.pop(protocol, None)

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
            PeerUnreachableError: No connection could be established, or the peer is of another release.
            PeerDisconnectedError: The connection was lost. The peer may or may not have handled the request.
            RequestTimeoutError: No response arrived in time.
            RemoteError: The peer responded with an error.
            FrameTooLargeError: The body or payload exceeds its limit.
        """
        deadline = asyncio.get_running_loop().time() + timeout
        connection = await self._connected(peer_id, timeout)
        _require_same_release(connection, protocol)
        left = deadline - asyncio.get_running_loop().time()
        return await connection.request(protocol, Message(body, payload), left)

    async def send(
        self, peer_id: PeerId, protocol: str, body: bytes = b"", payload: Buffer = b"", timeout: float = 30.0
    ) -> None:
        """Send a one-way message. Arguments and errors are those of `request`, except for `RemoteError`."""
        deadline = asyncio.get_running_loop().time() + timeout
        connection = await self._connected(peer_id, timeout)
        _require_same_release(connection, protocol)
        await connection.send(protocol, Message(body, payload), deadline - asyncio.get_running_loop().time())

    def on_disconnect(self, callback: Callable[[PeerId], None]) -> Callable[[], None]:
        """Call `callback(peer_id)` whenever a connection closes, and return a function that unregisters it."""
        return self.transport.on_disconnect(callback)

    async def connect(self, address: PeerAddress) -> None:
        """Dial `address` without the DHT, unless its peer is connected. Raises PeerUnreachableError."""
        await self.transport.connect(address.peer_id, await address.resolve())

    def add_addresses(self, addresses: Iterable[PeerAddress]) -> None:
        """Remember addresses of other peers, so that later requests can dial them without a lookup in the DHT."""
        self._peerstore.add(addresses)

    def set_extra_bootstrap(self, addresses: Sequence[PeerAddress]) -> None:
        """Use `addresses` as additional bootstrap peers, replacing those of the previous call."""
        self._peerstore.add(addresses)
        if self.admission is None:  # on a hosted network, the host is the only entry, and the only node of the DHT
            self._extra_bootstrap = addresses
            self.dht.set_extra_bootstrap([(address.host, address.port) for address in addresses])

    async def resolve(self, peer_id: PeerId) -> list[PeerAddress]:
        """Look up the addresses of `peer_id` in the DHT, add them to the peer store and return them."""
        own = self._addresses_in(await self.dht.find(PEER_PREFIX + peer_id), peer_id)
        self._peerstore.add(reversed(own))
        return own

    async def incarnation_at(self, peer_id: PeerId, addresses: Sequence[PeerAddress]) -> bytes | None:
        """Dial a peer at `addresses`, and return the random bytes that identify the running process that answers.

        These bytes, its *incarnation*, tell apart two processes with the same peer key. The result is None if nobody
        answers with that key, or if the existing connection was dialed by the peer.
        """
        try:
            return (await self.transport.connect(peer_id, addresses)).dialed
        except PeerUnreachableError as error:
            log.debug("%s", error)
            return None

    async def conflicting_addresses(self) -> list[PeerAddress]:
        """Return the addresses that another machine has published in the DHT under this node's own peer ID.

        The result is empty unless that machine's record has replaced this node's.
        """
        rival = await self.dht.find_conflicting(PEER_PREFIX + self.peer_id)
        return self._addresses_in([rival], self.peer_id) if rival else []

    async def publish_addresses(self) -> None:
        """Publish this node's current addresses in the DHT, in place of any earlier record."""
        texts = [str(address) for address in self.transport.addresses]
        await self.dht.publish(PEER_PREFIX + self.peer_id, msgspec.msgpack.encode(texts), PEER_TTL)

    def _addresses_in(self, records: Iterable[Record], peer_id: PeerId) -> list[PeerAddress]:
        found: list[PeerAddress] = []
        for record in records:
            # A peer can sign a malformed record, so a valid signature does not imply that it decodes.
            with contextlib.suppress(MalformedFrameError):
                found += parse_addresses(decode_body(list[str], record.value))
        if self._is_on_internet():
            # A remote peer's loopback or link-local address would lead to a service on or near this machine.
            found = [address for address in found if is_routable(address.host)]
        return [each for each in found if each.peer_id == peer_id and not is_name(each.host)][:MAX_ADDRESSES]

    def _learn_members(self, tasks: TaskOwner) -> None:
        """On a hosted network, serve the list of members as its host, or else follow that list."""
        admission = self.admission
        if admission is None:
            return
        if admission.membership.host == self.peer_id:
            self.handle(member_list.PROTOCOL, partial(member_list.serve, admission))
        else:
            host_addresses = [each for each in self._bootstrap if each.peer_id == admission.membership.host]
            tasks.start(member_list.follow(admission, self.transport, self._peerstore, host_addresses))

    def _is_on_internet(self) -> bool:
        hosts = [*(contact.host for contact in self.dht.contacts), *map(self.remote_host, self.peers)]
        return any(map(is_public, hosts))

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
        bound = PeerAddress(host, chosen, self.peer_id)
        self.reachability = Reachability(self.transport, bound, self._advertise, relays=self.relay.enabled)
        self.handle(DIAL_BACK_PROTOCOL, self.reachability.serve)
        own = self.reachability.own_addresses()
        self.address = own[0]
        if self.client_mode:
            self.dht.set_server_mode(False)
        else:
            await self._publish(own, dialable=True)

    async def _bind_first(self, stack: contextlib.AsyncExitStack, host: str, ports: list[int]) -> int:
        for port in ports:
            try:
                chosen = self.transport.listener.open(host, port)
                await stack.enter_async_context(self.dht.open(host, chosen))
                return chosen
            except PortUnavailableError as error:
                failure = error
                await self.transport.listener.close()
        raise failure

    async def _publish(self, addresses: list[PeerAddress], dialable: bool) -> None:
        """Publish this node's addresses, and put the DHT in client mode if the node is not dialable."""
        self.transport.addresses = addresses
        self.dht.set_server_mode(dialable)
        # A relay that has left may have been the only DHT node that this node knew. Nobody can introduce itself to a
        # node behind a symmetric NAT, which would therefore neither publish its new addresses nor find anybody's.
        await self.dht.add_contacts(report.at.endpoint for report in self.reachability.reports)
        await self.publish_addresses()

    async def _traverse_nat(self, stack: contextlib.AsyncExitStack) -> None:
        """Stay reachable, and move relayed connections to direct paths, until `stack` closes."""
        stack.push_async_callback(self.reachability.mapping.remove)
        tasks = await stack.enter_async_context(TaskOwner())
        upgrader = Upgrader(self.transport, self.reachability, tasks)
        stack.callback(self.handle(REVERSE_PROTOCOL, upgrader.serve_reverse))
        stack.callback(self.handle(PUNCH_PROTOCOL, upgrader.serve_punch))
        stack.callback(self.on_disconnect(self.reachability.disconnected))
        self.transport.on_relayed = upgrader.lead
        if not self.client_mode:
            tasks.start(self.reachability.run(self._observer_candidates, self._publish))

    async def _observer_candidates(self) -> list[PeerAddress]:
        """Return addresses that may be dialable. Bootstrap peers come first, to spare the uplinks of volunteers."""
        found: list[PeerAddress] = []
        for entry in self._bootstrap:
            with contextlib.suppress(PeerError):  # `hydra-node doctor` reports it
                found += await entry.resolve()
        found += [report.at for report in self.reachability.reports]
        found += self._extra_bootstrap
        recent = self._peerstore.peers()[:MAX_RELAY_CANDIDATES]  # older ones have mostly left, and would time out
        servers = {contact.node_id: contact.address for contact in self.dht.contacts}
        peers = dict.fromkeys([*self.peers, *recent])
        found += [PeerAddress(*servers[node_id_of(peer)], peer) for peer in peers if node_id_of(peer) in servers]
        for peer in peers:
            # The private addresses of a remote peer would lead into this node's own network.
            claimed = self.transport.direct_addresses(peer)
            found += [each for each in claimed if is_public(each.host) or each.host == self.remote_host(peer)]
        return [
            address for address in dict.fromkeys(found) if address.relay is None and address.peer_id != self.peer_id
        ]

    async def _connected(self, peer_id: PeerId, timeout: float) -> Connection:
        """Return the existing connection to a peer, or the first one that either side establishes."""
        connection = self.transport.connection(peer_id)
        if connection is not None:
            return connection
        # A peer behind a router may be impossible to dial, and yet be dialing this node at the same moment.
        dialing = asyncio.create_task(self._connect(peer_id))
        inbound = asyncio.create_task(self.transport.wait_connected(peer_id, timeout))
        try:
            await asyncio.wait([dialing, inbound], timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            connection = self.transport.connection(peer_id)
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
        if self._is_on_internet() and known and not any(is_public(address.host) for address in known):
            await self.resolve(peer_id)  # unless the peer is in the same home, those addresses would only time out
            known = self._peerstore.get(peer_id)
        failure: PeerUnreachableError | None = None
        if known:
            try:
                return await self.transport.connect(peer_id, known)
            except PeerUnreachableError as error:
                failure = error
        fresh = [address for address in await self.resolve(peer_id) if address not in known]
        if failure is not None and not fresh:
            raise failure
        if not fresh and self.admission is None:  # on a hosted network, the host's relay needs no address
            for delay in _RESOLVE_DELAYS:  # the peer may have just started, and not yet published its addresses
                await asyncio.sleep(delay)
                fresh = list(self._peerstore.get(peer_id)) or await self.resolve(peer_id)
                if fresh:
                    break
        return await self.transport.connect(peer_id, fresh)


def _require_same_release(connection: Connection, protocol: str) -> None:
    """Keep releases from working together, since they would take each other's results for false ones."""
    if protocol != BLOCKS_PROTOCOL and not release.is_compatible(connection.release):
        error = release.mismatch_error(f"peer {connection.peer_id}", connection.release)
        raise PeerUnreachableError(error.what, remedy=error.remedy)
