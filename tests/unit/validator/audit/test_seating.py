"""Who gets a seat, and who loses one. The job has three seats, needs two trainers, and has segments of ten steps."""

from collections import Counter
from dataclasses import replace

import pytest

from hydra_node.chain.bindings.structs import Certificate, Launch, Seating
from hydra_node.protocol.jobs.certification_timing import PUBLIC_TIMING
from hydra_node.protocol.jobs.certified_head import Certification, CertifiedHead, Restart
from hydra_validator.audit.certifier import GATHER_SECONDS
from hydra_validator.audit.seating import PAGE_SECONDS, PAGE_SIZE, SeatAllocator, SeatView, applicants_to_poll
from tests.support.validator.members import CLOCK, timing_of

DISPUTE = GATHER_SECONDS + timing_of().patience
EVERYBODY = Restart(0, Launch(list("abc"), [], 0))
APPLYING = SeatView(waiting="ecadb", online=frozenset("abcde"))
RUNNING = SeatView(
    CertifiedHead((EVERYBODY,)), dict.fromkeys("abc", 0), "ed", frozenset("abcde"), dict.fromkeys("abc", 1)
)


def watching(view: SeatView, seconds: float = 0) -> SeatAllocator:
    seats = SeatAllocator(timing_of(terms=replace(timing_of().terms, seats=3)), 0)
    for now in range(int(seconds) + 1):
        seats.observe(view, now)
    return seats


def seating(wallets: str) -> Seating:
    return Seating(list(wallets))


def offline(view: SeatView, wallets: str) -> SeatView:
    return replace(view, online=view.online - set(wallets))


def test_the_best_lots_get_the_seats_and_a_proposer_cannot_choose_others() -> None:
    seats = watching(APPLYING)
    assert seats.propose() == seating("ace")
    assert not any(seats.endorses(seating(other)) for other in ("abc", "ce", "acde", "cex", "cce", ""))


def test_no_seat_is_given_before_the_draw_or_to_too_few_or_at_the_end() -> None:
    for view in (replace(APPLYING, is_drawing=True), offline(APPLYING, "abcd"), replace(APPLYING, is_closing=True)):
        assert watching(view, 100).propose() is None


def test_applicants_that_never_show_up_delay_the_first_seats_only_briefly() -> None:
    assert watching(offline(APPLYING, "eca")).propose() is None
    assert watching(offline(APPLYING, "eca"), GATHER_SECONDS).propose() == seating("bd")


def test_whoever_has_had_a_chance_waits_behind_the_others() -> None:
    assert watching(replace(APPLYING, offers={"e": 1})).propose() == seating("acd")


def test_a_free_seat_is_filled_at_once_while_the_job_runs() -> None:
    assert watching(replace(RUNNING, seated={"a": 0, "b": 0})).propose() == seating("abe")


def test_a_trainer_that_the_leader_leaves_out_keeps_its_seat() -> None:
    seats = watching(RUNNING, 1000)
    seats.excuse("ab")  # the only contributors
    assert seats.propose() is None
    assert not seats.endorses(seating("abe"))


def test_an_absent_trainer_is_replaced_unless_it_contributes() -> None:
    assert watching(offline(RUNNING, "c"), CLOCK.seat_seconds - 1).propose() is None
    seats = watching(offline(RUNNING, "c"), CLOCK.seat_seconds)
    assert seats.propose() == seating("abe")
    seats.excuse("c")
    assert seats.propose() is None


def test_a_seat_is_freed_even_if_nobody_waits_so_that_volunteers_come() -> None:
    assert watching(offline(RUNNING, "cde"), CLOCK.seat_seconds).propose() == seating("ab")


def test_a_member_that_slept_finds_nobody_absent() -> None:
    seats = watching(RUNNING)
    seats.observe(offline(RUNNING, "abc"), 8 * 3600)
    assert seats.propose() is None


def test_members_that_miss_different_trainers_agree_on_the_common_one() -> None:
    one, other = (watching(offline(RUNNING, hidden), CLOCK.seat_seconds + DISPUTE) for hidden in ("ac", "bc"))
    proposals = [one.propose() for _ in range(3)]
    assert [each for each in proposals if each and other.endorses(each)] == [seating("abe")]


def test_trainers_that_have_returned_replace_all_sleeping_ones_at_once() -> None:
    second_day = offline(replace(RUNNING, offers=dict.fromkeys("abcde", 2)), "abc")
    seats = watching(second_day, 2 * CLOCK.seat_seconds)
    assert seats.propose() == seats.propose() == seating("cde")


def test_applicants_that_split_the_members_cost_their_delay_once_for_all_seats() -> None:
    members = {shown: watching(SeatView()) for shown in ("abc", "xyzabc")}
    one, other = members.values()
    seated: dict[str, int] = {}
    for now in range(int(5 * DISPUTE)):
        waiting = [wallet for wallet in "xyzabc" if wallet not in seated]
        for shown, member in members.items():
            member.observe(SeatView(RUNNING.head, seated, waiting, frozenset(shown)), now)
        if (proposal := one.propose()) and other.endorses(proposal):
            seated = dict.fromkeys(proposal.trainers, 1)
    assert list(seated) == list("abc")

    one.observe(replace(RUNNING, seated={"a": 1, "b": 1}), 5 * DISPUTE)
    assert not one.endorses(seating("abd")), "once the dispute is over, the lots count again"


@pytest.mark.parametrize(("steps", "expected"), [(0, seating("bce")), (3, seating("bce")), (4, None)])
def test_a_trainer_that_does_less_than_its_share_alone_is_replaced(steps: int, expected: Seating | None) -> None:
    restarts = (EVERYBODY, Restart(0, Launch(["a"], [], 10)), Restart(steps, Launch(list("abc"), [], steps)))
    view = replace(RUNNING, head=CertifiedHead(restarts, (Certification(2, 0, Certificate(steps, b"", b"", ""), 1),)))
    assert watching(view).propose() == expected
    assert watching(offline(view, "de")).propose() is None


@pytest.mark.parametrize(("online_of_ten", "is_replaced"), [(1, True), (4, True), (7, False)])
def test_a_blinking_trainer_is_replaced_but_not_a_censored_one_with_a_flaky_link(
    online_of_ten: int, is_replaced: bool
) -> None:
    seats = watching(RUNNING)
    for now in range(1000):
        seats.observe(RUNNING if now % 10 < online_of_ten else offline(RUNNING, "c"), now)
    assert seats.endorses(seating("abe")) == is_replaced


def test_a_trainer_that_is_back_in_time_keeps_its_seat() -> None:
    seats = watching(offline(RUNNING, "c"), 1000)
    seats.observe(RUNNING, 1001)
    assert seats.propose() is None


@pytest.mark.parametrize("seconds", [0, 1000])
def test_a_proposer_cannot_lock_the_stake_of_an_applicant_that_is_offline(seconds: int) -> None:
    seats = watching(offline(replace(RUNNING, seated={"a": 0, "b": 0}), "e"), seconds)
    assert seats.endorses(seating("abd"))
    assert not seats.endorses(seating("abe"))


@pytest.mark.parametrize(("common", "expected"), [("ed", "abe"), ("", "ab")])
def test_applicants_that_show_themselves_to_some_members_only_delay_the_next_lot(common: str, expected: str) -> None:
    views = [replace(RUNNING, waiting="xyzed", online=frozenset("ab" + shown + common)) for shown in ("xy", "z")]
    one, other = map(watching, views)
    for now in range(200):
        one.observe(views[0], now)
        other.observe(views[1], now)
        assert not (one.endorses(seating("abd")) and other.endorses(seating("abd")))
        if (proposal := one.propose()) and other.endorses(proposal):
            assert proposal == seating(expected)
            return
    pytest.fail("the members never agreed")


def test_trainers_that_come_and_go_force_few_seatings_in_a_day() -> None:
    sybils = frozenset(map(str, range(64)))
    seats = SeatAllocator(timing_of(clock=PUBLIC_TIMING), 0)
    seated, offers, seatings = sybils, Counter(sybils), 0
    for now in range(0, 86_400, 30):
        waiting = sybils - seated
        seats.observe(SeatView(RUNNING.head, dict.fromkeys(seated, 0), sorted(waiting), waiting, dict(offers)), now)
        if proposal := seats.propose():
            seated = frozenset(proposal.trainers)
            offers.update(seated & waiting)
            seatings += 1
    assert seatings <= 2 * len(sybils) + 86_400 / PUBLIC_TIMING.seat_seconds


def test_newcomers_replace_trainers_that_are_gone_again_without_a_pause() -> None:
    view = offline(replace(RUNNING, offers=dict.fromkeys("abc", 2)), "bc")
    seats = watching(view, 2 * CLOCK.seat_seconds)
    after = replace(view, seated=dict.fromkeys("abe", 0), waiting="dc", offers={**view.offers, "e": 1})
    seats.observe(after, 2 * CLOCK.seat_seconds)
    assert seats.propose() == seating("ade")


@pytest.mark.parametrize("first_online", [0, 999])
def test_a_crowd_of_applicants_costs_few_polls_and_hides_nobody(first_online: int) -> None:
    queue = list(map(str, range(1000)))
    found = set[str]()
    for page in range(len(queue) // PAGE_SIZE + 2):
        polled = applicants_to_poll(queue, found, seats=3, unix_time=page * PAGE_SECONDS)
        assert len(polled) <= 2 * PAGE_SIZE
        found = polled.intersection(queue[first_online:])
    assert queue[first_online] in found
