"""A host erases what was withdrawn wherever it has copied it, and nothing that it still needs."""

from unittest.mock import MagicMock

import pytest

from hydra_node.collection import record
from hydra_node.collection.entries import Submitted, Terms
from hydra_node.datasets import items
from hydra_node.datasets.lineage import Lineage, RowOrigin
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.upkeep import erase_withdrawn, release_scored, tidy_collections
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.identity import Identity
from tests.support.collections import SPEECH, create, give, holds, recording, reopened


@pytest.fixture
def folder(tmp_path):
    folder = HostFolder(tmp_path / "host")
    Identity.load_or_create(folder.key_file)
    return folder


def second_collection(folder):
    names = dict.fromkeys(("network", "sponsor", "title", "license", "consent"), "x")
    return folder.collections.create(Terms(campaign=2, columns=SPEECH, **names))


def test_a_withdrawal_reaches_the_examples_of_a_later_campaign(folder):
    first, second = create(folder.path), second_collection(folder)
    uploads, found = zip(give(first, "secret"), give(first, "stays"), strict=True)
    origins = [RowOrigin("x", each.own_id(1)) for each in uploads]
    second.add_examples(found, Lineage.of((), origins), "cid")
    first.withdraw([1])
    tidy_collections(folder)
    examples = reopened(second).state.examples
    assert [second.read(row) for row in examples.rows] == [found[1]] and examples.lineage.origins == {origins[1]}
    assert not holds(folder.collections.path, "secret") and len(list(second.path.rglob("*.flac"))) == 1


@pytest.mark.parametrize("reason", ["none", "being scored", "the sponsor's examples"])
def test_withdrawn_blocks_stay_only_while_a_vote_may_need_them(folder, tmp_path, reason):
    collection = create(folder.path)
    item = recording("given")
    data, store = items.pack([item]), BlockStore(tmp_path / "nodes/a/b/store")
    cid = Cid.of(Multicodec.RAW, data)
    store.put(cid, data)
    store.pin(cid)
    if reason == "the sponsor's examples":
        collection.add_examples([item], Lineage(), str(cid))
    collection.withdraw([collection.receive([item], "eve", str(cid), b"1").number])
    erase_withdrawn(folder, lambda _campaign: reason == "being scored")
    assert store.has(cid) == (reason != "none")


@pytest.mark.parametrize("is_malformed", [False, True])
def test_a_scored_payload_is_released_only_if_the_collection_can_pack_it_again(folder, is_malformed):
    collection = create(folder.path)
    found = [recording("given"), b"no item" if is_malformed else recording("also given")]
    data, store = items.pack(found), BlockStore(folder.path / "validator/nodes/a/b/store")
    cid = Cid.of(Multicodec.RAW, data)
    store.put(cid, data)
    store.pin(cid)
    upload = collection.receive(found, "eve", str(cid), b"1")
    collection.record(lambda _: [Submitted(upload=upload.number, submission=1 << 32 | 1)])
    release_scored(folder, MagicMock(latest=MagicMock(return_value=None)), set())
    assert store.has(cid) == is_malformed


def test_an_empty_record_or_a_stray_folder_stops_nothing(folder):
    give(first := create(folder.path), "secret")
    first.withdraw([1])
    (folder.collections.set_aside / "1/1 copy").mkdir()
    (folder.collections.path / "2").mkdir()
    (folder.collections.path / "2" / record.NAMES[0]).touch()
    tidy_collections(folder)
    erase_withdrawn(folder, lambda _campaign: False)
    assert folder.collections.all() == [first]
    assert [first, second_collection(folder)] == folder.collections.all()
