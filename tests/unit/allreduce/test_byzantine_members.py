"""A single Byzantine member cannot halt the swarm."""

from collections.abc import Callable, Iterable, Mapping
from unittest import mock

import msgspec
import pytest

from hydra_node.allreduce.consensus.proposer import Proposal, Proposer
from hydra_node.allreduce.consensus.slot import MAX_BALLOTS, RemovalReason, Slot
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.events import Action, Contributed, MemberEvent, Send, SnapshotTaken, Tick
from hydra_node.allreduce.core.record import Ranges, Record, StepRecord
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.reduction import Reduction, SignedSum, sum_message
from hydra_node.allreduce.replication.heartbeats import Heartbeats
from hydra_node.allreduce.tensor.codec import hash_slice
from tests.simulators.allreduce.schedule import Crash, Schedule
from tests.simulators.allreduce.simulator import SWARM, Simulator
from tests.support.allreduce.records import bare_record

LEADER, OTHER = "peer00", "peer02"
FIRST = 2
"""The first step with Byzantine behavior."""
FAR: Ranges = ((10**9, 10**9 + 5),)

Plan = Mapping[str, Ranges]

BAD_PLANS: dict[str, Callable[[Plan], Plan]] = {
    "samples for a non-member": lambda plan: {**plan, "nobody": FAR},
    "extra peer": lambda plan: {**plan, "nobody": ()},
    "samples outside the batch": lambda plan: {peer: FAR if peer != LEADER else own for peer, own in plan.items()},
    "overlapping ranges": lambda plan: dict.fromkeys(plan, plan[LEADER]),
    "reversed ranges": lambda plan: {**plan, LEADER: tuple((b, a) for a, b in plan[LEADER])},
}


class UnvalidatedSlot(Slot):
    """Lets the attacker accept its own invalid proposals."""

    def _reject_invalid(self, sender: str, ranges: Plan, size: int = 0) -> bool:
        return self.context.me != LEADER and super()._reject_invalid(sender, ranges, size)


def simulator_with(proposer: type[Proposer] = Proposer, slot: type[Slot] = Slot, peers: int = 4) -> Simulator:
    kind = type("ByzantineMember", (Member,), {"proposer_class": proposer, "slot_class": slot})
    return Simulator(Schedule(seed=1, peers=peers, steps=6, limit=60.0), kind, CollectiveOptions(min_members=peers))


def check_replaced(sim: Simulator) -> None:
    """Assert that the honest members finish in a view that the attacker does not lead."""
    sim.run()
    log = sim.machines["peer01"].member.log
    assert log is not None and log.step == 6 and log.view.members[0] != LEADER
    assert any(
        getattr(entry.record, "removed", {}).get(LEADER) == RemovalReason.INVALID_PROPOSAL for entry in log.view_entries
    )


@pytest.mark.parametrize("bad", BAD_PLANS)
def test_leader_with_an_invalid_plan_is_replaced(bad: str) -> None:
    class BadPlans(Proposer):
        def planned(self, step: int, ranges: Plan, now: float) -> None:
            super().planned(step, ranges, now)
            if self.context.me == LEADER and step >= FIRST and self._planned is not None:
                self._planned = BAD_PLANS[bad](self._planned)

    check_replaced(simulator_with(BadPlans))


@pytest.mark.parametrize(
    "tamper", [{"ranges": {"nobody": FAR}}, {"ranges": {LEADER: FAR}}, {"size": 5}, {"size": 0}], ids=str
)
def test_leader_with_an_invalid_record_is_replaced(tamper: dict[str, object]) -> None:
    class BadRecords(Proposer):
        def _propose(self, proposal: Proposal, record: Record) -> None:
            if self.context.me == LEADER and isinstance(record, StepRecord) and record.step >= FIRST:
                record = msgspec.structs.replace(record, **tamper)
            super()._propose(proposal, record)

    check_replaced(simulator_with(BadRecords, UnvalidatedSlot))


def test_wrong_size_contribution_is_rejected_even_if_it_is_the_only_one() -> None:
    class Short(Member):
        def handle(self, event: MemberEvent, now: float) -> list[Action]:
            if self.context.me == OTHER and isinstance(event, Contributed):
                event = msgspec.structs.replace(event, measured=hash_slice(event.measured.values[:5], 5))
            return super().handle(event, now)

    sim = Simulator(Schedule(seed=1, peers=3, steps=3, bad=(0, 1), limit=60.0), Short)
    assert sim.run().views == 1


def with_tampering(tamper: Callable[[msg.Message], msg.Message], peers: int = 4, seed: int = 1) -> Simulator:
    """Return a simulation in which a follower tampers with its messages from step FIRST on."""

    class Attacker(Member):
        def handle(self, event: MemberEvent, now: float) -> list[Action]:
            actions = super().handle(event, now)
            if self.context.me != OTHER or self.log is None or self.log.step < FIRST:
                return actions
            return [Send(each.to, tamper(each.message)) if isinstance(each, Send) else each for each in actions]

    sim = Simulator(
        Schedule(seed=seed, peers=peers, steps=6, limit=60.0), Attacker, CollectiveOptions(min_members=peers)
    )
    sim.byzantine.add(OTHER)
    return sim


def finish(sim: Simulator, steps: int = 6) -> None:
    """Run until the honest members converge, whatever happens to the attacker."""
    report = sim.run()
    assert report.steps == steps and report.seconds < 20


@pytest.mark.parametrize("norm", [-1e30, -1.0, float("nan"), float("inf")])
def test_invalid_squared_norm_does_not_halt_the_swarm(norm: float) -> None:
    def tamper(message: msg.Message) -> msg.Message:
        if not isinstance(message, msg.Report):
            return message
        received = tuple(msgspec.structs.replace(each, squared_norm=norm) for each in message.received)
        return msgspec.structs.replace(message, received=received)

    finish(with_tampering(tamper))


def test_owner_that_splits_the_votes_loses_its_shard() -> None:
    class Splits(Slot):
        def _send_part(self, current: Reduction, owner: str, size: int, to: Iterable[str]) -> None:
            if owner != OTHER or self.context.me != OTHER:
                return super()._send_part(current, owner, size, to)
            spec_id, total, _ = true = current.parts[owner]
            for peer in to:
                false = hash_slice(total.values + int(peer[-1]) + 1, size)
                message = sum_message(SWARM, self.log.step, spec_id, current.shard(owner, size)[0], false.digests)
                current.parts[owner] = SignedSum(spec_id, false, self.context.keys.sign(message))
                super()._send_part(current, owner, size, (peer,))
            current.parts[owner] = true
            return None

    sim = simulator_with(slot=Splits)
    sim.byzantine.add(OTHER)
    finish(sim)


def test_sender_of_a_message_that_raises_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """No bug triggered by a message may crash an honest member."""
    add_part = Slot._on_part

    def raise_error(slot: Slot, sender: str, part: msg.ResultPart) -> None:
        if not part.spec_id:
            raise ZeroDivisionError
        add_part(slot, sender, part)

    monkeypatch.setattr(Slot, "_on_part", raise_error)
    sim = with_tampering(
        lambda outgoing: (
            msgspec.structs.replace(outgoing, spec_id=b"") if isinstance(outgoing, msg.ResultPart) else outgoing
        )
    )
    finish(sim)
    assert all(sim.machines[name].member.ignored == {OTHER} for name in (LEADER, "peer01", "peer03"))


def test_exception_outside_message_handling_propagates(monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_error(statuses: Heartbeats, now: float) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(Heartbeats, "beat", raise_error)
    with pytest.raises(ZeroDivisionError):
        Simulator(Schedule(seed=1, peers=3, steps=3)).run()


@pytest.mark.parametrize("promised", [2**62, 2**62 - 1, 2**32, 1000])
def test_fabricated_attempt_does_not_halt_the_swarm(promised: int) -> None:
    """It must not cause endless retries either, since a step may outlast an attempt's timeout."""

    def tamper(message: msg.Message) -> msg.Message:
        return msgspec.structs.replace(message, promised=promised) if isinstance(message, msg.Status) else message

    sim = with_tampering(tamper)
    finish(sim)
    assert sim.now < 4, "the swarm must not wait for the attacker"


def test_leader_cannot_exhaust_the_attempt_numbers() -> None:
    class Late(Proposer):
        """Crashes as soon as it has promises."""

        def _next_attempt(self, newest: int) -> int:
            if self.context.me != LEADER or self.slot.log.step < FIRST:
                return super()._next_attempt(newest)
            sim._at(0.05, lambda: sim._kill(sim.machines[LEADER], Crash(0, 0, False, None)))
            return 2**62 - 1

    sim = simulator_with(Late, peers=3)
    sim.byzantine.add(LEADER)
    finish(sim)


@pytest.mark.parametrize("seed", range(5))
def test_lone_fabricated_vote_does_not_bind_a_new_leader(seed: int) -> None:
    """The leader crashes, and one promise reports a fabricated vote."""

    def tamper(message: msg.Message) -> msg.Message:
        if not isinstance(message, msg.Promise):
            return message
        voted = bare_record(height=message.height, view=message.view, step=message.step)
        return msgspec.structs.replace(message, voted=voted, voted_attempt=message.attempt - 1)

    sim = with_tampering(tamper, peers=5, seed=seed)
    sim._at(1.0, lambda: sim._kill(sim.machines[LEADER], Crash(0, 0, False, None)))
    sim.byzantine.add(LEADER)
    finish(sim)


class Behind(Member):
    """Keeps claiming that the others are behind and serves malformed or forged snapshots."""

    state: bytes | None = b"garbage"

    def handle(self, event: MemberEvent, now: float) -> list[Action]:
        lies = self.context.me == OTHER and self.log is not None and self.log.step >= FIRST
        if lies and isinstance(event, SnapshotTaken):
            event = SnapshotTaken(event.step, self.state or bytes(event.state[:8]) + bytes(len(event.state) - 8))
        actions = super().handle(event, now)
        if not lies or self.log is None:
            return actions
        others = [peer for peer in self.log.view.members if peer != OTHER]
        return [*actions, *(Send(peer, msg.Behind(height=2**60)) for peer in others if isinstance(event, Tick))]


@pytest.mark.parametrize("state", [b"garbage", None], ids=["malformed snapshot", "forged snapshot"])
def test_false_behind_message_does_not_replace_local_state(state: bytes | None) -> None:
    sim = Simulator(
        Schedule(seed=1, peers=4, steps=6, limit=60.0), type("ByzantineMember", (Behind,), {"state": state})
    )
    sim.byzantine.add(OTHER)
    finish(sim)


@pytest.mark.slow
def test_malformed_snapshot_is_refetched_from_another_donor() -> None:
    """A member restarts after the entries it needs were compacted."""
    for seed in range(6):
        crash = Crash(3, 60, False, 1.0)
        schedule = Schedule(seed=seed, peers=4, steps=40, crashes=(crash,), limit=60.0)
        sim = Simulator(schedule, Behind, CollectiveOptions(min_members=4, history_bytes=0))
        sim.byzantine.add(OTHER)
        finish(sim, steps=40)


SNAPSHOT_ATTACKS: dict[str, Callable[[msg.Message], msg.Message | None]] = {
    "oversized snapshot": lambda outgoing: (
        msgspec.structs.replace(outgoing, size=2**60) if isinstance(outgoing, msg.StateOffer) else outgoing
    ),
    "empty snapshot": lambda outgoing: (
        msgspec.structs.replace(outgoing, size=0) if isinstance(outgoing, msg.StateOffer) else outgoing
    ),
    "chunks that are too short": lambda outgoing: (
        msgspec.structs.replace(outgoing, payload=(outgoing.payload[0][1:],))
        if isinstance(outgoing, msg.Chunk)
        else outgoing
    ),
    "chunks of zeros": lambda outgoing: (
        msgspec.structs.replace(outgoing, payload=(memoryview(bytes(len(outgoing.payload[0]))),))
        if isinstance(outgoing, msg.Chunk)
        else outgoing
    ),
    "no chunks": lambda outgoing: None if isinstance(outgoing, msg.Chunk) else outgoing,
}


@pytest.mark.slow
@pytest.mark.parametrize("tamper", SNAPSHOT_ATTACKS)
def test_donor_that_fails_to_deliver_is_replaced(tamper: str) -> None:
    class Offering(Member):
        """Offers its snapshot to a restarted member before any donor is asked."""

        def handle(self, event: MemberEvent, now: float) -> list[Action]:
            actions = super().handle(event, now)
            if self.context.me != OTHER:
                return actions
            outgoing = [(each.to, SNAPSHOT_ATTACKS[tamper](each.message)) for each in actions if isinstance(each, Send)]
            others = [each for each in actions if not isinstance(each, Send)]
            return [*others, *(Send(to, message) for to, message in outgoing if message is not None)]

    for seed in range(8):
        schedule = Schedule(seed=seed, peers=4, steps=40, crashes=(Crash(3, 60, False, 1.0),), limit=90.0)
        sim = Simulator(schedule, Offering, CollectiveOptions(min_members=4, history_bytes=0))
        sim.byzantine.add(OTHER)
        assert sim.run().steps == 40


def finish_under_the_first_leader(sim: Simulator) -> None:
    sim.byzantine.add(OTHER)
    sim.run()
    log = sim.machines["peer01"].member.log
    assert log is not None and log.step == 6 and log.view.members[0] == LEADER


def test_junk_votes_do_not_hide_an_owner_that_signs_different_sums() -> None:
    class Splitting(Slot):
        def _send_part(self, current: Reduction, owner: str, size: int, to: Iterable[str]) -> None:
            if not owner == self.context.me == OTHER or self.log.step < FIRST:
                return super()._send_part(current, owner, size, to)
            for attempt in range(10**6, 10**6 + 2 * MAX_BALLOTS):
                junk = {"height": self.log.height, "view": self.view.number, "attempt": attempt, "digest": b""}
                signature = self.context.keys.sign(self._ballot(attempt, b""))
                self.context.send(self.context.others(self.view.members), msg.RecordVote(**junk, signature=signature))
            spec_id, total, _ = true = current.parts[owner]
            for number, peer in enumerate(to, 1):
                false = hash_slice(total.values + number, size)
                message = sum_message(SWARM, self.log.step, spec_id, current.shard(owner, size)[0], false.digests)
                current.parts[owner] = SignedSum(spec_id, false, self.context.keys.sign(message))
                super()._send_part(current, owner, size, (peer,))
            current.parts[owner] = true
            return None

    finish_under_the_first_leader(simulator_with(slot=Splitting))


def test_an_owner_cannot_depose_the_leader_with_forged_receipts() -> None:
    class FirstOwner(Proposer):
        def _plan(self, proposal: Proposal) -> None:
            with mock.patch.object(self.context, "send"):
                super()._plan(proposal)
            if proposal.plan is not None:
                owners = tuple(sorted(proposal.plan.owners, key=lambda peer: peer != OTHER))
                proposal.plan = msgspec.structs.replace(proposal.plan, owners=owners)
                self.context.send(self.view.members, proposal.plan)

    class Forging(Slot):
        def _report(self, current: Reduction) -> None:
            for peer, (receipt, chunks) in current.shards.items() if self.context.me == OTHER else ():
                current.shards[peer] = msgspec.structs.replace(receipt, signature=bytes(64)), chunks
            super()._report(current)

    finish_under_the_first_leader(simulator_with(FirstOwner, Forging))


def test_a_contributor_cannot_take_back_a_reported_shard_to_make_its_owners_late(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Reduction, "predict_spec", lambda _: None)  # as when another member is late
    attempts = set()

    class Retracting(Slot):
        def _on_accept(self, sender: str, message: msg.Accept, now: float) -> None:
            attempts.add(message.attempt)
            held = self.context.contributions.find(self.log.step, OTHER, self.view.incarnation(OTHER), self._ranges())
            if held is not None and self.reduction is not None:
                held.fault = "shard has the wrong length"  # as after a malformed retransmission
                self.reduction.gather(OTHER)
            super()._on_accept(sender, message, now)

        def _ranges(self) -> Ranges:
            return self.reduction.plan.ranges.get(OTHER, ()) if self.reduction is not None else ()

    finish_under_the_first_leader(simulator_with(slot=Retracting))
    assert attempts == {0}


def test_resend_requests_are_answered_once_per_heartbeat() -> None:
    answers: list[int] = []

    class Flooded(Proposer):
        def _propose(self, proposal: Proposal, record: Record) -> None:
            super()._propose(proposal, record)
            with mock.patch.object(self.context, "send") as send:
                for _ in range(10):
                    self.resend(OTHER, msg.Resend(**self.slot.fence(proposal.attempt), plan=False))
            answers.append(send.call_count)

    finish_under_the_first_leader(simulator_with(Flooded))
    assert max(answers) == 1
