"""Thousands of schedules of faults never break a promise; planted bugs are found."""

import itertools
from collections.abc import Iterator
from dataclasses import replace
from typing import Literal

import numpy as np
import pytest

from hydra_node.collective.allreduce import ReduceSpec, Round
from hydra_node.collective.consensus.proposer import Proposal, Proposer
from hydra_node.collective.consensus.slot import Slot
from hydra_node.collective.member import Member
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.events import Action, Applied, Apply, Event, LeaveRequested, PeerDown, Role
from hydra_node.collective.protocol.log import Log
from hydra_node.collective.protocol.record import StepRecord, ViewRecord
from hydra_node.collective.protocol.workload import CommittedStep
from hydra_node.collective.tensor import sharding, vectors
from hydra_node.collective.tensor.vectors import raw
from hydra_node.testing.collective.schedule import Cut, Death, Pause, Schedule
from hydra_node.testing.collective.simulator import InvariantViolationError, World, run


@pytest.mark.usefixtures("seldom_collected")
@pytest.mark.parametrize("block", range(20))
def test_schedules_of_faults_break_no_promise(block: int) -> None:
    for seed in range(100 * block, 100 * block + 100):
        run(Schedule.draw(seed, largest=5))


def test_a_seed_gives_the_same_run_again() -> None:
    assert run(Schedule.draw(17)) == run(Schedule.draw(17))


def test_a_calm_swarm_stays_in_its_first_view() -> None:
    report = run(Schedule(seed=1, peers=4, steps=10))
    assert report.views == 1 and report.seconds < 5


@pytest.mark.parametrize("peers", [1, 2, 3])
def test_a_swarm_goes_on_if_everybody_s_numbers_are_bad_from_the_first_step_on(peers: int) -> None:
    report = run(Schedule(seed=1, peers=peers, steps=3, bad=tuple(range(peers))))
    assert report.steps == 3 and report.seconds < 5


@pytest.mark.parametrize("peers", [2, 3, 4, 6])
def test_half_of_the_members_go_over_to_the_state_of_the_others(peers: int) -> None:
    """Each needs the votes of the other half; the world checks that all end alike."""
    for seed in range(10):
        world = World(Schedule(seed=seed, peers=peers, steps=8))
        for machine in world.machines.values():
            machine.parameters += np.float32(machine.index >= (peers + 1) // 2)
        assert world.run().seconds < 10


@pytest.mark.parametrize("peers", [3, 4, 6])
def test_no_work_counts_that_began_from_a_state_that_was_left(peers: int) -> None:
    """The oracle knows what each gradient was computed from."""
    for seed, odd in itertools.product(range(5), range(peers)):
        world = World(Schedule(seed=seed, peers=peers, steps=10))
        world.machines[f"peer{odd:02d}"].parameters += np.float32(1)
        world.run()


def test_where_a_chain_pays_half_of_the_members_force_no_state_on_the_others() -> None:
    world = World(Schedule(seed=1, peers=2, steps=3, chain=True, limit=20.0))
    one, odd = world.machines.values()
    odd.parameters += np.float32(1)
    with pytest.raises(InvariantViolationError, match="no progress"):
        world.run()
    assert one.step == odd.step == 1 and np.allclose(odd.parameters, one.parameters + 1), "each keeps its own"


@pytest.mark.parametrize("victim", [0, 1, 3])
def test_a_death_after_any_message_costs_little_time(victim: int) -> None:
    for after in range(1, 120, 3):
        report = run(Schedule(seed=after, peers=4, steps=3, deaths=(Death(victim, after, False, None),)), options=THREE)
        assert report.waits or report.seconds < 12


class Late(Member):
    """The last peer notices 20 ms after the others that somebody is gone."""

    news: PeerDown | None = None
    notices_at = float("inf")

    def handle(self, event: Event, now: float) -> list[Action]:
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


def test_who_notices_a_death_after_the_next_leader_did_keeps_nobody_waiting() -> None:
    for after in range(10, 100, 10):
        schedule = Schedule(seed=after, peers=4, steps=3, deaths=(Death(0, after, False, None),))
        at_once = run(schedule, options=THREE)
        late = run(schedule, Late, options=THREE)
        assert late.seconds < at_once.seconds + THREE.beat / 2


def test_a_paused_leader_that_returns_is_fenced_and_comes_back() -> None:
    report = run(Schedule(seed=5, peers=4, steps=6, pauses=(Pause(0, 0.3, 12.0),)))
    assert report.views >= 2


def test_a_minority_waits_and_nobody_splits_off() -> None:
    left, right = frozenset({0, 1}), frozenset({2, 3, 4})
    cuts = (Cut(left, right, 0.3, 20.0), Cut(right, left, 0.3, 20.0))
    run(Schedule(seed=6, peers=5, steps=5, cuts=cuts))


def test_two_of_three_gone_is_a_named_wait() -> None:
    deaths = (Death(1, 30, False, None), Death(2, 30, False, None))
    assert run(Schedule(seed=7, peers=3, steps=9, deaths=deaths, limit=60.0), options=THREE).waits


@pytest.mark.parametrize(("peers", "banned"), [(4, 2), (4, 0), (2, 1), (2, 0)])
def test_a_banned_member_is_voted_out_and_not_let_in_again(peers: int, banned: int) -> None:
    name = f"peer{banned:02d}"

    class Judged(Member):
        def handle(self, event: Event, now: float) -> list[Action]:
            # members hear of the ban at different times
            hears_at = 0.5 + 0.3 * int(self.context.me[-1])
            self.context.is_banned = lambda peer: peer == name and now > hears_at
            return super().handle(event, now)

    world = World(Schedule(seed=11, peers=peers, steps=12), Judged)
    world.run()
    other = world.machines["peer01" if banned != 1 else "peer00"].member
    assert other.log is not None and name not in other.log.view.members
    assert any(getattr(entry.record, "removed", {}).get(name) == "banned" for entry in other.log.lineage)
    assert world.machines[name].member.role is Role.EJECTED


@pytest.mark.parametrize("peers", [2, 4])
@pytest.mark.parametrize("last_run", [1000, 10**9], ids=["a later run", "a clock that went back"])
def test_work_counts_again_after_a_death_and_a_return(peers: int, last_run: int) -> None:
    """Two that go on need the returned one's vote at once; the last member comes back to the same place."""
    for victim in (0, peers - 1):
        for after in range(1, 60, 7):
            death = Death(victim, after, after % 2 == 0, 1.5)
            schedule = Schedule(seed=after, peers=peers, steps=30, deaths=(death,), limit=60.0)
            world = World(schedule, options=Options(min_members=peers))
            world.runs = itertools.count(last_run + peers, 1000 if last_run == 1000 else -1)
            assert not world.run().waits
            log = world.machines[f"peer{1 - victim if peers == 2 else 1:02d}"].member.log
            assert log is not None and len(log.view.members) == peers
            newest = log.since(log.height - 1, 10**9) or []
            assert [len(entry.record.contributors) for entry in newest if isinstance(entry.record, StepRecord)] == [
                peers
            ]


def test_two_runs_whose_clocks_went_back_are_never_taken_for_one() -> None:
    """The second would vote without knowing what the first had voted."""

    class Twice(World):
        """Who comes back dies once more."""

        again: Death | None = Death(1, 40, True, 0.1)

        def _start(self, index: int) -> None:
            super()._start(index)
            if self.now > 0 and self.again is not None:
                self._deaths[self._name(index)], self.again = self.again, None

    for seed in range(60):
        first = Death(1, 5 + seed % 50, True, 0.5)
        world = Twice(Schedule(seed=seed, peers=3, steps=10, deaths=(first,), loss=0.1, lossy_until=10, limit=120.0))
        world.runs = itertools.count(900, -1)
        world.run()


def test_numbers_that_are_not_finite_are_rejected_by_name() -> None:
    schedule = Schedule(seed=8, peers=4, steps=3, bad=(2,))
    world = World(schedule)
    world.run()
    log = world.machines["peer00"].member.log
    assert log is not None
    entries = log.since(1, 10**9) or []
    assert {peer for entry in entries for peer in getattr(entry.record, "rejected", {})} == {"peer02"}


def test_on_slow_links_everybody_s_work_counts() -> None:
    world = World(Schedule(seed=12, peers=4, steps=4, delay=0.7))
    world.run()
    log = world.machines["peer00"].member.log
    assert log is not None
    steps = [entry.record for entry in log.since(1, 10**9) or [] if isinstance(entry.record, StepRecord)]
    assert len(steps) == 4 and all(len(step.contributors) == 4 for step in steps)


@pytest.fixture
def small_groups(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    """Small groups and small chunks, so that everybody owns something."""
    monkeypatch.setattr(sharding, "LARGEST", 2)
    monkeypatch.setattr(vectors, "MIN_CHUNK", 256)
    vectors.shards.cache_clear()
    sharding.layout.cache_clear()
    yield monkeypatch
    vectors.shards.cache_clear()
    sharding.layout.cache_clear()


@pytest.mark.usefixtures("small_groups")
def test_groups_that_reduce_one_after_the_other_break_no_promise() -> None:
    for seed in range(60):
        run(Schedule.draw(seed, largest=7))


@pytest.mark.usefixtures("small_groups")
def test_groups_pass_on_unfinished_sums_with_all_their_bits() -> None:
    for seed in range(36, 40):
        schedule = Schedule.draw(seed, largest=6)
        run(schedule, options=replace(World(schedule).options, codec="int8"))


@pytest.mark.slow
def test_128_members_reduce_in_groups_and_survive_a_death_among_them(small_groups: pytest.MonkeyPatch) -> None:
    small_groups.setattr(sharding, "LARGEST", 32)
    small_groups.setattr(vectors, "MIN_CHUNK", 32)
    death = Death(40, 700, False, None)
    world = World(Schedule(seed=1, peers=128, steps=3, deaths=(death,)), options=Options(128, max_members=128))
    report = world.run()
    assert report.steps == 3 and report.views == 2 and report.seconds < 10


@pytest.mark.parametrize("codec", ["bf16", "int8"])
def test_members_end_alike_with_every_codec(codec: Literal["bf16", "int8"]) -> None:
    for seed in range(30, 36):
        schedule = Schedule.draw(seed, largest=4)
        run(schedule, options=replace(World(schedule).options, codec=codec))


def test_a_latecomer_is_admitted_while_nobody_stalls() -> None:
    calm = run(Schedule(seed=9, peers=4, steps=30))
    joined = run(Schedule(seed=9, peers=4, steps=30, late=1))
    assert joined.views == 2 and joined.seconds < 1.5 * calm.seconds


def test_a_latecomer_is_not_shut_out_again_while_its_admission_is_on_its_way() -> None:
    class SlowAdmission(World):
        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            late = 0.0
            if target == "peer04" and isinstance(message, msg.Committed):
                views = [entry for entry in msg.unpack_entries(message.payload) if isinstance(entry.record, ViewRecord)]
                late = 2.5 if views else 0.0
            self._at(late, lambda: super(SlowAdmission, self)._deliver(source, target, message))

    assert SlowAdmission(Schedule(seed=9, peers=4, steps=60, late=1)).run().views == 2


def test_a_member_that_leaves_is_replaced_by_a_view_without_it() -> None:
    class Leaver(Member):
        def handle(self, event: Event, now: float) -> list[Action]:
            actions = super().handle(event, now)
            if self.context.me == "peer00" and isinstance(event, Applied) and event.step == 1:
                actions += super().handle(LeaveRequested(), now)
            return actions

    world = World(Schedule(seed=10, peers=4, steps=5, limit=30.0), Leaver)
    with pytest.raises(InvariantViolationError, match=r"'peer00': \(True, [23], 'left'\)"):
        # the world waits for all; the one that left is the only one not to finish
        world.run()
    others = [machine for name, machine in world.machines.items() if name != "peer00"]
    assert all(machine.step == 5 and machine.member.done for machine in others)


THREE = Options(min_members=3)


# planted bugs: each is one line that is wrong


class Unfenced(Slot):
    """Takes part in attempts that it promised to refuse."""

    def _stale(self, attempt: int) -> bool:
        return False

    def _take_plan(self, sender: str, plan: msg.Plan, now: float) -> None:
        super()._take_plan(sender, plan, now)
        self.acceptor.promised = min(self.acceptor.promised, plan.attempt)

    def _vote(self) -> None:
        promised, self.acceptor.promised = self.acceptor.promised, -1
        super()._vote()
        self.acceptor.promised = max(promised, self.acceptor.promised)


class Forgetful(Proposer):
    """Does not ask what was voted before."""

    def _voted_value(self, proposal: Proposal) -> None:
        return None


class Hasty(Slot):
    """Commits on its own vote."""

    def _certified(self, votes: int) -> bool:
        return votes >= 1


class Eager(Member):
    """Has the workload apply what it merely holds."""

    def _settle(self, now: float) -> None:
        super()._settle(now)
        if self.slot is not None and self.log is not None:
            for record, result in self.slot.staged.values():
                if isinstance(record, StepRecord) and record.step == self.log.step:
                    proof = certificates.Certificate(b"", 0, 0, 0, {})
                    self._actions.append(Apply(CommittedStep(record, proof, raw(result), memoryview(b""))))


class ArrivalOrder(Slot):
    """Adds up in the order in which contributions came."""

    def _summation_order(self, current: Round, recipe: ReduceSpec) -> tuple[str, ...]:
        return tuple(peer for peer in current.shards if peer in recipe.contributors)


class TwoLeaders(Proposer):
    """Takes over without the promises of a majority."""

    def _promised(self, proposal: Proposal) -> bool:
        return True

    def _acting(self) -> bool:
        return self.rank <= 1

    def _alive(self) -> int:
        return len(self.view.members)


class Unlocked(Slot):
    """Tells a new proposer nothing of what it voted."""

    def _take_prepare(self, sender: str, message: msg.Prepare) -> None:
        self.acceptor.voted = None
        super()._take_prepare(sender, message)


class OwnSet(Slot):
    """Leaves out of its shard whoever was late here, whatever was agreed."""

    def _summation_order(self, current: Round, recipe: ReduceSpec) -> tuple[str, ...]:
        order = super()._summation_order(current, recipe)
        return order[1:] if self.context.me == self.view.members[-1] and len(order) > 2 else order


class Wasteful(Slot):
    """Computes its gradient anew whenever the members have changed."""

    def __init__(self, context: Context, log: Log) -> None:
        super().__init__(context, log)
        context.offer = context.asked = None


class Amnesiac(Member):
    """Comes back after a death and votes as if it remembered what it had voted."""

    def _is_member(self) -> bool:
        return self.log is not None and self.context.me in self.log.view.members


def with_slot(kind: type[Slot]) -> type[Member]:
    return type("Planted", (Member,), {"slot_class": kind})


def with_proposer(kind: type[Proposer]) -> type[Member]:
    return type("Planted", (Member,), {"proposer_class": kind})


BUGS = {
    "no fence": with_slot(Unfenced),
    "no vote adoption": with_proposer(Forgetful),
    "votes kept from a new proposer": with_slot(Unlocked),
    "commit without a majority": with_slot(Hasty),
    "apply before the certificate": Eager,
    "sum in arrival order": with_slot(ArrivalOrder),
    "two leaders": with_proposer(TwoLeaders),
    "another set for one shard": with_slot(OwnSet),
    "work thrown away with the view": with_slot(Wasteful),
    "votes after a loss of memory": Amnesiac,
}


def harsh(seed: int) -> list[Schedule]:
    """Schedules that hurt: a leader that is cut off or stops between deciding and telling."""
    drawn = Schedule.draw(seed, largest=5)
    start = 0.2 + seed % 400 * 0.005
    mute = Cut(frozenset({0}), frozenset({1, 2}), start, start + 9)
    one, two = frozenset({1}), frozenset({2})
    apart = (Cut(one, two, start, start + 5), Cut(two, one, start, start + 5))
    return [
        Schedule(seed, 3, 3, delay=0.05, cuts=(mute, *apart), limit=60.0),
        drawn,
        Schedule(
            seed, 3, 3, delay=0.05, cuts=(mute, *apart), deaths=(Death(1, 10 + seed % 30, False, 0.1),), limit=60.0
        ),
        Schedule(seed, 5, 4, loss=0.15, lossy_until=20.0, pauses=(Pause(0, 0.5 + seed % 20 / 10, 9.0),), limit=60.0),
    ]


# where a bug shows rarely, the search begins near a schedule that is known to show it
FIRST = {
    "no fence": 690,
    "no vote adoption": 47,
    "votes kept from a new proposer": 47,
    "votes after a loss of memory": 204,
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug: str) -> None:
    first = FIRST.get(bug, 0)
    for seed in range(first, first + 300):
        for schedule in harsh(seed):
            try:
                run(schedule, BUGS[bug])
            except InvariantViolationError:
                return
    pytest.fail(f"{bug!r} was not found")
