import msgspec
import numpy as np
import pytest

from hydra_node.datasets import campaign_manifest, items
from hydra_node.datasets.campaign_manifest import Manifest
from hydra_node.datasets.errors import MalformedManifestError, MalformedSubmissionError
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.ipfs.ipld import dag
from tests.support.ipfs.datasets import VIEW, Memory, entry_of, item_of, load
from tests.support.items import raw_item


@pytest.fixture
def memory():
    return Memory()


@pytest.fixture
def manifest(memory):
    first = memory.add(items.pack([item_of(n) for n in (1, 2, 3)]))
    second = memory.add(items.pack([item_of(n) for n in (4, 5, 6, 7)]))
    entries = (entry_of(second, 9, (1, 3)), entry_of(first, 4))
    return Manifest(columns=VIEW.columns, license="CC0-1.0", rule="hydra-score-1", entries=entries)


def test_samples_come_in_manifest_order(memory, manifest):
    loaded = load(memory, campaign_manifest.save(memory, manifest))
    expected = [5, 7, 1, 3]
    np.testing.assert_array_equal(
        loaded.features, np.array([np.full((2, 2), n / 16, dtype=np.float32) for n in expected])
    )
    assert loaded.features.dtype == np.float32
    np.testing.assert_array_equal(loaded.labels, expected)
    assert len(loaded.labels) == len(manifest) == 4


def test_manifest_links_only_the_payloads_that_it_lists(memory, manifest):
    smaller = msgspec.structs.replace(manifest, entries=manifest.entries[:1])
    node = memory.get_node(campaign_manifest.save(memory, smaller))
    assert set(dag.decode_with_links(dag.encode(node))[1]) == {manifest.entries[0].payload}
    assert Manifest.from_node(node) == smaller


def test_the_reference_follows_the_accepted_items(memory, manifest):
    payload = memory.add(items.pack([item_of(8), item_of(9)]))
    whole = msgspec.structs.replace(manifest, reference=campaign_manifest.Reference(payload, 2))
    cid = campaign_manifest.save(memory, msgspec.structs.replace(whole, entries=whole.entries[:1]))
    np.testing.assert_array_equal(load(memory, cid).labels, [5, 7, 8, 9])
    assert payload in dag.decode_with_links(memory.block(cid))[1]

    miscounted = msgspec.structs.replace(manifest, reference=campaign_manifest.Reference(payload, 3))
    with pytest.raises(MalformedManifestError, match="the reference has 2 items"):
        load(memory, campaign_manifest.save(memory, miscounted))


def test_an_empty_dataset_loads(memory, manifest):
    empty = msgspec.structs.replace(manifest, entries=())
    loaded = load(memory, campaign_manifest.save(memory, empty))
    assert loaded.features.shape == (0, 2, 2)


@pytest.mark.parametrize(
    "change",
    [
        {"format": "other"},
        {"license": 5},
        {"more": 1},
        {"entries": [1]},
        {"entries": 7},
        {"columns": []},
        {"columns": [{"name": "unbounded", "kind": "text"}]},
    ],
)
def test_malformed_manifests_are_rejected(memory, manifest, change):
    with pytest.raises(MalformedManifestError):
        Manifest.from_node(manifest.to_node() | change)


@pytest.mark.parametrize(
    "change",
    [
        {"payload": "text"},
        {"contributor": "0x12"},
        {"submission": -1},
        {"accepted": (2, 0)},
        {"accepted": (0, 0)},
        {"accepted": (-1, 0)},
        {"accepted": (0, 2**40)},
        {"scores": (1,)},
        {"scores": (1, 256)},
        {"scores": (1, -1)},
    ],
)
def test_malformed_entries_are_rejected(memory, manifest, change):
    node = manifest.to_node()
    entry = node["entries"][0]
    entry.update({key: list(value) if isinstance(value, tuple) else value for key, value in change.items()})
    with pytest.raises(MalformedManifestError):
        Manifest.from_node(node)


def test_duplicate_submission_is_rejected(manifest):
    twice = msgspec.structs.replace(manifest, entries=(manifest.entries[0], manifest.entries[0]))
    with pytest.raises(MalformedManifestError, match="twice"):
        twice.to_node()


def test_an_accepted_item_that_does_not_exist_is_rejected(memory, manifest):
    beyond = entry_of(manifest.entries[1].payload, 4, (0, 3))
    with pytest.raises(MalformedManifestError, match="no item 3"):
        load(memory, campaign_manifest.save(memory, msgspec.structs.replace(manifest, entries=(beyond,))))


def test_a_payload_with_other_columns_is_rejected(memory, manifest):
    other = memory.add(items.pack([raw_item(bytes(5), 1)] * 3))
    with pytest.raises(MalformedSubmissionError):
        load(memory, campaign_manifest.save(memory, msgspec.structs.replace(manifest, entries=(entry_of(other, 1),))))


def test_missing_payload_raises(memory, manifest):
    del memory.blocks[manifest.entries[0].payload]
    with pytest.raises(ContentNotFoundError, match=str(manifest.entries[0].payload)):
        load(memory, campaign_manifest.save(memory, manifest))


def test_non_manifest_node_is_rejected(memory):
    for node in ([], "text", {"format": 1}):
        with pytest.raises(MalformedManifestError):
            load(memory, memory.put_node(node))


def test_file_cid_is_rejected(memory):
    with pytest.raises(MalformedManifestError, match="not a dataset"):
        campaign_manifest.fetch_node(memory, memory.add(b"some text"))
