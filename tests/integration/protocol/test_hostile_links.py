"""A job or a result names content that would be slow to walk, or larger than it says."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets import items
from hydra_node.datasets.errors import MalformedManifestError
from hydra_node.ipfs.blockstore import fetching
from hydra_node.ipfs.errors import MalformedNodeError, TooLargeError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.job_files import pin, pin_inputs, pin_result
from tests.support.ipfs.hostile import COLUMNS, Forger
from tests.support.ipfs.integrity import count_blocks


@dataclass
class Scene:
    eve: Forger
    victim: Host

    async def call(self, function: Callable[..., Any], *args: Any) -> None:
        await asyncio.to_thread(function, self.victim.ipfs, *args)

    async def fetch(self, spec: TrainingSpec) -> None:
        await self.call(pin_inputs, spec, "inputs/1")

    def campaign(self, payload: Cid, **fields: Any) -> Cid:
        entry = {"payload": payload, "contributor": "0x" + "11" * 20, "submission": 1, "accepted": [0], "scores": [1]}
        manifest = {"format": "hydra-dataset-2", "columns": COLUMNS, "license": "none", "rule": "r"}
        return self.eve.node(manifest | {"entries": [entry | fields]})


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    async with Host.start(tmp_path / "eve") as eve, Host.start(tmp_path / "v", bootstrap=[str(eve.address)]) as victim:
        # Only pins are announced. Fetching one connects the victim, which then asks Eve for her other blocks too.
        announced = await asyncio.to_thread(eve.ipfs.add, b"hello")
        await asyncio.to_thread(victim.ipfs.cat, announced)
        await asyncio.to_thread(victim.store.gc)
        yield Scene(Forger(eve.store), victim)


async def test_lists_of_links_are_refused_before_any_of_them_is_fetched(scene: Scene) -> None:
    eve = scene.eve
    (links,) = eve.link_lists(1)
    with pytest.raises(MalformedNodeError, match="links to a dag-cbor node"):
        await scene.fetch(eve.aliasing_job([links]))
    with pytest.raises(MalformedNodeError, match="links to a dag-cbor node"):
        await scene.fetch(eve.job(eve.dataset(eve.folder([links]))))
    for dataset in (eve.dataset(links), scene.campaign(links), eve.node([links])):
        with pytest.raises(MalformedManifestError):
            await scene.fetch(eve.job(dataset))
    with pytest.raises(MalformedNodeError, match="expected a UnixFS file"):
        await scene.call(pin, links, 10**9, "model/1", "model")
    with pytest.raises(MalformedNodeError, match="has links"):
        await scene.call(pin_result, eve.node({"leaves": [], "more": links}), "model/1")

    store = scene.victim.store
    assert not store.has(links)
    assert not store.pins()
    store.gc()
    assert count_blocks(store) == 0


async def test_a_job_may_not_take_much_more_than_it_declares(scene: Scene) -> None:
    eve = scene.eve
    shards = eve.folder([eve.block(os.urandom(MAX_BLOCK_BYTES)) for _ in range(3)])
    for dataset in (eve.dataset(shards), scene.campaign(shards)):
        with pytest.raises(TooLargeError, match="larger than declared"):
            await scene.fetch(eve.job(dataset))
    await scene.fetch(eve.job(eve.dataset(shards, nbytes=3 * MAX_BLOCK_BYTES)))
    with pytest.raises(TooLargeError, match="larger than declared"):  # although its blocks are stored by now
        await scene.fetch(eve.job(eve.dataset(shards)))


async def test_a_campaigns_dataset_declares_its_rejected_items_too(scene: Scene) -> None:
    writer = unixfs.FileWriter(lambda cid, data: scene.eve.block(data, cid.codec))
    writer.write(items.pack([os.urandom(60) for _ in range(items.MAX_ITEMS)]))
    await scene.fetch(scene.eve.job(scene.campaign(writer.finish().cid, submitted=items.MAX_ITEMS)))


async def test_many_blocks_need_content_that_justifies_them(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetching, "_SPARE_COST", 100_000)  # enough for a dozen empty blocks
    eve = scene.eve

    def job(block_bytes: int) -> TrainingSpec:
        folder = eve.folder([eve.block(os.urandom(block_bytes)) for _ in range(20)])
        return eve.job(eve.dataset(folder, nbytes=10**12))

    await scene.fetch(job(10_000))
    repeated_link = eve.job(eve.dataset(eve.folder([eve.block(b"leaf")] * 1000), nbytes=10**12))
    for spec in (job(10), repeated_link):
        with pytest.raises(TooLargeError, match="too many blocks or links"):
            await scene.fetch(spec)


async def test_a_file_of_tiny_chunks_is_refused_at_its_root(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(unixfs, "CHUNK_BYTES", 100)
        writer = unixfs.FileWriter(lambda cid, data: scene.eve.block(data, cid.codec))
        writer.write(bytes(100 * 174))
        root = writer.finish().cid
    with pytest.raises(TooLargeError, match="tiny blocks"):
        await asyncio.to_thread(scene.victim.ipfs.cat, root)
    assert count_blocks(scene.victim.store) == 1
