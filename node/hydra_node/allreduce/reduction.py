"""What one member holds during one attempt to average the swarm's gradients.

So that nobody has to download every gradient, the leader's *plan* cuts the vector into *shards* and gives each an
*owner*. An owner receives its shard of every member's gradient, or *contribution* (reduce-scatter), and *reports* to
the leader what it holds. The leader proposes a *record* of the contributions that count. Each owner sums those, and
sends this *part* of the result to all members (all-gather). This module sends nothing; `consensus.slot` does.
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
    """An exact description of a weighted sum of gradients: whose vectors, in which order, with which weights.

    Attributes:
        contributors: The IDs of the peers whose vectors are summed, in the order of summation.
        digests: The digest of each vector.
        weights: The factor of each vector.
        size: The number of elements in each vector.
    """

    contributors: tuple[str, ...]
    digests: tuple[bytes, ...]
    weights: tuple[float, ...]
    size: int

    @classmethod
    def of(cls, record: StepRecord) -> ReduceSpec:
        """Return the sum that a step's record asks for."""
        return cls(record.contributors, record.contribution_digests, record.weights, record.size)

    @property
    def id(self) -> bytes:
        """A hash of all fields, which identifies this sum on every machine."""
        return blake3(msgspec.msgpack.encode((self.contributors, self.digests, self.weights, self.size))).digest()


def sum_message(swarm: bytes, step: int, spec_id: bytes, start: int, digests: Sequence[bytes]) -> bytes:
    """Return the bytes that a member signs to vouch for the slice of a step's averaged gradient that it has summed.

    The message says that the inputs `spec_id` (see `ReduceSpec.id`) sum to the chunks with `digests`, from the element
    `start` on. That is true or false by itself, whatever record it later appears in.
    """
    return msgspec.msgpack.encode(("hydra-sum/1", swarm, step, spec_id, start, digests))


def sum_messages(record: StepRecord, digests: Sequence[bytes]) -> dict[str, bytes]:
    """Return the bytes that each member must have signed for the slice of a step's result that it summed, by peer ID.

    Args:
        record: The step's record, which says who summed which slice.
        digests: The chunk digests of the whole result.
    """
    spec_id = ReduceSpec.of(record).id
    chunk = vectors.chunk_length(record.size)
    return {
        owner: sum_message(record.swarm, record.step, spec_id, start, digests[start // chunk : -(-stop // chunk)])
        for owner, (start, stop) in record.shards.items()
    }


def find_unsigned_owners(
    record: StepRecord, digests: Sequence[bytes], verify: Callable[[str, bytes, bytes], bool]
) -> list[str]:
    """Return the members that summed a slice of a step's result, but whose signature of it is missing or invalid.

    An honest member votes for a step only if there are none.

    Args:
        record: The step's record, which holds the signatures.
        digests: The chunk digests of the whole result.
        verify: Checks a signature, given the peer ID, the message and the signature.
    """
    signatures = dict(zip(record.shards, record.sum_signatures, strict=False))
    messages = sum_messages(record, digests)
    return [owner for owner, message in messages.items() if not verify(owner, message, signatures.get(owner, b""))]


class SignedSum(NamedTuple):
    """A slice of the averaged gradient (`total`), the ID of its inputs, and the summing peer's signature."""

    spec_id: bytes
    total: VectorSlice
    signature: bytes


class Reduction:
    """The gradient data that one member collects during one attempt at a step. A retry starts with a new instance.

    Every member collects the summed parts of the result. The owner of a shard (a slice of the vector) also collects
    that slice of each member's gradient, and the leader collects the owners' reports of what has arrived.
    """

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
        """Return the `(start, stop)` range that `owner` sums in a vector of `size` elements; empty if it sums none."""
        return vectors.shards(size, self.plan.owners, self.plan.shares).get(owner, (0, 0))

    # shard owner

    def gather(self, peer: str) -> None:
        """Take the slice of `peer`'s gradient that this member must sum from the receive buffer, if it is complete.

        The buffer also holds the chunks that arrived during earlier attempts at the step.
        """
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
        """Store a slice of another member's gradient that the leader has relayed, and return whether it was accepted.

        A valid slice replaces what the contributor itself had sent, but only until the leader has proposed the step.
        """
        context = self._context
        peer = message.commitment.peer
        if self.record is not None or context.me not in self.plan.owners or peer not in self.plan.participants:
            return False
        # A fresh buffer checks the relayed shard. In the shared one, the contributor's earlier fault would still stand.
        buffer = ContributionBuffer(context.swarm, context.keys)
        buffer.put(message.commitment, message.start, message.payload)
        held = buffer.find(self.plan.step, peer, self._view.incarnation(peer), self.plan.ranges.get(peer, ()))
        shard = None if held is None or held.fault else self.extract_shard(held, context.me)
        if shard is None:
            return False
        self.shards[peer] = shard
        return True

    def extract_shard(self, held: BufferedContribution, owner: str) -> tuple[ShardReceipt, tuple[Vector, ...]] | None:
        """Cut the slice that `owner` must sum out of a received gradient.

        Returns:
            A receipt that describes the slice or its fault, and the slice's chunks. None if a chunk has not arrived.
        """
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
        """Guess which sum the leader will propose, so that summing can start before the proposal arrives.

        The guess is that no member is late or rejected. Return None while a gradient is missing or known to be faulty.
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
        """Return the action that sums this member's slice of the gradients in `spec`, and note that the sum has begun.

        Return None if this member has no slice to sum, or lacks one of the inputs.
        """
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
        """Return whether a proposed record divides the vector among the same owners as this attempt's plan does."""
        return (record.owners, record.shares) == (self.plan.owners, self.plan.shares)

    def adopt(self, record: StepRecord, now: float) -> None:
        """Take the record that the leader has proposed, and discard the sums that were computed from other inputs."""
        self.record = record
        self.deadlines.note_proposal(now)
        self.spec_id = ReduceSpec.of(record).id
        self.parts = {owner: part for owner, part in self.parts.items() if self._fits_proposal(owner, part)}
        # This owner may have begun to sum on a guess that the proposal contradicts. It must then sum again.
        if self.own_sum_id != self.spec_id:
            self.own_sum_id = None

    def add_part(self, owner: str, part: SignedSum) -> bool:
        """Store the slice of the result that `owner` has summed. Return False for a duplicate or one that is refused.

        A slice is refused if it has other inputs, or a larger norm, than the leader's proposal allows.
        """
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
        """Store a received slice of the result if the member that summed it has signed it. Anybody may relay one."""
        start, _ = self.shard(part.owner, part.size)
        message = sum_message(self._context.swarm, self.plan.step, part.spec_id, start, part.payload.digests)
        if self._context.keys.verify(part.owner, message, part.signature):
            self.add_part(part.owner, SignedSum(part.spec_id, part.payload, part.signature))

    def missing_parts(self) -> tuple[str, ...]:
        """Return the members whose summed slices of the result have not arrived; none before the proposal."""
        if self.record is None:
            return ()
        return tuple(owner for owner in self.record.shards if owner not in self.parts)

    def assemble_or_discard_parts(self) -> tuple[StepRecord, Vector] | None:
        """Concatenate the summed slices into the averaged gradient, once all have arrived.

        A slice that does not fit the record is discarded, so that it counts as missing and is requested again.

        Returns:
            The proposed record, completed with the result's digest and the owners' signatures, and the result. None
            while a slice is missing.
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
        """On the leader, store a member's latest report of the gradient slices that it has received.

        The report replaces the member's earlier one, except for the gradients in `confirmed`, which the leader has
        already put into a draft of the step's record. A member thus cannot exclude a gradient by denying its arrival
        later.
        """
        if sender in self.reports:
            kept = [each for each in self.reports[sender].received if each.peer in self.confirmed]
            new = [each for each in report.received if each.peer not in self.confirmed]
            report = msgspec.structs.replace(report, received=(*kept, *new))
        self.reports[sender] = report
        self.deadlines.note_report(sender, now)

    def observe_owners(self, now: float) -> None:
        """Lower the estimated link speed of the members that were late with their slices of this step's result.

        A member that overstates its speed then gets a smaller slice to sum in the next steps.
        """
        if self.record is not None:
            self.deadlines.note_parts(self.parts, self.missing_parts(), now)
            self.deadlines.downgrade_late_owners(self.record, now)

    def is_signed(self, receipt: ShardReceipt) -> bool:
        """Return whether a gradient's author has signed what another member's receipt says about that gradient."""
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
    """The times at which one attempt at a training step stops waiting for slow members.

    An *owner* is a member that sums one slice (*shard*) of the gradients, and sends that *part* of the result to all.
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
        """Note from which peers this member has received gradient slices (`held`), and from which it has not."""
        others = len(self._context.others(held))  # the local contribution says nothing about network latency
        has_half = others > 0 and 2 * others >= len(self._plan.participants) - 1
        if self._shards_half_at is None and has_half:
            self._shards_half_at = now
        if missing and not any(count_samples(self._plan.ranges.get(peer, ())) for peer in missing):
            self._workers_done_at = min(self._workers_done_at, now)

    def note_report(self, sender: str, now: float) -> None:
        """Note that the leader has received `sender`'s report of the gradient slices that it holds."""
        if sender in self._plan.owners:
            self._reported_at.setdefault(sender, now)
        if self._reports_half_at is None and 2 * len(self._reported_at) >= len(self._plan.owners):
            self._reports_half_at = now

    def note_proposal(self, now: float) -> None:
        """Note that the leader's proposed record for the step has arrived."""
        self._proposed_at = now

    def note_parts(self, held: Collection[str], missing: Collection[str], now: float) -> None:
        """Note from which peers the summed slices of the result have arrived (`held`), and from which they have not.

        This also records when half of the slices had arrived, from which the deadline for the others follows. That time
        is never set earlier than the leader's proposal, because a member may need the proposal before it can sum.
        """
        self._part_at = {owner: self._part_at.get(owner, now) for owner in held}
        times = sorted(self._part_at.values())
        middle = (len(held) + len(missing) - 1) // 2
        self._parts_half_at = max(self._proposed_at, times[middle]) if 0 <= middle < len(times) else None

    @property
    def shards_deadline(self) -> float:
        """The time at which a member that sums a slice stops waiting for further gradients, and reports what it has."""
        # Members without samples have no pay to lose, and the slowest links are among them.
        idle_deadline = self._workers_done_at + self._options.min_timeout
        return min(self._straggler_deadline(self._shards_half_at), idle_deadline)

    @property
    def reports_deadline(self) -> float:
        """The time at which the leader stops waiting for the reports of the members that sum slices.

        It is later than their own deadline, because they may be waiting for stragglers themselves.
        """
        return self._straggler_deadline(self._reports_half_at) + self._options.min_timeout

    def _straggler_deadline(self, half_at: float | None) -> float:
        return math.inf if half_at is None else half_at + self._options.straggler_timeout(half_at - self.started)

    @property
    def transfer_seconds(self) -> float:
        """The seconds that sending the summed slices of the result to all members is expected to take.

        It is the leader's estimate or this member's own time to upload one vector, whichever is longer. Lost messages
        and false reports inflate both, which would delay the requests for lost slices. The value is therefore capped at
        half of `failure_timeout` or `grace`, whichever is longer.
        """
        limit = max(self._options.failure_timeout, self._options.grace) / 2
        return min(limit, max(self._plan.gather_seconds, self._context.pace))

    @property
    def _scatter_seconds(self) -> float:
        """The time until every owner had reported, which excludes disputes."""
        return max(self._reported_at.values(), default=self._proposed_at) - self.started

    @property
    def overdue_at(self) -> float:
        """The time after which a missing slice of the result is presumed lost, and is requested again."""
        return self._proposed_at + 2 * self.transfer_seconds

    @property
    def relay_at(self) -> float:
        """The time after which the leader resends slices of the result in place of the members that summed them.

        While the links are unmeasured, the leader waits longer, since the slices may merely be slow.
        """
        unmeasured = self._options.straggler_timeout(self._scatter_seconds) / 2
        turn = self.transfer_seconds if self._plan.gather_seconds else unmeasured
        return self.overdue_at + max(turn, self._options.heartbeat_interval)

    @property
    def parts_deadline(self) -> float:
        """The time at which the leader abandons the attempt if a summed slice of the result is still missing.

        In a step's first attempt, if the members' upload speeds are known, the deadline follows shortly after half of
        the slices have arrived. It can be that strict because a retry only lets other members do the summing, and
        excludes nobody's gradient. In all other cases, the leader waits at least `CollectiveOptions.grace` seconds from
        its proposal, so that a slow swarm still finishes the step.
        """
        options = self._options
        half = self._parts_half_at
        allowed = options.straggler_factor * self.transfer_seconds
        if half is not None and self._plan.gather_seconds and self._plan.attempt == 0:
            return half + max(options.min_timeout, allowed, options.straggler_factor * (half - self._proposed_at))
        return self._proposed_at + max(allowed, options.straggler_timeout(self._scatter_seconds))

    @property
    def resend_seconds(self) -> float:
        """The seconds after which this member resends a gradient slice whose receipt was not acknowledged.

        That is twice the time that its link needs for a whole vector, once that has been measured.
        """
        pace = self._context.pace
        unmeasured = self._options.grace / self._options.straggler_factor
        seconds = 2 * pace if pace else unmeasured
        return max(self._options.heartbeat_interval, seconds)

    def downgrade_late_owners(self, record: StepRecord, now: float) -> None:
        """Lower the estimated link speed of each member that summed a slice and was well behind the faster half."""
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
    """Sign the gradient that this member has computed, so that it can be sent to the others.

    Args:
        context: The member's identity and keys.
        done: The computed gradient with its digests.
        wait_seconds: How long the member was idle in the previous step. It is reported to the leader.
        send_seconds: How long the previous gradient took to upload. It is reported to the leader.
    """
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
