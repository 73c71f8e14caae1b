import re

import numpy as np
import pytest
from hydra_node.protocol.campaigns.item_schema import ItemSchema
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.datasets import items
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.datasets.items import Item, Schema
from hydra_node.ipfs.ipld import dag
from tests.support.items import from_arrays

DIGITS = Schema("u1", (2, 2), 16, 10)
FLOATS = Schema("f4", (3,), 1.5, 2)


def named_items(error: MalformedSubmissionError) -> tuple[int, ...]:
    """Return the indices of the items that an error message names."""
    found = re.match(r"\d+ items \(([\d, ]+)\)", error.what)
    return tuple(map(int, found[1].split(","))) if found else ()


def _payload(schema=None, entries=None, **extra):
    node = {
        "schema": schema if schema is not None else DIGITS.to_node(),
        "items": entries if entries is not None else [[b"abcd", 1]],
    }
    return dag.encode(node | extra)


@given(st.lists(st.tuples(st.binary(min_size=4, max_size=4), st.integers(0, 9)), min_size=1, max_size=20))
def test_pack_unpack_round_trip(pairs):
    packed = tuple(Item(features, label) for features, label in pairs)
    assert items.unpack(items.pack(DIGITS, packed)) == (DIGITS, packed)


def test_campaign_item_schema_is_accepted():
    policy = ItemSchema(dtype="u1", shape=(2, 2), scale=16, classes=10)
    data = items.pack(policy, [Item(b"abcd", 1)])
    assert data == items.pack(DIGITS, [Item(b"abcd", 1)])
    assert items.unpack(data, schema=policy).schema == DIGITS
    with pytest.raises(MalformedSubmissionError, match="schema mismatch"):
        items.unpack(data, schema=FLOATS)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "dag-cbor"),
        (_payload()[:-1], "dag-cbor"),
        (_payload() + b"\x00", "dag-cbor"),
        (b"\xa1\x65items\x9b" + b"\xff" * 8, "dag-cbor"),
        (dag.encode([1, 2]), "wrong fields"),
        (_payload(more=1), "wrong fields"),
        (_payload(schema={"dtype": "u1"}), "wrong fields"),
        (_payload(schema=DIGITS.to_node() | {"dtype": "f8"}), "dtype"),
        (_payload(schema=DIGITS.to_node() | {"dtype": ["u1"]}), "dtype"),
        (_payload(schema=DIGITS.to_node() | {"shape": []}), "shape"),
        (_payload(schema=DIGITS.to_node() | {"shape": [2, -2]}), "shape"),
        (_payload(schema=DIGITS.to_node() | {"shape": [2**40, 2**40]}), "shape"),
        (_payload(schema=DIGITS.to_node() | {"shape": [True]}), "shape"),
        (_payload(schema=DIGITS.to_node() | {"shape": "ab"}), "shape"),
        (_payload(schema=DIGITS.to_node() | {"scale": 0}), "scale"),
        (_payload(schema=DIGITS.to_node() | {"scale": "1"}), "scale"),
        (_payload(schema=DIGITS.to_node() | {"classes": 0}), "classes"),
        (_payload(entries=[]), "0 items"),
        (_payload(entries={"a": 1}), "items"),
        (_payload(entries=[[b"abcd", 1]] * 11), "11 items"),
        (_payload(entries=[[b"x" * 2000, 1]]), "bytes"),
    ],
)
def test_malformed_payloads_are_rejected_with_the_reason(data, reason, monkeypatch):
    monkeypatch.setattr(items, "MAX_PAYLOAD_BYTES", 1000)
    with pytest.raises(MalformedSubmissionError, match=reason):
        items.unpack(data, max_items=10)


@pytest.mark.parametrize(
    ("entries", "bad"),
    [
        ([[b"abcd", 1], [b"abc", 1], [b"abcde", 1]], (1, 2)),
        ([[b"abcd", 10], [b"abcd", 0], [b"abcd", -1]], (0, 2)),
        ([[b"abcd", 1], [b"abcd"]], (1,)),
        ([[b"abcd", 1], ["abcd", 1]], (1,)),
        ([[b"abcd", True]], (0,)),
        ([[b"abcd", 1], 5], (1,)),
    ],
)
def test_invalid_items_are_reported(entries, bad):
    with pytest.raises(MalformedSubmissionError) as caught:
        items.unpack(_payload(entries=entries))
    assert named_items(caught.value) == bad


def test_non_finite_features_are_reported():
    rows = np.zeros((4, 3), dtype="<f4")
    rows[1, 2] = np.nan
    rows[3, 0] = np.inf
    entries = [[row.tobytes(), 0] for row in rows]
    with pytest.raises(MalformedSubmissionError, match="finite") as caught:
        items.unpack(_payload(FLOATS.to_node(), entries))
    assert named_items(caught.value) == (1, 3)
    assert len(items.unpack(_payload(FLOATS.to_node(), entries), check_items=False).items) == 4


@given(st.binary(max_size=80))
def test_arbitrary_bytes_are_rejected(data):
    with pytest.raises(MalformedSubmissionError):
        items.unpack(data)


def test_a_small_payload_cannot_become_a_huge_object():
    count = 200_000
    bomb = b"\xa2\x65items\x9a" + count.to_bytes(4, "big") + b"\x80" * count
    with pytest.raises(MalformedSubmissionError, match="too many"):
        items.unpack(bomb, max_items=1000)


def test_item_hash_separates_features_and_labels():
    hashes = {
        items.item_hash(Item(features, label))
        for features in (b"", b"a", b"\x00a")
        for label in (0, 1, -1, 2**63, 2**200)
    }
    assert len(hashes) == 15


def test_arrays_to_items_and_back():
    features = np.arange(8, dtype=np.float64).reshape(2, 2, 2)
    labels = np.array([3, 4])
    made = from_arrays(DIGITS, features, labels)
    again, same = items.to_arrays(DIGITS, made)
    assert again.dtype == np.float32
    assert same.dtype == np.int64
    np.testing.assert_array_equal(again, (features / 16).astype(np.float32))
    np.testing.assert_array_equal(same, labels)
