"""Invariants hold under fault schedules, and injected bugs are detected."""

import itertools
from collections.abc import Iterator
from dataclasses import replace
from typing import Literal

import msgspec
import numpy as np
import pytest

from hydra_node.allreduce.consensus.proposer import Proposal, Proposer
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core import commit_proof
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import Action, Applied, Apply, LeaveRequested, MemberEvent, MemberRole, PeerDown
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.record import StepRecord, ViewRecord
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.reduction import Reduction
from hydra_node.allreduce.replication import heartbeats
from hydra_node.allreduce.replication.replica import Replica
from hydra_node.allreduce.tensor import sharding, vectors
from hydra_node.allreduce.tensor.vectors import raw
from tests.simulators.allreduce.schedule import Crash, Partition, Pause, Schedule
from tests.simulators.allreduce.simulator import InvariantViolationError, Simulator, run


@pytest.mark.usefixtures("infrequent_gc")
@pytest.mark.parametrize(("has_roster", "count"), [(True, 80), (False, 30)], ids=["paid", "unpaid"])
def test_invariants_hold_under_fault_schedules(has_roster: bool, count: int) -> None:
    for seed in range(count):
        run(Schedule.draw(seed, max_peers=5, has_roster=has_roster))


def test_simulation_is_deterministic() -> None:
    assert run(Schedule.draw(17)) == run(Schedule.draw(17))


def test_fault_free_swarm_stays_in_its_first_view() -> None:
    report = run(Schedule(seed=1, peers=4, steps=10))
    assert report.views == 1 and report.seconds < 5


@pytest.mark.parametrize("seed", [55543904024, 55543915287])
def test_a_paused_founder_yields_to_the_view_that_its_members_formed_meanwhile(seed: int) -> None:
    schedule = Schedule.draw(seed, max_peers=5, has_roster=False)
    assert run(schedule).steps == schedule.steps


@pytest.mark.parametrize("peers", [1, 2, 3])
def test_swarm_progresses_if_all_contributions_are_non_finite(peers: int) -> None:
    report = run(Schedule(seed=1, peers=peers, steps=3, bad=tuple(range(peers)), has_roster=False))
    assert report.steps == 3 and report.seconds < 5


@pytest.mark.slow
@pytest.mark.parametrize("peers", [2, 3, 4, 6])
def test_evenly_diverged_swarm_converges(peers: int) -> None:
    """Each half needs the other's votes; the simulator checks convergence."""
    for seed in range(10):
        sim = Simulator(Schedule(seed=seed, peers=peers, steps=8, has_roster=False))
        for machine in sim.machines.values():
            machine.parameters += np.float32(machine.index >= (peers + 1) // 2)
        assert sim.run().seconds < 10


@pytest.mark.slow
@pytest.mark.parametrize("peers", [3, 4, 6])
def test_contribution_from_an_abandoned_state_is_excluded(peers: int) -> None:
    """The invariant checker knows the state behind each gradient."""
    for seed, odd in itertools.product(range(5), range(peers)):
        sim = Simulator(Schedule(seed=seed, peers=peers, steps=10, has_roster=False))
        sim.machines[f"peer{odd:02d}"].parameters += np.float32(1)
        sim.run()


def test_half_of_a_paid_swarm_cannot_force_its_state() -> None:
    sim = Simulator(Schedule(seed=1, peers=2, steps=3, has_roster=True, limit=20.0))
    one, odd = sim.machines.values()
    odd.parameters += np.float32(1)
    odd.member.context.state_digest = odd.reported_digest = odd.digest()
    with pytest.raises(InvariantViolationError, match="no progress"):
        sim.run()
    assert one.step == odd.step == 0 and np.allclose(odd.parameters, one.parameters + 1), "states must not merge"


def test_a_member_that_hears_of_a_new_epoch_from_a_learner_catches_up() -> None:
    assert not run(Schedule.draw(68303222, max_peers=5, has_roster=False)).waits


def test_a_plan_that_arrives_after_its_leader_has_crashed_wastes_no_gradient() -> None:
    """The only member that works on the plan sends no promise. The simulator checks that it computes once."""
    run(Schedule.draw(600778, max_peers=5, has_roster=True))


@pytest.mark.slow
@pytest.mark.parametrize("victim", [0, 1, 3])
def test_recovery_is_fast_after_a_crash_at_any_message(victim: int) -> None:
    for after in range(1, 120, 3):
        report = run(
            Schedule(seed=after, peers=4, steps=3, crashes=(Crash(victim, after, False, None),), has_roster=False),
            options=THREE,
        )
        assert report.waits or report.seconds < 12


class Late(Member):
    """The last peer detects failures 20 ms after the others."""

    news: PeerDown | None = None
    notices_at = float("inf")

    def handle(self, event: MemberEvent, now: float) -> list[Action]:
        actions: list[Action] = []
        if isinstance(event, PeerDown) and self.context.me == "peer03":
            self.news, self.notices_at = event, now + 0.02
        else:
            actions += super().handle(event, now)
        if self.news is not None and now >= self.notices_at:
            actions += super().handle(self.news, now)
            self.news, self.notices_at = None, float("inf")
        self.wake_at = min(self.wake_at, self.notices_at)
        return actions


def test_late_failure_detection_does_not_delay_the_new_leader() -> None:
    for after in range(10, 100, 10):
        schedule = Schedule(seed=after, peers=4, steps=3, crashes=(Crash(0, after, False, None),), has_roster=False)
        at_once = run(schedule, options=THREE)
        late = run(schedule, Late, options=THREE)
        assert late.seconds < at_once.seconds + THREE.heartbeat_interval / 2


def test_paused_leader_is_fenced_and_rejoins() -> None:
    report = run(Schedule(seed=5, peers=4, steps=6, pauses=(Pause(0, 0.3, 12.0),), has_roster=False))
    assert report.views >= 2


def test_minority_waits_without_split_brain() -> None:
    left, right = frozenset({0, 1}), frozenset({2, 3, 4})
    partitions = (Partition(left, right, 0.3, 20.0), Partition(right, left, 0.3, 20.0))
    run(Schedule(seed=6, peers=5, steps=5, partitions=partitions, has_roster=False))


def test_losing_two_of_three_reports_quorum_loss() -> None:
    crashes = (Crash(1, 30, False, None), Crash(2, 30, False, None))
    assert run(Schedule(seed=7, peers=3, steps=9, crashes=crashes, limit=60.0, has_roster=False), options=THREE).waits


@pytest.mark.parametrize(("peers", "banned"), [(4, 2), (4, 0), (2, 1), (2, 0)])
def test_banned_member_is_removed_and_not_readmitted(peers: int, banned: int) -> None:
    name = f"peer{banned:02d}"

    class BanAware(Member):
        def handle(self, event: MemberEvent, now: float) -> list[Action]:
            # Members learn of the ban at different times.
            hears_at = 0.5 + 0.3 * int(self.context.me[-1])
            self.context.is_banned = lambda peer: peer == name and now > hears_at
            return super().handle(event, now)

    sim = Simulator(Schedule(seed=11, peers=peers, steps=12, has_roster=False), BanAware)
    sim.run()
    other = sim.machines["peer01" if banned != 1 else "peer00"].member
    assert other.log is not None and name not in other.log.view.members
    assert any(getattr(entry.record, "removed", {}).get(name) == "banned" for entry in other.log.view_entries)
    assert sim.machines[name].member.role is MemberRole.EJECTED


@pytest.mark.slow
@pytest.mark.parametrize("peers", [2, 4])
@pytest.mark.parametrize("last_incarnation", [1000, 10**9], ids=["monotonic clock", "clock rollback"])
def test_restarted_member_contributes_again(peers: int, last_incarnation: int) -> None:
    """A pair needs the restarted member's vote immediately; the last member rejoins at the same rank."""
    for victim in (0, peers - 1):
        for after in range(1, 60, 7):
            crash = Crash(victim, after, after % 2 == 0, 1.5)
            schedule = Schedule(seed=after, peers=peers, steps=30, crashes=(crash,), limit=60.0, has_roster=False)
            sim = Simulator(schedule, options=CollectiveOptions(min_members=peers))
            sim.incarnations = itertools.count(last_incarnation + peers, 1000 if last_incarnation == 1000 else -1)
            assert not sim.run().waits
            log = sim.machines[f"peer{1 - victim if peers == 2 else 1:02d}"].member.log
            assert log is not None and len(log.view.members) == peers
            newest = log.since(log.height - 1, 10**9) or []
            assert [len(entry.record.contributors) for entry in newest if isinstance(entry.record, StepRecord)] == [
                peers
            ]


@pytest.mark.slow
def test_incarnations_stay_distinct_after_clock_rollbacks() -> None:
    """Otherwise the second would vote without knowing the votes of the first."""

    class Twice(Simulator):
        """The restarted member crashes again."""

        again: Crash | None = Crash(1, 40, True, 0.1)

        def _start(self, index: int) -> None:
            super()._start(index)
            if self.now > 0 and self.again is not None:
                self._crashes[self._name(index)], self.again = self.again, None

    for seed in range(60):
        first = Crash(1, 5 + seed % 50, True, 0.5)
        sim = Twice(
            Schedule(
                seed=seed, peers=3, steps=10, crashes=(first,), loss=0.1, lossy_until=10, limit=120.0, has_roster=False
            )
        )
        sim.incarnations = itertools.count(900, -1)
        sim.run()


def test_non_finite_contribution_is_rejected_and_attributed() -> None:
    schedule = Schedule(seed=8, peers=4, steps=3, bad=(2,), has_roster=False)
    sim = Simulator(schedule)
    sim.run()
    log = sim.machines["peer00"].member.log
    assert log is not None
    entries = log.since(1, 10**9) or []
    assert {peer for entry in entries for peer in getattr(entry.record, "rejected", {})} == {"peer02"}


def test_slow_links_exclude_no_contribution() -> None:
    sim = Simulator(Schedule(seed=12, peers=4, steps=4, delay=0.7, has_roster=False))
    sim.run()
    log = sim.machines["peer00"].member.log
    assert log is not None
    steps = [entry.record for entry in log.since(1, 10**9) or [] if isinstance(entry.record, StepRecord)]
    assert len(steps) == 4 and all(len(step.contributors) == 4 for step in steps)


@pytest.fixture
def few_owners(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    """Make a small swarm behave like a large one, in which most members own no shard and watch only the leader."""
    monkeypatch.setattr(sharding, "MAX_OWNERS", 2)
    monkeypatch.setattr(heartbeats, "MAX_MESH", 2)
    monkeypatch.setattr(vectors, "MIN_CHUNK", 256)
    vectors.shards.cache_clear()
    yield monkeypatch
    vectors.shards.cache_clear()


@pytest.mark.slow
@pytest.mark.usefixtures("few_owners")
def test_invariants_hold_if_most_members_own_no_shard() -> None:
    for seed in range(60):
        run(Schedule.draw(seed, max_peers=7))


@pytest.mark.slow
def test_128_members_survive_a_crash(few_owners: pytest.MonkeyPatch) -> None:
    few_owners.setattr(sharding, "MAX_OWNERS", 32)
    few_owners.setattr(vectors, "MIN_CHUNK", 32)
    crash = Crash(40, 700, False, None)
    sim = Simulator(
        Schedule(seed=1, peers=128, steps=3, crashes=(crash,), has_roster=False), options=CollectiveOptions(128)
    )
    report = sim.run()
    assert report.steps == 3 and report.views == 2 and report.seconds < 10


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["int4", "int8"])
def test_members_converge_with_every_codec(codec: Literal["int4", "int8"]) -> None:
    for seed in range(30, 36):
        schedule = Schedule.draw(seed, max_peers=4, has_roster=False)
        run(schedule, options=replace(Simulator(schedule).options, codec=codec))


def test_late_joiner_is_admitted_without_a_stall() -> None:
    calm = run(Schedule(seed=9, peers=4, steps=30, has_roster=False))
    joined = run(Schedule(seed=9, peers=4, steps=30, late=1, has_roster=False))
    assert joined.views == 2 and joined.seconds < 1.5 * calm.seconds


@pytest.mark.slow
def test_late_joiner_is_not_evicted_while_its_admission_is_in_flight() -> None:
    class SlowAdmission(Simulator):
        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            late = 0.0
            if target == "peer04" and isinstance(message, msg.CommittedEntries):
                views = [entry for entry in msg.unpack_entries(message.payload) if isinstance(entry.record, ViewRecord)]
                late = 2.5 if views else 0.0
            self._at(late, lambda: super(SlowAdmission, self)._deliver(source, target, message))

    assert SlowAdmission(Schedule(seed=9, peers=4, steps=60, late=1, has_roster=False)).run().views == 2


def test_leaving_member_is_removed_by_a_view_change() -> None:
    class Leaver(Member):
        def handle(self, event: MemberEvent, now: float) -> list[Action]:
            actions = super().handle(event, now)
            if self.context.me == "peer00" and isinstance(event, Applied) and event.step == 1:
                actions += super().handle(LeaveRequested(), now)
            return actions

    sim = Simulator(Schedule(seed=10, peers=4, steps=5, limit=30.0, has_roster=False), Leaver)
    with pytest.raises(InvariantViolationError, match=r"'peer00': \(True, [23], 'left'\)"):
        # The simulator waits for all members, and only the one that left does not finish.
        sim.run()
    others = [machine for name, machine in sim.machines.items() if name != "peer00"]
    assert all(machine.step == 5 and machine.member.done for machine in others)


THREE = CollectiveOptions(min_members=3)


# injected bugs, one faulty line each


class Unfenced(Slot):
    """Participates in attempts that it promised to reject."""

    def _is_stale(self, attempt: int) -> bool:
        return False

    def _on_plan(self, sender: str, plan: msg.StepPlan, now: float) -> None:
        super()._on_plan(sender, plan, now)
        self.acceptor.promised = min(self.acceptor.promised, plan.attempt)

    def _vote(self) -> None:
        promised, self.acceptor.promised = self.acceptor.promised, -1
        super()._vote()
        self.acceptor.promised = max(promised, self.acceptor.promised)


class IgnoresVotes(Proposer):
    """Ignores previously accepted values."""

    def _voted_value(self, proposal: Proposal) -> None:
        return None


class CommitsAlone(Slot):
    """Commits on its own vote."""

    def _is_quorum(self, votes: int) -> bool:
        return votes >= 1


class AppliesEarly(Member):
    """Applies staged values before they are committed."""

    def _drain(self, now: float) -> None:
        super()._drain(now)
        if self.slot is not None and self.log is not None:
            for record, result in self.slot.staged.values():
                if isinstance(record, StepRecord) and record.step == self.log.step:
                    proof = commit_proof.CommitProof(b"", 0, 0, 0, {})
                    self.context.actions.append(Apply(CommittedStep(record, proof, raw(result))))


class ArrivalOrder(Slot):
    """Sums in arrival order."""

    def _order(self, current: Reduction, contributors: tuple[str, ...]) -> list[int]:
        return [contributors.index(peer) for peer in current.shards if peer in contributors]

    def _sum_shard(self, current: Reduction) -> None:
        super()._sum_shard(current)
        if current.own_sum_id is not None:
            work = self.context.actions.pop()
            order = self._order(current, current.record.contributors if current.record else current.plan.participants)
            inputs = {name: [getattr(work, name)[index] for index in order] for name in ("contributions", "weights")}
            self.context.actions.append(msgspec.structs.replace(work, **inputs))


class TwoLeaders(Proposer):
    """Takes over without the promises of a majority."""

    def _has_quorum(self, proposal: Proposal) -> bool:
        return True

    def _is_leader(self) -> bool:
        return self.rank <= 1

    def _count_alive(self) -> int:
        return len(self.view.members)


class HidesVote(Slot):
    """Hides its vote from a new proposer."""

    def _on_prepare(self, sender: str, message: msg.Prepare) -> None:
        self.acceptor.voted = None
        super()._on_prepare(sender, message)


class OwnSet(ArrivalOrder):
    """Omits locally late contributions from its shard, regardless of the proposal."""

    def _order(self, current: Reduction, contributors: tuple[str, ...]) -> list[int]:
        order = list(range(len(contributors)))
        return order[1:] if self.context.me == self.view.members[-1] and len(order) > 2 else order


class Recomputes(Slot):
    """Recomputes its gradient after every view change."""

    def __init__(self, context: Context, log: Log) -> None:
        super().__init__(context, log)
        context.contribution = context.requested = None


class VotesAfterRestart(Replica):
    """Votes after a restart despite having lost its earlier votes."""

    @property
    def is_member(self) -> bool:
        return self.log is not None and self.context.me in self.log.view.members


def with_slot(kind: type[Slot]) -> type[Member]:
    return type("Buggy", (Member,), {"slot_class": kind})


def with_proposer(kind: type[Proposer]) -> type[Member]:
    return type("Buggy", (Member,), {"proposer_class": kind})


BUGS = {
    "no fence": with_slot(Unfenced),
    "no vote adoption": with_proposer(IgnoresVotes),
    "votes hidden from a new proposer": with_slot(HidesVote),
    "commit without a majority": with_slot(CommitsAlone),
    "apply before the commit proof": AppliesEarly,
    "sum in arrival order": with_slot(ArrivalOrder),
    "two leaders": with_proposer(TwoLeaders),
    "another set for one shard": with_slot(OwnSet),
    "work thrown away with the view": with_slot(Recomputes),
    "votes after a restart": type("Buggy", (Member,), {"replica_class": VotesAfterRestart}),
}


def adversarial_schedules(seed: int) -> list[Schedule]:
    """Return adversarial schedules that partition or pause the leader between proposal and commit."""
    drawn = Schedule.draw(seed, max_peers=5, has_roster=False)
    start = 0.2 + seed % 400 * 0.005
    mute = Partition(frozenset({0}), frozenset({1, 2}), start, start + 9)
    one, two = frozenset({1}), frozenset({2})
    partition = (Partition(one, two, start, start + 5), Partition(two, one, start, start + 5))
    return [
        Schedule(seed, 3, 3, delay=0.05, partitions=(mute, *partition), limit=60.0, has_roster=False),
        drawn,
        Schedule(
            seed,
            3,
            3,
            delay=0.05,
            partitions=(mute, *partition),
            crashes=(Crash(1, 10 + seed % 30, False, 0.1),),
            limit=60.0,
            has_roster=False,
        ),
        Schedule(
            seed,
            5,
            4,
            loss=0.15,
            lossy_until=20.0,
            pauses=(Pause(0, 0.5 + seed % 20 / 10, 9.0),),
            limit=60.0,
            has_roster=False,
        ),
        # The leader resumes while its successor's proposal is in flight.
        Schedule(
            seed,
            3,
            3,
            delay=0.3,
            pauses=(Pause(0, 1 + seed % 20 / 8, 3 + seed % 20 / 8 + seed % 7 / 8),),
            has_roster=False,
        ),
    ]


def test_upload_times_inflated_by_loss_do_not_delay_repairs() -> None:
    run(adversarial_schedules(927)[3])


# For rarely triggered bugs, start near a seed known to expose them.
FIRST = {
    "no fence": 1,
    "no vote adoption": 224,
    "votes hidden from a new proposer": 224,
    "two leaders": 12,
    "votes after a restart": 565,
}


@pytest.mark.parametrize("bug", BUGS)
def test_injected_bug_is_detected(bug: str) -> None:
    first = FIRST.get(bug, 0)
    for seed in range(first, first + 300):
        for schedule in adversarial_schedules(seed):
            try:
                run(schedule, BUGS[bug])
            except InvariantViolationError:
                return
    pytest.fail(f"{bug!r} was not found")


def test_leader_does_not_wait_for_an_owner_that_promised_a_later_attempt() -> None:
    assert run(Schedule.draw(5499606203, max_peers=5, has_roster=False)).steps == 4
