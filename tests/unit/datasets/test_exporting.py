"""Datasets are pinned as a whole, and exports can be read back."""

import numpy as np
import pytest

from harness.offline import offline_ipfs
from hydra_node.datasets import exporting, importing, sharded
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.features import to_features
from hydra_node.datasets.readers import ReadOptions
from hydra_node.ipfs.blockstore.store import BlockStore
from tests.support.ipfs.datasets import create, picture, write_files


@pytest.mark.parametrize("x", [np.linspace(-1, 1, 12, dtype="f4").reshape(2, 3, 2), [[0], [255]], [[0], [50_000]]])
def test_arrays_round_trip(tmp_path, x):
    np.savez(tmp_path / "own.npz", X=x, y=[2, 0])
    data, _ = create(tmp_path / "own.npz", scale=2)
    np.testing.assert_equal(to_features(data.columns, list(data)), np.divide(x, 2))
    exporting.export_parquet(data, tmp_path / "pulled.parquet")
    assert create(tmp_path / "pulled.parquet", scale=2)[0].cid == data.cid


@pytest.mark.parametrize(
    "files",
    [
        {"cat/a.png": picture(), "dog/a.png": picture("blue")},
        {"a.csv": "a,b,label\n1,x,cat\n,,dog\n"},
        {"a.jsonl": '{"messages": [{"role": "user", "content": "Hi"}]}'},
    ],
)
def test_parquet_export_round_trips(tmp_path, files):
    data, _ = create(write_files(tmp_path, files))
    exporting.export_parquet(data, tmp_path / "pulled.parquet")
    assert create(tmp_path / "pulled.parquet")[0].cid == data.cid


def test_only_complete_datasets_stay_pinned(tmp_path, monkeypatch):
    monkeypatch.setattr(sharded, "SHARD_BYTES", 1)
    monkeypatch.setattr(sharded, "PARTITION_SHARDS", 1)
    write_files(tmp_path, {"good.csv": "a,label\n" + "1,x\n" * 600, "bad.csv": "a,label\n" + "2,x\n" * 600 + "3,\n"})
    ipfs = offline_ipfs(tmp_path)
    cid = importing.create(ipfs, str(tmp_path / "good.csv"), ReadOptions(), license_name="", report=print)
    with pytest.raises(InvalidDataError, match="line 602"):
        importing.create(ipfs, str(tmp_path / "bad.csv"), ReadOptions(), license_name="", report=print)
    assert BlockStore(tmp_path / "store").pins() == {cid}
    BlockStore(tmp_path / "store").gc()
    assert list(sharded.open_dataset(ipfs, cid)) == [{"a": 1, "label": 0}] * 600
