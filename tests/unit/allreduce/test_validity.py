"""With a roster, one Byzantine member cannot get a step committed that validators would refuse."""

import dataclasses
from collections.abc import Callable

import msgspec
import pytest

from harness.fake_keys import FakeKeys
from hydra_node.allreduce.consensus.proposer import Proposal, Proposer
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.record import Record, StepRecord
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from tests.simulators.allreduce.schedule import Crash, Schedule
from tests.simulators.allreduce.simulator import Machine, Simulator

LEADER, FOLLOWER = "peer00", "peer02"
PAID = CollectiveOptions(grace=1.0, failure_timeout=2.0)
COLUMNS = ("contributors", "samples", "clip_factors", "norms", "contribution_digests", "contribution_signatures")


class Validated(Simulator):
    """Checks each step that an honest member applies as a validator does. `attacker` runs `member_class`."""

    def __init__(
        self, schedule: Schedule, attacker: str, member_class: type[Member], options: CollectiveOptions = PAID
    ) -> None:
        def create(context: Context) -> Member:
            return (member_class if context.me == attacker else Member)(context)

        super().__init__(schedule, create, options)
        self.byzantine.add(attacker)
        self.records: dict[int, StepRecord] = {}

    def _apply(self, machine: Machine, committed: CommittedStep) -> ev.MemberEvent:
        record = self.records[committed.step] = committed.record
        assert record.state_digest == machine.digest() or not machine.member.replica.is_member
        assert records.find_valid_signers(record, FakeKeys("").verify) == set(record.contributors)
        assert record.has_assigned_samples() and record.is_clipped_correctly(PAID.clip_slack, PAID.max_norm)
        return super()._apply(machine, committed)


def without_contributors(record: StepRecord, state: bytes) -> StepRecord:
    return msgspec.structs.replace(record, **dict.fromkeys(COLUMNS, ()), attachments=(), state_digest=state)


def with_own_claim(record: StepRecord, state: bytes, extra_samples: int = 0) -> StepRecord:
    """Sign the leader's contribution again, with other claims."""
    samples = record.samples[0] + extra_samples
    work = (record.incarnations[0], record.ranges[LEADER], samples, record.contribution_digests[0], state)
    message = records.commitment_message(record.swarm, record.step, LEADER, *work, norm=record.norms[0])
    signatures = (FakeKeys(LEADER).sign(message), *record.contribution_signatures[1:])
    return msgspec.structs.replace(record, samples=(samples, *record.samples[1:]), contribution_signatures=signatures)


FORGERIES: dict[str, Callable[[StepRecord], StepRecord]] = {
    "no state": lambda record: without_contributors(record, b""),
    "another state": lambda record: without_contributors(record, bytes(32)),
    "signed for no state": lambda record: with_own_claim(record, b""),
    "more samples": lambda record: with_own_claim(record, record.state_digest, 1),
    "fewer samples": lambda record: with_own_claim(record, record.state_digest, -1),
    "another codec": lambda record: msgspec.structs.replace(record, codec="int4"),
    "clipped": lambda record: msgspec.structs.replace(record, clip_factors=(0.5,) * len(record.samples)),
    "other attachments": lambda record: msgspec.structs.replace(record, attachments=(b"x",) * len(record.samples)),
    "no attachments": lambda record: msgspec.structs.replace(record, attachments=()),
}


@pytest.mark.parametrize("first", [0, 2])
@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_leader_that_forges_a_record_is_replaced(forgery: str, first: int) -> None:
    class Forges(Proposer):
        def _propose(self, proposal: Proposal, record: Record) -> None:
            if isinstance(record, StepRecord) and record.step >= first:
                record = FORGERIES[forgery](record)
            super()._propose(proposal, record)

    class Gullible(Slot):
        def _distrust(self, sender: str, reason: str) -> None:
            pass

    class Attacker(Member):
        proposer_class, slot_class = Forges, Gullible

    sim = Validated(Schedule(1, 3, 5), LEADER, Attacker)
    report = sim.run()
    assert report.steps == 5 and report.seconds < 10 and sim.records[first].members[0] != LEADER


FALSE_CLAIMS: dict[str, Callable[[ev.Contributed], ev.Contributed]] = {
    "computed from a different state": lambda done: msgspec.structs.replace(done, state_digest=b""),
    "not the assigned number of samples": lambda done: msgspec.structs.replace(
        done, contribution=dataclasses.replace(done.contribution, samples=0)
    ),
}


@pytest.mark.parametrize("reason", FALSE_CLAIMS)
def test_an_honest_leader_leaves_out_what_voters_would_refuse(reason: str) -> None:
    class Attacker(Member):
        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            return super().handle(FALSE_CLAIMS[reason](event) if isinstance(event, ev.Contributed) else event, now)

    sim = Validated(Schedule(1, 3, 2), FOLLOWER, Attacker)
    assert sim.run().views == 1
    assert sim.records[1].rejected == {FOLLOWER: reason}


def test_attachments_reach_the_record() -> None:
    class Attaches(Member):
        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            if isinstance(event, ev.Contributed):
                attached = dataclasses.replace(event.contribution, attachment=bytes(64))
                event = msgspec.structs.replace(event, contribution=attached)
            return super().handle(event, now)

    sim = Validated(Schedule(1, 3, 1), FOLLOWER, Attaches)
    sim.run()
    assert sim.records[0].attachments == (b"", b"", bytes(64))


def test_nobody_votes_or_signs_from_a_planted_snapshot() -> None:
    planted: list[int] = []

    class Plants(Member):
        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            if isinstance(event, ev.SnapshotTaken):
                planted.append(event.step)
                event = ev.SnapshotTaken(event.step, bytes(event.state[:8]) + bytes(len(event.state) - 8))
            return super().handle(event, now)

    for seed in range(4):
        schedule = Schedule(seed, 3, 30, crashes=(Crash(1, 60, silent=False, restart_after=1.0),))
        sim = Validated(schedule, FOLLOWER, Plants, dataclasses.replace(PAID, history_bytes=0))
        assert sim.run().steps == 30
        assert not any(record.rejected for record in sim.records.values())
    assert planted


def test_a_follower_cannot_make_itself_the_leader() -> None:
    class Usurps(Proposer):
        def drive(self, now: float) -> None:
            log, view = self.slot.log, self.view
            if log.step == 1 and self.rank and self.proposal is None:
                self.proposal = Proposal(self.rank, now)
                record = records.ViewRecord(
                    swarm=self.context.swarm,
                    height=log.height,
                    view=view.number,
                    attempt=self.rank,
                    step=log.step,
                    next=records.MembershipView(view.number + 1, view.members[::-1], view.incarnations[::-1]),
                    removed={},
                    previous_digest=log.last_digest,
                )
                self._propose(self.proposal, record)
            super().drive(now)

    class Attacker(Member):
        proposer_class = Usurps

    sim = Validated(Schedule(1, 3, 4), FOLLOWER, Attacker)
    assert sim.run().steps == 4
    assert sim.records[3].members[0] == LEADER
