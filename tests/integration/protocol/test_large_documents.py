"""The scores and the dataset of the largest campaign are stored, fetched, pinned and claimed from."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from hydra_node.chain.rewards import RewardTree
from hydra_node.compute.inputs import max_stored_bytes
from hydra_node.datasets import campaign_manifest, items, sharded
from hydra_node.datasets.lineage import DataTerms, Lineage, RowOrigin
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.ipld import dag, large_nodes
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.scores import MAX_SUBMISSIONS
from hydra_node.protocol.jobs.job_files import pin_result
from hydra_validator.committee.retention import pin_for_job, pin_permanently
from hydra_validator.scoring import report
from hydra_validator.scoring.results import CampaignScore, SubmissionScore
from tests.support.ipfs.datasets import VIEW, entry_of, item_of

pytestmark = pytest.mark.slow
JOB = 7
IDS = range((JOB << 32) + 1, (JOB << 32) + MAX_SUBMISSIONS + 1)


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[tuple[Host, Host]]:
    async with Host.start(tmp_path / "a") as first, Host.start(tmp_path / "b", bootstrap=[str(first.address)]) as other:
        yield first, other


async def test_the_largest_report_is_fetched_and_its_root_alone_pays(hosts: tuple[Host, Host]) -> None:
    """Every submission has a contributor of its own, and the amounts have as many digits as a reward allows."""
    validator, sponsor = hosts
    budget = 2**96 - 1
    about = report.ReportHeader(1, JOB, 1, budget, bytes(32), "bafy", price=budget // len(IDS))
    entries = tuple(SubmissionScore(each, f"0x{each:040x}", (32,), ("",), "") for each in IDS)
    document, tree = report.build(
        about, dict.fromkeys(IDS, report.PayloadRef(bytes(32), "b" * 96)), CampaignScore(entries)
    )
    cid = await asyncio.to_thread(report.save, validator.ipfs, document)
    await asyncio.to_thread(pin_for_job, validator, JOB, cid)
    assert validator.store.size(cid) < MAX_BLOCK_BYTES - 64 * 1024, "short lists and longer amounts must fit too"

    await asyncio.to_thread(pin_result, sponsor.ipfs, cid, "")
    sponsor.store.gc()
    stored = large_nodes.read(cid, sponsor.store.get)
    assert len(report.verify(stored.value, tree.root, tree.total).submissions) == MAX_SUBMISSIONS
    scores = await asyncio.to_thread(download_scores, sponsor.ipfs, str(cid))
    assert scores.of(IDS[-1]).amount == about.price

    pin_permanently(validator.store, [cid])
    tags.discard(validator.store, lambda name: name.startswith("inputs/"))
    assert validator.store.used_bytes() < MAX_BLOCK_BYTES
    assert RewardTree.from_document(JOB, dag.decode(validator.store.get(cid)), tree.root).total == tree.total


async def test_the_largest_manifest_and_its_lineage_are_fetched_within_their_size(hosts: tuple[Host, Host]) -> None:
    sponsor, trainer = hosts
    payload = await asyncio.to_thread(sponsor.ipfs.add, items.pack([item_of(3)]))
    entries = tuple(entry_of(payload, each, accepted=(0,)) for each in IDS)
    network = "n" * 100
    manifest = campaign_manifest.Manifest(
        columns=VIEW.columns, license="MIT", network=network, rule="r", entries=entries
    )

    def pin(cid: Cid) -> sharded.DatasetReader:
        dataset = sharded.open_dataset(trainer.ipfs, cid)
        trainer.ipfs.pin(cid, max_bytes=max_stored_bytes(dataset.nbytes, roots=0) + sponsor.store.size(cid))
        return dataset

    def copy() -> Cid:
        row = next(iter(original))
        return sharded.write(sponsor.ipfs, original.columns, [row], license_name="MIT", lineage=original.lineage)

    original = await asyncio.to_thread(pin, await asyncio.to_thread(campaign_manifest.save, sponsor.ipfs, manifest))
    assert len(original) == MAX_SUBMISSIONS and trainer.store.has(payload)
    copied = await asyncio.to_thread(pin, await asyncio.to_thread(copy))
    assert copied.lineage == Lineage.of([DataTerms("MIT")], (RowOrigin(network, each, item=0) for each in IDS))
