"""Erasing datasets and samples from a block store removes the withdrawn rows, and loses no other."""

from functools import partial
from pathlib import Path

import pytest

from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.lineage import DataTerms, Lineage, RowOrigin
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.runner import disk
from hydra_node.storage import erasure
from hydra_node.storage.erasure import is_complete, stored_lineage, successor_of

ADA, BOB = RowOrigin("ours", 1), RowOrigin("ours", 2)
LINEAGE = Lineage.of([DataTerms("MIT")], [ADA, BOB, None])


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BlockStore:
    monkeypatch.setattr(erasure, "GRACE_SECONDS", 0)
    return BlockStore(tmp_path)


def write(store: BlockStore, lineage: Lineage | None, texts=("by ada", "by bob", "my own"), tag: str = "") -> Cid:
    ipfs, rows = StoreClient(store), [{"text": text} for text in texts]
    cid = sharded.write(ipfs, [Column("text", "text")], rows, license_name="MIT", lineage=lineage)
    if tag:
        ipfs.put_node(tags.node(tag, cid))
        store.unpin(cid)
    return cid


def erase(store: BlockStore, *withdrawn: RowOrigin, needed=(), samples=None) -> None:
    find = partial(lambda gone, lineage: lineage.origins & gone, set(withdrawn))
    erasure.erase_datasets(store, find, needed=needed, samples=samples or {})


def texts(store: BlockStore, cid: Cid) -> list[str]:
    return [row["text"] for row in sharded.open_dataset(StoreClient(store), successor_of(store, cid))]


def test_a_dataset_keeps_its_name_and_its_other_rows_through_two_withdrawals(store: BlockStore) -> None:
    dataset = write(store, LINEAGE)
    erase(store, ADA)
    first = successor_of(store, dataset)
    assert texts(store, dataset) == ["by bob", "my own"] and not is_complete(store, dataset)
    erase(store, ADA, BOB)
    assert texts(store, dataset) == ["my own"] and not is_complete(store, first)


def test_a_dataset_with_nothing_left_says_so(store: BlockStore) -> None:
    dataset = write(store, Lineage.of([DataTerms("MIT")], [ADA]), ["by ada"])
    erase(store, ADA)
    with pytest.raises(InvalidDataError, match="every item"):
        successor_of(store, dataset)


@pytest.mark.parametrize("tag", ["", "inputs/2/dataset"])
def test_samples_go_once_no_job_needs_them_and_their_manifest_tells_why(store: BlockStore, tag: str) -> None:
    samples = write(store, LINEAGE.for_samples(), tag=tag)
    erase(store, RowOrigin("ours", 3))
    erase(store, ADA, needed={str(samples)})
    assert is_complete(store, samples)

    erase(store, ADA)
    store.gc()
    assert not is_complete(store, samples) and successor_of(store, samples) == samples
    assert store.has(samples) and stored_lineage(store, samples).origins == {ADA, BOB}


def test_the_samples_of_an_earlier_release_go_by_the_lineage_of_their_source(store: BlockStore) -> None:
    samples = write(store, None)
    erase(store, ADA, samples={str(samples): LINEAGE})
    assert not is_complete(store, samples) and successor_of(store, samples) == samples


def test_a_job_that_claims_a_withdrawn_item_erases_nobody_elses_blocks(store: BlockStore) -> None:
    innocent = write(store, None)
    write(store, LINEAGE.for_samples(), tag="inputs/2/dataset")
    erase(store, ADA)
    assert texts(store, innocent) == ["by ada", "by bob", "my own"]


def test_the_samples_of_a_job_that_is_just_being_opened_stay(
    store: BlockStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasure, "GRACE_SECONDS", 3600)
    samples = write(store, LINEAGE.for_samples())
    erase(store, ADA)
    assert is_complete(store, samples)


def test_a_trainer_keeps_no_contributed_samples_of_a_job_that_it_has_no_part_in(store: BlockStore) -> None:
    samples = write(store, LINEAGE.for_samples(), tag="training/2/dataset")
    disk.unpin_inputs(store, lambda _job: True)
    assert store.used_bytes() == 0 and not store.has(samples)
