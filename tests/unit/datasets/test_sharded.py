"""Sharded datasets round-trip, are read lazily, and reject hostile manifests and shards."""

import contextlib
import io
import random
from unittest import mock

import numpy as np
import pyarrow.parquet as pq
import pytest

from hydra_node.datasets import parquet, sharded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError, MalformedManifestError
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.ipfs.ipld.cid import Multicodec
from tests.support.ipfs.datasets import Memory

COLUMNS = (
    Column("text", "text"),
    Column("chat", "messages"),
    Column("image", "image"),
    Column("number", "number"),
    Column("label", "category", "label", names=("a", "b")),
    Column("array", "array", shape=(2, 1), dtype="float32"),
    Column("tokens", "tokens"),
)
ROWS: list[dict] = [
    {
        "text": "é" * n,
        "chat": [{"role": "user", "content": str(n)}],
        "image": bytes(n),
        "number": n / 3,
        "label": n % 2,
        "array": np.full((2, 1), n / 2),
        "tokens": np.arange(n),
    }
    for n in range(300)
] + [dict.fromkeys(column.name for column in COLUMNS)]


@pytest.fixture
def ipfs(monkeypatch):
    monkeypatch.setattr(sharded, "SHARD_BYTES", 1)
    monkeypatch.setattr(sharded, "PARTITION_SHARDS", 4)
    return Memory()


def test_shuffled_rows_round_trip_with_a_stable_cid(ipfs):
    cid = sharded.write(ipfs, COLUMNS, iter(ROWS), license_name="MIT")
    assert sharded.write(Memory(), COLUMNS, ROWS, license_name="MIT") == cid
    data = sharded.open_dataset(ipfs, cid)
    assert (data.columns, data.license_name, len(data)) == (COLUMNS, "MIT", len(ROWS))
    order = [*np.random.default_rng(0).permutation(len(ROWS)), 5, 5]
    np.testing.assert_equal(data.take(order), [ROWS[index] for index in order])
    for index in (-1, len(ROWS)):
        with pytest.raises(IndexError):
            data.take([index])


@pytest.mark.parametrize(("row_bytes", "most_fetched"), [(42_000, 45_000), (6_000, 25_000)])
def test_a_large_row_is_read_without_downloading_many_others(row_bytes, most_fetched):
    ipfs = Memory()
    rows = [{"image": random.Random(number).randbytes(row_bytes)} for number in range(47)]
    data = sharded.open_dataset(ipfs, sharded.write(ipfs, [Column("image", "image")], rows, license_name="MIT"))
    with mock.patch.object(ipfs, "cat", wraps=ipfs.cat) as cat:
        assert list(data) == rows
    assert max(len(ipfs.cat(*call.args)) for call in cat.call_args_list) <= most_fetched


def test_only_recently_used_shards_stay_in_memory(ipfs, monkeypatch):
    monkeypatch.setattr(sharded, "CACHE_BYTES", 100_000)
    data = sharded.open_dataset(ipfs, sharded.write(ipfs, COLUMNS, ROWS, license_name=""))
    assert len(list(data)) == len(ROWS)
    ipfs.blocks = {cid: block for cid, block in ipfs.blocks.items() if cid.codec is not Multicodec.RAW}
    assert data.take([299])[0]["label"] == 1
    with pytest.raises(ContentNotFoundError):
        data.take([0])


@pytest.mark.parametrize(
    ("part", "index", "change"),
    [
        ("partitions", 0, {"rows": 7}),
        ("partitions", 0, {"rows": -1}),
        ("partitions", 0, {"shards": "text"}),
        ("columns", 0, {"name": "chat"}),
        ("columns", 0, {"kind": "number"}),
        ("columns", 0, {"kind": "messages"}),
        ("columns", 4, {"names": ["a"]}),
        ("columns", 5, {"shape": [3]}),
        ("columns", 5, {"dtype": "object"}),
        ("columns", 2, {"shape": [10**6, 10**6]}),
    ],
)
def test_false_manifest_is_rejected(ipfs, part, index, change):
    node = ipfs.get_node(sharded.write(ipfs, COLUMNS, ROWS[:3], license_name=""))
    node[part][index] |= change
    with pytest.raises(MalformedManifestError):
        list(sharded.open_dataset(ipfs, ipfs.put_node(node)))


def test_decompression_and_dictionary_bombs_are_rejected(monkeypatch):
    bomb = parquet.encode(parquet.table_of_cells(COLUMNS[:1], [[bytes(10_000)]] * 100))
    monkeypatch.setattr(parquet, "MAX_SHARD_BYTES", 100_000)
    with pytest.raises(MalformedManifestError, match="expands to"):
        parquet.ParquetShard(COLUMNS[:1], bomb, 100)
    pq.write_table(pq.ParquetFile(io.BytesIO(bomb)).read(), dictionary := io.BytesIO())
    with pytest.raises(MalformedManifestError, match="plain-encoded"):
        parquet.ParquetShard(COLUMNS[:1], dictionary.getvalue(), 100)


def test_batches_are_bounded(ipfs, monkeypatch):
    monkeypatch.setattr(sharded, "MAX_TAKE_BYTES", 10_000)
    with pytest.raises(InvalidDataError, match="rows exceed"):
        sharded.open_dataset(ipfs, sharded.write(ipfs, COLUMNS, ROWS, license_name="")).take(range(300))


@pytest.mark.slow
def test_corrupt_shards_raise_no_other_error():
    valid = parquet.encode(
        parquet.table_of_cells(COLUMNS, [[parquet.to_cell(c, row[c.name]) for c in COLUMNS] for row in ROWS[:3]])
    )
    rng = random.Random(0)
    for _ in range(5000):
        data = bytearray(valid)
        data[rng.randrange(len(data))] = rng.randrange(rng.choice([8, 256]))
        with contextlib.suppress(MalformedManifestError):
            parquet.ParquetShard(COLUMNS, bytes(data), 3).row(2)
