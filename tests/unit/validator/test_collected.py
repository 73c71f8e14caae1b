"""`verify` packs from a collection what a vote has scored, and nothing that is withdrawn."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node.chain.bindings.events import Revoked, RoundSettled
from hydra_node.collection.files import DamagedFileError
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_validator import validator
from hydra_validator.campaign.collected import pack_collected
from hydra_validator.campaign.judge import CampaignJudge
from hydra_validator.campaign.payloads import Reveal
from hydra_validator.committee.judge import Opinion
from tests.support.collections import create, give
from tests.support.events import FakeHistory


@pytest.fixture
def collection(tmp_path):
    return create(tmp_path / "host")


@pytest.fixture
def store(tmp_path):
    return BlockStore(tmp_path / "store")


def revealed(collection, text):
    upload, _item = give(collection, text)
    return Reveal(upload.number, "ada", b"", 1, upload.received.payload)


async def test_a_submission_that_the_vote_left_out_is_not_packed_and_may_be_withdrawn(collection, store, monkeypatch):
    scored, missed, withdrawn = (revealed(collection, text) for text in ("scored", "missed", "withdrawn"))
    collection.withdraw([withdrawn.id])
    history = FakeHistory()
    history.is_hosted = True
    history.emit(RoundSettled, job_id=1, round=1, vote_id=1, result=None, review=None)
    history.emit(Revoked, job_id=1, submission_id=withdrawn.id, contributor="ada", deferred=True)
    judge = MagicMock(CampaignJudge, run=asyncio.Event().wait, check=AsyncMock(return_value=Opinion.HOLDS))
    judge.inputs_of.return_value = frozenset([scored])
    monkeypatch.setattr(validator, "judge_for", lambda *_: judge)
    monkeypatch.setattr(validator, "proposal_of", MagicMock())
    monkeypatch.setattr(validator.lifecycle, "job_state", lambda *_: SimpleNamespace(window=60))
    services = MagicMock()
    services.watch.configure_mock(run=asyncio.Event().wait, until_time=AsyncMock(), now=0)
    services.watch.client.history, services.host.ipfs = history, StoreClient(store)

    assert (await validator.verify(services, 1, collection)).opinion is Opinion.HOLDS
    assert [store.has(Cid.parse(each.cid)) for each in (scored, missed, withdrawn)] == [True, False, False]


def test_a_withdrawal_during_the_packing_is_no_damage(collection, store, monkeypatch):
    submission, read = revealed(collection, "withdrawn"), collection.read

    def withdraw_and_read(row):
        collection.withdraw([submission.id])
        return read(row)

    monkeypatch.setattr(collection, "read", withdraw_and_read)
    pack_collected([submission], collection, StoreClient(store))
    assert not store.has(Cid.parse(submission.cid))


def test_a_damaged_file_is_named(collection, store):
    submission = revealed(collection, "damaged")
    [file] = collection.path.rglob("*.flac")
    file.write_bytes(b"")
    with pytest.raises(DamagedFileError, match=file.name):
        pack_collected([submission], collection, StoreClient(store))
