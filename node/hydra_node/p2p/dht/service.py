"""The DHT as a node uses it: publish a signed value, find all values under a key."""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from hydra_node.p2p.dht.bootstrap import Joining
from hydra_node.p2p.dht.lookup import Lookup
from hydra_node.p2p.dht.lookup_state import Contact
from hydra_node.p2p.dht.messages import Answer
from hydra_node.p2p.dht.record_store import RecordStorage, newest
from hydra_node.p2p.dht.records import CLOCK_SKEW, MAX_TTL, Record, check, decode, encode, location_of, make_record
from hydra_node.p2p.dht.routing_table import Address
from hydra_node.p2p.dht.rpc import DhtProtocol
from hydra_node.p2p.errors import InvalidRecordError, PortUnavailableError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport.peerstore import keep_json, read_json, read_udp_addresses

log = logging.getLogger(__name__)

STATE_FILE = "dht.json"
MAX_PIECES = 64
MAX_STORED = 64
UNSAVED = 60_000
"""How far the sequence, in milliseconds, may have come since it was saved."""


def left_behind(state_file: Path) -> tuple[list[Address], int]:
    """What an earlier run left: known nodes, and a sequence above all of its own, in case its clock was ahead."""
    match read_json(state_file):
        case {"nodes": list(nodes), "sequence": int(sequence)}:
            return read_udp_addresses(nodes)[:MAX_STORED], sequence + UNSAVED
    return [], 0


@dataclass(frozen=True, slots=True)
class DhtOptions:
    """Times in seconds.

    `answer`: deadline of one datagram. `straggler`: the longest that a lookup which heard others waits for the last.
    `silence`: how long a node that did not answer is left out, unless it is heard.
    `replicas`: how many nodes hold a record. Published values are sent again after `republish`, twice that, and so
    on until a third of their life, because a young network changes quickly. `patrol`: how often the bootstrap
    addresses are asked again once the node has joined, so that halves of a split network meet.
    """

    answer: float = 2.0
    straggler: float = 0.25
    silence: float = 10.0
    replicas: int = 8
    alpha: int = 6
    republish: float = 20.0
    retry: float = 0.25
    patrol: float = 30.0


@dataclass(slots=True)
class _Published:
    value: bytes
    ttl: float
    sequence: int
    due: float
    interval: float
    spread: bool = False


class Dht:
    """One node of the DHT. Make it with `open`; `run` does the work that has no caller."""

    def __init__(
        self,
        identity: Identity,
        bootstrap: Iterable[Address],
        state_file: Path | None,
        options: DhtOptions,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._identity = identity
        self._state_file = state_file
        self._options = options
        self._clock = clock
        self._storage = RecordStorage()
        self._published: dict[str, _Published] = {}
        self._spread = asyncio.Event()
        self._saved: object = None
        self._clock_told = False
        self._protocol = DhtProtocol(identity, self._storage, clock, wait=options.answer, silence=options.silence)
        self._protocol.on_contact = self._welcome
        self._table = self._protocol.table
        self._lookup = Lookup(self._protocol, options.replicas, options.alpha, options.straggler)
        entries = list(bootstrap)
        stored, self._sequence = ([], 0) if state_file is None else left_behind(state_file)
        self._joining = Joining(
            self._lookup, [*entries, *stored], entries or stored, every=options.patrol, retry=options.retry
        )

    # use

    @property
    def listed(self) -> bool:
        """Whether others may keep this node in their tables; not if they could not reach it."""
        return self._protocol.listed

    @listed.setter
    def listed(self, listed: bool) -> None:
        self._protocol.listed = listed

    @property
    def contacts(self) -> list[Contact]:
        """The nodes this one knows and has heard."""
        return self._table.contacts()

    async def tried(self) -> None:
        """Wait until the first attempt to join has ended, however."""
        await self._joining.tried.wait()

    def enter(self, addresses: Sequence[Address]) -> None:
        """Try to join the network here too; the places of an earlier call are dropped."""
        self._joining.enter(addresses)

    async def publish(self, key: str, value: bytes, ttl: float) -> int:
        """Publish a value under `key` for `ttl` seconds or a little longer, and again and again while this node runs.

        Returns how many other nodes keep it already; 0 while none is known, and then it is spread as soon as one is.
        Raises InvalidRecordError if it is too large (4095 bytes) or the key belongs to another peer.
        """
        if not 1 <= ttl <= MAX_TTL:
            raise InvalidRecordError(f"a DHT lifetime of {ttl:g} s", expected=f"1 to {MAX_TTL}")
        record = self._make(key, value, ttl)
        interval = min(self._options.republish, ttl / 3)
        item = self._published[key] = _Published(value, ttl, record.sequence, self._now() + interval, interval)
        self._spread.set()
        count = await self._store(record)
        item.spread = count > 0
        return count

    def withdraw(self, key: str) -> None:
        """Stop publishing; what others hold expires by itself."""
        self._published.pop(key, None)
        self._storage.drop(location_of(key), self._identity.peer_id)

    async def is_outdone(self, key: str) -> bool:
        """Whether another process has published under `key` with this node's identity, and later than this one."""
        me, found = self._identity.peer_id, await self.find(key)
        own = self._published.get(key)
        return own is not None and any(each.publisher == me and each.sequence > own.sequence for each in found)

    async def find(self, key: str) -> list[Record]:
        """All good records under `key`, one a publisher, merged from the nodes asked; the longest-lived first.

        A node that has just started first lets its first attempt to join end.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * self._options.answer):
                await self.tried()
        location = location_of(key)
        found = {encode(record): record for record in self._storage.get(location, self._clock())}

        async def ask(contact: Contact) -> Answer | None:
            answer = await self._protocol.find(contact, location, records=True)
            while answer is not None:
                last = self._collect(answer, location, found)
                if not (answer.more and last and len(found) < MAX_PIECES * self._options.replicas):
                    return answer
                rest = await self._protocol.find(contact, location, records=True, after=last)
                if rest is None:
                    return answer
                answer = rest
            return None

        await self._lookup.nearest(location, ask, enough=lambda: bool(found))
        return newest(found.values())

    # running

    @contextlib.asynccontextmanager
    async def open(self, host: str, port: int) -> AsyncIterator[None]:
        """Bind the UDP port for the duration; raises PortUnavailableError."""
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.create_datagram_endpoint(lambda: self._protocol, local_addr=(host, port))
        except OSError as error:
            raise PortUnavailableError.because(error, "UDP", host, port) from error
        try:
            yield
        finally:
            transport.close()
            self.save()

    async def run(self) -> None:
        """Join through the bootstrap addresses and stored nodes, and keep published values alive. Until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._joining.run(self._tidy))
            tasks.create_task(self._keep_published())

    def save(self) -> None:
        """Write the known nodes to disk, if they changed."""
        nodes = [[contact.host, contact.port] for contact in self.contacts]
        state = {"version": 1, "nodes": nodes, "sequence": self._sequence}
        if self._state_file is None or not nodes or state == self._saved:
            return
        if keep_json(self._state_file, state):
            self._saved = state

    # inside

    def _now(self) -> float:
        return asyncio.get_running_loop().time()

    def _make(self, key: str, value: bytes, ttl: float) -> Record:
        """Sign a record that is newer than all this node made before, in this run or an earlier one."""
        now = self._clock()
        self._sequence = max(self._sequence + 1, int(now * 1000))
        record = make_record(
            self._identity, key, value, sequence=self._sequence, expires=int(now + ttl + CLOCK_SKEW) + 1
        )
        self._storage.keep(record.location, record, now)
        return record

    async def _store(self, record: Record) -> int:
        """Have the nodes nearest to a record keep it; how many do.

        Each of them names others near it. So a lookup before that is needed only far from the known nodes, where the
        record would be left with all whom it passes.
        """
        location = record.location
        known = self._table.surrounds(location, self._options.replicas)
        nearest = [] if known else await self._lookup.nearest(location)
        kept, look_up = 0, self._lookup.asking(location)

        async def ask(contact: Contact) -> Answer | None:
            nonlocal kept
            # a record is long: whoever names another's address must not have it sent there
            if not (self._protocol.has_heard(contact) or await look_up(contact)):
                return None
            answer = await self._protocol.store(contact, record)
            kept += answer is not None and answer.stored
            return answer

        await self._lookup.nearest(location, ask, named=nearest)
        return kept

    def _collect(self, answer: Answer, location: bytes, found: dict[bytes, Record]) -> str:
        """Add the good records of an answer; the last publisher named, good or not."""
        last = ""
        for data in answer.records:
            try:
                record = found.get(data) or decode(data)
                last = max(last, record.publisher)
                if data not in found:
                    self._compare_clocks(record)
                    check(record, location, self._clock())
                    found[data] = record
            except InvalidRecordError as error:
                log.debug("a record is left out: %s", error)
        return last

    def _compare_clocks(self, record: Record) -> None:
        """Nobody gives what has ended by its own clock: if it has by ours, one of both is wrong."""
        ahead = (self._clock() - record.expires) / 60
        if ahead > 1 and not self._clock_told:
            self._clock_told = True
            log.warning(
                "this machine's clock is %.0f minutes or more ahead of another peer's, so that it does not see what "
                "others publish; compare it with the chain's: hydra-node doctor",
                ahead,
            )

    def _welcome(self, contact: Contact) -> None:
        """Hand a new node the records that belong to it.

        Of several holders only the one nearest to the record does (Kademlia, section 2.5), and its publisher, whom a
        young network may have left with few holders.
        """
        now = self._clock()
        for item in self._published.values():
            if not item.spread:
                item.due = self._now()
        mine = {location_of(key) for key in self._published}
        for location in self._near_to(contact):
            near = [c for c in self._table.near(location, self._options.replicas + 1) if c != contact]
            own = Contact(self._protocol.node_id, "", 0).distance(location)
            nearest = not near or own < near[0].distance(location)
            belongs = len(near) < self._options.replicas or contact.distance(location) < near[-1].distance(location)
            if belongs and (nearest or location in mine):
                self._protocol.hand_over(contact, self._storage.get(location, now))
        self._spread.set()
        self._joining.met(contact)
        if self._saved is None:
            # who is killed before the next round needs somebody to come back to
            self.save()

    def _near_to(self, contact: Contact) -> list[bytes]:
        """The held locations that may belong to a node: those not much farther from it than the nodes around it."""
        around = [c for c in self._table.near(contact.node_id, self._options.replicas + 1) if c != contact]
        if len(around) < self._options.replicas:
            return list(self._storage.locations())
        reach = 2 << around[-1].distance(contact.node_id).bit_length()
        return [location for location in self._storage.locations() if contact.distance(location) < reach]

    def _tidy(self) -> None:
        self._storage.expire(self._clock())
        self.save()

    async def _keep_published(self) -> None:
        while True:
            self._spread.clear()
            now = self._now()
            due = [key for key, item in self._published.items() if item.due <= now]
            for key in due:
                await self._republish(key)
            wait = min((item.due for item in self._published.values()), default=now + 3600) - self._now()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, wait)):
                    await self._spread.wait()

    async def _republish(self, key: str) -> None:
        item = self._published.get(key)
        if item is None:
            return
        item.interval = min(item.interval * 2, item.ttl / 3)
        item.due = self._now() + item.interval
        record = self._make(key, item.value, item.ttl)
        item.sequence = record.sequence
        item.spread = await self._store(record) > 0
