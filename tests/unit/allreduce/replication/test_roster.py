"""A swarm with a roster survives the loss of a minority, never replaces a lost quorum, and pauses when told to."""

import dataclasses
import os
import subprocess
import sys
from typing import Any

import pytest

from harness.fake_keys import FakeKeys
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import MemberRole
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.record import Ranges, StepRecord
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from tests.simulators.allreduce.schedule import Crash, Schedule
from tests.simulators.allreduce.simulator import InvariantViolationError, Machine, Simulator
from tests.support.allreduce.simultaneous_crashes import CrashWaves, SimultaneousCrashes

PAID = CollectiveOptions(grace=1.0, failure_timeout=2.0)


def log_of(sim: Simulator, name: str = "peer00") -> Log:
    log = sim.machines[name].member.log
    assert log is not None
    return log


def roles(sim: Simulator) -> list[MemberRole]:
    return [machine.member.role for machine in sim.machines.values() if machine.alive]


@pytest.mark.parametrize("from_checkpoint", [False, True])
@pytest.mark.parametrize("history_bytes", [0, 2**20], ids=["snapshot", "log"])
@pytest.mark.parametrize(("peers", "victim"), [(2, 0), (2, 1), (3, 0)])
def test_a_restarted_member_rejoins(peers: int, victim: int, history_bytes: int, from_checkpoint: bool) -> None:
    options = dataclasses.replace(PAID, history_bytes=history_bytes)
    sim = SimultaneousCrashes(Schedule(1, peers, 30), options, (victim,), restart_after=1.0, at=2.0)
    sim.uses_checkpoints = from_checkpoint
    assert sim.run().steps == 30
    assert roles(sim) == [MemberRole.MEMBER] * peers
    assert [entry.record.view for entry in log_of(sim).view_entries] == list(range(log_of(sim).view.number))


def test_the_only_roster_member_rejoins_those_who_joined_it() -> None:
    sim = SimultaneousCrashes(Schedule(1, 1, 60, late=2), PAID, (0,), restart_after=1.0, at=6.0)
    assert sim.run().steps == 60
    assert log_of(sim).genesis == log_of(sim, "peer01").genesis


def test_a_restarted_peer_signs_no_genesis_until_everyone_has_answered() -> None:
    roster = Roster(tuple("ab"))
    first, second = (Member(Context(name, 1, b"swarm", FakeKeys(name), PAID, policy=roster)) for name in "ab")
    first.handle(ev.Discovered(("b",)), 0.0)
    sent = first.handle(ev.Received("b", second.formation.bootstrap.make_hello()), 0.0)
    proposal = next(ev.Received("a", each.message) for each in sent if isinstance(each.message, msg.Genesis))

    def signs(now: float) -> bool:
        return any(isinstance(each.message, msg.GenesisVote) for each in second.handle(proposal, now))

    assert not signs(0.0), "it has not looked for a running swarm"
    second.handle(ev.Discovered(("a", "c")), 0.0)
    second.handle(ev.Received("a", first.formation.bootstrap.make_hello()), 0.0)
    assert not signs(1.0), "c may be training"
    second.handle(ev.PeerDown("c"), 1.0)
    assert signs(1.0)


@pytest.mark.parametrize("defector", ["peer00", "peer02"])
@pytest.mark.parametrize("sent", [msg.Hello, ()], ids=["greets", "silent"])
def test_a_roster_member_cannot_block_the_genesis(defector: str, sent: Any) -> None:
    class Defects(Member):
        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            actions = super().handle(event, now)
            return [a for a in actions if self.context.me != defector or isinstance(getattr(a, "message", 0), sent)]

    sim = Simulator(Schedule(seed=1, peers=3, steps=2, limit=200.0), Defects, PAID)
    sim.byzantine.add(defector)
    assert sim.run().steps == 2
    assert len(log_of(sim, "peer01").view_entries[0].record.next.members) == 3


def test_the_roster_decides_who_leads_and_who_succeeds() -> None:
    roster = Roster(tuple("cab"))
    assert roster.choose_founders(set("abc"), 3, turn=0) == tuple("cab")
    assert roster.choose_founders(set("abc"), 3, turn=1) == tuple("cab"), "the second cannot win by being late"
    assert not roster.accepts_founders("cba")


def test_proposing_first_does_not_win_the_lead() -> None:
    def create(context: Context) -> Member:
        if context.me == "peer02":
            context.policy = Roster(("peer02", "peer00", "peer01"))
        return SlowLeader(context)

    class SlowLeader(Member):
        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            actions = super().handle(event, now)
            is_slow = self.context.me == "peer00" and now < 2 * PAID.failure_timeout
            return [each for each in actions if not is_slow or isinstance(getattr(each, "message", None), msg.Hello)]

    sim = Simulator(Schedule(seed=1, peers=3, steps=2, limit=200.0), create, PAID)
    sim.byzantine.add("peer02")
    assert sim.run().steps == 2
    assert log_of(sim, "peer01").view_entries[0].record.next.leader == "peer00"


def test_the_second_does_not_win_the_lead_by_ignoring_the_first() -> None:
    class IgnoresFirst(Member):
        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            is_from_second = isinstance(event, ev.Received) and event.sender == "peer01"
            if self.context.me == "peer00" and self.log is None and is_from_second:
                return []
            return super().handle(event, now)

    sim = Simulator(Schedule(seed=1, peers=4, steps=2, limit=200.0), IgnoresFirst, PAID)
    sim.byzantine.add("peer01")
    assert sim.run().steps == 2
    assert log_of(sim, "peer02").view_entries[0].record.next.leader == "peer00"


def test_a_peer_without_a_state_founds_nothing() -> None:
    alone = Member(Context("a", 1, b"swarm", FakeKeys("a"), PAID, policy=Roster(tuple("a")), synced=False))
    alone.handle(ev.Discovered(()), 0.0)
    alone.handle(ev.Tick(), 100.0)
    assert alone.role is MemberRole.FORMING


@pytest.mark.parametrize("peers", [2, 3])
def test_a_peer_without_a_state_takes_a_snapshot(peers: int) -> None:
    class LosesItsState(SimultaneousCrashes):
        def _start(self, index: int) -> None:
            super()._start(index)
            machine = self.machines[self._name(index)]
            if self.now:
                machine.restore_failed, machine.member.context.synced = True, False

    sim = LosesItsState(Schedule(1, peers, 30), PAID, (1,), restart_after=1.0)
    assert sim.run().steps == 30
    assert roles(sim) == [MemberRole.MEMBER] * peers


def test_survivors_of_a_lost_quorum_wait() -> None:
    sim = SimultaneousCrashes(Schedule(1, 4, 90, limit=60.0), PAID, (0, 1), restart_after=1.0)
    assert sim.run().waits
    assert MemberRole.MEMBER not in roles(sim) and log_of(sim, "peer02").view.epoch == 0


@pytest.mark.parametrize("peers", [1, 2, 3])
def test_members_that_all_restart_from_checkpoints_wait(peers: int) -> None:
    schedule = Schedule(1, peers, 90, limit=60.0)
    sim = SimultaneousCrashes(schedule, PAID, tuple(range(peers)), restart_after=1.0, at=3.0)
    sim.uses_checkpoints = True
    assert sim.run().waits
    assert roles(sim) == [MemberRole.RESTARTED] * peers


class Paused(Simulator):
    """Holds back step `STEP` until each member's own time in `resumes`."""

    STEP = 3

    def __init__(self, schedule: Schedule, resumes: list[float]) -> None:
        self.resumes = {self._name(index): time for index, time in enumerate(resumes)}
        self.records: dict[int, StepRecord] = {}
        super().__init__(schedule, options=PAID)

    def _may_start(self, name: str, step: int) -> bool:
        return step < self.STEP or self.now >= self.resumes[name]

    def _compute(self, machine: Machine, step: int, ranges: Ranges) -> ev.MemberEvent:
        assert self._may_start(machine.name, step)
        return super()._compute(machine, step, ranges)

    def _apply(self, machine: Machine, committed: CommittedStep) -> ev.MemberEvent:
        self.records[committed.step] = committed.record
        return super()._apply(machine, committed)


@pytest.mark.parametrize("delays", [(0, 1, 1, 1), (1, 0, 0, 0), (0, 0, 0, 1), (0, 0.3, 0.6, 1)], ids=str)
def test_a_long_pause_costs_nobody_its_place_or_its_work(delays: tuple[float, ...]) -> None:
    sim = Paused(Schedule(1, 4, 5), [60.2 + delay for delay in delays])
    during: list[MemberRole] = []
    sim._at(59.0, lambda: during.extend(roles(sim)))
    report = sim.run()
    assert during == [MemberRole.MEMBER] * 4 and report.views == 1 and 61 < report.seconds < 63
    assert len(sim.records[Paused.STEP].contributors) == 4 and sim.records[Paused.STEP].attempt == 0


def test_views_change_during_a_pause() -> None:
    sim = Paused(Schedule(1, 3, 5, late=1), [30.0] * 4)
    sim._at(10.0, lambda: sim._kill(sim.machines["peer00"], Crash(0, 0, silent=True, restart_after=5.0)))
    during: list[MemberRole] = []
    sim._at(29.0, lambda: during.extend(roles(sim)))
    assert sim.run().steps == 5
    assert during == [MemberRole.MEMBER] * 4 and log_of(sim).view.members[-1] == "peer00"


def test_a_paused_member_applies_the_steps_of_others() -> None:
    assert Paused(Schedule(1, 3, 5), [0.0, 0.0, float("inf")]).run().steps == 5


def test_a_leader_cannot_run_ahead_of_a_paused_majority() -> None:
    sim = Paused(Schedule(1, 3, 5, limit=40.0), [0.0, float("inf"), float("inf")])
    with pytest.raises(InvariantViolationError, match="no progress"):
        sim.run()
    assert max(sim.records) == Paused.STEP - 1


def print_replays() -> None:
    for seed in (0, 2):
        sim = CrashWaves(Schedule(seed, 6, 60, limit=400.0, has_roster=False), CollectiveOptions(min_members=6))
        sim.uses_checkpoints = True
        print(sim.run())


REPLAY = f"from {__name__} import print_replays; print_replays()"


@pytest.mark.slow
def test_a_seed_replays_in_another_process() -> None:
    """A different hash seed changes the iteration order of sets."""

    def replayed(hashes: int) -> bytes:
        surroundings = {**os.environ, "PYTHONHASHSEED": str(hashes)}
        return subprocess.run([sys.executable, "-c", REPLAY], env=surroundings, capture_output=True, check=True).stdout

    assert replayed(1) == replayed(2)
