"""The data of one attempt at an all-reduce: its shards, reports and parts, and how long to wait for each.

The algorithm is a reduce-scatter followed by an all-gather. Each *owner* receives one *shard* of every contribution,
sums them, and sends this *part* of the result to all members. This module sends nothing; `consensus.slot` does.
"""

import dataclasses
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

import msgspec
from blake3 import blake3

from hydra_node.allreduce.core.context import Context, SignedContribution
from hydra_node.allreduce.core.contribution_buffer import BufferedContribution, ContributionBuffer
from hydra_node.allreduce.core.events import Contributed, ResultPosition, Sum
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.messages import Plan, Report, Shard, ShardReceipt
from hydra_node.allreduce.core.record import Commitment, Range, StepRecord, View, commitment_message, count_samples
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.piece import Piece, join
from hydra_node.allreduce.tensor.vectors import Vector

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ReduceSpec:
    """Inputs of a reduction: ordered contributors, their digests and weights, and the vector size."""

    contributors: tuple[str, ...]
    digests: tuple[bytes, ...]
    weights: tuple[float, ...]
    size: int

    @classmethod
    def of(cls, record: StepRecord) -> "ReduceSpec":
        weights = vectors.weights(record.samples, record.clip_factors)
        return cls(record.contributors, record.contribution_digests, weights, record.size)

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


def unsigned_shards(
    record: StepRecord, digests: Sequence[bytes], verify: Callable[[str, bytes, bytes], bool]
) -> list[str]:
    """Return the owners that did not sign their shard of a result. No honest member votes unless there are none."""
    signatures = dict(zip(record.shards, record.sum_signatures, strict=False))
    messages = sum_messages(record, digests)
    return [owner for owner, message in messages.items() if not verify(owner, message, signatures.get(owner, b""))]


class SignedSum(NamedTuple):
    """An owner's reduced shard."""

    spec_id: bytes
    total: Piece
    signature: bytes


class Reduction:
    """State of one all-reduce attempt.

    An owner collects `shards`. The leader collects `reports`, and notes the contributors that all owners have
    `confirmed`. `parts` maps owners to their sums.
    `record` is the leader's proposal, still without a result digest, and determines `spec_id`.
    """

    def __init__(self, plan: Plan, context: Context, view: View, now: float) -> None:
        self.plan = plan
        self._context = context
        self._view = view
        self.started = now
        self.shards: dict[str, tuple[ShardReceipt, tuple[Vector, ...]]] = {}
        self.half_at: float | None = None
        self.reported: tuple[str, ...] = ()
        self.reports: dict[str, Report] = {}
        self.confirmed: set[str] = set()
        self.reports_half_at: float | None = None
        self.record: StepRecord | None = None
        self.decided_at = now
        self.spec_id = b""
        self.parts: dict[str, SignedSum] = {}
        self.summing = b""
        self.shards_sent = self.staged = False
        self._reported_at: dict[str, float] = {}
        self._part_at: dict[str, float] = {}
        self._working_done_at = math.inf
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
        shard = self.receive_shard(held, self._context.me)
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
        shard = None if held is None or held.fault else self.receive_shard(held, context.me)
        if shard is None:
            return False
        self.shards[peer] = shard
        return True

    def receive_shard(self, held: BufferedContribution, owner: str) -> tuple[ShardReceipt, tuple[Vector, ...]] | None:
        """Return the receipt and the chunks of an owner's shard of a contribution, or None if it is incomplete."""
        if held.fault:
            return ShardReceipt.of(held.commitment, 0.0, held.fault), ()
        chunks = held.part(*self.shard(owner, held.commitment.size))
        if chunks is None:
            return None
        norm = sum(norm for _, norm in chunks)
        fault = "" if math.isfinite(norm) else "values are not finite"
        return ShardReceipt.of(held.commitment, 0.0 if fault else norm, fault), tuple(values for values, _ in chunks)

    def straggler_deadline(self, now: float) -> float:
        """Return the time at which this owner stops waiting for contributions. Call whenever one may have arrived."""
        context = self._context
        plan = self.plan
        # The local contribution says nothing about network latency.
        others = len(context.others(self.shards))
        if self.half_at is None and others and 2 * others >= len(plan.participants) - 1:
            self.half_at = now
        missing = [peer for peer in plan.participants if peer not in self.shards and peer not in context.down]
        if not missing:
            return now
        if not any(count_samples(plan.ranges.get(peer, ())) for peer in missing):
            # Members without samples have no pay to lose, and the slowest links are among them.
            self._working_done_at = min(self._working_done_at, now)
        half = math.inf if self.half_at is None else self.half_at
        slower_half = half + context.options.straggler_timeout(half - self.started)
        return min(slower_half, self._working_done_at + context.options.min_timeout)

    def predict_spec(self) -> ReduceSpec | None:
        """Predict the spec if nobody is late, rejected or clipped, so that summing can start before the proposal.

        Return None if the prediction is known to fail.
        """
        senders = self.plan.participants
        if len(self.shards) < len(senders):
            return None
        held = [self.shards[peer][0] for peer in senders]
        sizes = {received.size for received in held}
        if len(sizes) != 1 or any(received.fault for received in held):
            return None
        weights = vectors.weights([received.samples for received in held], (1.0,) * len(held))
        return ReduceSpec(senders, tuple(received.digest for received in held), weights, *sizes)

    def matches(self, record: StepRecord) -> bool:
        """Return whether a proposal has this attempt's shards."""
        return (record.owners, record.shares) == (self.plan.owners, self.plan.shares)

    def adopt(self, record: StepRecord, now: float) -> None:
        """Adopt the leader's proposal and discard sums computed under any other spec."""
        self.record = record
        self.decided_at = now
        self.spec_id = ReduceSpec.of(record).id
        self.parts = {owner: part for owner, part in self.parts.items() if part.spec_id == self.spec_id}
        if self.summing != self.spec_id:
            self.summing = b""

    def add_part(self, owner: str, part: SignedSum) -> bool:
        """Store an owner's sum; return False if it is a duplicate or conflicts with the proposal."""
        held = self.parts.get(owner)
        spec = part.spec_id
        if (held is not None and held.spec_id in {spec, self.spec_id}) or (self.spec_id and spec != self.spec_id):
            return False
        self.parts[owner] = part
        return True

    def build_sum(self, spec: ReduceSpec) -> Sum | None:
        """Build the reduction of this member's shard; return None if the shard is empty or an input is missing."""
        start, stop = self.shard(self._context.me, spec.size)
        if start == stop:
            return None
        inputs = []
        for peer, digest in zip(spec.contributors, spec.digests, strict=True):
            receipt, chunks = self.shards.get(peer, (None, ()))
            if receipt is None or receipt.fault or (receipt.digest, receipt.size) != (digest, spec.size):
                return None
            inputs.append(chunks)
        position = ResultPosition(self.plan.height, self.plan.view, self.plan.attempt, spec.size, start)
        return Sum(spec.id, position, self.plan.step, stop - start, tuple(inputs), spec.weights)

    # all members

    def missing_parts(self) -> tuple[str, ...]:
        """Return the owners whose reduced shards have not arrived."""
        if self.record is None:
            return ()
        return tuple(owner for owner in self.record.shards if owner not in self.parts)

    @property
    def transfer_seconds(self) -> float:
        """The expected duration of the all-gather, according to the leader and to this member's own link.

        It is capped, because message loss and false reports inflate the measurements, and repairs wait for it.
        """
        options = self._context.options
        limit = max(options.failure_timeout, options.grace) / 2
        return min(limit, max(self.plan.gather_seconds, self._context.pace))

    @property
    def _scatter_seconds(self) -> float:
        """The time until every owner had reported, which excludes disputes."""
        return max(self._reported_at.values(), default=self.decided_at) - self.started

    @property
    def overdue_at(self) -> float:
        """The time after which missing parts are presumed lost instead of in flight."""
        return self.decided_at + 2 * self.transfer_seconds

    @property
    def relay_at(self) -> float:
        """The time after which the leader resends others' parts. Without measurements they may take much longer."""
        options = self._context.options
        unmeasured = options.straggler_timeout(self._scatter_seconds) / 2
        turn = self.transfer_seconds if self.plan.gather_seconds else unmeasured
        return self.overdue_at + max(turn, options.heartbeat_interval)

    def parts_deadline(self, now: float) -> float:
        """Return the time at which the attempt is abandoned if a reduced shard is missing.

        If the links are measured, the slower half of the owners is held to their speeds. A retry moves shards but
        excludes no contribution, so `Options.grace` protects only the later attempts, and with them liveness.
        """
        options = self._context.options
        half = self._parts_half_at(now)
        allowed = options.straggler_factor * self.transfer_seconds
        if half is not None and self.plan.gather_seconds and not self.plan.attempt:
            return half + max(options.min_timeout, allowed, options.straggler_factor * (half - self.decided_at))
        return self.decided_at + max(allowed, options.straggler_timeout(self._scatter_seconds))

    def _parts_half_at(self, now: float) -> float | None:
        """Return when half of the parts had arrived, but no earlier than the proposal, on which owners may depend."""
        self._part_at = {owner: self._part_at.get(owner, now) for owner in self.parts}
        times = sorted(self._part_at.values())
        middle = (len(times) + len(self.missing_parts()) - 1) // 2
        return max(self.decided_at, times[middle]) if 0 <= middle < len(times) else None

    def result(self) -> tuple[StepRecord, Vector] | None:
        """Return the completed record and the result, or None while a part is missing or does not fit the record."""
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
        unsigned = unsigned_shards(record, digests, self._context.keys.verify)
        for owner in unsigned:
            del self.parts[owner]
        return None if unsigned else (record, join([part.total for part in parts]))

    # leader

    def record_report(self, sender: str, report: Report, now: float) -> None:
        """Store a report. It cannot take back a receipt of a `confirmed` contribution."""
        if sender in self.reports:
            kept = [each for each in self.reports[sender].received if each.peer in self.confirmed]
            new = [each for each in report.received if each.peer not in self.confirmed]
            report = msgspec.structs.replace(report, received=(*kept, *new))
        self.reports[sender] = report
        if sender in self.plan.owners:
            self._reported_at.setdefault(sender, now)
        if self.reports_half_at is None and 2 * len(self._reported_at) >= len(self.plan.owners):
            self.reports_half_at = now

    def observe_owners(self, now: float) -> None:
        """Measure the owners that delayed this attempt, so that one that overstates its speed loses its share."""
        record = self.record
        half = self._parts_half_at(now)
        speeds = self._context.speeds
        if record is None or half is None or self.reports_half_at is None:
            return
        slack = max(self.transfer_seconds, self._context.options.min_timeout / 2)
        # The slowest contribution reaches the owners at different times.
        skew = max(map(speeds.reported, self.plan.participants), default=0.0)
        for owner, (start, stop) in record.shards.items():
            late = max(0.0, self._reported_at.get(owner, 0.0) - self.reports_half_at - skew)
            late += max(0.0, self._part_at.get(owner, now) - half)
            if late > slack:
                speeds.observe(owner, late * record.size / (stop - start) / max(1, len(record.members) - 1))

    def build_record(self, log: Log) -> StepRecord | None:
        """Choose the step's contributors, weights and clip factors; return None if the size or state is unknown.

        A contribution is included if it reached all its owners with the same digest, is finite, has the common size and
        was computed from the common state.
        """
        context = self._context
        arrived, rejected = self._arrived(log.view)
        if context.roster is None:
            reported = (report.state_digest for report in self.reports.values() if report.state_digest)
            state = _most_common(reported, context.state_digest)
        elif context.synced:
            state = context.state_digest
        else:
            return None
        size = context.constraints.size if context.constraints is not None else 0
        reported_sizes = (held.size for report in self.reports.values() for held in report.received)
        size = size or _most_common(reported_sizes, log.size)
        if size == 0:
            return None
        for peer in list(arrived):
            reason = self._objection(arrived[peer], state, size)
            if reason:
                rejected[peer] = reason
                del arrived[peer]
        signed = list(arrived.values())
        samples = tuple(received.samples for received in signed)
        norms = tuple(received.norm for received in signed)
        return StepRecord(
            swarm=context.swarm,
            height=log.height,
            view=log.view.number,
            attempt=self.plan.attempt,
            step=log.step,
            members=log.view.members,
            incarnations=log.view.incarnations,
            ranges=dict(self.plan.ranges),
            size=size,
            codec=context.options.codec,
            contributors=tuple(arrived),
            samples=samples,
            norms=norms,
            clip_factors=vectors.clip_factors(norms, samples, context.options.clip_slack),
            contribution_digests=tuple(received.digest for received in signed),
            contribution_signatures=tuple(received.signature for received in signed),
            attachments=tuple(received.attachment for received in signed),
            rejected=rejected,
            owners=self.plan.owners,
            shares=self.plan.shares,
            state_digest=state,
            previous_digest=log.head,
        )

    def _objection(self, receipt: ShardReceipt, state: bytes, size: int) -> str:
        """Return why voters would refuse a step from `state` with this contribution, or an empty string."""
        is_strict = self._context.roster is not None
        if receipt.state != state and (receipt.state or is_strict):
            return "computed from a different state"
        if is_strict and receipt.samples != count_samples(self.plan.ranges.get(receipt.peer, ())):
            return "not the assigned number of samples"
        return "" if receipt.size == size else "vector size mismatch"

    def _arrived(self, view: View) -> tuple[dict[str, ShardReceipt], dict[str, str]]:
        """Return a signed receipt per fully delivered contribution in view order, and the rejection reasons."""
        tables = {owner: {held.peer: held for held in self.reports[owner].received} for owner in self.plan.owners}
        arrived: dict[str, ShardReceipt] = {}
        rejected: dict[str, str] = {}
        for peer in view.members:
            held = [table[peer] for table in tables.values() if peer in table]
            faults = [received.fault for received in held if received.fault]
            norm = math.sqrt(sum(received.squared_norm for received in held))
            signed = next(filter(self.is_signed, held), None)
            if faults:
                rejected[peer] = faults[0][:64]
            elif len({received.digest for received in held}) > 1:
                rejected[peer] = "equivocation: two different contributions"
            elif not math.isfinite(norm):
                rejected[peer] = "values are not finite"
            elif signed is None:
                continue  # voters would remove the leader for proposing what an owner has forged
            elif not norm / vectors.NORM_SLACK <= signed.norm < math.inf:
                rejected[peer] = "the norm is larger than declared"
            elif len(held) == len(tables):
                arrived[peer] = signed
        return arrived, rejected

    def is_signed(self, receipt: ShardReceipt) -> bool:
        """Return whether the contributor has signed what an owner's receipt says about its contribution."""
        peer = receipt.peer
        context = self._context
        work = (self._view.incarnation(peer) or 0, self.plan.ranges.get(peer, ()), receipt.samples, receipt.digest)
        message = commitment_message(
            context.swarm, self.plan.step, peer, *work, receipt.state, norm=receipt.norm, attachment=receipt.attachment
        )
        return context.keys.verify(peer, message, receipt.signature)


def sign_contribution(context: Context, done: Contributed, waited: float) -> SignedContribution:
    """Sign this member's contribution; `waited` is its idle time in the previous step, in seconds."""
    work = done.contribution
    vector = done.measured
    telemetry = dataclasses.replace(work.telemetry, wait_seconds=waited, send_seconds=context.send_seconds)
    bare = Commitment(
        context.swarm,
        done.step,
        context.me,
        context.incarnation,
        done.ranges,
        work.samples,
        len(vector),
        vector.digests,
    )
    bare = msgspec.structs.replace(
        bare, state=done.state_digest, norm=math.sqrt(sum(vector.norms)), attachment=work.attachment
    )
    commitment = msgspec.structs.replace(bare, signature=context.keys.sign(bare.message()))
    return SignedContribution(done.step, done.ranges, commitment, vector, telemetry)


def _most_common(values: Iterable[T], default: T) -> T:
    """Return the most frequent value, or `default` if it ties for first place or there are no values."""
    counts = Counter(values)
    return max((default, *counts), key=counts.__getitem__)
