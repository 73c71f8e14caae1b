"""A dataset, and a job on it, lose only the items that are withdrawn now, whichever upload the others have moved to."""

import msgspec
import pytest

from hydra_node.collection.folder import Collections
from hydra_node.datasets import campaign_manifest, items, sharded
from hydra_node.datasets.campaign_manifest import CheckResult, Correction, Manifest, RowCheck
from hydra_node.datasets.lineage import Lineage, RowOrigin
from hydra_node.ipfs.blockstore.erasure import erase
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.storage import withdrawals
from hydra_node.storage.withdrawals import apply_withdrawals, first_withdrawal, withdrawn_from
from tests.support.collections import SPEECH, create, give_all
from tests.support.ipfs.datasets import entry_of
from tests.unit.storage.test_withdrawals import chain

TEXTS = [f"sentence {number}" for number in range(6)]


class Given:
    """One upload of `TEXTS`, and a campaign's dataset that lacks its first item and corrects its last."""

    def __init__(self, folder):
        self.collection, self.collections = create(folder / "host"), Collections(folder / "host")
        self.store = BlockStore(folder / "store")
        self.ipfs = StoreClient(self.store)
        self.upload, found = give_all(self.collection, TEXTS)
        self.origin = RowOrigin("x", self.upload.own_id(1))
        check = RowCheck(5, CheckResult.CORRECTED, corrections=(Correction("text", TEXTS[5], "corrected"),))
        entry = entry_of(self.ipfs.add(items.pack(found), pin=False), self.origin.submission, (1, 2, 3, 4, 5))
        entries = (msgspec.structs.replace(entry, checks=(check,)),)
        manifest = Manifest(columns=SPEECH, license="MIT", network="x", rule="", entries=entries)
        self.campaign = sharded.open_dataset(self.ipfs, campaign_manifest.save(self.ipfs, manifest))

    def copy(self):
        data = self.campaign
        return sharded.open_dataset(
            self.ipfs, sharded.write(self.ipfs, SPEECH, data, license_name="MIT", lineage=data.lineage)
        )

    def current(self, data, client=None):
        """Return a dataset as a new job reads it, after the host has erased the withdrawn uploads' files."""
        erase(self.store, [Cid.parse(each.received.payload) for each in self.collection.uploads() if each.withdrawn])
        cid = apply_withdrawals(self.ipfs, data.cid, client, print, self.collections).cid
        return sharded.open_dataset(self.ipfs, Cid.parse(cid))

    def stops(self, data):
        return first_withdrawal(self.collections, data.lineage.for_samples()) is not None


@pytest.fixture
def given(tmp_path):
    return Given(tmp_path)


@pytest.fixture(params=["campaign", "copy"])
def data(request, given):
    return given.campaign if request.param == "campaign" else given.copy()


def texts(data):
    return [row["text"] for row in data]


def test_each_withdrawn_clip_takes_one_row_and_stops_only_the_jobs_that_hold_it(given, data):
    rest = given.collection.withdraw_items(given.upload.number, [3])
    second = given.current(data)
    assert texts(second) == [TEXTS[1], TEXTS[2], TEXTS[4], "corrected"]
    assert given.stops(data) and not given.stops(second)

    given.collection.withdraw_items(rest.number, [3])
    assert given.stops(second)
    assert texts(given.current(second)) == texts(given.current(data)) == [TEXTS[1], TEXTS[2], "corrected"]


def test_a_clip_that_the_dataset_lacks_stops_no_job(given, data):
    given.collection.withdraw_items(given.upload.number, [0])
    assert not given.stops(data) and len(texts(given.current(data))) == 5


@pytest.mark.parametrize("indices", [[3], range(6)], ids=["one clip", "all"])
def test_an_undone_withdrawal_counts_only_once_it_is_repeated(given, data, indices):
    given.collection.withdraw_items(given.upload.number, list(indices))
    back = given.collection.undo_withdrawal(given.upload.number)
    assert not given.stops(data)
    assert sorted(texts(given.current(data))) == ["corrected", *TEXTS[1:5]]

    given.collection.withdraw([back.number])
    assert given.stops(data)


def test_the_chain_revokes_a_whole_submission_only_until_the_collection_knows_more(given, monkeypatch):
    monkeypatch.setattr(withdrawals, "network_name", lambda _: "x")
    client, lineage = chain(given.origin.submission), given.campaign.lineage
    assert lineage.count(withdrawals.find_withdrawn(client, lineage, print, given.collections)) == 5
    given.collection.withdraw_items(given.upload.number, [3])
    assert len(given.current(given.campaign, client)) == 4


def test_an_earlier_release_names_its_items_only_by_holding_all_of_an_upload(given):
    def stored(*counts):
        origin = {"network": "x", "submission": given.origin.submission, "flagged": 0}
        node = {"terms": (), "spans": tuple({"rows": rows, "origin": origin} for rows in counts)}
        lineage = msgspec.convert(node, Lineage)
        assert msgspec.to_builtins(lineage) == node  # or a campaign's policy would lose its digest
        return lineage

    def lost(lineage):
        return lineage.count(withdrawn_from(given.collections, lineage))

    given.collection.withdraw_items(given.upload.number, [3])
    assert (lost(stored(6)), lost(stored(5)), lost(stored(6, 2))) == (1, 5, 8)
    rest = stored(6).without(withdrawn_from(given.collections, stored(6)))
    assert rest.spans[0].items == (0, 1, 2, 4, 5) and not lost(rest)
    assert first_withdrawal(given.collections, stored(0))

    given.collection.undo_withdrawal(given.upload.number)
    assert not lost(stored(5)) and first_withdrawal(given.collections, stored(0)) is None


def test_a_lineage_must_name_an_item_for_each_row():
    span = {"rows": 2, "origin": {"network": "x", "submission": 1}, "items": [0]}
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"spans": [span]}, Lineage)
