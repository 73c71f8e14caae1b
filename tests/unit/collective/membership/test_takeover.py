"""A swarm that lost its majority for good goes on through the chain; a living majority is never displaced."""

import os
import random
import subprocess
import sys
from functools import partial

import pytest

from hydra_node.collective.membership.takeover import ABSENT_WINDOWS, Standing, takers
from hydra_node.collective.options import Options
from hydra_node.collective.protocol.events import Role
from hydra_node.testing.collective.schedule import Cut, Death, Pause, Schedule
from hydra_node.testing.collective.simulated_chain import WINDOW
from hydra_node.testing.collective.simulator import KEPT_STEPS, Report, World
from tests.support.collective.simultaneous_crashes import AtOnce, Waves

SIX = Options(min_members=6)
EVERYBODY = frozenset(range(6))


def apart(few: set[int], start: float, stop: float) -> tuple[Cut, Cut]:
    """Nothing passes between these and the others."""
    one, other = frozenset(few), EVERYBODY - few
    return Cut(one, other, start, stop), Cut(other, one, start, stop)


def epochs(world: World) -> set[int]:
    """Those at which members have ended."""
    return {m.member.log.view.epoch for m in world.machines.values() if m.alive and m.member.log is not None}


def test_two_of_six_go_on_when_the_others_are_killed() -> None:
    for seed in range(2):
        world = AtOnce(Schedule(seed, 6, 30, chain=True), SIX, (0, 2, 3, 5))
        report = world.run()
        assert report.steps == 30 and epochs(world) == {1}
        assert report.seconds > WINDOW


def test_the_killed_that_come_back_join_those_who_went_on() -> None:
    for seed in range(2):
        world = AtOnce(Schedule(seed, 6, 120, chain=True), SIX, (0, 2, 3, 5), back=3.0)
        assert world.run().steps == 120
        log = world.machines["peer00"].member.log
        assert log is not None and len(log.view.members) == 6 and log.view.epoch == 1


@pytest.mark.parametrize("peers", [1, 2, 3, 6])
def test_all_die_at_once_and_go_on_from_what_they_kept(peers: int) -> None:
    for seed in range(2):
        schedule, options = Schedule(seed, peers, 60, chain=True), Options(min_members=peers)
        world = AtOnce(schedule, options, tuple(range(peers)), back=2.0, at=7.0)
        assert world.run().steps == 60 and epochs(world) == {1}
        log = world.machines["peer00"].member.log
        assert log is not None
        assert len(log.view.members) == peers, "one goes on alone, and the others only look on"
        (begun,) = (entry.record.step for entry in log.lineage if entry.record.takes_over)
        assert 0 < world.reached - 2 * KEPT_STEPS < begun <= world.reached


def test_too_few_come_back_and_go_on_after_a_long_wait() -> None:
    world = AtOnce(Schedule(1, 3, 40, chain=True, limit=400.0), Options(min_members=3), (0, 1), None, 4.0)
    world._at(4.1, partial(world._die, 2, Death(2, 0, silent=False, back=2.0)))
    report = world.run()
    assert report.steps == 40 and report.seconds > ABSENT_WINDOWS * WINDOW


def without_two_disks(offline: tuple[Pause, ...] = ()) -> Report:
    """All three die and come back at once, two of them without what they had kept."""
    schedule = Schedule(1, 3, 60, chain=True, offline=offline, limit=400.0)
    world = AtOnce(schedule, Options(min_members=3), (0, 1, 2), at=7.0)
    for name in ("peer00", "peer01"):
        world._at(7.5, partial(world._disks.pop, name))
    for peer in range(3):
        world._at(8.0, partial(world._start, peer))
    return world.run()


def test_nobody_waits_for_a_newer_state_once_everybody_is_there() -> None:
    report = without_two_disks()
    assert report.steps == 60 and report.seconds < ABSENT_WINDOWS * WINDOW


def test_who_asked_others_in_vain_for_long_follows_the_one_that_goes_on() -> None:
    report = without_two_disks(offline=(Pause(2, 8.0, 200.0),))
    assert report.steps == 60 and 200.0 < report.seconds < 300.0


@pytest.mark.parametrize("seed", range(8))
def test_a_swarm_outlives_waves_of_deaths(seed: int) -> None:
    """The oracle sees to it that no epoch has two beginnings, and no step two results in it."""
    rng = random.Random(seed)
    peers, loss = rng.choice((1, 2, 3, 4)), rng.choice((0.0, 0.1))
    schedule = Schedule(seed, peers, 60, chain=True, limit=400.0, loss=loss, lossy_until=50.0)
    assert Waves(schedule, Options(min_members=peers)).run().steps == 60


REPLAY = """
from tests.unit.collective.membership.test_takeover import Options, Schedule, Waves
for seed in (0, 2):
    print(Waves(Schedule(seed, 6, 60, chain=True, limit=400.0), Options(min_members=6)).run())
"""


def test_a_seed_replays_in_another_process() -> None:
    """Where strings have other hashes, so that sets have another order."""

    def replayed(hashes: int) -> bytes:
        surroundings = {**os.environ, "PYTHONHASHSEED": str(hashes)}
        return subprocess.run([sys.executable, "-c", REPLAY], env=surroundings, capture_output=True, check=True).stdout

    assert replayed(1) == replayed(2)


@pytest.mark.parametrize("victim", [0, 1])
def test_a_death_in_a_view_of_two_takes_the_chain_s_path(victim: int) -> None:
    for seed in range(2):
        world = AtOnce(Schedule(seed, 2, 30, chain=True), Options(min_members=2), (victim,))
        assert world.run().steps == 30 and epochs(world) == {1}


def test_of_two_halves_one_goes_on_and_the_other_comes_back_to_it() -> None:
    for seed in range(2):
        world = World(Schedule(seed, 6, 120, cuts=apart({0, 2, 4}, 1.0, 25.0), chain=True), options=SIX)
        assert world.run().steps == 120
        assert epochs(world) == {1} and len(world.chain.founders) == 1


def test_two_of_six_never_win_against_four_that_reach_the_chain() -> None:
    for seed in range(2):
        world = World(Schedule(seed, 6, 120, cuts=apart({0, 1}, 1.0, 25.0), chain=True), options=SIX)
        assert world.run().steps == 120
        assert world.chain.objections > 0 and not world.chain.founders and epochs(world) == {0}


def test_four_that_are_cut_off_from_the_chain_stop_before_two_go_on() -> None:
    """The oracle fails if a step of the old epoch is applied after one of the new."""
    for seed in range(2):
        offline = tuple(Pause(peer, 1.0, 25.0) for peer in (2, 3, 4, 5))
        schedule = Schedule(seed, 6, 120, cuts=apart({0, 1}, 1.0, 25.0), offline=offline, chain=True)
        world = World(schedule, options=SIX)
        assert world.run().steps == 120
        assert epochs(world) == {1} and world.chain.founders[0] in {"peer00", "peer01"}


def test_a_swarm_cut_off_from_the_chain_waits_and_goes_on_in_its_view() -> None:
    offline = tuple(Pause(peer, 1.0, 20.0) for peer in range(4))
    world = World(Schedule(3, 4, 120, offline=offline, chain=True), options=Options(min_members=4))
    report = world.run()
    assert report.seconds > 20 and report.views == 1


def test_who_came_furthest_leads_those_who_wait() -> None:
    waiting = {"a": Standing(1, 7, Role.WAITING), "b": Standing(1, 9, Role.WAITING), "c": Standing(1, 7, Role.WAITING)}
    assert takers(waiting) == ("b", "a", "c")
    assert takers(waiting | {"d": Standing(1, 0, Role.LEARNING), "e": Standing(0, 99, Role.MEMBER)}) == ("b", "a", "c")
    assert takers(waiting | {"d": Standing(1, 10, Role.MEMBER)}) == ()
    assert takers(waiting | {"d": Standing(1, 10, Role.BLIND)}) == ()
    assert takers({}) == ()


def test_a_majority_of_those_who_came_back_goes_on_unless_somebody_had_stayed() -> None:
    back = {"a": Standing(1, 7, Role.BACK), "b": Standing(1, 9, Role.BACK)}
    assert takers(back, enough=2) == ("b", "a") and takers(back, enough=3) == ()
    assert takers(back | {"c": Standing(1, 8, Role.WAITING)}, enough=3) == ("c",)
    assert takers(back | {"c": Standing(1, 8, Role.MEMBER)}, enough=2) == ()


def test_who_had_not_yet_kept_a_state_of_the_newest_epoch_is_back_all_the_same() -> None:
    back = {"a": Standing(2, 30, Role.BACK), "b": Standing(1, 41, Role.BACK), "c": Standing(1, 41, Role.BACK)}
    assert takers(back, enough=2) == ("a",)
