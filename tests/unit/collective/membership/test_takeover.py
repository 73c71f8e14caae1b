"""A swarm recovers from permanent quorum loss through the chain; a live majority is never displaced."""

import os
import random
import subprocess
import sys
from functools import partial

import pytest

from hydra_node.collective.membership.takeover import ABSENT_WINDOWS, MemberProgress, rank_candidates
from hydra_node.collective.options import Options
from hydra_node.collective.protocol.events import Role
from hydra_node.testing.collective.schedule import Crash, Partition, Pause, Schedule
from hydra_node.testing.collective.simulated_chain import WINDOW
from hydra_node.testing.collective.simulator import CHECKPOINT_STEPS, Report, Simulator
from tests.support.collective.simultaneous_crashes import CrashWaves, SimultaneousCrashes

SIX = Options(min_members=6)
ALL_PEERS = frozenset(range(6))


def partition(few: set[int], start: float, stop: float) -> tuple[Partition, Partition]:
    """Partition these peers from the rest."""
    one, other = frozenset(few), ALL_PEERS - few
    return Partition(one, other, start, stop), Partition(other, one, start, stop)


def epochs(sim: Simulator) -> set[int]:
    """Return the members' final epochs."""
    return {m.member.log.view.epoch for m in sim.machines.values() if m.alive and m.member.log is not None}


def test_two_of_six_take_over_after_the_rest_crash() -> None:
    for seed in range(2):
        sim = SimultaneousCrashes(Schedule(seed, 6, 30, chain=True), SIX, (0, 2, 3, 5))
        report = sim.run()
        assert report.steps == 30 and epochs(sim) == {1}
        assert report.seconds > WINDOW


@pytest.mark.slow
def test_restarted_members_join_the_new_epoch() -> None:
    for seed in range(2):
        sim = SimultaneousCrashes(Schedule(seed, 6, 120, chain=True), SIX, (0, 2, 3, 5), restart_after=3.0)
        assert sim.run().steps == 120
        log = sim.machines["peer00"].member.log
        assert log is not None and len(log.view.members) == 6 and log.view.epoch == 1


@pytest.mark.slow
@pytest.mark.parametrize("peers", [1, 2, 3, 6])
def test_total_outage_resumes_from_checkpoints(peers: int) -> None:
    for seed in range(2):
        schedule, options = Schedule(seed, peers, 60, chain=True), Options(min_members=peers)
        sim = SimultaneousCrashes(schedule, options, tuple(range(peers)), restart_after=2.0, at=7.0)
        assert sim.run().steps == 60 and epochs(sim) == {1}
        log = sim.machines["peer00"].member.log
        assert log is not None
        assert len(log.view.members) == peers, "the founder did not admit the other members"
        (begun,) = (entry.record.step for entry in log.lineage if entry.record.takes_over)
        assert 0 < sim.reached - 2 * CHECKPOINT_STEPS < begun <= sim.reached


def test_restarted_minority_resumes_after_a_long_timeout() -> None:
    sim = SimultaneousCrashes(Schedule(1, 3, 40, chain=True, limit=400.0), Options(min_members=3), (0, 1), None, 4.0)
    sim._at(4.1, partial(sim._crash, 2, Crash(2, 0, silent=False, restart_after=2.0)))
    report = sim.run()
    assert report.steps == 40 and report.seconds > ABSENT_WINDOWS * WINDOW


def without_two_disks(offline: tuple[Pause, ...] = ()) -> Report:
    """Crash and restart all three members, two of them without their checkpoints."""
    schedule = Schedule(1, 3, 60, chain=True, offline=offline, limit=400.0)
    sim = SimultaneousCrashes(schedule, Options(min_members=3), (0, 1, 2), at=7.0)
    for name in ("peer00", "peer01"):
        sim._at(7.5, partial(sim._disks.pop, name))
    for peer in range(3):
        sim._at(8.0, partial(sim._start, peer))
    return sim.run()


def test_no_wait_for_a_newer_checkpoint_once_all_have_restarted() -> None:
    report = without_two_disks()
    assert report.steps == 60 and report.seconds < ABSENT_WINDOWS * WINDOW


def test_learner_resets_backoff_to_follow_the_founder() -> None:
    report = without_two_disks(offline=(Pause(2, 8.0, 200.0),))
    assert report.steps == 60 and 200.0 < report.seconds < 300.0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_swarm_survives_crash_waves(seed: int) -> None:
    """The invariant checker verifies that each epoch has one start and one result per step."""
    rng = random.Random(seed)
    peers, loss = rng.choice((1, 2, 3, 4)), rng.choice((0.0, 0.1))
    schedule = Schedule(seed, peers, 60, chain=True, limit=400.0, loss=loss, lossy_until=50.0)
    assert CrashWaves(schedule, Options(min_members=peers)).run().steps == 60


REPLAY = """
from tests.unit.collective.membership.test_takeover import Options, Schedule, CrashWaves
for seed in (0, 2):
    print(CrashWaves(Schedule(seed, 6, 60, chain=True, limit=400.0), Options(min_members=6)).run())
"""


@pytest.mark.slow
def test_a_seed_replays_in_another_process() -> None:
    """A different hash seed changes the iteration order of sets."""

    def replayed(hashes: int) -> bytes:
        surroundings = {**os.environ, "PYTHONHASHSEED": str(hashes)}
        return subprocess.run([sys.executable, "-c", REPLAY], env=surroundings, capture_output=True, check=True).stdout

    assert replayed(1) == replayed(2)


@pytest.mark.parametrize("victim", [0, 1])
def test_crash_in_a_two_member_view_triggers_a_takeover(victim: int) -> None:
    for seed in range(2):
        sim = SimultaneousCrashes(Schedule(seed, 2, 30, chain=True), Options(min_members=2), (victim,))
        assert sim.run().steps == 30 and epochs(sim) == {1}


@pytest.mark.slow
def test_one_half_of_an_even_split_takes_over_and_the_other_rejoins() -> None:
    for seed in range(2):
        sim = Simulator(Schedule(seed, 6, 120, partitions=partition({0, 2, 4}, 1.0, 25.0), chain=True), options=SIX)
        assert sim.run().steps == 120
        assert epochs(sim) == {1} and len(sim.chain.founders) == 1


@pytest.mark.slow
def test_minority_cannot_displace_a_majority_with_chain_access() -> None:
    for seed in range(2):
        sim = Simulator(Schedule(seed, 6, 120, partitions=partition({0, 1}, 1.0, 25.0), chain=True), options=SIX)
        assert sim.run().steps == 120
        assert sim.chain.objections > 0 and not sim.chain.founders and epochs(sim) == {0}


@pytest.mark.slow
def test_majority_lease_expires_before_a_minority_takes_over() -> None:
    """The invariant checker fails if a step of the old epoch is applied after one of the new epoch."""
    for seed in range(2):
        offline = tuple(Pause(peer, 1.0, 25.0) for peer in (2, 3, 4, 5))
        schedule = Schedule(seed, 6, 120, partitions=partition({0, 1}, 1.0, 25.0), offline=offline, chain=True)
        sim = Simulator(schedule, options=SIX)
        assert sim.run().steps == 120
        assert epochs(sim) == {1} and sim.chain.founders[0] in {"peer00", "peer01"}


@pytest.mark.slow
def test_chain_outage_pauses_the_swarm_without_a_view_change() -> None:
    offline = tuple(Pause(peer, 1.0, 20.0) for peer in range(4))
    sim = Simulator(Schedule(3, 4, 120, offline=offline, chain=True), options=Options(min_members=4))
    report = sim.run()
    assert report.seconds > 20 and report.views == 1


def test_most_up_to_date_candidate_leads_the_takeover() -> None:
    waiting = {
        "a": MemberProgress(1, 7, Role.WAITING),
        "b": MemberProgress(1, 9, Role.WAITING),
        "c": MemberProgress(1, 7, Role.WAITING),
    }
    assert rank_candidates(waiting) == ("b", "a", "c")
    assert rank_candidates(
        waiting | {"d": MemberProgress(1, 0, Role.LEARNING), "e": MemberProgress(0, 99, Role.MEMBER)}
    ) == ("b", "a", "c")
    assert rank_candidates(waiting | {"d": MemberProgress(1, 10, Role.MEMBER)}) == ()
    assert rank_candidates(waiting | {"d": MemberProgress(1, 10, Role.LEASE_EXPIRED)}) == ()
    assert rank_candidates({}) == ()


def test_restarted_majority_takes_over_unless_a_member_survived() -> None:
    restarted = {"a": MemberProgress(1, 7, Role.RESTARTED), "b": MemberProgress(1, 9, Role.RESTARTED)}
    assert rank_candidates(restarted, required=2) == ("b", "a") and rank_candidates(restarted, required=3) == ()
    assert rank_candidates(restarted | {"c": MemberProgress(1, 8, Role.WAITING)}, required=3) == ("c",)
    assert rank_candidates(restarted | {"c": MemberProgress(1, 8, Role.MEMBER)}, required=2) == ()


def test_checkpoint_of_an_older_epoch_counts_toward_the_restart_quorum() -> None:
    restarted = {
        "a": MemberProgress(2, 30, Role.RESTARTED),
        "b": MemberProgress(1, 41, Role.RESTARTED),
        "c": MemberProgress(1, 41, Role.RESTARTED),
    }
    assert rank_candidates(restarted, required=2) == ("a",)
