"""When a committee member certifies and restarts, and whom it puts on a roster."""

import itertools
from dataclasses import replace
from typing import Any

import pytest

from hydra_node.chain.bindings.structs import Certificate, Launch
from hydra_node.chain.contracts.poller import PUBLIC_INTERVALS
from hydra_node.protocol.jobs.certification_timing import PUBLIC_TIMING
from hydra_node.protocol.jobs.certified_head import Certification, CertifiedHead, Restart
from hydra_validator.audit.backlog import StepWork
from hydra_validator.audit.certifier import (
    GATHER_SECONDS,
    RECOVERY_SECONDS,
    Certifier,
    CheckedPosition,
    TrainerView,
    choose_roster,
)
from tests.support.validator.members import BATCH, CLOCK, certifier_of

SEGMENT, STALL = 10, CLOCK.min_stall_seconds
JOINED = {"a": 0, "b": 0, "c": 0}
TRAINING = TrainerView(JOINED, frozenset(JOINED), has_swarm=True)
_links = itertools.count(1)


def position(step: int, branch: bytes = b"") -> CheckedPosition:
    return (
        CheckedPosition(step, b"record%d" % step + branch, b"state%d" % step + branch)
        if step
        else CheckedPosition(0, b"", b"")
    )


def restarted(head: CertifiedHead, launch: Launch) -> CertifiedHead:
    return replace(head, restarts=(*head.restarts, Restart(head.step, launch)), link=next(_links).to_bytes(32))


def certified(head: CertifiedHead, step: int, branch: bytes = b"") -> CertifiedHead:
    certification = Certification(head.launch, head.step, Certificate(*position(step, branch), "cid"), 1)
    return replace(head, certifications=(*head.certifications, certification), link=next(_links).to_bytes(32))


def check(certifier: Certifier, step: int, now: float) -> None:
    after = position(step)
    certifier.on_checked(StepWork(step - 1, after.record, {"a": BATCH}), after.state, now)


def following(steps: int, now: float = 0.0, **changes: Any) -> Certifier:
    """Return a member that has checked the first `steps` steps of the first launch."""
    certifier = certifier_of(now, **changes)
    certifier.on_head(restarted(CertifiedHead(), Launch(list(JOINED), [], 0)), now)
    certifier.on_trainers(TRAINING, now)
    certifier.on_resumed(position(0))
    for step in range(1, steps + 1):
        check(certifier, step, now)
    return certifier


def test_the_first_launch_waits_for_enough_trainers_and_briefly_for_the_rest() -> None:
    certifier = certifier_of()
    certifier.on_trainers(TrainerView(JOINED, frozenset("a")), 100)
    assert certifier.launch_to_start(1000) is None
    certifier.on_trainers(TrainerView(JOINED, frozenset("ab")), 101)
    assert certifier.launch_to_start(101) is None
    assert certifier.launch_to_start(101 + GATHER_SECONDS) == Launch(["a", "b"], [], 0)
    certifier.on_trainers(TrainerView(JOINED, frozenset("abc")), 102)
    assert certifier.launch_to_start(102) == Launch(["a", "b", "c"], [], 0)


def test_the_first_launch_waits_for_the_lots_and_has_their_order() -> None:
    certifier = certifier_of()
    drawn = TrainerView(dict.fromkeys("cab", 0), frozenset("abc"))
    certifier.on_trainers(replace(drawn, is_drawing=True), 1)
    assert certifier.launch_to_start(1000) is None
    certifier.on_trainers(drawn, 2)
    assert certifier.endorses(Launch(["c", "a", "b"], [], 0), 2)
    assert not certifier.endorses(Launch(["a", "b", "c"], [], 0), 2)


def test_a_full_segment_is_proposed_at_once_and_the_proposal_holds_until_the_head_moves() -> None:
    assert following(SEGMENT - 1).step_to_certify(1) is None
    certifier = following(SEGMENT + 2)
    assert certifier.step_to_certify(1) == SEGMENT
    for step in range(SEGMENT + 3, 2 * SEGMENT + 1):
        check(certifier, step, 2)
    assert certifier.step_to_certify(2) == SEGMENT
    certifier.on_head(certified(certifier.head, SEGMENT), 3)
    assert certifier.step_to_certify(3) == 2 * SEGMENT


def test_checked_steps_are_certified_before_a_loss_of_quorum_restarts_the_job() -> None:
    certifier = following(3)
    certifier.on_trainers(TrainerView(JOINED, frozenset("c")), 1)
    late = 1 + RECOVERY_SECONDS
    assert (certifier.step_to_certify(late), certifier.launch_to_start(late)) == (3, None)
    certifier.on_head(certified(certifier.head, 3), late)
    assert certifier.launch_to_start(late) == Launch(["c"], [], 3)


def test_a_launch_on_a_public_chain_lasts_until_its_trainers_have_polled() -> None:
    certifier = following(0, clock=PUBLIC_TIMING)
    certifier.on_trainers(TrainerView(JOINED, frozenset(JOINED)), 1)
    assert certifier.launch_to_start(PUBLIC_INTERVALS.working + RECOVERY_SECONDS) is None
    assert certifier.launch_to_start(60) is not None


def test_a_trainer_that_claims_to_train_delays_no_certificate() -> None:
    assert following(3).step_to_certify(CLOCK.certify_seconds) == 3
    canceled = following(3)
    canceled.is_closing = True
    assert canceled.step_to_certify(0) == 3 and canceled.launch_to_start(10 * STALL) is None


def test_an_impossible_deadline_drops_no_checked_step() -> None:
    certifier = following(0, duration=1)
    check(certifier, 1, STALL + 1)
    certifier.on_trainers(TRAINING, STALL + 1)
    assert (certifier.launch_to_start(STALL + 1), certifier.step_to_certify(STALL + 1)) == (None, 1)


def test_trainers_that_wait_for_a_delayed_certificate_have_not_stalled() -> None:
    certifier = following(2, stake=3 * BATCH, clock=CLOCK._replace(accuse_seconds=3 * STALL))
    certifier.on_trainers(TRAINING, 3 * STALL)
    assert (certifier.launch_to_start(3 * STALL), certifier.certifiable(1)) == (None, None)
    later = 3 * STALL + 5
    certifier.on_trainers(TRAINING, later)
    assert (certifier.launch_to_start(later), certifier.step_to_certify(later)) == (None, 2)


def test_trainers_that_are_much_slower_than_the_committee_get_more_time() -> None:
    certifier, step_seconds, now = following(0, samples_per_s=BATCH / 20), 300, 0
    for _ in range(4):
        now += step_seconds
        certifier.on_trainers(TRAINING, now)
        launch = certifier.launch_to_start(now)
        if launch is None:
            return
        certifier.on_head(restarted(certifier.head, launch), now)
    pytest.fail("no launch lasted for a step")


def test_old_failures_do_not_prolong_a_later_stall() -> None:
    certifier = following(0, samples_per_s=BATCH / 20)
    head = certifier.head
    for _ in range(4):
        head = restarted(head, Launch(list(JOINED), [], 0))
    certifier.on_head(certified(head, SEGMENT), 0)
    certifier.on_trainers(TRAINING, 100)
    assert certifier.launch_to_start(100) is not None


def test_the_last_step_gets_no_certificate_of_its_own_because_the_trainers_have_finished() -> None:
    certifier = following(3)
    certifier.on_trainers(TrainerView(JOINED, frozenset(JOINED)), 1)
    certifier.is_checking = True
    assert certifier.step_to_certify(1) is None


def test_a_member_signs_only_what_it_has_checked_on_the_certified_branch() -> None:
    certifier = following(12)
    assert certifier.certifiable(7) == position(7)
    assert certifier.certifiable(13) is None
    certifier.on_head(certified(certifier.head, 5, b"rival"), 1)
    assert not certifier.is_on_head
    assert certifier.certifiable(7) is None


def test_a_reorganization_that_takes_a_certificate_back_voids_the_checks_after_it() -> None:
    certifier = following(15)
    before = certifier.head
    certifier.on_head(certified(before, 10), 1)
    certifier.on_head(before, 2)
    assert certifier.certifiable(15) is None


def test_steps_beyond_the_lead_are_not_checked() -> None:
    certifier = following(0)
    assert certifier.may_check(2 * SEGMENT - 1)
    assert not certifier.may_check(2 * SEGMENT)


def test_trainers_that_only_claim_to_train_are_restarted_but_the_members_own_work_is_no_stall() -> None:
    certifier = following(0)
    certifier.on_trainers(TRAINING, STALL - 1)
    assert certifier.launch_to_start(STALL - 1) is None
    assert certifier.launch_to_start(STALL) is not None
    certifier.is_checking = True
    assert certifier.launch_to_start(STALL) is None


def test_a_member_that_returns_to_a_running_job_times_the_trainers_once_it_has_loaded_the_model() -> None:
    certifier = certifier_of(0.0)
    certifier.is_loading = True
    certifier.on_head(restarted(CertifiedHead(), Launch(list(JOINED), [], 0)), 0)
    loaded_at = 5 * STALL
    certifier.on_trainers(TRAINING, loaded_at)
    assert certifier.launch_to_start(loaded_at) is None

    certifier.is_loading = False
    certifier.on_resumed(position(0))
    certifier.on_trainers(TRAINING, loaded_at + STALL - 1)
    assert certifier.launch_to_start(loaded_at + STALL - 1) is None
    assert certifier.launch_to_start(loaded_at + STALL) is not None


def test_a_step_just_before_each_timeout_does_not_hold_a_job_until_its_deadline() -> None:
    certifier = certifier_of(duration=1000)
    certifier.on_head(following(0).head, 0)
    certifier.on_resumed(position(0))
    for step in range(1, SEGMENT):
        now = step * (STALL - 1)
        certifier.on_trainers(TRAINING, now)
        check(certifier, step, now)
        certifier.on_head(certified(certifier.head, step), now)
        if certifier.launch_to_start(now):
            return
    pytest.fail("the launch was never restarted")


def test_a_slashed_trainer_stops_certificates_until_a_restart_has_dropped_its_steps() -> None:
    certifier = following(3)
    deserted = TrainerView({"a": 0}, slashed=frozenset("b"))
    certifier.on_trainers(deserted, 1)
    assert (certifier.certifiable(3), certifier.launch_to_start(1)) == (None, None)
    certifier.on_trainers(replace(deserted, online=frozenset("a")), 2)
    launch = certifier.launch_to_start(2)
    assert launch == Launch(["a"], ["b"], 0)
    certifier.on_head(restarted(certifier.head, launch), 3)
    assert not certifier.culprits


def test_a_conviction_stops_certificates_until_a_restart_has_expelled_the_culprit() -> None:
    certifier = following(12)
    certifier.on_convicted(["b"])
    assert certifier.step_to_certify(1) is None and certifier.certifiable(5) is None
    assert not certifier.endorses(Launch(["a", "b", "c"], [], 0), 1)
    launch = certifier.launch_to_start(1)
    assert launch == Launch(["a", "c"], ["b"], 0)
    certifier.on_head(restarted(certifier.head, launch), 2)
    certifier.on_convicted(["b"])  # the same step can be accused again
    assert certifier.launch_to_start(3) is None


@pytest.mark.parametrize(
    ("launch", "is_endorsed"),
    [
        (Launch(["a", "b"], [], 0), True),
        (Launch(["a", "b", "c"], [], 0), True),  # another member may see more
        (Launch(["a"], [], 0), False),
        (Launch(["a", "b", "stranger"], [], 0), False),
        (Launch(["a", "b"], ["c"], 0), False),
        (Launch(["a", "b"], [], 50), False),
    ],
)
def test_a_proposer_can_neither_exclude_nor_expel_a_trainer(launch: Launch, is_endorsed: bool) -> None:
    certifier = following(0)
    certifier.on_trainers(TrainerView(JOINED, frozenset("ab")), 1)
    assert not certifier.endorses(launch, 1), "no restart is due yet"
    assert certifier.endorses(launch, STALL) == is_endorsed


@pytest.mark.parametrize("adds_accounts", [False, True])
def test_one_honest_trainer_finishes_a_long_job_among_many_that_stall(adds_accounts: bool) -> None:
    joined = dict.fromkeys([*(f"idle-{number}" for number in range(9)), "honest"], 0)
    head = CertifiedHead()
    while head.step < 1000 * SEGMENT:
        roster, opens_at = choose_roster(head, joined, joined, [], SEGMENT)
        head = restarted(head, Launch(roster, [], opens_at))
        if roster == ["honest"]:
            head = certified(head, opens_at)
            if adds_accounts:
                joined[f"idle-{len(joined)}"] = head.launch
        assert head.launch < 400


def test_a_trainer_that_forces_turns_does_not_get_them_all() -> None:
    head, turns = CertifiedHead(), []
    while len(turns) < 4:
        roster, opens_at = choose_roster(head, {"greedy": 0, "honest": 0}, {"greedy", "honest"}, [], SEGMENT)
        head = restarted(head, Launch(roster, [], opens_at))
        if len(roster) == 1:
            turns += roster
            head = certified(head, opens_at)
    assert turns == ["greedy", "honest"] * 2


def test_convictions_in_a_row_do_not_make_the_honest_take_turns() -> None:
    head = restarted(restarted(CertifiedHead(), Launch(["a", "b", "c", "d"], [], 0)), Launch(["a", "b", "c"], ["d"], 0))
    assert choose_roster(head, {"a": 0, "b": 0}, {"a", "b"}, ["c"], SEGMENT) == (["a", "b"], 0)


def test_a_trainer_that_is_too_slow_alone_does_not_keep_the_others_out() -> None:
    head, rosters = CertifiedHead(), []
    for _ in range(6):
        roster, opens_at = choose_roster(head, JOINED, JOINED, [], SEGMENT)
        head = restarted(head, Launch(roster, [], opens_at))
        rosters.append("".join(roster))
    assert rosters == ["abc", "abc", "a", "abc", "b", "abc"]


def test_a_seating_does_not_postpone_a_restart() -> None:
    certifier = following(0)
    certifier.on_head(replace(certifier.head, link=b"seated"), 999)
    certifier.on_trainers(TRAINING, 999)
    assert certifier.head.link == b"seated"
    assert certifier.launch_to_start(1000) is not None


def test_squatters_that_are_never_online_together_cannot_prevent_the_first_launch() -> None:
    certifier = certifier_of(terms=replace(certifier_of().timing.terms, seats=3))
    one_seated_and_one_waiting = TrainerView(JOINED, frozenset("ax"))
    certifier.on_trainers(one_seated_and_one_waiting, 20)
    assert certifier.launch_to_start(20) is None
    certifier.on_trainers(one_seated_and_one_waiting, 1000)
    assert certifier.launch_to_start(1000) == Launch(["a"], [], 0)


def test_hiding_avoids_no_turn_and_an_absent_trainers_turn_is_short() -> None:
    certifier, rosters = following(0), []
    for number in range(1, 7):
        now = number * RECOVERY_SECONDS
        certifier.on_trainers(TrainerView(JOINED), now)
        assert certifier.launch_to_start(now) is None, "a job whose trainers are all offline costs no gas"
        certifier.on_trainers(TrainerView(JOINED, frozenset("c")), now)
        launch = certifier.launch_to_start(now)
        assert launch is not None and certifier.endorses(launch, now)
        certifier.on_head(restarted(certifier.head, launch), now)
        rosters += launch.roster
    assert rosters == list("cacbcc")


@pytest.mark.parametrize(("checked", "is_checking"), [(2, False), (3, False), (3, True), (4, False)])
def test_all_is_certified_only_when_the_members_checks_end_at_the_head(checked, is_checking):
    certifier = following(checked)
    certifier.on_head(certified(certifier.head, 3), 0)
    certifier.is_checking = is_checking
    assert certifier.is_all_certified == (checked == 3 and not is_checking)
