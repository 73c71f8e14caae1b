"""Bounded storage for a DHT node's records."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from hydra_node.p2p.dht.records import Record, check
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.rate_limit import subnet_to_evict

MAX_PUBLISHERS = 64
MAX_RECORDS = 65536


class _Entry(NamedTuple):
    record: Record
    subnet: str


class RecordStore:
    """Valid records by key and publisher. An invalid, expired or older record never replaces a valid one.

    At MAX_PUBLISHERS per key or MAX_RECORDS in total, a new record evicts one from the subnet that stored the most, if
    that subnet has more than the sender's. A flood can thus neither evict nor lock out others. Records without a subnet
    (see `rate_limit.subnet_of`), such as this node's own, are never evicted. Callers pass Unix time.
    """

    def __init__(self) -> None:
        self._keys: dict[bytes, dict[PeerId, _Entry]] = {}
        self._by_subnet: dict[str, dict[tuple[bytes, PeerId], None]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._by_subnet.values()))

    def put(self, location: bytes, record: Record, now: float, subnet: str = "") -> bool:
        """Validate and store a record. Return False if it is stale or the store is full. Raises InvalidRecordError."""
        entry = self._record(location, record.peer_id)
        if entry == record:
            return entry.expires > now
        if entry is not None and entry.expires > now and entry.sequence >= record.sequence:
            return False
        check(record, location, now)
        return self.put_trusted(location, record, now, subnet)

    def put_trusted(self, location: bytes, record: Record, now: float, subnet: str = "") -> bool:
        """Store an already validated or locally signed record. Return False if the store is full."""
        if self._record(location, record.peer_id) is None and not self._evict_for(location, now, subnet):
            return False
        self.drop(location, record.peer_id)
        self._keys.setdefault(location, {})[record.peer_id] = _Entry(record, subnet)
        self._by_subnet.setdefault(subnet, {})[location, record.peer_id] = None
        return True

    def get(self, location: bytes, now: float) -> list[Record]:
        """Return the unexpired records at a location, ordered by publisher."""
        entry = self._keys.get(location, {})
        return [entry[peer].record for peer in sorted(entry) if entry[peer].record.expires > now]

    def locations(self) -> Iterator[bytes]:
        """Iterate over a snapshot of the locations that have records."""
        return iter(list(self._keys))

    def drop(self, location: bytes, publisher: PeerId) -> None:
        entry = self._keys.get(location, {}).pop(publisher, None)
        if entry is None:
            return
        if not self._keys[location]:
            del self._keys[location]
        del self._by_subnet[entry.subnet][location, publisher]
        if not self._by_subnet[entry.subnet]:
            del self._by_subnet[entry.subnet]

    def expire(self, now: float) -> None:
        """Remove all expired records."""
        for location in self.locations():
            self._expire_at(location, now)

    def _record(self, location: bytes, publisher: PeerId) -> Record | None:
        entry = self._keys.get(location, {}).get(publisher)
        return entry.record if entry else None

    def _expire_at(self, location: bytes, now: float) -> None:
        for publisher, entry in list(self._keys.get(location, {}).items()):
            if entry.record.expires <= now:
                self.drop(location, publisher)

    def _evict_for(self, location: bytes, now: float, subnet: str) -> bool:
        if len(self._keys.get(location, ())) >= MAX_PUBLISHERS:
            self._expire_at(location, now)
        here = self._keys.get(location, {})
        if len(here) >= MAX_PUBLISHERS:
            victim = subnet_to_evict(Counter(entry.subnet for entry in here.values()), subnet)
            if victim:
                self.drop(location, next(peer for peer, entry in here.items() if entry.subnet == victim))
            return bool(victim)
        if len(self) >= MAX_RECORDS:
            victim = subnet_to_evict({name: len(keys) for name, keys in self._by_subnet.items()}, subnet)
            if victim:
                self.drop(*next(iter(self._by_subnet[victim])))
            return bool(victim)
        return True


def newest(records: Iterable[Record]) -> list[Record]:
    """Return each publisher's highest-sequence record, latest expiry first."""
    best: dict[str, Record] = {}
    for record in records:
        entry = best.get(record.publisher)
        if entry is None or record.sequence > entry.sequence:
            best[record.publisher] = record
    return sorted(best.values(), key=lambda record: (-record.expires, record.publisher))
