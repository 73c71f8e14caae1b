"""High-level DHT interface: publish signed values and find all values under a key."""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from hydra_node.p2p.dht.bootstrap import Bootstrapper
from hydra_node.p2p.dht.lookup import REPLICAS, find_nearest
from hydra_node.p2p.dht.messages import Address, Contact, Response
from hydra_node.p2p.dht.records import (
    CLOCK_SKEW,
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
from hydra_node.p2p.dualstack import is_unicast_ip
from hydra_node.p2p.errors import InvalidDhtRecordError, PortUnavailableError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport.peerstore import read_state, save_state

log = logging.getLogger(__name__)

STATE_FILE = "dht.json"
MAX_FOUND = 512
MAX_LOADED_CONTACTS = 64
REPUBLISH_SECONDS = 20.0
"""The first interval, which is short because a new network changes quickly. It doubles up to a third of the TTL."""
SEQUENCE_MARGIN = 60_000
"""How far the sequence number (in milliseconds) may have advanced since it was last saved."""


def load_state(state_file: Path) -> tuple[list[Address], int]:
    """Return the last run's contacts and a sequence number above all it used, in case its clock was ahead."""
    nodes, sequence = read_state(state_file, tuple[list[Address], int]) or ([], 0)
    valid = [(host, port) for host, port in nodes if is_unicast_ip(host) and 0 < port < 65536]
    return valid[:MAX_LOADED_CONTACTS], sequence + SEQUENCE_MARGIN


@dataclass(slots=True)
class _Published:
    value: bytes
    ttl: float
    due: float
    interval: float
    replicated: bool = False


class Dht:
    """A Kademlia node. A key holds one signed value per publisher, and the highest sequence number wins.

    `open` binds the socket, and `run` bootstraps and republishes. An empty lookup does not prove that a key is unused.

    Args:
        identity: Signs this node's records.
        bootstrap: UDP addresses of nodes through which to join.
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

    async def wait_first_attempt(self) -> None:
        """Wait until the first bootstrap attempt finishes, successfully or not."""
        await self._bootstrapper.first_attempt.wait()

    def set_extra_bootstrap(self, addresses: Sequence[Address]) -> None:
        """Set additional bootstrap addresses, replacing those of the previous call."""
        self._bootstrapper.extra = list(addresses)

    async def publish(self, key: str, value: bytes, ttl: float) -> int:
        """Publish a value under `key` for at least `ttl` seconds, and republish it while this node runs.

        Returns the number of remote replicas. If it is 0, the record is replicated as soon as a node is discovered.
        Raises InvalidDhtRecordError if the value exceeds 4095 bytes or the key belongs to another peer.
        """
        if not 1 <= ttl <= MAX_TTL:
            raise InvalidDhtRecordError(f"invalid DHT TTL: {ttl:g} s", expected=f"1 to {MAX_TTL}")
        record = self._make(key, value, ttl)
        interval = min(REPUBLISH_SECONDS, ttl / 3)
        item = self._published[key] = _Published(value, ttl, self._now() + interval, interval)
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
        location = location_of(key)
        found = {encode(record): record for record in self._storage.get(location, self._clock())}

        async def query(contact: Contact) -> Response | None:
            first = page = await self._protocol.find(contact, location, records=True)
            while page is not None:
                last = self._collect(page, location, found)
                if not (page.more and last and len(found) < MAX_FOUND):
                    break
                page = await self._protocol.find(contact, location, records=True, after=last)
            return first

        await find_nearest(self._protocol, location, query, enough=lambda: bool(found))
        return newest(found.values())

    # Lifecycle

    @contextlib.asynccontextmanager
    async def open(self, host: str, port: int) -> AsyncIterator[None]:
        """Bind the UDP port for the duration of the context. Raises PortUnavailableError."""
        if self._state_file is not None:
            self._saved, self._sequence = load_state(self._state_file)
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.create_datagram_endpoint(lambda: self._protocol, local_addr=(host, port))
        except OSError as error:
            raise PortUnavailableError.from_os_error(error, "UDP", host, port) from error
        try:
            yield
        finally:
            transport.close()
            self.save()

    async def run(self) -> None:
        """Bootstrap from the configured and saved addresses, and republish records, until canceled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._bootstrapper.run(self._configured, self._saved, self._maintain))
            tasks.create_task(self._republish_loop())

    def save(self) -> None:
        """Write the known nodes to disk, if they changed."""
        if self._state_file is not None and self.contacts:
            save_state(self._state_file, ([contact.address for contact in self.contacts], self._sequence))

    def _now(self) -> float:
        return asyncio.get_running_loop().time()

    def _make(self, key: str, value: bytes, ttl: float) -> Record:
        """Sign a record whose sequence number exceeds all earlier ones, including those of previous runs."""
        now = self._clock()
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
                item.due = self._now()
        mine = {location_of(key) for key in self._published}
        for location in self._near_to(contact):
            near = [c for c in self._table.near(location, REPLICAS + 1) if c != contact]
            own = Contact(self._protocol.node_id, "", 0).distance(location)
            nearest = not near or own < near[0].distance(location)
            belongs = len(near) < REPLICAS or contact.distance(location) < near[-1].distance(location)
            if belongs and (nearest or location in mine):
                self._protocol.replicate(contact, self._storage.get(location, now))
        self._wakeup.set()
        self._bootstrapper.on_contact(contact)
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
            now = self._now()
            due = [key for key, item in self._published.items() if item.due <= now]
            for key in due:
                await self._republish(key)
            wait = min((item.due for item in self._published.values()), default=now + 3600) - self._now()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, wait)):
                    await self._wakeup.wait()

    async def _republish(self, key: str) -> None:
        item = self._published.get(key)
        if item is None:
            return
        item.interval = min(item.interval * 2, item.ttl / 3)
        item.due = self._now() + item.interval
        record = self._make(key, item.value, item.ttl)
        item.replicated = await self._store(record) > 0
