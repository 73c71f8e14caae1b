"""Trainers and their committee finish a job under faults and attacks, and the simulator notices when they are wrong."""

import dataclasses
from collections.abc import Callable

import pytest

from hydra_node.protocol.jobs.certified_head import CertifiedHead
from hydra_validator.audit import certifier
from hydra_validator.audit.certifier import Certifier
from tests.simulators.allreduce.simulator import InvariantViolationError
from tests.simulators.jobs import validator
from tests.simulators.jobs.schedule import Attack, Betrayal, JobSchedule, Outage, timing_of
from tests.simulators.jobs.simulator import simulate

FAST_SCHEDULES = 40
COMMITTEE = {"validator0": None, "validator1": None, "validator2": Betrayal.SIGNS_ANYTHING, "validator3": None}


def job_with(attack: Attack | None, steps: int = 8) -> JobSchedule:
    """Return a job without faults, in which two trainers of three play `attack`."""
    trainers = {"trainer0": attack, "trainer1": attack, "trainer2": None}
    return JobSchedule(1, timing_of(steps, segment_steps=2, stall_seconds=10), trainers, COMMITTEE, attacks_from=2)


@pytest.mark.parametrize("seed", range(FAST_SCHEDULES))
def test_invariants_hold_under_random_schedules(seed: int) -> None:
    simulate(JobSchedule.draw(seed))


@pytest.mark.parametrize("seed", range(FAST_SCHEDULES // 4))
def test_no_terms_and_no_cancellation_leave_a_committed_step_unpaid(seed: int) -> None:
    schedule = JobSchedule.draw_hostile_sponsor(seed)
    assert simulate(schedule).most_lost == 0, schedule


def test_an_honest_job_needs_one_launch_although_a_validator_proposes_restarts() -> None:
    outcome = simulate(job_with(None))
    assert (outcome.head.launch, outcome.most_lost) == (1, 0)


def test_a_crashed_trainer_of_three_causes_no_restart() -> None:
    schedule = dataclasses.replace(job_with(None, steps=20), outages=(Outage("trainer0", 5.0, 7.0),))
    assert simulate(schedule).head.launch == 1


def test_one_trainer_continues_from_the_head_after_a_total_outage() -> None:
    schedule = job_with(None, steps=20)
    returning = [Outage(node, 9.0, 20.0, loses_disk=node == "trainer2") for node in (*COMMITTEE, "trainer2")]
    gone = [Outage(node, 9.0, float("inf")) for node in ("trainer0", "trainer1")]
    head = simulate(dataclasses.replace(schedule, outages=(*returning, *gone))).head
    assert head.first_step > 0 and head.roster == ("trainer2",)


@pytest.mark.parametrize("attack", [Attack.FALSE_CONTRIBUTION, Attack.FALSE_SUM])
def test_liars_are_expelled(attack: Attack) -> None:
    outcome = simulate(job_with(attack))
    assert outcome.head.expelled == {"trainer0", "trainer1"} and not outcome.false_steps


@pytest.mark.parametrize("attack", [Attack.SILENT, Attack.IDLE, Attack.WITHHOLD])
def test_the_honest_trainer_gets_a_turn_without_a_stalling_majority(attack: Attack) -> None:
    head = simulate(job_with(attack)).head
    assert ["trainer2"] in [restart.launch.roster for restart in head.restarts] and not head.expelled


def test_the_committee_gets_past_a_leader_that_only_sends_heartbeats() -> None:
    trainers = {"trainer0": Attack.IDLE, "trainer1": None, "trainer2": None}
    schedule = dataclasses.replace(job_with(None), trainers=trainers)
    head = simulate(schedule).head
    assert head.launch > 1 and head.step == schedule.terms.steps


def job_on_a_rival_branch() -> JobSchedule:
    return dataclasses.replace(job_with(Attack.RIVAL, steps=40), validators={"validator0": None}, attacks_from=3)


def test_a_trainer_stops_working_for_a_branch_that_was_not_certified() -> None:
    outcomes = [simulate(dataclasses.replace(job_on_a_rival_branch(), seed=seed)) for seed in range(4)]
    assert any(outcome.head.launch == 1 and outcome.most_lost for outcome in outcomes), "the rival branch never won"


def works_on_certified_steps(patch: pytest.MonkeyPatch) -> JobSchedule:
    patch.setattr(CertifiedHead, "is_due", lambda head, step, segment_steps: step < head.step_limit(segment_steps))
    return job_on_a_rival_branch()


def skips_replays(patch: pytest.MonkeyPatch) -> JobSchedule:
    patch.setattr(validator, "replay", lambda state, entry: set())
    return job_with(Attack.FALSE_SUM)


def endorses_any_restart(patch: pytest.MonkeyPatch) -> JobSchedule:
    patch.setattr(Certifier, "endorses", lambda certifier, launch, now: True)
    return job_with(None)


def takes_no_turns(patch: pytest.MonkeyPatch) -> JobSchedule:
    patch.setattr(certifier, "FAILURES_BEFORE_TURNS", 10**6)
    return dataclasses.replace(job_with(Attack.IDLE), limit=150.0)


@pytest.mark.parametrize(
    ("plant", "finding"),
    [
        (works_on_certified_steps, "trainer2 lost"),
        (skips_replays, "certified at a rate of 1"),
        (endorses_any_restart, "expelled"),
        (takes_no_turns, "unfinished"),
    ],
)
def test_a_planted_bug_is_found(
    plant: Callable[[pytest.MonkeyPatch], JobSchedule], finding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(InvariantViolationError, match=finding):
        simulate(plant(monkeypatch))
