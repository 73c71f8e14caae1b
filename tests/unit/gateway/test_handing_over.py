"""How a host's page takes uploads from a collection to a campaign. The collection is real, and the chain is not."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.bindings import events
from hydra_node.chain.enums import State
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.collection.entries import Assessed, ItemFindings, Round, Submitted
from hydra_node.collection.folder import Collections
from hydra_node.collection.state import Upload
from hydra_node.gateway.data import relayer as relaying
from hydra_node.gateway.data.uploads import RelayRefusedError
from hydra_node.gateway.people import backlog
from hydra_node.gateway.people import relayer as module
from hydra_node.gateway.people.access import HostedPeople
from hydra_node.gateway.people.copies import PeopleFiles
from hydra_node.gateway.people.relayer import PeopleRelayer
from hydra_node.gateway.people.store import PeopleStore
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from tests.support import collections
from tests.support.events import FakeHistory

POLICY = CampaignPolicy(
    title="t", columns=collections.SPEECH, reference="", license="CC0-1.0", consent="c", max_items=12, price_wei=1
)
CLOSES_AT = 10**6


class Page:
    """The relayer of a collection that wants `wanted` items, and whose campaign pays for `paid` items."""

    def __init__(self, folder: Path, *, wanted: int = 1000, paid: int = 1000, sponsor: str = "owner") -> None:
        self.collection = collections.create(folder)
        terms = {"network": "x", "policy": "", "items_wanted": wanted, "seconds": 1, "is_invited_only": False}
        self.collection.record(lambda _: [Round(campaign=1, sponsor=sponsor, **terms)])
        self.history: Any = FakeHistory()
        job = {"state": State.ACTIVE, "work_end": CLOSES_AT, "window": 9, "reward": paid, "validator_fee": 0}
        self.history.emit(events.JobUpdated, job_id=1, job=MagicMock(ended_at=0, canceled_at=0, **job))
        limits = MagicMock(price=1, max_total_items=10**5, max_submissions=10**5)
        self.history.emit(events.CampaignOpened, job_id=1, terms=limits)
        self.client = MagicMock(
            history=self.history, address="0x" + "77" * 20, derive_secret=Wallet.create().derive_secret
        )
        self.client.deployment.chain_id, self.client.deployment.fingerprint = 1, "f"
        self.client.submissions.address = "0x" + "02" * 20
        self.host = MagicMock(directory=folder)
        book = PeopleStore(PeopleFiles(folder / "people.sqlite"))
        self.ada = book.join("Ada", 1, 9)
        self._people = HostedPeople(book, {}.get, Wallet.create(), Collections(folder), "owner")
        self._offers = MagicMock(room=lambda each, _: wanted - sum(len(at.rows) for at in each.uploads()))
        self.start()

    def start(self) -> None:
        self.people = PeopleRelayer(self.host, self.client, self._people, self._offers)
        self.relayer = self.people.relayer
        self.relayer.open_campaigns = lambda: {1: POLICY} if self.relayer.open_seconds(1) > 0 else {}
        self.relayer._load()

    def give(self, *texts: str) -> Upload:
        return self.people.submit(1, list(map(collections.recording, texts)), self.ada)

    def hand_over(self) -> list[str]:
        """Take that step if it is due, and return the commitments of all stored submissions."""
        self.relayer._due_steps().get("hand over 1", lambda: None)()
        return [each.commitment.hex() for each in self.relayer.submissions.values()]

    def mine(self, upload: Upload) -> None:
        fields = {"job_id": 1, "submission_id": 1 << 32 | upload.number, "contributor": self.ada.account}
        commitment, costs = bytes.fromhex(upload.received.commitment), {"payer": self.client.address, "fee": 0}
        self.history.emit(events.Committed, **fields, **costs, commitment=commitment, item_count=1, invitation="i")

    def check(self, upload: Upload) -> None:
        submission = 1 << 32 | upload.number
        self.mine(upload)
        self.history.emit(events.Revealed, job_id=1, submission_id=submission)
        checked = Assessed(upload=upload.number, items=(ItemFindings(),), is_checked=True)
        self.collection.record(lambda _: [Submitted(upload=upload.number, submission=submission), checked])


@pytest.fixture(autouse=True)
def no_chain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relaying, "chain_name", lambda _rpc: "chain")
    monkeypatch.setattr(relaying, "finality_seconds", lambda _client: 0)
    monkeypatch.setattr(relaying, "expected_pay_at", lambda *_: None)
    monkeypatch.setattr(module, "LULL_SECONDS", 0)
    monkeypatch.setattr(module, "QUIET_SECONDS", -1)


@pytest.fixture
def rush(no_chain: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LULL_SECONDS", 10**6)


def test_thanks_need_only_the_collection(tmp_path: Path) -> None:
    page = Page(tmp_path)
    page.client.reset_mock()
    with ThreadPoolExecutor() as pool, page.relayer._admission:  # which is held while the block store works
        upload = pool.submit(page.give, "a").result(60)
    assert collections.reopened(page.collection).uploads() == [upload]
    assert not (page.client.method_calls or page.host.ipfs.method_calls or page.host.store.method_calls)
    assert page.people.status_of(upload.received.commitment, page.ada)["stage"] == "queued"
    assert page.hand_over() == page.hand_over() == [upload.received.commitment]


def test_an_upload_that_was_not_handed_over_survives_a_restart(tmp_path: Path) -> None:
    page = Page(tmp_path)
    upload = page.give("a")
    page.start()
    assert page.hand_over() == [upload.received.commitment], "the phone knows it by this commitment"
    page.start()
    assert len(page.hand_over()) == 1
    assert page.people.status_of(upload.received.commitment, page.ada)["stage"] == "queued"


def test_a_full_disk_only_delays_handing_over(tmp_path: Path) -> None:
    page = Page(tmp_path)
    upload = page.give("a")
    page.host.ipfs.add.side_effect = [OSError("no space"), None]
    with pytest.raises(OSError, match="no space"):
        page.hand_over()
    assert page.hand_over() == [upload.received.commitment]


@pytest.mark.usefixtures("rush")
def test_uploads_wait_for_a_lull_but_not_for_ever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = Page(tmp_path)
    page.give("a")
    monkeypatch.setattr(module, "MAX_WAIT_SECONDS", 10**6)
    assert not page.hand_over()
    monkeypatch.setattr(module, "MAX_WAIT_SECONDS", 0)
    assert page.hand_over()


@pytest.mark.usefixtures("rush")
def test_the_last_upload_before_the_close_reaches_the_campaign(tmp_path: Path) -> None:
    page = Page(tmp_path)
    page.give("a")
    page.history.now = CLOSES_AT - relaying.CLOSING_SECONDS
    assert page.hand_over()
    assert not page.people.open_campaigns()


def test_waiting_uploads_take_the_room_of_a_members_campaign(tmp_path: Path) -> None:
    page = Page(tmp_path, paid=3, sponsor="member")
    page.give("a", "b")
    for _ in range(2):
        with pytest.raises(RelayRefusedError, match="room for 1 more"):
            page.give("c", "d")
        page.hand_over()


def test_a_campaign_gets_only_what_it_can_pay_for(tmp_path: Path) -> None:
    page = Page(tmp_path, paid=3)
    first, _, third = page.give("a", "b"), page.give("c", "d"), page.give("e")
    assert page.hand_over() == page.hand_over() == [first.received.commitment, third.received.commitment]


def test_uploads_are_stored_side_by_side_within_the_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page, both = Page(tmp_path, wanted=2), threading.Barrier(2, timeout=60)
    receive = page.collection.receive
    monkeypatch.setattr(page.collection, "receive", lambda *arguments: (both.wait(), receive(*arguments))[1])
    with ThreadPoolExecutor(3) as pool:
        errors = [each.exception() for each in [pool.submit(page.give, text) for text in "abc"]]
    assert [type(each) for each in errors if each] == [RelayRefusedError]
    assert len(page.collection.uploads()) == 2


def test_a_withdrawn_upload_is_not_committed_and_one_under_way_is_revoked(tmp_path: Path) -> None:
    page = Page(tmp_path)
    upload = page.give("a")
    page.hand_over()
    page.collection.withdraw([upload.number])
    assert list(page.relayer._due_steps()) == ["erase"]

    page.mine(upload)
    page.give("a")
    assert list(page.relayer._due_steps()) == [f"revoke {1 << 32 | 1}"]
    page.history.emit(events.Revoked, job_id=1, submission_id=1 << 32 | 1, deferred=False)
    assert len(page.hand_over()) == 2


def test_settled_uploads_cost_a_tick_and_an_upload_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = Page(tmp_path)
    uploads = [page.give(str(each)) for each in range(3 * relaying.REVISITED_PER_TICK)]
    while len(page.hand_over()) < len(uploads):
        pass
    for each in uploads:
        page.check(each)
    page.relayer._due_steps()["release"]()
    assert len(page.host.store.discard.call_args.args) == len(uploads)
    assert not page.relayer._due_steps()

    page._offers.room = lambda *_: 1
    monkeypatch.setattr(page.collection, "uploads", None)
    monkeypatch.setattr(backlog, "_need_of", examined := MagicMock(wraps=backlog._need_of))
    monkeypatch.setattr(relaying, "progress", progress := MagicMock(wraps=relaying.progress))
    page.give("one more")
    assert list(page.relayer._due_steps()) == ["hand over 1"]
    assert examined.call_count == 1 and progress.call_count == relaying.REVISITED_PER_TICK
