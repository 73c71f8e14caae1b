"""A peer: its identity, its connections and its place in the DHT."""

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
from hydra_node.p2p.node.liveness import RollCall
from hydra_node.p2p.node.reachability import Reachability, Seen, own_hosts
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport import relay
from hydra_node.p2p.transport.connection import Connection, Handler
from hydra_node.p2p.transport.frames import Buffer, Message
from hydra_node.p2p.transport.manager import Transport, TransportOptions
from hydra_node.p2p.transport.peerstore import (
    BOOK_FILE,
    MAX_ADDRESSES,
    PeerStore,
    keep_json,
    read_addresses,
    read_json,
    read_texts,
)
from hydra_node.p2p.transport.relay import Relay

log = logging.getLogger(__name__)

PEER_TTL = 3600.0
BOOK_SECONDS = 30.0
COPY_SECONDS = 60.0
"""How often a node looks whether another one has its key."""
_PORT_TRIES = 20
_RESOLVE_PAUSES = (0.2, 0.4, 0.8, 1.6)
_addresses_decoder = msgspec.msgpack.Decoder(list[str])


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """How a node behaves. `advertise` is the host that others shall dial, by default those it binds.

    `relay_limit` is how much it passes on between other peers, in bytes a second; 0 for nothing. `reach` is how often
    it asks whether others can dial it, in seconds. A `visiting` node asks and leaves: it tells nobody where it listens,
    so that nobody looks for it afterwards.
    """

    transport: TransportOptions = field(default_factory=TransportOptions)
    dht: DhtOptions = field(default_factory=DhtOptions)
    advertise: str | None = None
    relay_limit: float = 2e6
    reach: float = 60.0
    visiting: bool = False


class PeerNode:
    """Requests to peers by id, handlers for theirs, and the DHT. Make it with `start`."""

    def __init__(
        self, identity: Identity, bootstrap: Iterable[PeerAddress], state_dir: Path | None, options: NodeOptions
    ):
        if state_dir is not None:
            state_dir.mkdir(parents=True, exist_ok=True)
        self.identity = identity
        self.host = "127.0.0.1"
        """What its sockets are bound to: an address of this machine, or 0.0.0.0 or :: for all of them."""
        self.address: PeerAddress | None = None
        self._options = options
        self._handlers: dict[str, Handler] = {}
        self._book = PeerStore()
        self._book_file = state_dir / BOOK_FILE if state_dir else None
        self._book_saved: list[str] = []
        self._port_file = state_dir / "port.json" if state_dir and not options.visiting else None
        self._book.add(read_addresses(self._book_file) if self._book_file else [])
        entries = list(bootstrap)
        self._book.add(entries)
        self._tasks = TaskOwner()
        self._transport = Transport(
            identity,
            self._handlers,
            self._tasks,
            options.transport,
            on_met=lambda _, found: self._book.tell(found),
        )
        self._roll_call = RollCall(self.peer_id, self._book, lambda: self.peers, {entry.peer_id for entry in entries})
        self._relay = Relay(self._transport.connection, options.relay_limit)
        self._reachability = Reachability(
            self._transport, self._others, self._publish, relays=self._relay.willing, every=options.reach
        )
        self._transport.on_disconnect(self._reachability.disconnected)
        self._handlers |= {
            relay.ONWARD: self._relay.serve,
            relay.ARRIVING: self._transport.tunnels.arrived,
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
        """A running node for the duration of the `async with`.

        TCP and UDP use the same port; if 0, that of the last run or one that the system chooses. Bootstrap peers need
        not be up: they are tried for ever in the background. `state_dir` keeps port and known peers over a restart.
        Raises PortUnavailableError.
        """
        node = cls(identity, bootstrap, state_dir, options or NodeOptions())
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(node._save_book)
            stack.push_async_callback(node._tasks.close)
            stack.push_async_callback(node._transport.close)
            await node._bind(stack, host, port)
            node._tasks.start(node._transport.keep_alive())
            node._tasks.start(node.dht.run())
            node._tasks.start(node._keep_book())
            node._tasks.start(node._roll_call.run())
            node._tasks.start(node._beware_of_copies())
            if node._transport.addresses and not ip_address(node._transport.addresses[0].host).is_loopback:
                node._tasks.start(node._reachability.run(list(node._transport.addresses)))
            yield node

    # use

    @property
    def peer_id(self) -> PeerId:
        """This node's own id."""
        return self.identity.peer_id

    @property
    def visiting(self) -> bool:
        """Whether it will be gone in a moment, so that nobody shall come to it."""
        return self._options.visiting

    @property
    def peers(self) -> tuple[PeerId, ...]:
        """The peers connected now."""
        return self._transport.peers

    def connected(self) -> list[tuple[PeerId, str]]:
        """The peers connected now, each with an address known of it, or an empty text."""
        return [(peer, next(map(str, self._book.get(peer)), "")) for peer in self.peers]

    def remote_host(self, peer_id: PeerId) -> str:
        """The IP address at the other end of the connection with a peer.

        Raises PeerDisconnectedError without a connection, PeerUnreachableError for one that goes through a relay.
        """
        connection = self._transport.connection(peer_id)
        if connection is None:
            raise PeerDisconnectedError(f"peer {peer_id} is not connected")
        host = connection.link.remote_host()
        if host is None:
            raise PeerUnreachableError(f"peer {peer_id} is reached through a relay only")
        return host

    def handle(self, protocol: str, handler: Handler) -> Callable[[], None]:
        """Answer requests of a protocol with `async handler(peer_id, message) -> Message | None`; the result undoes it.

        Handlers run at the same time and in no promised order. A HydraError raised in one reaches the peer as a
        RemoteError with its name and text.
        """
        if protocol in self._handlers:
            raise ValueError(f"protocol {protocol!r} already has a handler")
        self._handlers[protocol] = handler

        def undo() -> None:
            self._handlers.pop(protocol, None)

        return undo

    async def request(
        self, peer_id: PeerId, protocol: str, body: bytes = b"", payload: Buffer = b"", timeout: float = 30.0
    ) -> Message:
        """Ask a peer and wait for its answer, connecting first if need be, all within `timeout` seconds.

        Raises PeerUnreachableError, PeerDisconnectedError (the connection was lost meanwhile; the peer may or may not have
        acted), RequestTimeoutError, RemoteError, FrameTooLargeError. `payload` must not change until this returns.
        """
        ends = asyncio.get_running_loop().time() + timeout
        connection = await self._connected(peer_id, timeout)
        left = ends - asyncio.get_running_loop().time()
        return await connection.request(protocol, Message(body, payload), left)

    async def send(
        self, peer_id: PeerId, protocol: str, body: bytes = b"", payload: Buffer = b"", timeout: float = 30.0
    ) -> None:
        """Send a one-way message; returns when it is on its way. Raises as `request` does, but for RemoteError."""
        ends = asyncio.get_running_loop().time() + timeout
        connection = await self._connected(peer_id, timeout)
        await connection.send(protocol, Message(body, payload), ends - asyncio.get_running_loop().time())

    def on_disconnect(self, callback: Callable[[PeerId], None]) -> Callable[[], None]:
        """Have `callback` called at once when a peer's connection closes, however; the result undoes it."""
        return self._transport.on_disconnect(callback)

    async def seen_by(self, address: PeerAddress) -> Seen:
        """What the peer at an address says of this node: where it sees it, and why it cannot dial it back, if so.

        Raises PeerError.
        """
        assert self.address is not None
        return await self._reachability.ask(address, self.address.port)

    def learn(self, addresses: Iterable[PeerAddress]) -> None:
        """Remember where peers listen."""
        self._book.add(addresses)

    def enter(self, addresses: Sequence[PeerAddress]) -> None:
        """Try to join the network here too, besides the bootstrap peers; the places of an earlier call are dropped."""
        self._book.add(addresses)
        self.dht.enter([(address.host, address.port) for address in addresses])

    async def resolve(self, peer_id: PeerId) -> list[PeerAddress]:
        """The addresses that a peer published of itself in the DHT; they are remembered."""
        found: list[PeerAddress] = []
        for record in await self.dht.find(PEER_PREFIX + peer_id):
            # a record of other form was signed by the peer itself: it says nothing we can use
            with contextlib.suppress(msgspec.DecodeError):
                found += read_texts(_addresses_decoder.decode(record.value))
        own = [address for address in found if address.peer_id == peer_id][:MAX_ADDRESSES]
        self._book.add(reversed(own))
        return own

    # inside

    async def _bind(self, stack: contextlib.AsyncExitStack, host: str, port: int) -> None:
        """Bind TCP and UDP on one port number and say so to the DHT.

        Where any will do it is that of the last run, if it is free: others may know no other place to look for this
        peer, least of all if they were started anew, too.
        """
        chosen = await (self._bind_both(stack, host, port) if port else self._bind_any(stack, host))
        if self._port_file is not None:
            keep_json(self._port_file, chosen)
        self.host = host
        hosts = [self._options.advertise] if self._options.advertise else own_hosts(host)
        own = [PeerAddress(each, chosen, self.peer_id) for each in hosts[:MAX_ADDRESSES]]
        self.address = own[0]
        if self._options.visiting:
            self.dht.listed = False
            return
        self._transport.addresses = own
        await self._publish(own, dialled=True)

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

    async def _publish(self, addresses: list[PeerAddress], dialled: bool) -> None:
        """Tell the DHT where this node can be dialled, and leave others' tables if nobody could."""
        self.dht.listed = dialled
        texts = [str(address) for address in addresses]
        await self.dht.publish(PEER_PREFIX + self.peer_id, msgspec.msgpack.encode(texts), PEER_TTL)

    def _others(self) -> list[PeerAddress]:
        """Where other peers can be dialled: first those connected now, then those last heard of."""
        known = dict.fromkeys([*self.peers, *self._book.peers()])
        return [address for peer in known for address in self._book.get(peer) if address.relay is None]

    async def _connected(self, peer_id: PeerId, timeout: float) -> Connection:
        """The connection with a peer: the one there is, or the first that either side makes."""
        connection = self._transport.connection(peer_id)
        if connection is not None:
            return connection
        dialling = asyncio.create_task(self._connect(peer_id))
        coming = asyncio.create_task(self._transport.arrival(peer_id, timeout))
        try:
            await asyncio.wait([dialling, coming], timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if found := self._transport.connection(peer_id):
                return found
            if dialling.done():
                return dialling.result()
        finally:
            dialling.cancel()
            coming.cancel()
            await asyncio.gather(dialling, coming, return_exceptions=True)
        raise PeerUnreachableError(f"peer {peer_id} was not reached in time", expected=f"within {timeout:g} s")

    async def _connect(self, peer_id: PeerId) -> Connection:
        """Try the addresses that are known, then those that the DHT knows."""
        known = self._book.get(peer_id)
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
        """The addresses of a peer that may have started this moment, so that the DHT does not know it yet."""
        for pause in _RESOLVE_PAUSES:
            await asyncio.sleep(pause)
            found = self._book.get(peer_id) or await self.resolve(peer_id)
            if found:
                return found
        return ()

    async def _beware_of_copies(self) -> None:
        """Tells the owner, once, that two machines run with one folder: others reach now one, now the other."""
        while True:
            if await self.dht.is_outdone(PEER_PREFIX + self.peer_id):
                log.error(
                    "another process runs with a copy of this node's key, so that others take both for one and lose "
                    "them in turn: give one of them a folder and a wallet of its own"
                )
                return
            await asyncio.sleep(COPY_SECONDS)

    async def _keep_book(self) -> None:
        while True:
            await asyncio.sleep(BOOK_SECONDS)
            self._save_book()

    def _save_book(self) -> None:
        texts = self._book.texts()
        if self._book_file is None or texts == self._book_saved:
            return
        if keep_json(self._book_file, texts):
            self._book_saved = texts
