"""DHT record validation, replacement and flood resistance."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.identities import seeded_identity
from hydra_node.p2p.dht import records as storage_module
from hydra_node.p2p.dht.records import (
    MAX_PUBLISHERS,
    MAX_TTL,
    MAX_VALUE,
    Record,
    RecordStore,
    check,
    decode,
    encode,
    location_of,
    make_record,
    newest,
)
from hydra_node.p2p.errors import InvalidDhtRecordError
from hydra_node.p2p.identity import Identity

NOW = 1_700_000_000
ALICE = seeded_identity(b"a" * 32)
BOB = seeded_identity(b"b" * 32)
KEY = "provider/x"
LOCATION = location_of(KEY)


def record(
    value: bytes = b"v", *, by: Identity = ALICE, sequence: int = 1, expires: int = NOW + 100, key: str = KEY
) -> Record:
    return make_record(by, key, value, sequence=sequence, expires=expires)


def held_after(*records: Record, now: float = NOW) -> list[bytes]:
    """Store the records in order and return the values that remain."""
    storage = RecordStore()
    for item in records:
        try:
            storage.put(LOCATION, item, now)
        except InvalidDhtRecordError:
            continue
    return [item.value for item in storage.get(LOCATION, now)]


def test_several_publishers_keep_a_value_each() -> None:
    assert sorted(held_after(record(b"1"), record(b"2", by=BOB))) == [b"1", b"2"]


def test_higher_sequence_replaces_record() -> None:
    assert held_after(record(b"old", sequence=1), record(b"new", sequence=2)) == [b"new"]


def test_lower_or_equal_sequence_is_ignored() -> None:
    assert held_after(record(b"new", sequence=2), record(b"old", sequence=1)) == [b"new"]
    assert held_after(record(b"first", sequence=2), record(b"other", sequence=2)) == [b"first"]


def test_expired_records_are_rejected_and_dropped() -> None:
    assert held_after(record(b"good"), record(b"late", sequence=9, expires=NOW)) == [b"good"]
    storage = RecordStore()
    storage.put(LOCATION, record(expires=NOW + 5), NOW)
    assert storage.get(LOCATION, NOW + 5) == []
    storage.expire(NOW + 5)
    assert len(storage) == 0


def test_excessive_ttl_is_rejected() -> None:
    assert held_after(record(expires=NOW + 2 * MAX_TTL)) == []


@pytest.mark.parametrize(
    "change",
    [
        {"value": b"forged"},
        {"sequence": 9},
        {"expires": NOW + 99},
        {"publisher": BOB.peer_id},
        {"signature": bytes(64)},
        {"publisher": "nobody"},
    ],
)
def test_a_forged_record_is_refused(change: dict[str, object]) -> None:
    good = record(b"good", sequence=5)
    forged = msgspec.structs.replace(good, **{"sequence": 6, **change})
    with pytest.raises(InvalidDhtRecordError):
        check(forged, LOCATION, NOW)
    assert held_after(good, forged) == [b"good"]


def test_a_record_of_another_key_is_refused() -> None:
    with pytest.raises(InvalidDhtRecordError, match="another key"):
        RecordStore().put(LOCATION, record(key="provider/y"), NOW)


def test_only_a_peer_itself_writes_its_peer_record() -> None:
    key = f"peer/{ALICE.peer_id}"
    check(record(key=key), location_of(key), NOW)
    with pytest.raises(InvalidDhtRecordError, match="by another peer"):
        record(key=key, by=BOB)
    other = record(key="peer-/x", by=BOB)
    with pytest.raises(InvalidDhtRecordError):
        check(msgspec.structs.replace(other, key=key), location_of(key), NOW)


def test_publisher_flood_evicts_no_existing_record() -> None:
    storage = RecordStore()
    first = record(b"first")
    assert storage.put(LOCATION, first, NOW)
    clients = [Identity.generate() for _ in range(MAX_PUBLISHERS)]
    taken = [storage.put(LOCATION, record(by=one, expires=NOW + 1000), NOW) for one in clients]
    assert taken.count(True) == MAX_PUBLISHERS - 1
    assert first in storage.get(LOCATION, NOW)
    assert storage.put(LOCATION, record(b"again", sequence=2), NOW), "an existing publisher can always renew"
    assert storage.put(LOCATION, record(by=clients[-1], expires=NOW + 900), NOW + 500), "expiry frees a slot"


def test_one_subnet_cannot_monopolize_a_key() -> None:
    storage = RecordStore()
    clients = [record(by=Identity.generate()) for _ in range(MAX_PUBLISHERS + 1)]
    assert all(storage.put(LOCATION, each, NOW, "080808") for each in clients[:-1])
    assert storage.put(LOCATION, record(b"honest"), NOW, "090909")
    assert len(storage) == MAX_PUBLISHERS
    assert not storage.put(LOCATION, clients[-1], NOW, "080808"), "a flood cannot evict other subnets"
    assert b"honest" in [each.value for each in storage.get(LOCATION, NOW)]


def test_one_subnet_cannot_monopolize_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage_module, "MAX_RECORDS", 8)
    storage = RecordStore()
    flood = [record(key=f"k/{n}") for n in range(9)]
    assert all(storage.put(each.location, each, NOW, "080808") for each in flood[:-1])
    own, other = record(key="own"), record(key="other")
    assert storage.put_trusted(own.location, own, NOW)
    assert storage.put(other.location, other, NOW, "090909")
    assert not storage.put(flood[-1].location, flood[-1], NOW, "080808")
    assert len(storage) == 8
    assert storage.get(own.location, NOW) == [own]
    assert storage.get(other.location, NOW) == [other]


def test_oversized_value_is_rejected() -> None:
    record(bytes(MAX_VALUE))
    with pytest.raises(InvalidDhtRecordError):
        record(bytes(MAX_VALUE + 1))
    with pytest.raises(InvalidDhtRecordError):
        decode(msgspec.msgpack.encode((KEY, bytes(MAX_VALUE + 1), ALICE.peer_id, 1, NOW, bytes(64))))


@given(st.binary(max_size=300))
def test_arbitrary_bytes_decode_or_raise_invalid_record(data: bytes) -> None:
    try:
        decode(data)
    except InvalidDhtRecordError:
        return


@given(st.permutations(range(5)))
def test_newest_record_wins_in_any_order(order: list[int]) -> None:
    records = [record(bytes([n]), sequence=n, expires=NOW + 10 + n) for n in range(5)]
    assert held_after(*(records[n] for n in order)) == [b"\x04"]
    assert [r.value for r in newest([records[n] for n in order])] == [b"\x04"]


def test_wire_round_trip() -> None:
    item = record()
    assert decode(encode(item)) == item


def test_invalid_utf8_is_an_invalid_record() -> None:
    with pytest.raises(InvalidDhtRecordError):
        decode(b"\x96\xa1\xff" + bytes(5))
