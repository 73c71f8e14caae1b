"""A DHT node: join the network, publish signed values, and find all values under a key.

To join, the node queries its bootstrap addresses and new contacts for the nodes closest to its own ID. An unknown
neighbor in a response reveals an unseen part of the network: all of it at startup, or the other side of a partition.
The node then repeats its self-lookup and refreshes every bucket, and the nodes it contacts do the same. A single node
that knows both sides therefore merges a partitioned network within seconds.

A lookup follows Maymounkov & Mazières, "Kademlia: A Peer-to-Peer Information System Based on the XOR Metric", 2002,
section 2.3. It keeps `alpha` queries in flight instead of working in rounds, so an unresponsive node blocks one query
rather than them all.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from cachetools import LRUCache

from hydra_node.p2p.address import Endpoint, PeerAddress, is_unicast_ip, resolve_host
from hydra_node.p2p.dht import udp
from hydra_node.p2p.dht.messages import Address, Contact, Response
from hydra_node.p2p.dht.records import (
    CLOCK_SKEW,
    MAX_PUBLISHERS,
    MAX_TTL,
    Record,
    RecordStore,
    check,
    decode,
    encode,
    location_of,
    make_record,
    newest,
)
from hydra_node.p2p.dht.rpc import REQUEST_SECONDS, DhtProtocol
from hydra_node.p2p.errors import InvalidDhtRecordError, PeerError, PortUnavailableError, UnexpectedFrameError
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.tasks import TaskOwner, cancel_all
from hydra_node.p2p.transport.frames import Message
from hydra_node.p2p.transport.manager import MAX_PEERS, Transport
from hydra_node.p2p.transport.peerstore import read_state, save_state
from hydra_node.p2p.transport.probe import probe
from hydra_node.p2p.transport.rate_limit import THIS_MACHINE

log = logging.getLogger(__name__)


REPLICAS = 8
"""The number of nodes that a lookup finds, and that store each record."""
ALPHA = 6
MIN_STRAGGLER_WAIT = 0.05
MAX_STRAGGLER_WAIT = 0.25
"""The seconds after which a DHT lookup stops waiting for a node's response, and asks another node as well.

Only a few queries run at once, so fake nodes that never respond could otherwise stall the lookup.
"""

Query = Callable[[Contact], Coroutine[Any, Any, Response | None]]


class LookupState:
    """The state of one Kademlia lookup, which tells the caller which nodes to query next. It does no I/O itself.

    Args:
        target: The node ID or hashed key to approach.
        own_id: This node's ID, which is never queried.
        start: The nodes known at first.
        width: How many of the closest responsive nodes to find.
        alpha: The most queries in flight at once.
    """

    def __init__(self, target: bytes, own_id: bytes, start: Iterable[Contact], *, width: int, alpha: int) -> None:
        self._target = target
        self._width = width
        self._alpha = alpha
        self._candidates: list[Contact] = []
        self._seen: set[bytes] = {own_id}
        self._queried: set[bytes] = set()
        self._responded: set[bytes] = set()
        self._in_flight: set[bytes] = set()
        self.add_candidates(start)

    def next(self) -> list[Contact]:
        """Return the contacts to query now. Report each outcome with `on_response` or `on_failure`."""
        slots = self._alpha - len(self._in_flight)
        chosen = [c for c in self._candidates[: self._width] if c.node_id not in self._queried][: max(0, slots)]
        for contact in chosen:
            self._queried.add(contact.node_id)
            self._in_flight.add(contact.node_id)
        return chosen

    def on_response(self, contact: Contact, nodes: Iterable[Contact]) -> None:
        """Record that `contact` has answered its query, and consider the `nodes` that it lists for further queries."""
        self._in_flight.discard(contact.node_id)
        self._responded.add(contact.node_id)
        if contact not in self._candidates:
            self._insert([contact])
        self.add_candidates(nodes)

    def on_failure(self, contact: Contact) -> None:
        """Give up on a query that has failed or is overdue, so that another can start. A late response still counts."""
        self._in_flight.discard(contact.node_id)
        self._candidates = [c for c in self._candidates if c.node_id != contact.node_id]

    @property
    def settled(self) -> bool:
        """Whether the lookup has nobody left to ask among the closest nodes. Responses may still be pending."""
        return all(c.node_id in self._queried for c in self._candidates[: self._width])

    def nearest(self) -> list[Contact]:
        """Return the closest nodes that responded, closest first."""
        return [c for c in self._candidates if c.node_id in self._responded][: self._width]

    def add_candidates(self, contacts: Iterable[Contact]) -> None:
        """Consider further nodes for queries. Those that the lookup has seen before are ignored."""
        unseen = {contact.node_id: contact for contact in contacts if contact.node_id not in self._seen}
        if unseen:
            self._seen |= unseen.keys()
            self._insert(unseen.values())

    def _insert(self, contacts: Iterable[Contact]) -> None:
        self._candidates += contacts
        self._candidates.sort(key=lambda contact: contact.distance(self._target))


async def find_nearest(
    protocol: DhtProtocol,
    target: bytes,
    query: Query | None = None,
    *,
    seeds: Iterable[Contact] = (),
    enough: Callable[[], bool] = lambda: True,
) -> list[Contact]:
    """Run a Kademlia lookup, and return the responsive nodes whose IDs are closest to `target`, closest first.

    Args:
        protocol: Sends the requests. The lookup starts from its routing table.
        target: A node ID or a hashed key.
        query: Asks one node, and can store or collect records on the way. Default: only ask for closer nodes.
        seeds: Further nodes to start from.
        enough: Tells whether the caller has what it needs. Until then, the lookup also waits for slow nodes, and asks
            those that were silent recently.
    """
    clock = asyncio.get_running_loop().time
    began = clock()
    query = query or partial(protocol.find, target=target, records=False)
    table = protocol.table
    heard_of = [*table.near(target), *seeds]
    state = LookupState(target, protocol.node_id, table.responsive(heard_of), width=REPLICAS, alpha=ALPHA)
    queries = _PendingQueries()
    try:
        while True:
            satisfied = bool(state.nearest()) and enough()
            if state.settled and not queries.contacts and not satisfied:
                state.add_candidates(heard_of)  # the silent ones too, since this node may have been the one offline
            for contact in state.next():
                queries.start(contact, query(contact))
            finishing = state.settled and satisfied
            patience = min(MAX_STRAGGLER_WAIT, max(MIN_STRAGGLER_WAIT, 2 * (clock() - began)))
            responses = await queries.wait(patience if finishing else None)
            if not responses and (finishing or not queries.contacts):
                for contact in queries.contacts:
                    table.suspect(contact.address)
                return state.nearest()
            for contact, response in responses:
                if response is None:
                    state.on_failure(contact)
                else:
                    listed = protocol.contacts_of(response)
                    heard_of += listed
                    state.on_response(contact, table.responsive(listed))
            for contact in queries.overdue():
                state.on_failure(contact)
    finally:
        await queries.close()


class _PendingQueries:
    """A lookup's in-flight queries. Each becomes overdue after MAX_STRAGGLER_WAIT but may still complete."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[asyncio.Task[Response | None], Contact] = {}
        self._due: dict[Contact, float] = {}

    @property
    def contacts(self) -> list[Contact]:
        return list(self._tasks.values())

    def start(self, contact: Contact, request: Coroutine[Any, Any, Response | None]) -> None:
        self._tasks[asyncio.create_task(request)] = contact
        self._due[contact] = self._loop.time() + MAX_STRAGGLER_WAIT

    async def wait(self, max_wait: float | None) -> list[tuple[Contact, Response | None]]:
        """Return the next responses in request order, which keeps simulations deterministic.

        The result is empty if none arrives within `max_wait` seconds or, if that is None, before a query is overdue.
        """
        if not self._tasks:
            return []
        if max_wait is None:
            timeout = max(0.0, min(self._due.values()) - self._loop.time()) if self._due else None
        else:
            timeout = max_wait if self._due else 0.0
        done, _ = await asyncio.wait(self._tasks, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        responses = [(self._tasks.pop(task), task.result()) for task in list(self._tasks) if task in done]
        for contact, _ in responses:
            self._due.pop(contact, None)
        return responses

    def overdue(self) -> list[Contact]:
        """Return the contacts that became overdue since the last call."""
        now = self._loop.time()
        late = [contact for contact, due in self._due.items() if due <= now]
        for contact in late:
            del self._due[contact]
        return late

    async def close(self) -> None:
        await cancel_all(self._tasks)


NEW_CONTACTS_PER_PASS = 3
INITIAL_DELAY = 1.0
"""The seconds between two searches for this node's neighbors in the DHT, if the first has found new ones.

The delay doubles after each search that finds none.
"""
MAX_RETRY_DELAY = 5.0
"""The most seconds between two attempts to join the DHT, while no other node responds."""
FIRST_RETRY_DELAY = 0.25
REFRESH_INTERVAL = 30.0
PINGS_PER_BUCKET = 4
"""The most unknown nodes to ping when one bucket of the routing table is refreshed. Those that respond are added."""
MAX_REFRESH_BUCKETS = 24


class Bootstrapper:
    """Joins the DHT, and keeps looking for parts of the network that this node has not seen, as after a partition."""

    def __init__(self, protocol: DhtProtocol) -> None:
        self._protocol = protocol
        self._table = protocol.table
        self.extra: list[Address] = []
        """Further addresses to query in every pass."""
        self.new_contacts: deque[Contact] = deque(maxlen=NEW_CONTACTS_PER_PASS)
        """The nodes that have lately entered the routing table, which the next pass queries."""
        self.first_attempt = asyncio.Event()
        """Set when the first attempt finishes, successfully or not."""

    async def run(self, configured: list[Address], saved: list[Address], after_pass: Callable[[], None]) -> None:
        """Ask bootstrap nodes for this node's neighbors until canceled, less and less often while nothing changes.

        Args:
            configured: The bootstrap nodes that the user has named.
            saved: The nodes of the last run, which are asked if none is configured or none responds.
            after_pass: Called after each round of queries.
        """
        delay = FIRST_RETRY_DELAY
        warned = False
        while True:
            entries = [*configured, *self.extra]
            if not configured or not self._table.contacts():
                entries += saved
            newcomers = [contact.address for contact in self.new_contacts]
            self.new_contacts.clear()
            discovered = await self._discover(dict.fromkeys(entries + newcomers))
            self.first_attempt.set()
            isolated = not self._table.contacts()
            if isolated and entries and not warned:
                listed = ", ".join(f"{host}:{port}" for host, port in list(dict.fromkeys(entries))[:4])
                log.warning("no bootstrap peer has responded yet (%s); retrying. See: hydra-node doctor", listed)
                warned = True
            elif warned and not isolated:
                log.warning("a peer responded; connected to the network")
                warned = False
            after_pass()
            max_delay = MAX_RETRY_DELAY if isolated else REFRESH_INTERVAL
            delay = INITIAL_DELAY if discovered else min(2 * delay, max_delay)
            await asyncio.sleep(delay)

    async def _discover(self, addresses: Iterable[Address]) -> bool:
        """Query each address for this node's neighbors and follow up on unknown ones. Return whether any is live."""
        own = self._protocol.node_id
        hosts = [host for host in await asyncio.gather(*map(self._identify, addresses)) if host is not None]
        discovered = False
        answers = await asyncio.gather(*(self._find_unknown(host, own) for host in hosts))
        for host, seeds in zip(hosts, answers, strict=True):
            unknown = [contact for contact in seeds if not self._knows(contact) and self._is_neighbor(contact)]
            if unknown:
                await find_nearest(self._protocol, own, seeds=unknown)
                # Responses may list nodes that left long ago.
                if not any(map(self._knows, unknown)):
                    continue
                discovered = True
                await asyncio.gather(*(self._refresh_bucket(host, target) for target in self._refresh_targets()))
        return discovered

    async def _identify(self, address: Address) -> Contact | None:
        """Return the node at an address. A name is resolved in every pass, since its owner may move."""
        name, port = address
        try:
            hosts = await resolve_host(name)
        except PeerError as error:
            log.debug("%s", error)
            return None
        for host in hosts:
            contact = self._table.at((host, port)) or await self._protocol.ping((host, port))
            if contact is not None:
                return contact
        return None

    async def _find_unknown(self, host: Contact, target: bytes) -> list[Contact]:
        response = await self._protocol.find(host, target, records=False)
        listed = [] if response is None else self._protocol.contacts_of(response)
        return [contact for contact in self._table.responsive(listed) if not self._knows(contact)]

    def _knows(self, contact: Contact) -> bool:
        return contact.node_id == self._protocol.node_id or self._table.at(contact.address) == contact

    def _is_neighbor(self, contact: Contact) -> bool:
        """Return whether a node would rank among this node's closest known neighbors."""
        own = self._protocol.node_id
        near = self._table.near(own, REPLICAS)
        return len(near) < REPLICAS or contact.distance(own) < near[-1].distance(own)

    def _refresh_targets(self) -> list[bytes]:
        """Return one target per bucket outside this node's neighborhood: its own ID with one bit flipped."""
        own = int.from_bytes(self._protocol.node_id)
        size = len(self._protocol.node_id)
        nearest = self._table.near(self._protocol.node_id)
        width = nearest[-1].distance(self._protocol.node_id).bit_length() if nearest else 8 * size
        return [(own ^ (1 << bit)).to_bytes(size) for bit in range(width, 8 * size)][-MAX_REFRESH_BUCKETS:]

    async def _refresh_bucket(self, host: Contact, target: bytes) -> None:
        """Ping some unknown nodes that `host` lists near `target`. Those that respond enter the routing table."""
        unknown = (await self._find_unknown(host, target))[:PINGS_PER_BUCKET]
        await asyncio.gather(*(self._protocol.ping(contact.address) for contact in unknown))


TCP_PROTOCOL = "dht/1"
MAX_TCP_REQUESTS = 64


class DhtOverTcp:
    """Carries DHT requests over TCP connections where UDP cannot be used. Each message of `dht/1` holds one datagram.

    Some networks block UDP. While no datagram arrives from the internet, the node repeats its requests over connections
    to the same addresses, since every peer uses one port number for UDP and TCP. It keeps sending datagrams too, so it
    notices when UDP works again.

    A hosted network never uses UDP, on which anybody could ask for the members' addresses. Its host is the only node of
    the DHT, and holds all records.
    """

    def __init__(self, dht: DhtProtocol, transport: Transport, tasks: TaskOwner) -> None:
        self._dht = dht
        self._transport = transport
        self._tasks = tasks
        self._peers = LRUCache[Address, PeerId](MAX_PEERS)
        self._requests = asyncio.Semaphore(MAX_TCP_REQUESTS)
        self._needed = False

    def send(self, datagram: bytes, address: Address, is_repeat: bool) -> None:
        """Send an encoded DHT request over TCP, in the background, to the peer at `address`. Under overload, it is
        dropped.

        Until UDP has proved to be blocked, only retransmissions (`is_repeat`) are sent, so that no connection is opened
        to a peer that answers the first datagram.
        """
        if (is_repeat or self._needed) and not self._requests.locked():
            self._tasks.start(self._request(datagram, address))

    def send_to_host(self, host: PeerId, datagram: bytes, address: Address, is_repeat: bool) -> None:
        """Send an encoded DHT request to a hosted network's `host` in the background.

        It is dropped under overload, and also if it is a retransmission (`is_repeat`), since TCP loses nothing.
        """
        if not is_repeat and not self._requests.locked():
            self._tasks.start(self._ask_host(host, datagram, address))

    async def serve(self, sender: PeerId, message: Message) -> Message:
        """Answer a DHT request that the peer `sender` has sent over its connection. Raises PeerError."""
        host = self._transport.host_of(sender)
        # The host's own validator announces every file that it keeps, so it must not count as a member would.
        subnet = host if host in THIS_MACHINE else self._transport.owner_of(sender)
        if not subnet:  # a relay hides it, except on a hosted network, where the DHT's limits apply to members
            raise UnexpectedFrameError("DHT requests need a direct connection")
        return Message(self._dht.answer(message.body, subnet))

    async def _ask_host(self, host: PeerId, datagram: bytes, address: Address) -> None:
        async with self._requests:
            await self._transport.wait_connected(host, REQUEST_SECONDS)
            connection = self._transport.connection(host)
            if connection is None:
                return
            try:
                response = await connection.request(TCP_PROTOCOL, Message(datagram), REQUEST_SECONDS)
            except PeerError as error:
                log.debug("a DHT request to the host failed: %s", error)
                return
        self._dht.receive(response.body, address)

    async def _request(self, datagram: bytes, address: Address) -> None:
        try:
            async with self._requests:
                # A contact has only the hash of its peer ID. The DHT checks that against the signed response.
                peer_id = self._peers.get(address) or (await probe(Endpoint(*address), None)).peer_id
                self._peers[address] = peer_id
                connection = await self._transport.connect(peer_id, [PeerAddress(*address, peer_id)])
                response = await connection.request(TCP_PROTOCOL, Message(datagram), REQUEST_SECONDS)
        except PeerError as error:
            self._peers.pop(address, None)
            log.debug("a DHT request over TCP failed: %s", error)
            return
        if not self._needed and not self._dht.hears_udp:
            self._needed = True
            log.warning("UDP is blocked on the way to %s; finding peers over TCP instead", Endpoint(*address))
        self._dht.receive(response.body, address)


STATE_FILE = "dht.json"
MAX_FOUND = 512
MAX_LOADED_CONTACTS = 64
MAX_HANDED_OVER = 256
"""The most stored records that this node copies to a newly found DHT node whose ID is close to their keys.

Anybody can join the DHT, so this traffic must be limited. The node gets the other records when their publishers next
republish them.
"""
REPUBLISH_SECONDS = 20.0
"""The seconds after which a new DHT record is first republished, which is soon because a new network changes fast.

The interval then doubles each time, up to a third of the record's lifetime.
"""
SEQUENCE_MARGIN = 60_000
"""What a restarted node adds to the saved sequence number of its DHT records, so that new records replace its old ones.

Sequence numbers follow the clock in milliseconds, and the last run may have used higher ones after it last saved.
"""


def load_state(state_file: Path) -> tuple[list[Address], int]:
    """Read the DHT's state file, and return the last run's contacts and the sequence number to continue from.

    That number exceeds all that the last run used for its records, even if the clock has been set back since.
    """
    nodes, sequence = read_state(state_file, tuple[list[Address], int]) or ([], 0)
    valid = [(host, port) for host, port in nodes if is_unicast_ip(host) and 0 < port < 65536]
    return valid[:MAX_LOADED_CONTACTS], sequence + SEQUENCE_MARGIN


@dataclass(slots=True)
class _Published:
    value: bytes
    ttl: float
    due: float
    interval: float
    sequence: int
    replicated: bool = False


class Dht:
    """A Kademlia node. A key holds one signed value per publisher, and the highest sequence number wins.

    `open` binds the socket, and `run` bootstraps and republishes. An empty lookup does not prove that a key is unused.

    Args:
        identity: Signs this node's records.
        bootstrap: The IP addresses or names, and the ports, of nodes through which to join.
        state_file: Keeps the contacts and the sequence number across restarts.
        clock: Unix time, for expiry and sequence numbers.
    """

    def __init__(
        self,
        identity: Identity,
        bootstrap: Iterable[Address],
        state_file: Path | None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._identity = identity
        self._state_file = state_file
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._storage = RecordStore()
        self._published: dict[str, _Published] = {}
        self._wakeup = asyncio.Event()
        self._configured = list(bootstrap)
        self._saved: list[Address] = []
        self._sequence = 0
        self._protocol = DhtProtocol(identity, self._storage, clock)
        self._protocol.on_contact = self._on_contact
        self._table = self._protocol.table
        self._bootstrapper = Bootstrapper(self._protocol)

    def set_server_mode(self, server_mode: bool) -> None:
        """Set whether peers may add this node to their routing tables. False for an unreachable node."""
        self._protocol.server_mode = server_mode

    @property
    def contacts(self) -> list[Contact]:
        """The contacts in the routing table."""
        return self._table.contacts()

    @property
    def hears_udp(self) -> bool:
        """Whether a UDP datagram has recently arrived from the internet. If not, a firewall may be blocking UDP."""
        return self._protocol.hears_udp

    def fall_back_to(self, transport: Transport, tasks: TaskOwner) -> None:
        """Send DHT requests over the TCP connections of `transport` whenever UDP is blocked or the network is hosted.

        This node then also answers the peers that do the same. Call it before `open`.
        """
        fallback = DhtOverTcp(self._protocol, transport, tasks)
        transport.handlers[TCP_PROTOCOL] = fallback.serve
        self._protocol.send_over_tcp = fallback.send
        if transport.admission is not None:
            self._protocol.send_over_tcp = partial(fallback.send_to_host, transport.admission.membership.host)
            self._protocol.uses_udp = False

    async def wait_first_attempt(self) -> None:
        """Wait until this node's first attempt to join the DHT has finished, successfully or not."""
        await self._bootstrapper.first_attempt.wait()

    def set_extra_bootstrap(self, addresses: Sequence[Address]) -> None:
        """Set additional bootstrap addresses, replacing those of the previous call."""
        self._bootstrapper.extra = list(addresses)

    async def add_contacts(self, addresses: Iterable[Address]) -> None:
        """Ping the unknown nodes at `addresses`, so that those that respond enter the routing table.

        This does nothing on a hosted network, whose host is the only node of the DHT.
        """
        if self._protocol.uses_udp:
            await asyncio.gather(*(self._protocol.ping(each) for each in addresses if not self._table.at(each)))

    async def publish(self, key: str, value: bytes, ttl: float) -> int:
        """Publish a value under `key` for at least `ttl` seconds, and republish it while this node runs.

        Returns the number of remote replicas. If it is 0, the record is replicated as soon as a node is discovered.
        Raises InvalidDhtRecordError if the value exceeds 4095 bytes or the key belongs to another peer.
        """
        if not 1 <= ttl <= MAX_TTL:
            raise InvalidDhtRecordError(f"invalid DHT TTL: {ttl:g} s", expected=f"1 to {MAX_TTL}")
        record = self._make(key, value, ttl)
        interval = min(REPUBLISH_SECONDS, ttl / 3)
        item = self._published[key] = _Published(value, ttl, self._loop.time() + interval, interval, record.sequence)
        self._wakeup.set()
        count = await self._store(record)
        item.replicated = count > 0
        return count

    def withdraw(self, key: str) -> None:
        """Stop republishing a key. Remote replicas remain until they expire."""
        self._published.pop(key, None)
        self._storage.drop(location_of(key), self._identity.peer_id)

    async def find(self, key: str) -> list[Record]:
        """Return the valid records under `key`, one per publisher, latest expiry first.

        A node that has just started waits for its first bootstrap attempt.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * REQUEST_SECONDS):
                await self.wait_first_attempt()
        return await self._find(key, is_thorough=False)

    async def find_conflicting(self, key: str) -> Record | None:
        """Return a newer record under `key` that another machine has signed with this node's own peer key, or None.

        Such a record hides the one that this node has published. Whatever this node publishes afterward replaces it in
        turn.
        """
        for record in await self._find(key, is_thorough=True):
            own = self._published.get(key)
            if own and record.publisher == self._identity.peer_id and record.sequence > own.sequence:
                self._sequence = max(self._sequence, record.sequence)
                return record
        return None

    async def _find(self, key: str, *, is_thorough: bool) -> list[Record]:
        location = location_of(key)
        found = {encode(record): record for record in self._storage.get(location, self._clock())}

        async def query(contact: Contact) -> Response | None:
            first = page = await self._protocol.find(contact, location, records=True)
            for _ in range(MAX_PUBLISHERS):  # or a node could answer with pages of invalid records for ever
                if page is None:
                    break
                last = self._collect(page, location, found)
                if not (page.more and last and len(found) < MAX_FOUND):
                    break
                page = await self._protocol.find(contact, location, records=True, after=last)
            return first

        await find_nearest(self._protocol, location, query, enough=lambda: bool(found) and not is_thorough)
        return newest(found.values())

    # Lifecycle

    @contextlib.asynccontextmanager
    async def open(self, host: str, port: int) -> AsyncIterator[None]:
        """Bind the UDP port for the duration of the context. Raises PortUnavailableError."""
        if self._state_file is not None:
            self._saved, self._sequence = load_state(self._state_file)
        async with contextlib.AsyncExitStack() as stack:
            try:
                if self._protocol.uses_udp:
                    await stack.enter_async_context(udp.listen(self._protocol, host, port))
            except OSError as error:
                raise PortUnavailableError.from_os_error(error, "UDP", host, port) from error
            stack.callback(self.save)
            yield

    async def run(self) -> None:
        """Bootstrap from the configured and saved addresses, and republish records, until canceled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._bootstrapper.run(self._configured, self._saved, self._maintain))
            tasks.create_task(self._republish_loop())

    def save(self) -> None:
        """Write the known nodes and the records' sequence number to the state file, for the next run."""
        if self._state_file is not None and self.contacts:
            save_state(self._state_file, ([contact.address for contact in self.contacts], self._sequence))

    def _make(self, key: str, value: bytes, ttl: float) -> Record:
        """Sign a record whose sequence number exceeds all earlier ones, including those of previous runs."""
        now = self._clock()
        # Starting from the clock keeps the numbers rising even if the state file is lost.
        self._sequence = max(self._sequence + 1, int(now * 1000))
        record = make_record(
            self._identity, key, value, sequence=self._sequence, expires=int(now + ttl + CLOCK_SKEW) + 1
        )
        self._storage.put_trusted(record.location, record, now)
        return record

    async def _store(self, record: Record) -> int:
        """Store a record on the closest nodes and return how many accepted it.

        STORE responses list closer nodes, so a prior lookup is needed only for distant keys, where the record would
        otherwise be stored on every node along the path.
        """
        location = record.location
        nearest = [] if self._table.covers(location, REPLICAS) else await find_nearest(self._protocol, location)
        holders: list[Contact] = []

        async def query(contact: Contact) -> Response | None:
            response = await self._protocol.store(contact, record)
            if response is not None and response.stored:
                holders.append(contact)
            return response

        await find_nearest(self._protocol, location, query, seeds=nearest)
        return len(holders)

    def _collect(self, response: Response, location: bytes, found: dict[bytes, Record]) -> str:
        """Add a response's valid records to `found`. Return its last publisher, valid or not, for pagination."""
        last = ""
        for data in response.records:
            try:
                record = found.get(data) or decode(data)
                last = max(last, record.publisher)
                if data not in found:
                    check(record, location, self._clock())
                    found[data] = record
            except InvalidDhtRecordError as error:
                log.debug("ignoring invalid record: %s", error)
        return last

    def _on_contact(self, contact: Contact) -> None:
        """Replicate to a new contact the records it is responsible for.

        Only the holder closest to the record sends it (Kademlia, section 2.5), plus its publisher, since a new network
        may have few replicas.
        """
        now = self._clock()
        for item in self._published.values():
            if not item.replicated:
                item.due = self._loop.time()
        mine = {location_of(key) for key in self._published}
        handed_over: list[Record] = []
        for location in self._near_to(contact)[:MAX_HANDED_OVER]:
            near = [c for c in self._table.near(location, REPLICAS + 1) if c != contact]
            own = Contact(self._protocol.node_id, "", 0).distance(location)
            nearest = not near or own < near[0].distance(location)
            belongs = len(near) < REPLICAS or contact.distance(location) < near[-1].distance(location)
            if belongs and (nearest or location in mine):
                handed_over += self._storage.get(location, now)
        self._protocol.replicate(contact, handed_over[:MAX_HANDED_OVER])
        self._wakeup.set()
        self._bootstrapper.new_contacts.append(contact)
        if len(self.contacts) == 1:
            # Save the first contact immediately, so that the node can rejoin after an early crash.
            self.save()

    def _near_to(self, contact: Contact) -> list[bytes]:
        """Return the stored locations a contact may be responsible for: those about as close as its neighbors."""
        around = [c for c in self._table.near(contact.node_id, REPLICAS + 1) if c != contact]
        if len(around) < REPLICAS:
            return list(self._storage.locations())
        reach = 2 << around[-1].distance(contact.node_id).bit_length()
        return [location for location in self._storage.locations() if contact.distance(location) < reach]

    def _maintain(self) -> None:
        self._storage.expire(self._clock())
        self.save()

    async def _republish_loop(self) -> None:
        while True:
            self._wakeup.clear()
            now = self._loop.time()
            due = [key for key, item in self._published.items() if item.due <= now]
            for key in due:
                await self._republish(key)
            wait = min((item.due for item in self._published.values()), default=now + 3600) - self._loop.time()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, wait)):
                    await self._wakeup.wait()

    async def _republish(self, key: str) -> None:
        item = self._published.get(key)
        if item is None:
            return
        item.interval = min(item.interval * 2, item.ttl / 3)
        item.due = self._loop.time() + item.interval
        record = self._make(key, item.value, item.ttl)
        item.sequence = record.sequence
        item.replicated = await self._store(record) > 0
