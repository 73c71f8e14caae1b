"""Listeners on a host's page: who hears what, what votes decide, and how they travel to the sponsor."""

import csv
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from aiohttp import web

from hydra_node.campaigns import exchange, intake
from hydra_node.chain.bindings.events import JobOpened, Revoked
from hydra_node.collection.folder import Collections
from hydra_node.collection.review import votes
from hydra_node.collection.review.delivery import Delivery
from hydra_node.collection.review.ledger import ItemVerdict, ReviewLedger
from hydra_node.collection.review.submissions import Review
from hydra_node.datasets import items
from hydra_node.errors import HydraError
from hydra_node.gateway.people import listening
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.p2p.admission import MemberEntry
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.transport.frames import Message
from tests.support.collections import create
from tests.support.events import FakeHistory
from tests.support.reviews import account, deliver, select, write_recordings

FIRST, SECOND = 2**32 + 1, 2**32 + 2
MEMBERS = {
    "page": MemberEntry("0xPage", is_host=True),
    "sponsor": MemberEntry("0xMe"),
    "other sponsor": MemberEntry("0xOther"),
}


@dataclass
class Campaign:
    """An open campaign, with the page's ledger and the sponsor's. Person 1 has recorded one clip, and person 2 four."""

    history: Any
    delivery: Delivery
    page: ReviewLedger
    sponsor: ReviewLedger

    def assign(self, person: int) -> votes.AssignedClip | None:
        return votes.assign_clip(self.page, listener(person))

    def vote(self, person: int, verdict: str) -> None:
        clip = self.assign(person)
        assert clip is not None
        votes.cast_vote(self.page, listener(person), clip.ticket, ItemVerdict(verdict))

    def state(self, ledger: ReviewLedger) -> tuple[str, str]:
        """Return the state of the doubted clip and the reason."""
        [item] = Review(self.delivery, ledger).items(1)
        return item.state, item.reason

    async def connect(self) -> Callable[..., Any]:
        """Start the page's side of the exchange. Return a function that makes a member's node, which finds `peer`."""
        admission = Mock(entry_of=MEMBERS.get)
        page = Mock(node=Mock(admission=admission, subnet=lambda _: "subnet"), exchange=AsyncMock())
        await exchange.serve_votes(page, self.history, self.page)
        respond = page.node.handle.call_args.args[1]

        def node_of(member: str, peer: str = "page") -> Any:
            async def request(_peer: str, _protocol: str, body: bytes, payload: bytes) -> Message:
                try:
                    return await respond(member, Message(body, payload))
                except HydraError as error:
                    raise PeerError(str(error)) from error

            node = Mock(admission=admission, request=AsyncMock(side_effect=request))
            return Mock(node=node, exchange=Mock(providers=AsyncMock(return_value=[peer])))

        return node_of


def listener(person: int) -> votes.ClipListener:
    return votes.ClipListener(1, account(person))


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_recordings(tmp_path_factory.mktemp("listening") / "clips")


@pytest.fixture
def campaign(tmp_path: Path, clips: Path) -> Campaign:
    history = FakeHistory()
    history.emit(JobOpened, job_id=1, sponsor="0xMe")
    history.emit(JobOpened, job_id=2, sponsor="0xOther")
    page, sponsor = ReviewLedger(tmp_path / "page"), ReviewLedger(tmp_path / "sponsor")
    delivery = deliver(page, clips, ".", "...x", history=history, is_open=True)
    deliver(sponsor, clips, ".", "...x", is_open=True)
    page.write("UPDATE items SET doubt = CASE submission WHEN ? THEN 0.9 ELSE 0 END", [(FIRST,)])
    return Campaign(history, delivery, page, sponsor)


def heard_by(campaign: Campaign, who: votes.ClipListener) -> list[tuple[int, int]]:
    """Skip through all clips, and return the number of the submission and the index of each."""
    payloads = dict(map(tuple, campaign.page.read("SELECT payload, submission FROM submissions")))
    heard = []
    while clip := votes.assign_clip(campaign.page, who):
        heard.append((payloads[clip.payload] % 2**32, clip.item))
        votes.cast_vote(campaign.page, who, clip.ticket, ItemVerdict.SKIP)
    return heard


def test_doubted_clips_come_first_and_nobody_hears_their_own_or_one_twice(campaign: Campaign) -> None:
    first, *rest = heard_by(campaign, listener(3))
    assert first == (1, 0) and sorted(rest) == [(2, 0), (2, 1), (2, 2)]
    assert heard_by(campaign, listener(1)) == rest
    assert heard_by(campaign, listener(2)) == [(1, 0)]


def test_a_random_share_is_heard_even_while_doubts_remain(tmp_path: Path, clips: Path, campaign: Campaign) -> None:
    campaign.page = ReviewLedger(tmp_path / "larger")
    deliver(campaign.page, clips, "." * 8, ".", is_open=True)
    campaign.page.write("UPDATE items SET doubt = (submission = ?1), lot = (submission = ?1)", [(FIRST,)])
    assert heard_by(campaign, listener(3)).index((2, 0)) == votes.RANDOM_EVERY - 1


def test_a_withdrawn_clip_is_played_to_nobody(campaign: Campaign) -> None:
    campaign.history.emit(Revoked, job_id=1, submission_id=SECOND)
    intake.add_submissions(campaign.page, campaign.history, 1)
    assert heard_by(campaign, listener(3)) == [(1, 0)]


@pytest.mark.parametrize(
    ("verdicts", "state", "result"),
    [
        ("cut_off", ("kept", ""), "unchecked"),
        ("cut_off skip keep", ("kept", ""), "unchecked"),
        ("other keep wrong_words", ("dropped", "wrong words"), "unchecked"),
        ("keep cut_off keep", ("kept", ""), "confirmed"),
    ],
)
def test_two_agreeing_votes_decide(campaign: Campaign, verdicts: str, state: tuple[str, str], result: str) -> None:
    for person, verdict in enumerate(verdicts.split(), 3):
        campaign.vote(person, verdict)
    assert campaign.state(campaign.page) == state
    assert Review(campaign.delivery, campaign.page).items(1)[0].check.result == result
    assert ((1, 0) in heard_by(campaign, listener(9))) == (state[0] == "kept" and result == "unchecked")


def test_a_ticket_serves_its_listener_once(campaign: Campaign) -> None:
    clip = campaign.assign(3)
    assert clip is not None
    for person, ticket in [(4, clip.ticket), (3, "")]:
        with pytest.raises(HydraError, match="not waiting for your answer"):
            votes.cast_vote(campaign.page, listener(person), ticket, ItemVerdict.OTHER)
    votes.cast_vote(campaign.page, listener(3), clip.ticket, ItemVerdict.OTHER)
    with pytest.raises(HydraError, match="not waiting for your answer"):
        votes.cast_vote(campaign.page, listener(3), clip.ticket, ItemVerdict.OTHER)
    assert campaign.state(campaign.page) == ("kept", "")


def test_asking_again_gives_no_other_clip_and_prolongs_no_reservation(campaign: Campaign) -> None:
    clip = campaign.assign(3)
    campaign.page.write("UPDATE votes SET assigned_at = 0", [()])
    assert campaign.assign(3) == clip and not campaign.page.read("SELECT 1 FROM votes WHERE assigned_at")
    campaign.vote(4, "keep")
    campaign.vote(5, "keep")
    assert campaign.assign(3) == clip
    campaign.history.emit(Revoked, job_id=1, submission_id=FIRST)
    intake.add_submissions(campaign.page, campaign.history, 1)
    assert len(heard_by(campaign, listener(3))) == 3


@pytest.mark.parametrize(("limit", "verdict"), [("MAX_DAILY_SKIPS", "skip"), ("MAX_DAILY_CLIPS", "other")])
def test_a_script_cannot_go_through_all_clips(
    campaign: Campaign, monkeypatch: pytest.MonkeyPatch, limit: str, verdict: str
) -> None:
    monkeypatch.setattr(votes, limit, 2, raising=False)
    campaign.vote(3, verdict)
    campaign.vote(3, verdict)
    with pytest.raises(HydraError, match="tomorrow"):
        campaign.assign(3)
    assert campaign.assign(4)
    campaign.page.write("UPDATE votes SET assigned_at = assigned_at - 86400", [()])
    assert campaign.assign(3)


def test_silent_listeners_hold_a_clip_briefly_and_cannot_overturn_it(
    campaign: Campaign, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = {person: campaign.assign(person) for person in (3, 4)}
    assert (1, 0) not in heard_by(campaign, listener(5))
    monkeypatch.setattr(votes, "RESERVED_SECONDS", -1)
    campaign.vote(6, "keep")
    campaign.vote(7, "keep")
    for person, clip in held.items():
        assert clip is not None
        votes.cast_vote(campaign.page, listener(person), clip.ticket, ItemVerdict.OTHER)
    assert campaign.state(campaign.page) == ("kept", "")


async def test_votes_reach_the_sponsor_who_can_overrule_them(campaign: Campaign, tmp_path: Path) -> None:
    node = (await campaign.connect())("sponsor")
    review = Review(campaign.delivery, campaign.sponsor)

    async def states() -> tuple[str, str]:
        assert await exchange.exchange_votes(node, campaign.sponsor, 1)
        assert campaign.state(campaign.page)[0] == campaign.state(campaign.sponsor)[0]
        return campaign.state(campaign.page)

    campaign.vote(2, "wrong_words")
    campaign.vote(3, "wrong_words")
    assert await states() == ("dropped", "wrong words")
    assert select(campaign.delivery, campaign.sponsor)[1] == {"dropped by listeners": 1}
    people = [(each.submitted, each.kept, each.kept_seconds, each.votes) for each in review.people()]
    assert people == [(1, 0, 0, 0), (4, 3, 3, 1), (0, 0, 0, 1)]
    review.write_sheet(tmp_path / "people.csv")
    sheet = list(csv.DictReader((tmp_path / "people.csv").read_text().splitlines()))
    assert [(row["kept"], row["votes"], row["contributor_id"][:7]) for row in sheet] == [
        ("0", "0", "person-"),
        ("3", "1", "person-"),
        ("0", "1", ""),
    ]

    review.correct(1, 0, "What was said.")
    assert await states() == ("kept", "")
    assert select(campaign.delivery, campaign.sponsor)[0].entries[0].checks[0].votes_against == 2
    review.correct(1, 0, "Sentence number 0.")
    assert await states() == ("dropped", "wrong words")
    review.drop(1, reason="cut_off")
    assert await states() == ("dropped", "cut off")
    review.restore(1)
    votes.discard_votes(campaign.page, account(3))
    assert await states() == ("kept", "")


async def test_a_members_drops_reach_the_hosts_collection(campaign: Campaign, tmp_path: Path) -> None:
    collection = create(tmp_path / "host")
    collection.receive([b""], account(1), "cid", bytes([1]))
    campaign.page = ReviewLedger(campaign.page.path, Collections(tmp_path / "host"))
    Review(campaign.delivery, campaign.sponsor).drop(1, reason="cut_off")
    assert await exchange.exchange_votes((await campaign.connect())("sponsor"), campaign.sponsor, 1)
    assert [each.verdict for each in collection.uploads()[0].decided.items] == ["cut_off"]


async def test_votes_wait_for_a_sponsor_that_lags_behind(campaign: Campaign, tmp_path: Path) -> None:
    node = (await campaign.connect())("sponsor")
    campaign.vote(2, "keep")
    lagging = ReviewLedger(tmp_path / "lagging")
    lagging.add_delivery(campaign.delivery)
    await exchange.exchange_votes(node, lagging, 1)
    intake.add_submissions(lagging, campaign.history, 1)
    await exchange.exchange_votes(node, lagging, 1)
    assert len(lagging.read("SELECT 1 FROM items WHERE votes_for")) == 1


async def test_another_member_can_be_neither_the_sponsor_nor_the_page(campaign: Campaign) -> None:
    node_of = await campaign.connect()
    Review(campaign.delivery, campaign.sponsor).drop(2)
    campaign.vote(3, "other")
    campaign.vote(4, "other")

    impostor = node_of("other sponsor")
    assert not await exchange.exchange_votes(impostor, campaign.sponsor, 1)
    foreign = msgspec.msgpack.encode([("other", SECOND, 0)])
    await impostor.node.request("page", exchange.PROTOCOL, msgspec.msgpack.encode((2, 0)), foreign)

    deceived = node_of("sponsor", peer="other sponsor")
    assert not await exchange.exchange_votes(deceived, campaign.sponsor, 1)
    assert not any(call.args[3] for call in deceived.node.request.await_args_list)
    assert campaign.state(campaign.sponsor) == ("kept", "")
    assert Review(campaign.delivery, campaign.page).submission(2).dropped == 0


@dataclass
class Page:
    campaign: Campaign
    api: listening.ListeningApi
    book: PeopleStore

    def join(self, name: str, state: PersonState = PersonState.CONFIRMED) -> Person:
        self.book.set_state([self.book.join(name, 1, 10)], state)
        return self.book.named(name)

    def ask(self, person: Person, action: str, **more: Any) -> dict[str, Any]:
        return self.api._answer(person, msgspec.convert({"action": action, "campaign": 1} | more, listening._Request))


@pytest.fixture
def page(campaign: Campaign, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Page]:
    monkeypatch.setattr(listening, "job_state", lambda *_: SimpleNamespace(ended_at=0))
    monkeypatch.setattr(listening, "time", SimpleNamespace(time=lambda: math.inf))  # every clip has had time to play
    host = Mock(ipfs=Mock(cat=lambda cid, *_, **__: items.pack(campaign.delivery.read(str(cid)))))
    with PeopleStore.opened(tmp_path / "people.sqlite") as book:
        yield Page(campaign, listening.ListeningApi(host, Mock(history=campaign.history), campaign.page, book), book)


def test_only_the_confirmed_hear_a_clip_and_learn_no_name(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    confirmed, newcomer = page.join("Ada"), page.join("Ada again", PersonState.UNCONFIRMED)
    clip = page.ask(confirmed, "listen")
    assert clip.keys() == {"ticket", "cells"} and "Sentence number 0." in str(clip) and "coast" not in str(clip)
    assert page.ask(confirmed, "status") == {"may_listen": True}
    assert page.ask(newcomer, "status") == {"may_listen": False}
    with pytest.raises(HydraError, match="confirmed"):
        page.ask(newcomer, "listen")
    with pytest.raises(HydraError, match="confirmed"):
        page.ask(confirmed, "listen", campaign=2)
    with pytest.raises(HydraError, match="not waiting for your answer"):
        page.ask(page.join("Bo"), "vote", ticket=clip["ticket"], verdict="other")
    monkeypatch.setattr(listening, "job_state", lambda *_: SimpleNamespace(ended_at=1))
    with pytest.raises(HydraError, match="until the campaign ends"):
        page.ask(confirmed, "listen")


def test_a_vote_counts_only_once_the_clip_has_had_time_to_play(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    ada, bo = page.join("Ada"), page.join("Bo")
    tickets = [page.ask(each, "listen")["ticket"] for each in (ada, bo)]
    page.campaign.page.write("UPDATE votes SET assigned_at = 100", [()])
    monkeypatch.setattr(listening, "time", SimpleNamespace(time=lambda: 100.8))  # the clip lasts a second
    for verdict in ("keep", "other"):
        with pytest.raises(HydraError, match="First play"):
            page.ask(ada, "vote", ticket=tickets[0], verdict=verdict)
    page.ask(bo, "vote", ticket=tickets[1], verdict="skip")
    monkeypatch.setattr(listening, "time", SimpleNamespace(time=lambda: 101))
    page.ask(ada, "vote", ticket=tickets[0], verdict="keep")
    assert sorted(row["verdict"] for row in page.campaign.page.read("SELECT verdict FROM votes")) == ["keep", "skip"]


def test_a_new_link_is_no_second_vote_and_a_removal_discards_the_first(page: Page) -> None:
    eve = page.join("Eve")
    for _ in range(2):
        assert page.ask(eve, "vote", ticket=page.ask(eve, "listen")["ticket"], verdict="other") == {}
        eve = page.book.replace_link(eve)
    assert page.campaign.state(page.campaign.page) == ("kept", "")

    page.campaign.vote(3, "other")
    page.api._discard_removed()
    assert page.campaign.state(page.campaign.page) == ("dropped", "other")
    page.book.set_state([eve], PersonState.REMOVED)
    page.api._discard_removed()
    assert page.campaign.state(page.campaign.page) == ("kept", "")


def test_a_request_that_has_waited_gets_no_clip_after_a_new_link_or_a_removal(page: Page) -> None:
    thief, eve = page.join("Ada"), page.join("Eve")
    page.book.replace_link(thief)
    page.book.set_state([eve], PersonState.REMOVED)
    with pytest.raises(web.HTTPUnauthorized):
        page.ask(thief, "listen")
    with pytest.raises(HydraError, match="confirmed"):
        page.ask(eve, "listen")


def test_nobody_hears_a_clip_once_the_chain_has_its_withdrawal(page: Page) -> None:
    listener = page.join("Bo")
    assert "Sentence number 0." in str(page.ask(listener, "listen"))
    page.campaign.history.emit(Revoked, job_id=1, submission_id=FIRST)
    assert "Sentence number 0." not in str(page.ask(listener, "listen"))
