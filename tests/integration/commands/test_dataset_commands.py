"""Dataset and block store commands, without a chain."""

from __future__ import annotations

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
import pytest

from hydra_node.campaigns.keyring import KeyRecord, KeyRing
from hydra_node.chain.wallet.keystore import Kdf, WalletStore
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets import items, sealing
from hydra_node.datasets.dataset import Manifest
from hydra_node.datasets.versions import remove_submissions
from hydra_node.host import Host
from hydra_node.jobs.job import open_samples, open_task
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld import unixfs
from hydra_node.storage.ipld.cid import Cid, Codec
from hydra_node.training.config.presets import digits_spec
from tests.support.commands import PASSWORD, entry_of, node, run_in

pytestmark = pytest.mark.slow

SCHEMA = items.Schema("u1", (2, 2), 16, 10)
FEATURES = np.arange(24, dtype=np.uint8).reshape(6, 2, 2)


@pytest.fixture
def versions(tmp_path: Path) -> tuple[Cid, Cid]:
    """A dataset of two submissions in the store of the wallet `me`, and its next version without the second."""
    store = BlockStore(tmp_path / "nodes" / "me" / "store")
    entries = []
    for number, accepted in ((1, (0, 2)), (2, (1,))):
        rows = slice(3 * number - 3, 3 * number)
        payload = items.pack(SCHEMA, items.from_arrays(SCHEMA, FEATURES[rows], np.full(3, number)))
        with store.batch() as batch:
            stored = unixfs.import_file(io.BytesIO(payload), batch.put)
        entries.append(entry_of(stored, number, accepted))
    first = Manifest(schema=SCHEMA, licence="CC0-1.0", rule="a rule", entries=tuple(entries))
    old = node(store, first.to_node())
    return old, node(store, remove_submissions(first, old, frozenset({2})).to_node())


def run_json(home: Path, *arguments: str) -> list[dict[str, Any]]:
    done = run_in(home, *arguments, "--json", password=None)
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def test_show_diff_pull_export_and_import(tmp_path: Path, versions: tuple[Cid, Cid]) -> None:
    old, new = map(str, versions)
    fields, submissions = run_json(tmp_path, "dataset", "show", new)
    assert (fields["version"], fields["previous"], fields["items"]) == (2, old, 2)
    assert [each["submission"] for each in submissions["items"]] == [1]
    (changes,) = run_json(tmp_path, "dataset", "diff", old, new)
    assert changes["items"] == [{"submission": 2, "contributor": "0x" + "2" * 40, "added": 0, "removed": 1}]

    (tmp_path / "notes").write_text("about it")
    (added,) = run_json(tmp_path, "data", "add", str(tmp_path / "notes"))
    run_json(tmp_path, "data", "get", added["cid"], str(tmp_path / "again"))
    assert (tmp_path / "again").read_text() == "about it"

    assert run_json(tmp_path, "data", "remove", added["cid"])[0]["size"] == len("about it")

    archive = tmp_path / "dataset.car"
    run_json(tmp_path, "data", "export", new, str(archive))
    assert "choose another path" in run_in(tmp_path, "data", "export", old, str(archive)).stderr
    elsewhere = tmp_path / "elsewhere"
    assert run_json(elsewhere, "data", "import", str(archive))[0]["roots"] == [new]
    run_json(elsewhere, "dataset", "pull", old, "--out", str(tmp_path / "pulled.npz"))
    again = run_in(elsewhere, "dataset", "pull", old, "--out", str(tmp_path / "pulled.npz"))
    assert "pulled.npz exists; choose another path" in again.stderr
    with np.load(tmp_path / "pulled.npz") as arrays:
        assert (arrays["X"] == FEATURES[[0, 2, 4]]).all()
        assert arrays["y"].tolist() == [1, 1, 2]

    run_json(elsewhere, "dataset", "pull", old, "--out", str(tmp_path / "folder"))
    loaded = datasets.load_dataset(str(tmp_path / "folder"), split="train", cache_dir=str(tmp_path / "cache"))
    assert list(loaded["y"]) == [1, 1, 2] and "0x" + "2" * 40 in (tmp_path / "folder" / "README.md").read_text()


async def test_remote_trainer_loads_created_dataset(tmp_path: Path) -> None:
    np.savez(tmp_path / "own.npz", X=FEATURES, y=np.arange(6))
    WalletStore(tmp_path / "keystore", kdf=Kdf.LIGHT).new("me", PASSWORD)
    (made,) = run_json(tmp_path, "dataset", "create", str(tmp_path / "own.npz"), "--scale", "23")
    assert (made["items"], made["shape"], made["classes"]) == (6, [2, 2], 6)
    spec = digits_spec(made["cid"], seed=1).model_copy(update={"shape": (2, 2), "classes": 6})
    async with (
        Host.start(tmp_path / "nodes" / "me") as sponsor,
        Host.start(tmp_path / "trainer", bootstrap=[str(sponsor.address)]) as trainer,
    ):
        samples = await asyncio.to_thread(
            lambda: next(open_samples(trainer.ipfs, open_task(trainer.ipfs, spec)).batches(10_000))
        )
    np.testing.assert_array_equal(samples.features, FEATURES.astype(np.float32) / np.float32(23))
    assert samples.labels.tolist() == list(range(6))


def test_added_content_is_served_to_peers(tmp_path: Path) -> None:
    (tmp_path / "song.txt").write_text("la la\n" * 1000)
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    (added,) = run_json(ours, "data", "add", str(tmp_path / "song.txt"))
    assert run_json(ours, "data", "list") == [
        {"event": "content", "items": [{"cid": added["cid"], "state": "whole", "tag": ""}]}
    ]
    command = [sys.executable, "-m", "hydra_node", "serve", "--json"]
    with subprocess.Popen(command, env={**os.environ, "HYDRA_HOME": str(ours)}, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout is not None
            address = json.loads(node.stdout.readline())["address"]
            run_json(theirs, "data", "get", added["cid"], str(tmp_path / "copy.txt"), "--bootstrap", address)
        finally:
            node.terminate()
    assert (tmp_path / "copy.txt").read_bytes() == (tmp_path / "song.txt").read_bytes()


def test_check_reports_corrupt_blocks(tmp_path: Path, versions: tuple[Cid, Cid]) -> None:
    folder = tmp_path / "nodes" / "me" / "store" / "blocks"
    damaged = next(folder.glob(f"*/{versions[0].digest.hex()}"))
    damaged.write_bytes(b"?")
    checked = run_in(tmp_path, "data", "check", "--json")
    assert checked.returncode == 1
    report = json.loads(checked.stdout)
    assert report["damaged"] == [damaged.name]
    assert set(report["incomplete"]) == {str(cid) for cid in versions}


def test_corrupt_block_leaves_no_partial_file(tmp_path: Path) -> None:
    store = BlockStore(tmp_path / "nodes" / "me" / "store")
    with store.batch() as batch:
        cid = unixfs.import_file(io.BytesIO(bytes(unixfs.CHUNK_BYTES) + b"end"), batch.put)
        batch.pin(cid)
    next((store.directory / "blocks").glob(f"*/{Cid.of(Codec.RAW, b'end').digest.hex()}")).write_bytes(b"?")
    assert "corrupt" in run_in(tmp_path, "data", "get", str(cid), str(tmp_path / "file")).stderr
    assert [path.name for path in tmp_path.iterdir()] == ["nodes"]


async def test_commands_use_the_running_local_node(tmp_path: Path, versions: tuple[Cid, Cid]) -> None:
    """The running node fetches missing blocks and the command writes the output."""
    content = bytes(unixfs.CHUNK_BYTES) + b"end"
    async with Host.start(tmp_path / "seeder") as seeder:
        cid = await asyncio.to_thread(seeder.ipfs.add, content)
        async with Host.start(tmp_path / "nodes" / "me", bootstrap=[str(seeder.address)]):
            (written,) = await asyncio.to_thread(run_json, tmp_path, "data", "get", str(cid), str(tmp_path / "file"))
            pull = ("dataset", "pull", str(versions[0]), "--out", str(tmp_path / "pulled.npz"))
            assert (await asyncio.to_thread(run_json, tmp_path, *pull))[0]["items"] == 3
    assert written["size"] == len(content)
    assert (tmp_path / "file").read_bytes() == content


def test_sealed_dataset_grant_revoke_and_open(tmp_path: Path) -> None:
    node_folder = tmp_path / "nodes" / "me"
    store, ring = BlockStore(node_folder / "store"), KeyRing(SecretStore(node_folder / "keys"))
    keys = sealing.Keys.new()
    with store.batch() as batch:
        sealed = sealing.seal(SCHEMA, items.from_arrays(SCHEMA, FEATURES, np.arange(6)), keys)
        payload = unixfs.import_file(io.BytesIO(sealed), batch.put)
    entry = entry_of(payload, 1, (0, 4))
    dataset = str(node(store, Manifest(schema=SCHEMA, licence="MIT", rule="r", entries=(entry,)).to_node()))

    friend = "0x" + "Fe" * 20
    assert "no keys" in run_in(tmp_path, "keys", "grant", dataset, friend).stderr
    ring.add(KeyRecord(payload, 7, keys.only(entry.accepted)))
    assert run_json(tmp_path, "keys", "grant", dataset, friend)[0]["submissions"] == 1
    assert ring.has_granted(payload, friend)
    run_json(tmp_path, "keys", "revoke", dataset, friend)
    assert not ring.has_granted(payload, friend)

    (opened,) = run_json(tmp_path, "dataset", "open", dataset, "--yes")
    ring.forget(payload)
    run_json(tmp_path, "dataset", "pull", opened["cid"], "--out", str(tmp_path / "open.npz"))
    with np.load(tmp_path / "open.npz") as arrays:
        assert (arrays["X"] == FEATURES[[0, 4]]).all()
        assert arrays["y"].tolist() == [0, 4]
