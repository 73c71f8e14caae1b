"""A member leaves in the middle of a long step, and the others go on without waiting for a timeout."""

import random
from dataclasses import replace
from functools import partial

import msgspec
import pytest

from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.events import MemberRole
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.allreduce.core.workload import CommittedStep
from tests.simulators.allreduce.schedule import Schedule
from tests.simulators.allreduce.simulator import Machine, Simulator

STEP_SECONDS = 40.0
MID_STEP = 1.5 * STEP_SECONDS
PROMPT_SECONDS = 1.0


class Departures(Simulator):
    """Members leave as the driver makes them: they stop computing, and fall silent once their role is `LEFT`.

    Attributes:
        left_at: When each member has fallen silent.
        records: The committed steps by number.
    """

    def __init__(self, schedule: Schedule, seconds: dict[int, float] | None = None) -> None:
        """Simulate `schedule`, with the `seconds` that a gradient takes on each machine."""
        self.left_at: dict[str, float] = {}
        self.records: dict[int, StepRecord] = {}
        self._seconds = seconds or {}
        super().__init__(schedule)

    def leave(self, index: int, at: float) -> None:
        self._at(at, lambda: self._notify(self._name(index), ev.LeaveRequested()))

    def _feed(self, machine: Machine, event: ev.MemberEvent) -> None:
        super()._feed(machine, event)
        if machine.alive and machine.member.role is MemberRole.LEFT:
            machine.alive = False  # its connections stay open, as in a pause
            self.left_at[machine.name] = self.now

    def _perform(self, machine: Machine, action: ev.Action) -> None:
        if machine.index in self._seconds:
            self.gradient_seconds = (self._seconds[machine.index],) * 2
        super()._perform(machine, action)

    def _compute(self, machine: Machine, step: int, ranges: tuple[tuple[int, int], ...]) -> ev.MemberEvent:
        return ev.Tick() if machine.member.replica.is_leaving else super()._compute(machine, step, ranges)

    def _apply(self, machine: Machine, committed: CommittedStep) -> ev.MemberEvent:
        self.records[committed.step] = committed.record
        return super()._apply(machine, committed)

    def _finished(self) -> bool:
        return super()._finished() or not self._honest()

    def _check_end(self) -> None:
        if self._honest():
            super()._check_end()


def long_steps(peers: int, seconds: dict[int, float] | None = None, *, has_roster: bool = True) -> Departures:
    schedule = Schedule(seed=1, peers=peers, steps=3, grace=4 * STEP_SECONDS, limit=1000.0, has_roster=has_roster)
    return Departures(schedule, dict.fromkeys(range(peers), STEP_SECONDS) | (seconds or {}))


@pytest.mark.parametrize("peers", [2, 3, 10])
@pytest.mark.parametrize("leaver", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("own_seconds", [STEP_SECONDS, 1.0], ids=["computing", "waiting"])
def test_a_member_leaves_at_once_and_delays_nobody(peers: int, leaver: int, own_seconds: float) -> None:
    swarm = long_steps(peers, {leaver: own_seconds})
    swarm.leave(leaver, MID_STEP)
    report = swarm.run()

    ((name, left_at),) = swarm.left_at.items()
    assert left_at < MID_STEP + PROMPT_SECONDS
    assert report.steps == 3 and report.seconds < 3 * (STEP_SECONDS + PROMPT_SECONDS)
    interrupted = swarm.records[1]
    assert set(interrupted.contributors) == swarm.machines.keys() - {name}
    assert interrupted.ranges[name], "the record must name the samples that are to be retried"


@pytest.mark.parametrize("has_roster", [True, False], ids=["paid", "unpaid"])
@pytest.mark.parametrize("leavers", [(0, 1), (1, 2), (0, 1, 2)])
def test_a_majority_can_leave_together(leavers: tuple[int, ...], has_roster: bool) -> None:
    swarm = long_steps(3, has_roster=has_roster)
    for leaver in leavers:
        swarm.leave(leaver, MID_STEP)
    swarm.run()

    assert len(swarm.left_at) == len(leavers) and max(swarm.left_at.values()) < MID_STEP + PROMPT_SECONDS
    assert len(swarm.records) == (1 if len(leavers) == 3 else 3)


def test_an_outsider_cannot_make_anybody_leave() -> None:
    swarm = long_steps(3)
    for name in swarm.machines:
        swarm._at(MID_STEP, partial(swarm._deliver, "outsider", name, msg.Leave()))
    assert swarm.run().views == 1


def test_a_member_that_restarts_before_its_removal_is_admitted_for_good() -> None:
    """Its wish to leave ended with its earlier process."""
    swarm = long_steps(2)

    def leave_and_restart() -> None:
        swarm.machines["peer01"].alive = False
        swarm._deliver("peer01", "peer00", msg.Leave())
        swarm._start(1)

    swarm._at(MID_STEP, leave_and_restart)
    assert swarm.run().views == 2 and "peer01" in swarm.records[2].contributors


class RevolvingDoor(Departures):
    """The last of four members computes nothing. Soon after each plan, it claims to have restarted."""

    def __init__(self, *also_sent: msg.Message) -> None:
        schedule = Schedule(seed=1, peers=4, steps=2, grace=4 * STEP_SECONDS, limit=5 * STEP_SECONDS, has_roster=True)
        super().__init__(schedule, dict.fromkeys(range(4), STEP_SECONDS))
        self.byzantine.add("peer03")
        self._also_sent = also_sent

    def _deliver(self, source: str, target: str, message: msg.Message) -> None:
        if source in self.byzantine and isinstance(message, msg.Status):
            message = msgspec.structs.replace(message, pace=1e-3)  # a fast link makes it the owner of a shard
        super()._deliver(source, target, message)

    def _perform(self, machine: Machine, action: ev.Action) -> None:
        is_hostile = machine.name in self.byzantine
        if not (is_hostile and isinstance(action, ev.RequestContribution)):
            super()._perform(machine, action)
        else:
            self._at(STEP_SECONDS / 6, partial(self._restart, machine))

    def _restart(self, machine: Machine) -> None:
        member = machine.member
        assert member.log is not None
        member.context.incarnation += 1
        member.context.requested = None
        application = msgspec.structs.replace(member.replica.status(member.log), ready=True)
        for honest in self._honest():
            for message in (application, *self._also_sent):
                self._deliver(machine.name, honest.name, message)


@pytest.mark.parametrize("also_sent", [(msg.Leave(),), ()], ids=["leaving", "restarting"])
def test_a_member_cannot_stall_a_step_by_returning_again_and_again(also_sent: tuple[msg.Message, ...]) -> None:
    report = RevolvingDoor(*also_sent).run()
    assert report.steps == 2 and report.seconds < 2 * (STEP_SECONDS + PROMPT_SECONDS)


@pytest.mark.usefixtures("infrequent_gc")
def test_invariants_hold_when_a_member_leaves_at_any_moment_among_other_faults() -> None:
    for seed in range(40):
        rng = random.Random(seed)
        schedule = Schedule.draw(seed, max_peers=rng.randint(3, 5))
        if seed % 4 == 0:
            schedule = Schedule(seed, peers=2, steps=6, delay=schedule.delay, grace=schedule.grace)
        swarm = Departures(replace(schedule, crashes=()))
        swarm.leave(rng.randrange(schedule.peers), rng.uniform(0.3, 2.0))
        report = swarm.run()
        assert report.steps == schedule.steps, seed
