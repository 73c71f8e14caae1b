"""What one member holds during one attempt to average the swarm's gradients.

So that nobody has to download every gradient, the leader's *plan* cuts the vector into *shards* and gives each an
*owner*. An owner receives its shard of every contribution (reduce-scatter) and *reports* to the leader what it holds.
The leader proposes a *record* of the contributions that count. Each owner sums those, and sends this *part* of the
result to all members (all-gather). This module sends nothing; `consensus.slot` does.
"""

import dataclasses
import math
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import msgspec
import numpy as np
from blake3 import blake3

from hydra_node.allreduce.core.context import Context, SignedContribution
from hydra_node.allreduce.core.contribution_buffer import BufferedContribution, ContributionBuffer
from hydra_node.allreduce.core.events import Contributed, Sum
from hydra_node.allreduce.core.messages import Report, ResultPart, Shard, ShardReceipt, StepPlan
from hydra_node.allreduce.core.record import (
    Commitment,
    MembershipView,
    Range,
    StepRecord,
    commitment_message,
    count_samples,
)
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import VectorSlice
from hydra_node.allreduce.tensor.vectors import Vector


class ReduceSpec(NamedTuple):
    """Inputs of a reduction: ordered contributors, their digests and weights, and the vector size."""

    contributors: tuple[str, ...]
    digests: tuple[bytes, ...]
    weights: tuple[float, ...]
    size: int

    @classmethod
    def of(cls, record: StepRecord) -> "ReduceSpec":
        return cls(record.contributors, record.contribution_digests, record.weights, record.size)

    @property
    def id(self) -> bytes:
        """A hash that identifies this spec on every machine."""
        return blake3(msgspec.msgpack.encode((self.contributors, self.digests, self.weights, self.size))).digest()


def sum_message(swarm: bytes, step: int, spec_id: bytes, start: int, digests: Sequence[bytes]) -> bytes:
    """Return what an owner signs: that these inputs sum to the chunks with `digests`, at offset `start`.

    The statement is true or false by itself, whatever record it later appears in.
    """
    return msgspec.msgpack.encode(("hydra-sum/1", swarm, step, spec_id, start, digests))


def sum_messages(record: StepRecord, digests: Sequence[bytes]) -> dict[str, bytes]:
    """Return what each owner of a non-empty shard must sign, given the chunk `digests` of the whole result."""
    spec_id = ReduceSpec.of(record).id
    chunk = vectors.chunk_length(record.size)
    return {
        owner: sum_message(record.swarm, record.step, spec_id, start, digests[start // chunk : -(-stop // chunk)])
        for owner, (start, stop) in record.shards.items()
    }


def find_unsigned_owners(
    record: StepRecord, digests: Sequence[bytes], verify: Callable[[str, bytes, bytes], bool]
) -> list[str]:
    """Return the owners that did not sign their shard of a result. No honest member votes unless there are none."""
    signatures = dict(zip(record.shards, record.sum_signatures, strict=False))
    messages = sum_messages(record, digests)
    return [owner for owner, message in messages.items() if not verify(owner, message, signatures.get(owner, b""))]


class SignedSum(NamedTuple):
    """An owner's reduced shard."""

    spec_id: bytes
    total: VectorSlice
    signature: bytes


class Reduction:
    """Collects the shards, reports and parts of one attempt. A retry starts with a new instance."""

    def __init__(self, plan: StepPlan, context: Context, view: MembershipView, now: float) -> None:
        self.plan = plan
        self.deadlines = Deadlines(plan, context, now)
        self._context = context
        self._view = view

        # every member
        self.shards_sent = False  # whether its own contribution is on its way to the owners
        self.record: StepRecord | None = None  # the leader's proposal, still without a result digest
        self.spec_id = b""  # identifies the sum that `record` asks for
        self.parts: dict[str, SignedSum] = {}  # by owner
        self.is_assembled = False  # whether the parts have been joined into the result

        # an owner
        self.shards: dict[str, tuple[ShardReceipt, tuple[Vector, ...]]] = {}  # receipt and chunks, by contributor
        self.reported: tuple[str, ...] = ()  # the contributors in its latest report
        self.own_sum_id: bytes | None = None  # the `ReduceSpec.id` of the sum that it has begun

        # the leader
        self.reports: dict[str, Report] = {}  # the latest of each member
        self.confirmed: set[str] = set()  # contributors whose shards all owners have reported

        for peer in plan.participants:
            self.gather(peer)

    def shard(self, owner: str, size: int) -> Range:
        """Return the range that `owner` reduces in a vector of `size` elements."""
        return vectors.shards(size, self.plan.owners, self.plan.shares).get(owner, (0, 0))

    # shard owner

    def gather(self, peer: str) -> None:
        """Collect this member's shard of `peer`'s contribution, including chunks received in earlier attempts."""
        if self._context.me not in self.plan.owners or peer not in self.plan.participants:
            return
        ranges = self.plan.ranges.get(peer, ())
        held = self._context.contributions.find(self.plan.step, peer, self._view.incarnation(peer), ranges)
        # A reported shard may be in the proposal, so its sender must not be able to take it back.
        if held is None or (peer in self.shards and (peer in self.reported or not held.fault)):
            return
        shard = self.extract_shard(held, self._context.me)
        if shard is not None:
            self.shards[peer] = shard

    def accept_relayed(self, message: Shard) -> bool:
        """Replace this owner's shard of a contribution by a valid one from the leader; return whether it was."""
        context = self._context
        peer = message.commitment.peer
        if self.record is not None or context.me not in self.plan.owners or peer not in self.plan.participants:
            return False
        buffer = ContributionBuffer(context.swarm, context.keys)
        buffer.put(message.commitment, message.start, message.payload)
        held = buffer.find(self.plan.step, peer, self._view.incarnation(peer), self.plan.ranges.get(peer, ()))
        shard = None if held is None or held.fault else self.extract_shard(held, context.me)
        if shard is None:
            return False
        self.shards[peer] = shard
        return True

    def extract_shard(self, held: BufferedContribution, owner: str) -> tuple[ShardReceipt, tuple[Vector, ...]] | None:
        """Return the receipt and the chunks of an owner's shard of a contribution, or None if it is incomplete."""
        if held.fault:
            return ShardReceipt.of(held.commitment, 0.0, held.fault), ()
        chunks = held.part(*self.shard(owner, held.commitment.size))
        if chunks is None:
            return None
        values = tuple(chunk for chunk, _ in chunks)
        squared_norm = sum(squares for _, squares in chunks)
        if not math.isfinite(squared_norm):
            return ShardReceipt.of(held.commitment, 0.0, "values are not finite"), values
        return ShardReceipt.of(held.commitment, squared_norm, ""), values

    def predict_spec(self) -> ReduceSpec | None:
        """Predict the spec if nobody is late or rejected, so that summing can start before the proposal.

        Return None if the prediction is known to fail.
        """
        senders = self.plan.participants
        if len(self.shards) < len(senders):
            return None
        held = [self.shards[peer][0] for peer in senders]
        sizes = {received.size for received in held}
        if len(sizes) != 1 or any(received.fault for received in held):
            return None
        options = self._context.options
        samples = [received.samples for received in held]
        norms = [received.norm for received in held]
        if not all(0 <= norm < math.inf for norm in norms):
            return None
        weights = vectors.weights(samples, vectors.clip_factors(norms, samples, options.clip_slack, options.max_norm))
        return ReduceSpec(senders, tuple(received.digest for received in held), weights, *sizes)

    def begin_sum(self, spec: ReduceSpec) -> Sum | None:
        """Mark this owner's sum as begun and return the work, unless its shard is empty or an input is missing."""
        start, stop = self.shard(self._context.me, spec.size)
        if start == stop:
            return None
        inputs = []
        for peer, digest in zip(spec.contributors, spec.digests, strict=True):
            receipt, chunks = self.shards.get(peer, (None, ()))
            if receipt is None or receipt.fault or (receipt.digest, receipt.size) != (digest, spec.size):
                return None
            inputs.append(chunks)
        self.own_sum_id = spec.id
        plan = self.plan
        return Sum(spec.id, plan.height, plan.attempt, plan.step, spec.size, start, stop - start, inputs, spec.weights)

    # all members

    def matches(self, record: StepRecord) -> bool:
        """Return whether a proposal has this attempt's shards."""
        return (record.owners, record.shares) == (self.plan.owners, self.plan.shares)

    def adopt(self, record: StepRecord, now: float) -> None:
        """Adopt the leader's proposal and discard sums computed under any other spec."""
        self.record = record
        self.deadlines.note_proposal(now)
        self.spec_id = ReduceSpec.of(record).id
        self.parts = {owner: part for owner, part in self.parts.items() if self._fits_proposal(owner, part)}
        if self.own_sum_id != self.spec_id:
            self.own_sum_id = None

    def add_part(self, owner: str, part: SignedSum) -> bool:
        """Store an owner's sum; return False if it is a duplicate or conflicts with the proposal."""
        held = self.parts.get(owner)
        is_redundant = held is not None and held.spec_id in {part.spec_id, self.spec_id}
        if is_redundant or not self._fits_proposal(owner, part):
            return False
        self.parts[owner] = part
        return True

    def _fits_proposal(self, owner: str, part: SignedSum) -> bool:
        """Return whether a part could be the proposed sum. If not, it stays missing, and its owner loses the shard."""
        if self.record is None:
            return True
        limits = dict(zip(self.record.shards, self.record.shard_limits, strict=False))
        # The leader would not take a shard from itself. The limit on the whole result holds it, and has it replaced.
        limits.pop(self._view.leader, None)
        return part.spec_id == self.spec_id and part.total.norm <= limits.get(owner, math.inf)

    def receive_part(self, part: ResultPart) -> None:
        """Store a part if its owner has signed it, whichever member has relayed it."""
        start, _ = self.shard(part.owner, part.size)
        message = sum_message(self._context.swarm, self.plan.step, part.spec_id, start, part.payload.digests)
        if self._context.keys.verify(part.owner, message, part.signature):
            self.add_part(part.owner, SignedSum(part.spec_id, part.payload, part.signature))

    def missing_parts(self) -> tuple[str, ...]:
        """Return the owners whose reduced shards have not arrived."""
        if self.record is None:
            return ()
        return tuple(owner for owner in self.record.shards if owner not in self.parts)

    def assemble_or_discard_parts(self) -> tuple[StepRecord, Vector] | None:
        """Join the parts, and return the completed record and the result. Return None while a part is missing.

        A part that does not fit the record is discarded, so that it counts as missing and is requested again.
        """
        record = self.record
        if record is None or self.missing_parts():
            return None
        chunk = vectors.chunk_length(record.size)
        for owner, (start, stop) in record.shards.items():
            total = self.parts[owner].total
            if len(total) != stop - start or total.chunk != chunk:
                del self.parts[owner]
                return None
        parts = [self.parts[owner] for owner in record.shards]
        digests = tuple(digest for part in parts for digest in part.total.digests)
        signatures = tuple(part.signature for part in parts)
        digest = vectors.combine(record.size, digests)
        record = msgspec.structs.replace(record, result_digest=digest, sum_signatures=signatures)
        # A part may be signed for another offset. Voters check exactly as a validator does.
        unsigned = find_unsigned_owners(record, digests, self._context.keys.verify)
        for owner in unsigned:
            del self.parts[owner]
        if unsigned:
            return None
        result = np.concatenate([part.total.values for part in parts])
        # The parts stay available for retransmission. As views of the result, they take no memory of their own.
        for owner, (start, stop) in record.shards.items():
            part = self.parts[owner]
            view = VectorSlice(result[start:stop], chunk, part.total.digests, part.total.norms)
            self.parts[owner] = part._replace(total=view)
        self.is_assembled = True
        return record, result

    # leader

    def record_report(self, sender: str, report: Report, now: float) -> None:
        """Store a report. It cannot take back a receipt of a `confirmed` contribution."""
        if sender in self.reports:
            kept = [each for each in self.reports[sender].received if each.peer in self.confirmed]
            new = [each for each in report.received if each.peer not in self.confirmed]
            report = msgspec.structs.replace(report, received=(*kept, *new))
        self.reports[sender] = report
        self.deadlines.note_report(sender, now)

    def observe_owners(self, now: float) -> None:
        """Measure the owners that delayed this attempt, so that one that overstates its speed loses its share."""
        if self.record is not None:
            self.deadlines.note_parts(self.parts, self.missing_parts(), now)
            self.deadlines.downgrade_late_owners(self.record, now)

    def is_signed(self, receipt: ShardReceipt) -> bool:
        """Return whether the contributor has signed what an owner's receipt says about its contribution."""
        peer = receipt.peer
        context = self._context
        message = commitment_message(
            swarm=context.swarm,
            step=self.plan.step,
            peer=peer,
            incarnation=self._view.incarnation(peer) or 0,
            ranges=self.plan.ranges.get(peer, ()),
            samples=receipt.samples,
            digest=receipt.digest,
            state=receipt.state,
            norm=receipt.norm,
            attachment=receipt.attachment,
        )
        return context.keys.verify(peer, message, receipt.signature)


class Deadlines:
    """How long an attempt at a step waits for slow members.

    No fixed timeout suits both a data center and home links, so in each phase the faster half sets the pace:

        started               the plan arrives; members compute, and send their shards
          shards_deadline     an owner reports without the contributions that it still lacks
          reports_deadline    the leader retries without the owners that have not reported
        the proposal arrives; owners send their parts
          overdue_at          a member asks for its missing parts again
          relay_at            the leader answers in place of their owners
          parts_deadline      the leader retries without the owners whose parts are missing

    The `note_` methods record when things arrive, and the properties derive times from that, in seconds.
    """

    def __init__(self, plan: StepPlan, context: Context, now: float) -> None:
        self.started = now
        self._plan = plan
        self._context = context
        self._options = context.options
        self._proposed_at = now
        self._reported_at: dict[str, float] = {}  # by owner
        self._part_at: dict[str, float] = {}  # by owner
        self._workers_done_at = math.inf  # when only members without samples were still missing
        # When the faster half of each phase had arrived.
        self._shards_half_at: float | None = None
        self._reports_half_at: float | None = None
        self._parts_half_at: float | None = None

    def note_shards(self, held: Collection[str], missing: Collection[str], now: float) -> None:
        """Note whose shards this owner holds, and whose it still expects."""
        others = len(self._context.others(held))  # the local contribution says nothing about network latency
        has_half = others > 0 and 2 * others >= len(self._plan.participants) - 1
        if self._shards_half_at is None and has_half:
            self._shards_half_at = now
        if missing and not any(count_samples(self._plan.ranges.get(peer, ())) for peer in missing):
            self._workers_done_at = min(self._workers_done_at, now)

    def note_report(self, sender: str, now: float) -> None:
        if sender in self._plan.owners:
            self._reported_at.setdefault(sender, now)
        if self._reports_half_at is None and 2 * len(self._reported_at) >= len(self._plan.owners):
            self._reports_half_at = now

    def note_proposal(self, now: float) -> None:
        self._proposed_at = now

    def note_parts(self, held: Collection[str], missing: Collection[str], now: float) -> None:
        """Note whose parts are here. The pace counts from the proposal at the earliest, since owners may need it."""
        self._part_at = {owner: self._part_at.get(owner, now) for owner in held}
        times = sorted(self._part_at.values())
        middle = (len(held) + len(missing) - 1) // 2
        self._parts_half_at = max(self._proposed_at, times[middle]) if 0 <= middle < len(times) else None

    @property
    def shards_deadline(self) -> float:
        """The time at which an owner stops waiting for contributions."""
        # Members without samples have no pay to lose, and the slowest links are among them.
        idle_deadline = self._workers_done_at + self._options.min_timeout
        return min(self._straggler_deadline(self._shards_half_at), idle_deadline)

    @property
    def reports_deadline(self) -> float:
        """The time at which the leader stops waiting for owners, who may be waiting for stragglers themselves."""
        return self._straggler_deadline(self._reports_half_at) + self._options.min_timeout

    def _straggler_deadline(self, half_at: float | None) -> float:
        return math.inf if half_at is None else half_at + self._options.straggler_timeout(half_at - self.started)

    @property
    def transfer_seconds(self) -> float:
        """The expected duration of the all-gather, according to the leader and to this member's own link.

        It is capped, because message loss and false reports inflate the measurements, and repairs wait for it.
        """
        limit = max(self._options.failure_timeout, self._options.grace) / 2
        return min(limit, max(self._plan.gather_seconds, self._context.pace))

    @property
    def _scatter_seconds(self) -> float:
        """The time until every owner had reported, which excludes disputes."""
        return max(self._reported_at.values(), default=self._proposed_at) - self.started

    @property
    def overdue_at(self) -> float:
        """The time after which missing parts are presumed lost instead of in flight."""
        return self._proposed_at + 2 * self.transfer_seconds

    @property
    def relay_at(self) -> float:
        """The time after which the leader resends others' parts. Without measurements they may take much longer."""
        unmeasured = self._options.straggler_timeout(self._scatter_seconds) / 2
        turn = self.transfer_seconds if self._plan.gather_seconds else unmeasured
        return self.overdue_at + max(turn, self._options.heartbeat_interval)

    @property
    def parts_deadline(self) -> float:
        """The time at which the attempt is abandoned if a part is missing.

        If the links are measured, the slower half of the owners is held to their speeds. A retry moves shards but
        excludes no contribution, so `CollectiveOptions.grace` protects only the later attempts, and with them liveness.
        """
        options = self._options
        half = self._parts_half_at
        allowed = options.straggler_factor * self.transfer_seconds
        if half is not None and self._plan.gather_seconds and self._plan.attempt == 0:
            return half + max(options.min_timeout, allowed, options.straggler_factor * (half - self._proposed_at))
        return self._proposed_at + max(allowed, options.straggler_timeout(self._scatter_seconds))

    @property
    def resend_seconds(self) -> float:
        """How long a shard may stay unacknowledged: twice what this member's link needs, if that is measured."""
        pace = self._context.pace
        unmeasured = self._options.grace / self._options.straggler_factor
        seconds = 2 * pace if pace else unmeasured
        return max(self._options.heartbeat_interval, seconds)

    def downgrade_late_owners(self, record: StepRecord, now: float) -> None:
        """Lower the estimated link speed of each owner that was well behind the faster half."""
        if self._parts_half_at is None or self._reports_half_at is None:
            return
        speeds = self._context.speeds
        slack = max(self.transfer_seconds, self._options.min_timeout / 2)
        # The slowest contribution reaches the owners at different times.
        skew = max(map(speeds.reported, self._plan.participants), default=0.0)
        receivers = max(1, len(record.members) - 1)
        for owner, (start, stop) in record.shards.items():
            late = max(0.0, self._reported_at.get(owner, 0.0) - self._reports_half_at - skew)
            late += max(0.0, self._part_at.get(owner, now) - self._parts_half_at)
            if late > slack:
                seconds_per_vector = late * record.size / (stop - start) / receivers
                speeds.observe(owner, seconds_per_vector)


def sign_contribution(
    context: Context, done: Contributed, wait_seconds: float, send_seconds: float
) -> SignedContribution:
    """Sign this member's contribution, and attach its idle time and its upload time in the previous step."""
    work = done.contribution
    vector = done.measured
    telemetry = dataclasses.replace(work.telemetry, wait_seconds=wait_seconds, send_seconds=send_seconds)
    unsigned = Commitment(
        swarm=context.swarm,
        step=done.step,
        peer=context.me,
        incarnation=context.incarnation,
        ranges=done.ranges,
        samples=work.samples,
        size=len(vector),
        chunks=vector.digests,
        state=done.state_digest,
        norm=vector.norm,
        attachment=work.attachment,
    )
    commitment = msgspec.structs.replace(unsigned, signature=context.keys.sign(unsigned.message()))
    return SignedContribution(done.step, done.ranges, commitment, vector, telemetry)
