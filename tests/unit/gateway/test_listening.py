"""Listeners on a host's page: who hears what, what votes decide, and how they travel to the sponsor."""

import contextlib
import csv
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from aiohttp import web
from msgspec.structs import replace

from hydra_node.campaigns import exchange, intake, rounds
from hydra_node.chain.bindings.events import JobOpened, Revoked
from hydra_node.collection import parts
from hydra_node.collection.entries import Decided, Decision
from hydra_node.collection.folder import Collections
from hydra_node.collection.review import votes
from hydra_node.collection.status import ItemVerdict
from hydra_node.datasets.campaign_manifest import Correction
from hydra_node.errors import HydraError
from hydra_node.gateway.people import keeper, listening, tickets
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.p2p.admission import MemberEntry
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.transport.frames import Message
from tests.support.events import FakeHistory
from tests.support.reviews import Delivered, account, deliver, measure, select, write_recordings

FIRST, SECOND = 2**32 + 1, 2**32 + 2
MEMBERS = {
    "page": MemberEntry("0xPage", is_host=True),
    "sponsor": MemberEntry("0xMe"),
    "other sponsor": MemberEntry("0xOther"),
}


@dataclass
class Campaign:
    """An open campaign, with the page's collection and the sponsor's. Person 1 has recorded one clip, and 2 four."""

    history: Any
    page: Delivered
    sponsor: Delivered
    queue: votes.ListeningQueue

    @property
    def collections(self) -> Collections:
        return Collections(self.page.collection.path.parents[1])

    def assign(self, person: int) -> votes.HeldClip | None:
        return self.queue.assign(self.page.index, account(person))

    def cast(self, person: int, held: votes.HeldClip, verdict: str) -> None:
        votes.cast_vote(self.page.index, account(person), held.clip, ItemVerdict(verdict))

    def vote(self, person: int, verdict: str) -> None:
        self.cast(person, self.assign(person), verdict)

    def state(self, side: Delivered) -> tuple[str, str]:
        """Return the state of the doubted clip and the reason."""
        [item] = side.review.items(1)
        return item.state, item.reason

    async def connect(self) -> Callable[..., Any]:
        """Start the page's side of the exchange. Return a function that makes a member's node, which finds `peer`."""
        admission = Mock(entry_of=MEMBERS.get)
        page = Mock(node=Mock(admission=admission, subnet=lambda _: "subnet"), exchange=AsyncMock())
        await exchange.serve_reviews(page, self.history, self.collections)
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


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_recordings(tmp_path_factory.mktemp("listening") / "clips")


@pytest.fixture
def campaign(tmp_path: Path, clips: Path) -> Campaign:
    history = FakeHistory()
    history.emit(JobOpened, job_id=1, sponsor="0xMe")
    history.emit(JobOpened, job_id=2, sponsor="0xOther")
    page = deliver(tmp_path / "page", clips, ".", "...x", history=history, is_open=True, is_bought=False)
    measure(page, 1, 0, clipped=0.06)
    sponsor = deliver(tmp_path / "sponsor", clips, ".", "...x", is_open=True)
    return Campaign(history, page, sponsor, votes.ListeningQueue())


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=1e9, time=lambda: clock.now)
    for module in (votes, tickets):
        monkeypatch.setattr(module, "time", clock)
    return clock


def heard_by(campaign: Campaign, person: int) -> list[tuple[int, int]]:
    """Skip through all clips, and return the number of the submission and the index of each."""
    heard = []
    while held := campaign.assign(person):
        heard += [(upload.number, place) for upload, place in campaign.page.collection.state.items_with(held.clip)]
        campaign.cast(person, held, "skip")
    return heard


def test_doubted_clips_come_first_and_nobody_hears_their_own_or_one_twice(campaign: Campaign) -> None:
    first, *rest = heard_by(campaign, 3)
    assert first == (1, 0) and sorted(rest) == [(2, 0), (2, 1), (2, 2)]
    assert heard_by(campaign, 1) == rest
    assert heard_by(campaign, 2) == [(1, 0)]


def test_a_random_share_is_heard_even_while_doubts_remain(tmp_path: Path, clips: Path, campaign: Campaign) -> None:
    campaign.page = deliver(tmp_path / "larger", clips, "." * 12, is_open=True)
    by_lot = [place for _, place in heard_by(campaign, 4)]
    for place in by_lot[1:]:
        measure(campaign.page, 1, place, clipped=0.06)
    assert heard_by(campaign, 3).index((1, by_lot[0])) == votes.RANDOM_EVERY - 1


def test_a_withdrawn_clip_is_played_to_nobody(campaign: Campaign) -> None:
    campaign.history.emit(Revoked, job_id=1, submission_id=SECOND)
    intake.take_submissions(campaign.page.collection, campaign.history)
    assert heard_by(campaign, 3) == [(1, 0)]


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
    assert campaign.page.review.items(1)[0].check.result == result
    assert ((1, 0) in heard_by(campaign, 9)) == (state[0] == "kept" and result == "unchecked")


def test_a_listener_votes_once_and_a_speaker_never(campaign: Campaign) -> None:
    held = campaign.assign(3)
    campaign.cast(3, held, "other")
    for person in (3, 1):
        with pytest.raises(HydraError, match="not waiting for your answer"):
            campaign.cast(person, held, "other")
    assert campaign.state(campaign.page) == ("kept", "")


def test_asking_again_gives_no_other_clip_and_prolongs_no_reservation(campaign: Campaign, clock) -> None:
    clip = campaign.assign(3)
    clock.now += votes.RESERVED_SECONDS
    assert campaign.assign(3) == clip
    campaign.vote(4, "keep")
    campaign.vote(5, "keep")
    assert campaign.assign(3) == clip
    campaign.history.emit(Revoked, job_id=1, submission_id=FIRST)
    intake.take_submissions(campaign.page.collection, campaign.history)
    assert len(heard_by(campaign, 3)) == 3


@pytest.mark.parametrize(("limit", "verdict"), [("MAX_DAILY_SKIPS", "skip"), ("MAX_DAILY_CLIPS", "other")])
def test_a_script_cannot_go_through_all_clips(
    campaign: Campaign, monkeypatch: pytest.MonkeyPatch, limit: str, verdict: str, clock
) -> None:
    monkeypatch.setattr(votes, limit, 2)
    campaign.vote(3, verdict)
    campaign.vote(3, verdict)
    with pytest.raises(HydraError, match="tomorrow"):
        campaign.assign(3)
    assert campaign.assign(4)
    clock.now += 86_400
    assert campaign.assign(3)


def test_silent_listeners_hold_a_clip_briefly_and_cannot_overturn_it(
    campaign: Campaign, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = {person: campaign.assign(person) for person in (3, 4)}
    assert (1, 0) not in heard_by(campaign, 5)
    monkeypatch.setattr(votes, "RESERVED_SECONDS", -1)
    campaign.vote(6, "keep")
    campaign.vote(7, "keep")
    for person, clip in held.items():
        assert clip is not None
        campaign.cast(person, clip, "other")
    assert campaign.state(campaign.page) == ("kept", "")


async def test_votes_reach_the_sponsor_who_can_overrule_them(campaign: Campaign, tmp_path: Path) -> None:
    node = (await campaign.connect())("sponsor")
    review = campaign.sponsor.review

    async def states() -> tuple[str, str]:
        assert await exchange.exchange_reviews(node, campaign.sponsor.collection, 1)
        assert campaign.state(campaign.page)[0] == campaign.state(campaign.sponsor)[0]
        return campaign.state(campaign.page)

    campaign.vote(2, "wrong_words")
    campaign.vote(3, "wrong_words")
    assert await states() == ("dropped", "wrong words")
    assert select(campaign.sponsor.index)[1] == {"dropped by listeners": 1}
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
    assert select(campaign.sponsor.index)[0].entries[0].checks[0].votes_against == 2
    review.correct(1, 0, "Sentence number 0.")
    assert await states() == ("dropped", "wrong words")
    review.drop(1, reason="cut_off")
    assert await states() == ("dropped", "cut off")
    review.restore(1)
    parts.ignore_authors(campaign.page.collection, [account(3)])
    assert await states() == ("kept", "")


async def test_a_members_decisions_reach_the_hosts_collection(campaign: Campaign) -> None:
    node = (await campaign.connect())("sponsor")
    for person in (2, 3):
        campaign.vote(person, "wrong_words")
    campaign.sponsor.review.correct(1, 0, "What was said.")
    campaign.sponsor.review.drop(2, [1], reason="cut_off")
    assert await exchange.exchange_reviews(node, campaign.sponsor.collection, 1)
    first, second = select(campaign.page.index)[0].entries
    assert first.checks[0].corrections == (Correction("transcription", "Sentence number 0.", "What was said."),)
    assert (first.checks[0].result, second.accepted) == ("corrected", (0, 2))


async def test_a_listeners_text_reaches_the_sponsor_until_the_listener_is_removed(campaign: Campaign) -> None:
    node, hosted = (await campaign.connect())("sponsor"), campaign.page.collection

    async def text() -> tuple[str, str]:
        assert await exchange.exchange_reviews(node, campaign.sponsor.collection, 1)
        [item] = campaign.sponsor.review.items(1)
        return item.row["transcription"], item.check.result

    parts.write_texts(hosted, campaign.assign(3).clip, {account(3): "What was said."})
    assert await text() == ("What was said.", "corrected_by_listener")
    parts.ignore_authors(hosted, [account(3)])
    assert await text() == ("Sentence number 0.", "unchecked")


@pytest.mark.parametrize(
    "decision",
    [
        Decision(1, "other"),
        Decision(0, "<b>"),
        Decision(0, corrections=(Correction("audio", "", "x"),)),
        Decision(0, corrections=(Correction("transcription", "", "x" * 100_000),)),
    ],
)
async def test_the_page_records_no_decision_that_does_not_fit(campaign: Campaign, decision: Decision) -> None:
    campaign.sponsor.collection.record(lambda _: [Decided(upload=1, items=(decision,))])
    assert not await exchange.exchange_reviews((await campaign.connect())("sponsor"), campaign.sponsor.collection, 1)
    assert campaign.page.collection.uploads()[0].decided is None


async def test_votes_wait_for_a_sponsor_that_lags_behind(campaign: Campaign, tmp_path: Path) -> None:
    node = (await campaign.connect())("sponsor")
    campaign.vote(2, "keep")
    lagging = Collections(tmp_path / "lagging").create(campaign.sponsor.collection.terms)
    await exchange.exchange_reviews(node, lagging, 1)
    intake.take_submissions(lagging, campaign.history)
    await exchange.exchange_reviews(node, lagging, 1)
    assert [len(each.voted.votes) for each in lagging.uploads() if each.voted] == [1]


async def test_another_member_can_be_neither_the_sponsor_nor_the_page(campaign: Campaign) -> None:
    node_of = await campaign.connect()
    campaign.sponsor.review.drop(2)
    campaign.vote(3, "other")
    campaign.vote(4, "other")

    impostor = node_of("other sponsor")
    assert not await exchange.exchange_reviews(impostor, campaign.sponsor.collection, 1)
    campaign.collections.create(replace(campaign.page.collection.terms, campaign=2))
    foreign = msgspec.msgpack.encode({SECOND: Decided(upload=2, drop_all="other")})
    await impostor.node.request("page", exchange.PROTOCOL, msgspec.msgpack.encode((2, ("", 0))), foreign)

    deceived = node_of("sponsor", peer="other sponsor")
    assert not await exchange.exchange_reviews(deceived, campaign.sponsor.collection, 1)
    assert not any(call.args[3] for call in deceived.node.request.await_args_list)
    assert campaign.state(campaign.sponsor) == ("kept", "")
    assert campaign.page.review.submission(2).dropped == 0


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
    monkeypatch.setattr(rounds, "running_campaigns", lambda *_: [1])
    monkeypatch.setattr(tickets, "time", SimpleNamespace(time=lambda: time.time() + 2))  # every clip has been played
    with PeopleStore.opened(tmp_path / "people.sqlite") as book:
        yield Page(campaign, listening.ListeningApi(campaign.history, campaign.collections, book), book)


def test_only_the_confirmed_hear_a_clip_and_learn_no_name(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    confirmed, newcomer = page.join("Ada"), page.join("Ada again", PersonState.UNCONFIRMED)
    clip = page.ask(confirmed, "listen")
    assert (
        clip.keys() == {"ticket", "cells", "text", "letters"}
        and "Sentence number 0." in str(clip)
        and "coast" not in str(clip)
    )
    assert page.ask(confirmed, "status") == {"may_listen": True}
    assert page.ask(newcomer, "status") == {"may_listen": False}
    with pytest.raises(HydraError, match="confirmed"):
        page.ask(newcomer, "listen")
    with pytest.raises(HydraError, match="confirmed"):
        page.ask(confirmed, "listen", campaign=2)
    with pytest.raises(HydraError, match="not waiting for your answer"):
        page.ask(page.join("Bo"), "vote", ticket=clip["ticket"], verdict="other")
    monkeypatch.setattr(rounds, "running_campaigns", lambda *_: [])
    with pytest.raises(HydraError, match="until the campaign ends"):
        page.ask(confirmed, "listen")


def test_a_vote_counts_only_once_the_clip_has_had_time_to_play(page: Page, clock) -> None:
    ada, bo = page.join("Ada"), page.join("Bo")
    issued = [page.ask(each, "listen")["ticket"] for each in (ada, bo)]
    clock.now += 0.8  # the clip lasts a second
    for verdict in ("keep", "other"):
        with pytest.raises(HydraError, match="First play"):
            page.ask(ada, "vote", ticket=issued[0], verdict=verdict)
    page.ask(bo, "vote", ticket=issued[1], verdict="skip")
    clock.now += 0.2
    page.ask(ada, "vote", ticket=issued[0], verdict="keep")
    assert sorted(each.verdict for each in page.campaign.page.collection.uploads()[0].voted.votes) == ["keep", "skip"]


def test_a_new_link_is_no_second_vote_and_a_removal_discards_the_first(page: Page) -> None:
    eve = page.join("Eve")
    for _ in range(2):
        assert page.ask(eve, "vote", ticket=page.ask(eve, "listen")["ticket"], verdict="other") == {}
        eve = page.book.replace_link(eve)
    assert page.campaign.state(page.campaign.page) == ("kept", "")

    page.campaign.vote(3, "other")
    keeper.ignore_removed(page.campaign.collections, page.book)
    assert page.campaign.state(page.campaign.page) == ("dropped", "other")
    page.book.set_state([eve], PersonState.REMOVED)
    keeper.ignore_removed(page.campaign.collections, page.book)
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


def test_a_listener_can_mend_only_the_last_answer_also_after_a_restart(page: Page, clock) -> None:
    eve, issued = page.join("Eve"), []
    while clip := page.ask(eve, "listen"):
        clock.now += 2
        page.ask(eve, "vote", ticket=clip["ticket"], verdict="keep")
        issued.append(clip["ticket"])
    for _ in range(2):
        for ticket in issued[:-1]:
            with pytest.raises(HydraError, match="not waiting"):
                page.ask(eve, "vote", ticket=ticket, verdict="keep", text="other words")
        page.ask(eve, "vote", ticket=issued[-1], verdict="keep", text="other words")
        page.api = listening.ListeningApi(page.campaign.history, page.campaign.collections, page.book)


@pytest.mark.parametrize("has_voted", [False, True])
def test_a_listeners_text_does_not_overrule_the_sponsor(page: Page, has_voted: bool) -> None:
    eve = page.join("Eve")
    ticket = page.ask(eve, "listen")["ticket"]
    if has_voted:
        page.ask(eve, "vote", ticket=ticket, verdict="keep")
    page.campaign.page.review.restore(1, [0])
    with pytest.raises(HydraError, match="not waiting") if has_voted else contextlib.nullcontext():
        page.ask(eve, "vote", ticket=ticket, verdict="keep", text="other words")
    assert page.campaign.page.review.items(1)[0].row["transcription"] == "Sentence number 0."


@pytest.mark.parametrize("is_undone", [False, True])
async def test_a_withdrawal_does_not_rid_an_item_of_a_members_decision(campaign: Campaign, is_undone: bool) -> None:
    node, hosted, bought = (await campaign.connect())("sponsor"), campaign.page.collection, campaign.sponsor.collection
    campaign.sponsor.review.drop(2, [0])
    campaign.sponsor.review.correct(2, 1, "What was said.")
    moved = hosted.withdraw_items(2, [0, 1, 2, 3] if is_undone else [3])
    bought.withdraw([2])
    assert await exchange.exchange_reviews(node, bought, 1)
    moved = hosted.undo_withdrawal(2) if is_undone else moved
    assert await exchange.exchange_reviews(node, bought, 1)
    assert [each.state for each in campaign.page.index.get(moved.number).items][:3] == ["dropped", "dropped", "kept"]


async def test_a_table_that_cannot_be_written_holds_up_no_check(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keeper, "serve_reviews", AsyncMock())
    monkeypatch.setattr(keeper.CollectionTables, "write", Mock(side_effect=PermissionError("it is open")))
    monkeypatch.setattr(rounds, "close_if_over", Mock())
    monkeypatch.setattr(intake, "receive_checks", asked := AsyncMock())
    monkeypatch.setattr(intake, "repeat_update", lambda update, is_over: update())
    collections = page.campaign.collections
    collections.create(replace(page.campaign.page.collection.terms, campaign=2))
    await keeper.keep_collections(Mock(), Mock(history=page.campaign.history), collections, page.book)
    assert [call.args[3].number for call in asked.await_args_list] == [1, 2]
