"""Shard owners cannot keep a contribution out of a step, and contributors cannot frame owners."""

from collections.abc import Callable, Iterable
from unittest import mock

import numpy as np
import pytest
from msgspec.structs import replace

from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context, SignedContribution
from hydra_node.allreduce.core.record import Range, StepRecord
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.tensor.codec import hash_slice
from tests.simulators.allreduce.invariants import SIZE
from tests.simulators.allreduce.schedule import Schedule
from tests.simulators.allreduce.simulator import Simulator
from tests.support.allreduce.byzantine_members import PROTOCOL_ATTACKS

LEADER, VICTIM, ATTACKER, ACCOMPLICE = "peer00", "peer01", "peer02", "peer03"
STEPS, GRACE = 6, 3.0

Receipts = Callable[[msg.ShardReceipt], Iterable[msg.ShardReceipt]]
VETOES: dict[str, Receipts] = {
    "omits": lambda receipt: (),
    "invents a fault": lambda receipt: (replace(receipt, fault="invalid signature"),),
    "inflates the norm": lambda receipt: (replace(receipt, squared_norm=1e30),),
    "invents a digest": lambda receipt: (replace(receipt, digest=bytes(32)),),
    "reports twice": lambda receipt: (receipt, replace(receipt, fault="invalid signature")),
}


class Tampering(Member):
    """Passes all its messages through `_send`."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        context.send = self._send  # type: ignore[method-assign]

    def _send(self, to: Iterable[str], message: msg.Message) -> None:
        Context.send(self.context, to, message)


def commit(kind: type[Member], peers: int, byzantine: set[str], seed: int = 1) -> tuple[list[StepRecord], float]:
    """Return the committed steps and the duration of a job."""
    schedule = Schedule(seed=seed, peers=peers, steps=STEPS, limit=200.0)
    sim = Simulator(schedule, kind, CollectiveOptions(min_members=peers, grace=GRACE))
    sim.byzantine |= byzantine
    with mock.patch.object(sim._invariants, "committed", wraps=sim._invariants.committed) as committed:
        assert sim.run().steps == STEPS
    return list({call.args[1].step: call.args[1].record for call in committed.call_args_list}.values()), sim.now


def vetoing(veto: Receipts, vetoes: Callable[[str, msg.Report, str], bool]) -> type[Member]:
    """Return a member that falsifies a receipt if `vetoes(owner, report, contributor)`."""

    class Vetoing(Tampering):
        def _send(self, to: Iterable[str], message: msg.Message) -> None:
            if isinstance(message, msg.Report):
                me = self.context.me
                told = (veto(each) if vetoes(me, message, each.peer) else (each,) for each in message.received)
                message = replace(message, received=tuple(receipt for each in told for receipt in each))
            super()._send(to, message)

    return Vetoing


def unpaid(records: list[StepRecord]) -> set[str]:
    return {
        peer for each in records for peer, ranges in each.ranges.items() if ranges and peer not in each.contributors
    }


@pytest.mark.parametrize("veto", VETOES)
def test_owner_cannot_veto_a_contribution_and_loses_its_shard(veto: str) -> None:
    kind = vetoing(VETOES[veto], lambda owner, _, peer: (owner, peer) == (ATTACKER, VICTIM))
    records, seconds = commit(kind, 4, {ATTACKER})
    assert not unpaid(records)
    assert ATTACKER not in records[-1].owners and VICTIM in records[-1].owners
    assert seconds < STEPS + 2 * GRACE


def test_owner_cannot_veto_all_contributions() -> None:
    records, _ = commit(vetoing(VETOES["omits"], lambda owner, *_: owner == ATTACKER), 9, {ATTACKER})
    assert not unpaid(records)


def test_owners_cannot_veto_in_turn() -> None:
    def vetoes(owner: str, report: msg.Report, peer: str) -> bool:
        return peer == VICTIM and owner == (ACCOMPLICE if report.attempt else ATTACKER)

    assert not unpaid(commit(vetoing(VETOES["omits"], vetoes), 5, {ATTACKER, ACCOMPLICE})[0])


def test_only_owner_cannot_report_before_the_contribution_is_computed() -> None:
    class Hasty(Slot):
        def _report_when_due(self, current, now: float) -> None:
            if self.context.me != VICTIM:
                super()._report_when_due(current, now)
            elif not current.reported and self.context.me in current.shards:
                current.shards.pop(LEADER, None)
                self._report(current)

    class SlowLeader(Member):
        slot_class = Hasty

        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            self.context.speeds.report(LEADER, 1.0)
            self.context.speeds.report(VICTIM, 0.25)
            return super().handle(event, now)

    records, _ = commit(SlowLeader, 2, {VICTIM})
    assert records[0].owners == (VICTIM,) and not unpaid(records)


@pytest.mark.parametrize("corrupts", [False, True], ids=["withholds", "corrupts"])
def test_contributor_cannot_frame_an_owner(corrupts: bool) -> None:
    class Framing(Slot):
        def _send_shards(self, signed: SignedContribution, owner: str, pieces: Iterable[Range]) -> None:
            if (self.context.me, owner) != (ATTACKER, VICTIM):
                super()._send_shards(signed, owner, pieces)
            elif corrupts:
                junk = hash_slice(signed.vector.values + 1, len(signed.vector))
                super()._send_shards(
                    SignedContribution(0, (), signed.commitment, junk, signed.telemetry), owner, pieces
                )

    records, _ = commit(type("Attacker", (Member,), {"slot_class": Framing}), 4, {ATTACKER})
    assert all(record.attempt == 0 for record in records) and not unpaid(records)


def test_equivocating_contributor_is_omitted_without_a_retry() -> None:
    equivocating = PROTOCOL_ATTACKS["equivocate"](0)

    class Attacker(Member):
        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            self.slot_class = equivocating.slot_class if self.context.me == ATTACKER else Slot
            return super().handle(event, now)

    records, seconds = commit(Attacker, 4, {ATTACKER})
    assert unpaid(records) == {ATTACKER} and all(record.attempt == 0 for record in records)
    assert seconds < STEPS


DECOYS = {LEADER, ACCOMPLICE, "peer04", "peer05"}


def conceding(omits: Callable[[set[str], set[str]], set[str]], delay: float = 0.0) -> type[Member]:
    """Return a member that omits `omits(conceded, members)`, and concedes each relayed shard after `delay` seconds."""

    class Conceding(Tampering):
        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            self.now, self.due = now, getattr(self, "due", {})
            actions = super().handle(event, now)
            if self.context.me == ATTACKER and self.slot is not None and (current := self.slot.reduction) is not None:
                if isinstance(event, ev.Received) and isinstance(event.message, msg.Shard) and event.message.relayed:
                    self.due.setdefault((current, event.message.commitment.peer), now + delay)
                if current.reported and (isinstance(event, ev.Tick) or not delay):
                    self.slot._report(current)
            return actions

        def _send(self, to: Iterable[str], message: msg.Message) -> None:
            if self.context.me == ATTACKER and isinstance(message, msg.Report):
                conceded = {peer for (of, peer), at in self.due.items() if of is self.slot.reduction and at <= self.now}
                omitted = omits(conceded, set(self.slot.view.members))
                message = replace(message, received=tuple(r for r in message.received if r.peer not in omitted))
            super()._send(to, message)

    return Conceding


@pytest.mark.parametrize(
    "omits",
    [
        lambda conceded, _: DECOYS - conceded or {VICTIM},
        lambda conceded, _: {VICTIM, *DECOYS} - conceded,
        lambda conceded, members: members - conceded - {ATTACKER},
    ],
    ids=["after decoys", "among decoys", "all"],
)
def test_owner_cannot_use_up_the_checks(omits: Callable[[set[str], set[str]], set[str]]) -> None:
    assert not unpaid(commit(conceding(omits), 9, {ATTACKER})[0])


def test_owner_cannot_open_one_dispute_after_another() -> None:
    kind = conceding(lambda conceded, _: set(sorted(DECOYS - conceded)[:1]), delay=GRACE - 1)
    records, seconds = commit(kind, 7, {ATTACKER})
    assert not unpaid(records) and seconds < STEPS * (GRACE + 1)


def test_leader_does_not_relay_an_oversized_vector() -> None:
    class Oversized(Tampering):
        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            if self.context.me == ATTACKER and isinstance(event, ev.Contributed):
                event = replace(event, measured=hash_slice(np.ones(100 * SIZE, "<f4"), 100 * SIZE))
            return super().handle(event, now)

        def _send(self, to: Iterable[str], message: msg.Message) -> None:
            assert not getattr(message, "relayed", False)
            if self.context.me != ATTACKER or not isinstance(message, msg.Shard) or tuple(to) == (LEADER,):
                super()._send(to, message)

    assert unpaid(commit(Oversized, 5, {ATTACKER})[0]) == {ATTACKER}


@pytest.mark.parametrize("field", [{"samples": -1}, {"samples": 2**62}, {"state": bytes(500_000)}], ids=range(3))
def test_commitment_cannot_make_an_honest_report_malformed(field: dict[str, object]) -> None:
    class Poisoning(Tampering):
        def _send(self, to: Iterable[str], message: msg.Message) -> None:
            if self.context.me == ATTACKER and isinstance(message, msg.Shard) and tuple(to) == (VICTIM,):
                message = replace(message, commitment=replace(message.commitment, **field))
            super()._send(to, message)

    assert unpaid(commit(Poisoning, 4, {ATTACKER})[0]) <= {ATTACKER}
