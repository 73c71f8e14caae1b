"""The records one DHT node holds, within bounds."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from hydra_node.p2p.dht.records import Record, check
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.rate_limit import crowded_network

MAX_PUBLISHERS = 64
MAX_RECORDS = 65536


class _Held(NamedTuple):
    record: Record
    network: str


class RecordStorage:
    """Good records by key and publisher. Nothing that is invalid, expired or older displaces a good one.

    A key is full at MAX_PUBLISHERS, the whole at MAX_RECORDS. Then a newcomer takes the place of one that came from the
    network that brought most, if that brought more than its own: a flood can neither push out others nor keep them out.
    Networks are those of `guard.network_of`; what came from none, as this node's own records, is never pushed out.
    Unix times come in as arguments.
    """

    def __init__(self) -> None:
        self._keys: dict[bytes, dict[PeerId, _Held]] = {}
        self._brought: dict[str, dict[tuple[bytes, PeerId], None]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._brought.values()))

    def put(self, location: bytes, record: Record, now: float, network: str = "") -> bool:
        """Keep a record; False if a newer one is held or there is no room. Raises InvalidRecordError if it is not good."""
        held = self._record(location, record.peer_id)
        if held == record:
            return held.expires > now
        if held is not None and held.expires > now and held.sequence >= record.sequence:
            return False
        check(record, location, now)
        return self.keep(location, record, now, network)

    def keep(self, location: bytes, record: Record, now: float, network: str = "") -> bool:
        """Keep a record that `put` has checked or this node has just signed; False if there is no room."""
        if self._record(location, record.peer_id) is None and not self._make_room(location, now, network):
            return False
        self.drop(location, record.peer_id)
        self._keys.setdefault(location, {})[record.peer_id] = _Held(record, network)
        self._brought.setdefault(network, {})[location, record.peer_id] = None
        return True

    def get(self, location: bytes, now: float) -> list[Record]:
        """The unexpired records at a location, ordered by publisher."""
        held = self._keys.get(location, {})
        return [held[peer].record for peer in sorted(held) if held[peer].record.expires > now]

    def locations(self) -> Iterator[bytes]:
        """Where records are held; a snapshot."""
        return iter(list(self._keys))

    def drop(self, location: bytes, publisher: PeerId) -> None:
        """Forget one record."""
        held = self._keys.get(location, {}).pop(publisher, None)
        if held is None:
            return
        if not self._keys[location]:
            del self._keys[location]
        del self._brought[held.network][location, publisher]
        if not self._brought[held.network]:
            del self._brought[held.network]

    def expire(self, now: float) -> None:
        """Forget all expired records."""
        for location in self.locations():
            self._expire_at(location, now)

    def _record(self, location: bytes, publisher: PeerId) -> Record | None:
        held = self._keys.get(location, {}).get(publisher)
        return held.record if held else None

    def _expire_at(self, location: bytes, now: float) -> None:
        for publisher, held in list(self._keys.get(location, {}).items()):
            if held.record.expires <= now:
                self.drop(location, publisher)

    def _make_room(self, location: bytes, now: float, network: str) -> bool:
        if len(self._keys.get(location, ())) >= MAX_PUBLISHERS:
            self._expire_at(location, now)
        here = self._keys.get(location, {})
        if len(here) >= MAX_PUBLISHERS:
            crowded = crowded_network(Counter(held.network for held in here.values()), network)
            if crowded:
                self.drop(location, next(peer for peer, held in here.items() if held.network == crowded))
            return bool(crowded)
        if len(self) >= MAX_RECORDS:
            crowded = crowded_network({name: len(brought) for name, brought in self._brought.items()}, network)
            if crowded:
                self.drop(*next(iter(self._brought[crowded])))
            return bool(crowded)
        return True


def newest(records: Iterable[Record]) -> list[Record]:
    """Of each publisher the record with the highest sequence; the longest-lived first."""
    best: dict[str, Record] = {}
    for record in records:
        held = best.get(record.publisher)
        if held is None or record.sequence > held.sequence:
            best[record.publisher] = record
    return sorted(best.values(), key=lambda record: (-record.expires, record.publisher))
