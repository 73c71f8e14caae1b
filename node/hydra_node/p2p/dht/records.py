"""DHT records, which are small values signed by their publisher, and a node's bounded store of them.

A record is valid if its publisher signed all its fields, it has not expired, and its TTL is within the limit. For each
key and publisher, the highest sequence number wins. A key `peer/<ID>` can be written only by that peer.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Annotated, NamedTuple

import msgspec

from hydra_node.p2p.errors import InvalidDhtRecordError
from hydra_node.p2p.identity import SIGNATURE_SIZE, Identity, PeerId, verify
from hydra_node.p2p.transport.rate_limit import subnet_to_evict

MAX_VALUE = 4095
MAX_KEY = 256
MAX_TTL = 24 * 3600
CLOCK_SKEW = 600
"""Tolerated clock skew between peers, in seconds. It is added to every record's expiry."""
DOMAIN = "dht-record/1"
PEER_PREFIX = "peer/"
KEY_SIZE = 20
MAX_PUBLISHERS = 64
MAX_RECORDS = 65536


class Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A value in the DHT, signed by its publisher.

    Attributes:
        key: The name under which the value is found.
        value: At most 4,095 bytes.
        publisher: The peer ID of the signer.
        sequence: Of two records with the same key and publisher, the one with the higher number wins.
        expires: The Unix time, in seconds, from which the record is invalid.
        signature: The publisher's signature of all other fields.
    """

    key: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_KEY)]
    value: Annotated[bytes, msgspec.Meta(max_length=MAX_VALUE)]
    publisher: Annotated[str, msgspec.Meta(max_length=64)]
    sequence: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    expires: Annotated[int, msgspec.Meta(ge=0, le=2**40)]
    signature: Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_SIZE, max_length=SIGNATURE_SIZE)]

    @property
    def peer_id(self) -> PeerId:
        """The publisher's peer ID. It cannot be trusted until the function `check` has accepted the record."""
        return PeerId(self.publisher)

    @property
    def location(self) -> bytes:
        """The hash of the record's key. The DHT nodes whose IDs are closest to it store the record."""
        return location_of(self.key)


_decoder = msgspec.msgpack.Decoder(Record)


def location_of(key: str) -> bytes:
    """Return the 20-byte hash of a DHT key. The nodes whose IDs are closest to it store the key's records."""
    return hashlib.sha256(b"hydra-dht-key:" + key.encode()).digest()[:KEY_SIZE]


def _statement(key: str, value: bytes, publisher: str, sequence: int, expires: int) -> bytes:
    return msgspec.msgpack.encode((key, value, publisher, sequence, expires))


def make_record(identity: Identity, key: str, value: bytes, *, sequence: int, expires: int) -> Record:
    """Return a DHT record, signed by `identity`, that holds `value` under `key` until the Unix time `expires`.

    Raises:
        InvalidDhtRecordError: The key or the value is too long, or the key is reserved for another peer.
    """
    if len(value) > MAX_VALUE:
        raise InvalidDhtRecordError(f"DHT value too large: {len(value)} bytes", expected=f"at most {MAX_VALUE}")
    if not 0 < len(key) <= MAX_KEY:
        raise InvalidDhtRecordError(f"DHT key has {len(key)} characters", expected=f"1 to {MAX_KEY}")
    _check_owner(key, identity.peer_id)
    signature = identity.sign(_statement(key, value, identity.peer_id, sequence, expires), domain=DOMAIN)
    return Record(key, value, identity.peer_id, sequence, expires, signature)


def encode(record: Record) -> bytes:
    """Serialize a DHT record as msgpack, in which form it travels in requests and responses."""
    return msgspec.msgpack.encode(record)


def decode(data: bytes) -> Record:
    """Decode a record without validating it. Raises InvalidDhtRecordError."""
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidDhtRecordError(f"malformed DHT record: {error}") from error


def check(record: Record, location: bytes, now: float) -> None:
    """Check a DHT record's key, expiry and signature.

    Raises:
        InvalidDhtRecordError: The record's key does not hash to `location`, the record has expired at the Unix time
            `now` or lasts too long, or it is not signed by a publisher that may write this key.
    """
    if record.location != location:
        raise InvalidDhtRecordError("DHT record belongs to another key")
    if record.expires <= now:
        raise InvalidDhtRecordError("DHT record has expired")
    if record.expires > now + MAX_TTL + 2 * CLOCK_SKEW:
        raise InvalidDhtRecordError("DHT record TTL is too long", expected=f"at most {MAX_TTL} s")
    _check_owner(record.key, record.publisher)
    statement = _statement(record.key, record.value, record.publisher, record.sequence, record.expires)
    if not verify(record.publisher, statement, record.signature, domain=DOMAIN):
        raise InvalidDhtRecordError("invalid DHT record signature")


def _check_owner(key: str, publisher: str) -> None:
    if key.startswith(PEER_PREFIX) and key != PEER_PREFIX + publisher:
        raise InvalidDhtRecordError(
            "peer record published by another peer", expected=f"the publisher {key.removeprefix(PEER_PREFIX)}"
        )


class _Entry(NamedTuple):
    record: Record
    subnet: str


class RecordStore:
    """The DHT records that one node holds in memory, by hashed key (*location*) and publisher.

    An invalid, expired or older record never replaces a valid one. At MAX_PUBLISHERS per key or MAX_RECORDS in total, a
    new record evicts one from the subnet that stored the most, if that subnet has more than the sender's. A flood can
    thus neither evict nor lock out others. This node's own records have no subnet (see `rate_limit.subnet_of`), and are
    never evicted. Callers pass Unix time.
    """

    def __init__(self) -> None:
        self._keys: dict[bytes, dict[PeerId, _Entry]] = {}
        self._by_subnet: dict[str, dict[tuple[bytes, PeerId], None]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._by_subnet.values()))

    def put(self, location: bytes, record: Record, now: float, subnet: str = "") -> bool:
        """Validate a record that a node in `subnet` has sent, store it, and return whether the store now holds it.

        The result is False if a newer record is held, or there is no room. Raises InvalidDhtRecordError.
        """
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
        """Return the records under a hashed key that have not expired at the Unix time `now`, ordered by publisher."""
        entry = self._keys.get(location, {})
        return [entry[peer].record for peer in sorted(entry) if entry[peer].record.expires > now]

    def locations(self) -> Iterator[bytes]:
        """Iterate over the hashed keys that have records. The store may be changed meanwhile."""
        return iter(list(self._keys))

    def drop(self, location: bytes, publisher: PeerId) -> None:
        """Remove one publisher's record under a hashed key, if there is one."""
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
    """Keep only the latest version of each publisher's DHT record, and return those, latest expiry first."""
    best: dict[str, Record] = {}
    for record in records:
        entry = best.get(record.publisher)
        if entry is None or record.sequence > entry.sequence:
            best[record.publisher] = record
    return sorted(best.values(), key=lambda record: (-record.expires, record.publisher))
