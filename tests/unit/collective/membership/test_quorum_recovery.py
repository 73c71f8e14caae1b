"""Without a chain, too, a swarm whose members have forgotten their votes goes on, once all of them are back."""

import itertools
import random

import pytest

from hydra_node.collective.membership.quorum_recovery import MINUTE
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol.workload import CommittedStep
from hydra_node.testing.collective.schedule import Cut, Death, Schedule
from hydra_node.testing.collective.simulator import KEPT_STEPS, Machine, World
from tests.support.collective.simultaneous_crashes import AtOnce, Waves


def views(world: World) -> set[tuple[int, int]]:
    """(epoch, members) of each one's view."""
    logs = [machine.member.log for machine in world.machines.values() if machine.alive]
    return {(log.view.epoch, len(log.view.members)) for log in logs if log is not None}


@pytest.mark.parametrize(("peers", "dying"), [(3, (0, 2)), (3, (1, 2)), (5, (0, 1, 3)), (4, (0, 1, 2))])
def test_who_stayed_passes_on_what_the_others_have_forgotten(peers: int, dying: tuple[int, ...]) -> None:
    for seed in range(6):
        world = AtOnce(Schedule(seed, peers, 60), Options(min_members=peers), dying, back=2.0)
        report = world.run()
        assert not report.waits and report.steps == 60
        assert views(world) == {(1, peers)}


class Keeping(AtOnce):
    """Each has a state on its disk."""

    keeps = True


@pytest.mark.parametrize("peers", [1, 2, 3, 5])
def test_all_die_at_once_and_go_on_from_what_they_kept(peers: int) -> None:
    for seed in range(6):
        world = Keeping(Schedule(seed, peers, 60), Options(min_members=peers), tuple(range(peers)), back=2.0, at=7.0)
        assert world.run().steps == 60
        assert views(world) == {(1, peers)}
        log = world.machines["peer00"].member.log
        assert log is not None
        (begun,) = (entry.record.step for entry in log.lineage if entry.record.takes_over)
        assert 0 < world.reached - 2 * KEPT_STEPS < begun <= world.reached


def test_nobody_goes_on_while_somebody_is_missing_who_may_know_more() -> None:
    world = Keeping(Schedule(1, 3, 60, limit=60.0), Options(min_members=3), (0, 1), back=2.0, at=7.0)
    world._at(7.1, lambda: world._die(2, Death(2, 0, silent=False, back=None)))
    report = world.run()
    assert report.waits and views(world) == {(0, 3)}


def test_the_only_member_is_killed_before_it_has_let_the_second_in() -> None:
    """Both know of a view in which nobody has a vote any more; the second may know more of it than the first."""

    class Founded(World):
        met = False

        def _start(self, index: int) -> None:
            self.options = Options(min_members=1 if self.now == 0 else 2)
            super()._start(index)

        def _transmit(self, source: Machine, action: ev.Send) -> None:
            first, second = (self.machines.get(name) for name in ("peer00", "peer01"))
            if not self.met and first is not None and second is not None and second.member.log is not None:
                self.met = True
                self._at(self.schedule.seed / 50, lambda: self._kill(first, Death(0, 0, silent=False, back=1.0)))
            super()._transmit(source, action)

    for seed in range(40):
        world = Founded(Schedule(seed=seed, peers=1, steps=40, late=1))
        assert world.run().steps == 40
        assert views(world) <= {(0, 2), (1, 1), (1, 2)}


class KeepingWaves(Waves):
    keeps = True


@pytest.mark.parametrize("seed", range(8))
def test_a_swarm_outlives_waves_of_deaths(seed: int) -> None:
    """The oracle sees to it that no epoch has two beginnings, and no step two results in it."""
    rng = random.Random(seed)
    peers, loss = rng.choice((1, 2, 3, 4)), rng.choice((0.0, 0.1))
    world = KeepingWaves(
        Schedule(seed, peers, 60, limit=400.0, loss=loss, lossy_until=50.0), Options(min_members=peers)
    )
    world.runs = itertools.count(100 * MINUTE, MINUTE)
    report = world.run()
    assert report.steps == 60 and not report.waits


class Plain(World):
    """Each keeps its newest state every second, as in a plain loop; `link_breaks` cuts all off from each other."""

    keeps = True
    kept_steps = 1
    heals_at = 0.0

    def __init__(self, schedule: Schedule, options: Options) -> None:
        super().__init__(schedule, options=options)
        self._at(1.0, self._save)

    def _save(self) -> None:
        for machine in self.machines.values():
            if machine.alive:
                super()._keep(machine)
        self._at(1.0, self._save)

    def _keep(self, machine: Machine) -> None:
        """Not step by step."""

    def link_breaks(self, seconds: float) -> None:
        self.heals_at = self.now + seconds

    def _tell(self, target: str, event: ev.Event) -> None:
        if self.now >= self.heals_at or not isinstance(event, ev.Received):
            super()._tell(target, event)


def test_of_two_the_one_that_comes_back_is_a_step_ahead() -> None:
    """Only what it has on its disk tells of that step."""

    class Ahead(Plain):
        def _apply(self, machine: Machine, committed: CommittedStep) -> ev.Event:
            event = super()._apply(machine, committed)
            others = [other for other in self.machines.values() if other is not machine]
            if not self.heals_at and machine.step >= 10 and all(other.step < machine.step for other in others):
                self.link_breaks(6.0)
                self._at(3.0, lambda: self._kill(machine, Death(machine.index, 0, silent=False, back=1.0)))
            return event

    for seed in range(6):
        world = Ahead(Schedule(seed, 2, 60), Options(min_members=2))
        report = world.run()
        assert world.heals_at and report.steps == 60 and not report.waits


def test_who_comes_back_late_to_those_who_went_on_does_not_begin_an_epoch() -> None:
    """It was alone when it kept its state, and does not reach the others at first."""

    class Early(Plain):
        def _start(self, index: int) -> None:
            self.options = Options(min_members=1 if self.now == 0 else 2)
            super()._start(index)

        def _save(self) -> None:
            if self.now < 0.05:
                super()._save()

    first, others = frozenset({0}), frozenset({1, 2, 3})
    cuts = Cut(first, others, 18.0, 26.0), Cut(others, first, 18.0, 26.0)
    world = Early(Schedule(1, 1, 200, late=3, cuts=cuts), Options())
    world._at(0.04, world._save)
    world._at(8.0, lambda: world._kill(world.machines["peer00"], Death(0, 0, silent=False, back=10.0)))
    report = world.run()
    assert report.steps == 200 and {epoch for epoch, _ in views(world)} == {0}
