"""A row has one item, and any other bytes are refused with a reason."""

import json
import struct

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.dates import DateOrder
from hydra_node.datasets.errors import InvalidDataError, MalformedSubmissionError
from hydra_node.ipfs.ipld import dag

COLUMNS = (
    Column("number", "number"),
    Column("date", "number", date=DateOrder.EVIDENT),
    Column("group", "category", "unused", shape=(8,)),
    Column("label", "category", "label", names=("a", "b")),
    Column("text", "text", shape=(8,)),
    Column("array", "array", shape=(1,), dtype="float32"),
    Column("image", "image", shape=(1, 2)),
    Column("audio", "audio", shape=(2,)),
    Column("chat", "messages", shape=(100_000,)),
    Column("tools", "text", "tools", shape=(100_000,)),
)
ROW = {
    "number": 397317001.0,
    "date": None,
    "group": "süd",
    "label": "b",
    "text": " Hi\n",
    "array": np.array([0.5], np.float32),
    "image": np.array([[1], [2]], np.uint8),
    "audio": np.array([-2, 3], np.int16),
    "chat": [{"role": "assistant", "content": "é"}],
    "tools": "",
}
ITEM = items.encode(COLUMNS, ROW)


def test_a_row_of_every_kind_comes_back_exactly():
    (unpacked,) = items.unpack(items.pack([ITEM]))
    np.testing.assert_equal(items.decode(COLUMNS, unpacked), ROW)


def test_the_bytes_are_those_that_other_clients_write():
    columns = [column for column in COLUMNS if column.name in ("date", "label", "image", "audio")]
    assert items.encode(columns, ROW) == bytes.fromhex("ffffffff 01000000 62 06000000 02000100 0102 04000000 feff0300")


@pytest.mark.parametrize(
    ("name", "cell", "reason"),
    [
        ("number", b"1", "column 'number'"),
        ("number", struct.pack("<d", np.nan), "finite"),
        ("number", struct.pack("<d", 1e300), "finite"),
        ("number", struct.pack("<d", -0.0), "canonical"),
        ("date", struct.pack("<d", 0.5), "whole second"),
        ("date", struct.pack("<d", 1e18), "calendar"),
        ("group", b"", "plain name"),
        ("group", b"south ", "plain name"),
        ("group", b"southwest", "at most 8"),
        ("label", b"c", "not one of a, b"),
        ("label", None, "missing"),
        ("text", b"\xff", "utf-8"),
        ("text", b"a\0", "control character"),
        ("array", struct.pack("<f", np.inf), "finite"),
        ("array", bytes(8), "column 'array'"),
        ("image", b"\xff" * 6, "column 'image'"),
        ("image", bytes(4), "0 x 0"),
        ("image", b"\3\0\1\0abc", "1 x 3"),
        ("audio", b"", "no 16-bit"),
        ("audio", bytes(3), "column 'audio'"),
        ("audio", bytes(6), "the recording lasts"),
        ("chat", b'[{"role":"user","content":""}]', "the roles are user"),
        ("chat", b'[{"role":"assistant","content":"","hidden":1}]', "canonical"),
        ("chat", b'[{"role":"assistant","content":"","tool_calls":[{"type":"","function":{}}]}]', "lacks its name"),
        ("tools", b"not JSON", "column 'tools'"),
        ("tools", b"[" + b"{}," * 25_000 + b"{}]", "more than 50,000 commas"),
        *[("tools", b'[{"a":' + b"[" * depth + b"]" * depth + b"}]", "column 'tools'") for depth in (40, 40_000)],
        ("chat", b"[" + b"{}," * 25_000 + b"{}]", "more than 50,000 commas"),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_a_malformed_cell_is_refused(name, cell, reason):
    forged = items.join((items.split(COLUMNS, ITEM) | {name: cell}).values())
    with pytest.raises(MalformedSubmissionError, match=f"item 1: .*{reason}"):
        items.check(COLUMNS, [ITEM, forged])


@given(st.integers(0, len(ITEM)), st.integers(0, 4), st.binary(max_size=4))
def test_changed_bytes_are_refused_or_are_another_row(start, removed, inserted):
    changed = ITEM[:start] + inserted + ITEM[start + removed :]
    try:
        row = items.decode(COLUMNS, changed)
    except InvalidDataError:
        return
    assert (changed == ITEM) == all(np.array_equal(row[name], ROW[name]) for name in ROW)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "dag-cbor"),
        (items.pack([b"a"])[:-1], "dag-cbor"),
        (items.pack([b"a"]) + b"\x00", "dag-cbor"),
        (b"\xa1\x65items\x9b" + b"\xff" * 8, "dag-cbor"),
        (dag.encode([1, 2]), "wrong fields"),
        (dag.encode({"items": [b"a"], "more": 1}), "wrong fields"),
        (dag.encode({"items": []}), "0 items"),
        (dag.encode({"items": {"a": 1}}), "not a list"),
        (dag.encode({"items": [b"a", "a"]}), "byte strings"),
        (items.pack([b"a"] * 11), "11 items"),
        (items.pack([b"x" * 2000]), "bytes"),
    ],
)
def test_malformed_payloads_are_rejected_with_the_reason(data, reason, monkeypatch):
    monkeypatch.setattr(items, "MAX_PAYLOAD_BYTES", 1000)
    with pytest.raises(MalformedSubmissionError, match=reason):
        items.unpack(data, max_items=10)


def test_a_list_with_too_many_values_is_neither_written_nor_parsed():
    columns = [Column("chat", "messages", shape=(1_000_000,))]
    message = {"role": "assistant", "content": ""}  # three values
    longest = {"chat": [message] * 16_666}
    assert items.decode(columns, items.encode(columns, longest)) == longest
    too_long = [message] * 16_667
    with pytest.raises(InvalidDataError, match="more than 50,000"):
        items.encode(columns, {"chat": too_long})
    with pytest.raises(InvalidDataError, match="more than 50,000"):
        items.parse(columns, items.join([json.dumps(too_long).encode()]))


def test_a_small_payload_cannot_become_a_huge_object():
    count = 200_000
    bomb = b"\xa1\x65items\x9a" + count.to_bytes(4, "big") + b"\x80" * count
    with pytest.raises(MalformedSubmissionError, match="too many"):
        items.unpack(bomb, max_items=1000)
