"""Without a chain, a swarm whose members lost their votes resumes once all of them have restarted."""

import itertools
import random

import pytest

from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.replication.quorum_recovery import MINUTE
from tests.simulators.allreduce.schedule import Crash, Partition, Schedule
from tests.simulators.allreduce.simulator import CHECKPOINT_STEPS, Machine, Simulator
from tests.support.allreduce.simultaneous_crashes import CrashWaves, SimultaneousCrashes


def views(sim: Simulator) -> set[tuple[int, int]]:
    """Return (epoch, members) of each member's view."""
    logs = [machine.member.log for machine in sim.machines.values() if machine.alive]
    return {(log.view.epoch, len(log.view.members)) for log in logs if log is not None}


@pytest.mark.slow
@pytest.mark.parametrize(("peers", "victims"), [(3, (0, 2)), (3, (1, 2)), (5, (0, 1, 3)), (4, (0, 1, 2))])
def test_survivor_restores_the_restarted_majority(peers: int, victims: tuple[int, ...]) -> None:
    for seed in range(6):
        sim = SimultaneousCrashes(
            Schedule(seed, peers, 60, has_roster=False),
            CollectiveOptions(min_members=peers),
            victims,
            restart_after=2.0,
        )
        report = sim.run()
        assert not report.waits and report.steps == 60
        assert views(sim) == {(1, peers)}


class Checkpointing(SimultaneousCrashes):
    """Every member has a local checkpoint."""

    uses_checkpoints = True


@pytest.mark.slow
@pytest.mark.parametrize("peers", [1, 2, 3, 5])
def test_total_outage_resumes_from_checkpoints(peers: int) -> None:
    for seed in range(6):
        sim = Checkpointing(
            Schedule(seed, peers, 60, has_roster=False),
            CollectiveOptions(min_members=peers),
            tuple(range(peers)),
            restart_after=2.0,
            at=7.0,
        )
        assert sim.run().steps == 60
        assert views(sim) == {(1, peers)}
        log = sim.machines["peer00"].member.log
        assert log is not None
        (begun,) = (entry.record.step for entry in log.view_entries if entry.record.takes_over)
        assert 0 < sim.reached - 2 * CHECKPOINT_STEPS < begun <= sim.reached


def test_recovery_waits_for_a_member_that_may_be_ahead() -> None:
    sim = Checkpointing(
        Schedule(1, 3, 60, limit=60.0, has_roster=False),
        CollectiveOptions(min_members=3),
        (0, 1),
        restart_after=2.0,
        at=7.0,
    )
    sim._at(7.1, lambda: sim._crash(2, Crash(2, 0, silent=False, restart_after=None)))
    report = sim.run()
    assert report.waits and views(sim) == {(0, 3)}


@pytest.mark.slow
def test_sole_member_crashes_before_admitting_the_second() -> None:
    """Both know a view without voters, and the second may have the longer log."""

    class Founded(Simulator):
        met = False

        def _start(self, index: int) -> None:
            self.options = CollectiveOptions(min_members=1 if self.now == 0 else 2)
            super()._start(index)

        def _transmit(self, source: Machine, action: ev.Send) -> None:
            first, second = (self.machines.get(name) for name in ("peer00", "peer01"))
            if not self.met and first is not None and second is not None and second.member.log is not None:
                self.met = True
                self._at(
                    self.schedule.seed / 50, lambda: self._kill(first, Crash(0, 0, silent=False, restart_after=1.0))
                )
            super()._transmit(source, action)

    for seed in range(40):
        sim = Founded(Schedule(seed=seed, peers=1, steps=40, late=1, has_roster=False))
        assert sim.run().steps == 40
        assert views(sim) <= {(0, 2), (1, 1), (1, 2)}


class CheckpointingWaves(CrashWaves):
    uses_checkpoints = True


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_swarm_survives_crash_waves(seed: int) -> None:
    """The invariant checker verifies that each epoch has one start and one result per step."""
    rng = random.Random(seed)
    peers, loss = rng.choice((1, 2, 3, 4)), rng.choice((0.0, 0.1))
    sim = CheckpointingWaves(
        Schedule(seed, peers, 60, limit=400.0, loss=loss, lossy_until=50.0, has_roster=False),
        CollectiveOptions(min_members=peers),
    )
    sim.incarnations = itertools.count(100 * MINUTE, MINUTE)
    report = sim.run()
    assert report.steps == 60 and not report.waits


class Plain(Simulator):
    """Checkpoints every second, like a plain training loop; `link_breaks` isolates all members."""

    uses_checkpoints = True
    checkpoint_steps = 1
    heals_at = 0.0

    def __init__(self, schedule: Schedule, options: CollectiveOptions) -> None:
        super().__init__(schedule, options=options)
        self._at(1.0, self._save)

    def _save(self) -> None:
        for machine in self.machines.values():
            if machine.alive:
                super()._save_checkpoint(machine)
        self._at(1.0, self._save)

    def _save_checkpoint(self, machine: Machine) -> None:
        """Disable per-step checkpoints."""

    def link_breaks(self, seconds: float) -> None:
        self.heals_at = self.now + seconds

    def _notify(self, target: str, event: ev.MemberEvent) -> None:
        if self.now >= self.heals_at or not isinstance(event, ev.Received):
            super()._notify(target, event)


@pytest.mark.slow
def test_member_of_a_pair_restarts_one_step_ahead() -> None:
    """That step exists only in its checkpoint."""

    class Ahead(Plain):
        def _apply(self, machine: Machine, committed: CommittedStep) -> ev.MemberEvent:
            event = super()._apply(machine, committed)
            others = [other for other in self.machines.values() if other is not machine]
            if not self.heals_at and machine.step >= 10 and all(other.step < machine.step for other in others):
                self.link_breaks(6.0)
                self._at(3.0, lambda: self._kill(machine, Crash(machine.index, 0, silent=False, restart_after=1.0)))
            return event

    for seed in range(6):
        sim = Ahead(Schedule(seed, 2, 60, has_roster=False), CollectiveOptions(min_members=2))
        report = sim.run()
        assert sim.heals_at and report.steps == 60 and not report.waits


@pytest.mark.slow
def test_late_restart_does_not_start_a_competing_epoch() -> None:
    """The member checkpointed while alone and initially cannot reach the others."""

    class Early(Plain):
        def _start(self, index: int) -> None:
            self.options = CollectiveOptions(min_members=1 if self.now == 0 else 2)
            super()._start(index)

        def _save(self) -> None:
            if self.now < 0.05:
                super()._save()

    first, others = frozenset({0}), frozenset({1, 2, 3})
    partitions = Partition(first, others, 18.0, 26.0), Partition(others, first, 18.0, 26.0)
    sim = Early(Schedule(1, 1, 200, late=3, partitions=partitions, has_roster=False), CollectiveOptions())
    sim._at(0.04, sim._save)
    sim._at(8.0, lambda: sim._kill(sim.machines["peer00"], Crash(0, 0, silent=False, restart_after=10.0)))
    report = sim.run()
    assert report.steps == 200 and {epoch for epoch, _ in views(sim)} == {0}
