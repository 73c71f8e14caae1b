"""Dataset and block store commands, without a chain."""

import asyncio
import io
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pyarrow.parquet as pq
import pytest

from hydra_node.chain.wallet.keystore import Kdf, WalletStore
from hydra_node.datasets import items
from hydra_node.datasets.campaign_manifest import Manifest
from hydra_node.datasets.features import to_features
from hydra_node.datasets.sharded import open_dataset
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from tests.support.commands import PASSWORD, entry_of, node, run_in
from tests.support.ipfs.files import import_file
from tests.support.items import array_view, from_arrays

pytestmark = pytest.mark.slow

VIEW = array_view((2, 2), classes=10, scale=16)
FEATURES = np.arange(24, dtype=np.uint8).reshape(6, 2, 2)


@pytest.fixture
def dataset(tmp_path: Path) -> str:
    """The CID of a dataset of two submissions in the store of the wallet `me`."""
    store = BlockStore(tmp_path / "nodes" / "me" / "store")
    entries = []
    for number, accepted in ((1, (0, 2)), (2, (1,))):
        rows = slice(3 * number - 3, 3 * number)
        payload = items.pack(from_arrays(VIEW, FEATURES[rows], np.full(3, number)))
        stored = import_file(io.BytesIO(payload), store.put)
        entries.append(entry_of(stored, number, accepted))
    manifest = Manifest(columns=VIEW.columns, license="CC0-1.0", rule="a rule", entries=tuple(entries))
    return str(node(store, manifest.to_node()))


def run_json(home: Path, *arguments: str) -> list[dict[str, Any]]:
    done = run_in(home, *arguments, "--json", password=None)
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def pulled_arrays(file: Path) -> list[Any]:
    return list(pq.read_table(file).column(0).to_pylist())


def test_pull_and_remove(tmp_path: Path, dataset: str) -> None:
    run_json(tmp_path, "dataset", "pull", dataset, "--out", str(tmp_path / "pulled.parquet"))
    again = run_in(tmp_path, "dataset", "pull", dataset, "--out", str(tmp_path / "pulled.parquet"))
    assert "pulled.parquet exists; choose another path" in again.stderr
    assert pulled_arrays(tmp_path / "pulled.parquet") == FEATURES[[0, 2, 4]].tolist()
    assert pq.read_table(tmp_path / "pulled.parquet")["y"].to_pylist() == [1, 1, 2]

    run_json(tmp_path, "dataset", "pull", dataset, "--out", str(tmp_path / "folder"))
    loaded = datasets.load_dataset(str(tmp_path / "folder"), split="train", cache_dir=str(tmp_path / "cache"))
    assert list(loaded["y"]) == [1, 1, 2] and "0x" + "2" * 40 not in (tmp_path / "folder" / "README.md").read_text()

    used = BlockStore(tmp_path / "nodes" / "me" / "store").used_bytes()
    assert run_json(tmp_path, "data", "remove", dataset)[0]["size"] == used > 0


async def test_remote_trainer_loads_created_dataset(tmp_path: Path) -> None:
    np.savez(tmp_path / "own.npz", X=FEATURES, y=np.arange(6))
    WalletStore(tmp_path / "keystore", kdf=Kdf.LIGHT).new("me", PASSWORD)
    (made,) = run_json(tmp_path, "dataset", "create", str(tmp_path / "own.npz"), "--scale", "23")
    assert made["items"] == 6
    async with (
        Host.start(tmp_path / "nodes" / "me") as sponsor,
        Host.start(tmp_path / "trainer", bootstrap=[str(sponsor.address)]) as trainer,
    ):
        data = await asyncio.to_thread(open_dataset, trainer.ipfs, Cid.parse(made["cid"]))
        rows = await asyncio.to_thread(list, data)
    np.testing.assert_array_equal(to_features(data.columns, rows), FEATURES.astype(np.float32) / np.float32(23))
    assert [row["y"] for row in rows] == list(range(6))


def test_created_dataset_is_served_to_peers(tmp_path: Path) -> None:
    np.savez(tmp_path / "own.npz", X=FEATURES, y=np.arange(6))
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    added = run_json(ours, "dataset", "create", str(tmp_path / "own.npz"))[-1]
    assert run_json(ours, "data", "list") == [
        {"event": "content", "items": [{"cid": added["cid"], "state": "whole", "tag": ""}]}
    ]
    command = [sys.executable, "-m", "hydra_node", "volunteer", "start", "--no-train", "--foreground", "--json"]
    with subprocess.Popen(command, env={**os.environ, "HYDRA_HOME": str(ours)}, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout is not None
            address = json.loads(node.stdout.readline())["address"]
            run_json(
                theirs, "dataset", "pull", added["cid"], "--out", str(tmp_path / "copy.parquet"), "--bootstrap", address
            )
        finally:
            node.terminate()
    assert pulled_arrays(tmp_path / "copy.parquet") == FEATURES.tolist()


async def test_commands_use_the_running_local_node(tmp_path: Path, dataset: str) -> None:
    """The running node fetches missing blocks and the command writes the output."""
    other = tmp_path / "other"
    async with (
        Host.start(tmp_path / "nodes" / "me") as seeder,
        Host.start(other / "nodes" / "me", bootstrap=[str(seeder.address)]),
    ):
        pull = ("dataset", "pull", dataset, "--out", str(tmp_path / "pulled.parquet"))
        assert (await asyncio.to_thread(run_json, other, *pull))[0]["items"] == 3
    assert pulled_arrays(tmp_path / "pulled.parquet") == FEATURES[[0, 2, 4]].tolist()
