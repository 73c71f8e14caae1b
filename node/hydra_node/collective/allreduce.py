"""One all-reduce attempt: collect, validate, reduce and assemble shards. Sends no messages."""

import dataclasses
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TypeVar

import msgspec
from blake3 import blake3

from hydra_node.collective.options import Options
from hydra_node.collective.protocol.context import Context, SignedContribution
from hydra_node.collective.protocol.events import Contributed, ResultPosition, Sum
from hydra_node.collective.protocol.log import Log
from hydra_node.collective.protocol.messages import Plan, Report, ShardReceipt
from hydra_node.collective.protocol.record import Commitment, StepRecord, View
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.piece import EMPTY_PIECE, Piece, join
from hydra_node.collective.tensor.sharding import layout
from hydra_node.collective.tensor.vectors import Vector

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


class Round:
    """State of one all-reduce attempt.

    An owner collects `shards` from `senders`, and the leader collects `reports`. `parts` maps owners to (spec ID, sum).
    `record` is the leader's proposal, still without a result digest, and determines `spec_id`.
    """

    def __init__(self, plan: Plan, context: Context, view: View, now: float) -> None:
        self.plan = plan
        self._context = context
        self._view = view
        self.layout = layout(view.members, plan.owners)
        group = self.layout.group(context.me)
        self.senders = tuple(peer for peer in plan.participants if peer in group.members)
        self.started = now
        self.shards: dict[str, tuple[ShardReceipt, tuple[Vector, ...]]] = {}
        self.half_at: float | None = None
        self.reported: tuple[str, ...] = ()
        self.reports: dict[str, Report] = {}
        self.reports_half_at: float | None = None
        self.record: StepRecord | None = None
        self.decided_at = now
        self.spec_id = b""
        self.parts: dict[str, tuple[bytes, Piece]] = {}
        self.summing = b""
        self.shards_sent = self.staged = False
        for peer in self.senders:
            self.gather(peer)

    # shard owner

    def gather(self, peer: str) -> None:
        """Collect this member's shard of `peer`'s contribution, including chunks received in earlier attempts."""
        if peer not in self.senders:
            return
        ranges = self.plan.ranges.get(peer, ())
        held = self._context.contributions.find(self.plan.step, peer, self._view.incarnation(peer), ranges)
        if held is None or (peer in self.shards and not held.fault):
            return
        chunks = held.part(*self.layout.shard(self._context.me, held.commitment.size))
        if held.fault:
            self.shards[peer] = (ShardReceipt.of(held.commitment, 0.0, held.fault), ())
        elif chunks is not None:
            norm = sum(norm for _, norm in chunks)
            fault = "" if math.isfinite(norm) else "values are not finite"
            received = ShardReceipt.of(held.commitment, 0.0 if fault else norm, fault)
            self.shards[peer] = (received, tuple(values for values, _ in chunks))

    def record_arrival(self, expected: int, now: float) -> None:
        """Record when half of the remote contributions arrived; the local one says nothing about network latency."""
        others = len(self.shards) - (self._context.me in self.shards)
        if self.half_at is None and others and 2 * others >= expected - 1:
            self.half_at = now

    def predict_spec(self) -> ReduceSpec | None:
        """Predict the spec if nobody is late, rejected or clipped, so that summing can start before the proposal.

        Return None if the prediction is known to fail, or with multiple groups, where no owner sees every contribution.
        """
        if len(self.shards) < len(self.senders) or len(self.layout.groups) > 1:
            return None
        held = [self.shards[peer][0] for peer in self.senders]
        sizes = {received.size for received in held}
        if len(sizes) != 1 or any(received.fault for received in held):
            return None
        weights = vectors.weights([received.samples for received in held], (1.0,) * len(held))
        return ReduceSpec(self.senders, tuple(received.digest for received in held), weights, *sizes)

    def adopt(self, record: StepRecord, now: float) -> None:
        """Adopt the leader's proposal and discard sums computed under any other spec."""
        self.record = record
        self.decided_at = now
        self.spec_id = ReduceSpec.of(record).id
        self.parts = {owner: part for owner, part in self.parts.items() if part[0] == self.spec_id}
        if self.summing != self.spec_id:
            self.summing = b""

    def add_part(self, owner: str, spec: bytes, total: Piece) -> bool:
        """Store an owner's sum; return False if it is a duplicate or conflicts with the proposal."""
        held = self.parts.get(owner)
        if (held is not None and held[0] in {spec, self.spec_id}) or (self.spec_id and spec != self.spec_id):
            return False
        self.parts[owner] = (spec, total)
        return True

    def build_sum(self, spec: ReduceSpec, order: Sequence[str]) -> Sum | None:
        """Build the reduction of this member's shard; return None if the shard is empty or an input is missing."""
        me = self._context.me
        start, stop = self.layout.shard(me, spec.size)
        predecessor = self.layout.predecessor(me)
        if start == stop or self.missing_partial_sum():
            return None
        weights = dict(zip(spec.contributors, spec.weights, strict=True))
        digests = dict(zip(spec.contributors, spec.digests, strict=True))
        order = [peer for peer in order if peer in self.layout.group(me).members]
        for peer in order:
            held = self.shards.get(peer)
            if held is None or held[0].fault or (held[0].digest, held[0].size) != (digests[peer], spec.size):
                return None
        return Sum(
            spec.id,
            ResultPosition(self.plan.height, self.plan.view, self.plan.attempt, spec.size, start),
            self.plan.step,
            stop - start,
            tuple(self.shards[peer][1] for peer in order),
            tuple(weights[peer] for peer in order),
            self.parts[predecessor][1] if predecessor is not None else None,
            partial=me not in self.layout.groups[-1].owners,
        )

    def missing_partial_sum(self) -> tuple[str, ...]:
        """Return this member's predecessor in its column if that owner's partial sum is still missing."""
        if self.record is None or self.summing:
            return ()
        start, stop = self.layout.shard(self._context.me, self.record.size)
        predecessor = self.layout.predecessor(self._context.me)
        if predecessor is None or start == stop:
            return ()
        _, held = self.parts.get(predecessor, (b"", EMPTY_PIECE))
        return () if len(held) == stop - start else (predecessor,)

    # all members

    def missing_parts(self) -> tuple[str, ...]:
        """Return the owners whose reduced shards have not arrived."""
        if self.record is None:
            return ()
        return tuple(owner for owner in self.layout.results(self.record.size) if owner not in self.parts)

    def parts_deadline(self, options: Options) -> float:
        """Return the time at which the attempt is abandoned if a reduced shard is missing."""
        return self.decided_at + options.straggler_timeout(self.decided_at - self.started)

    def fallback_at(self, options: Options) -> float:
        """Return the time after which missing parts are presumed lost and fallback senders retransmit them."""
        return (self.decided_at + self.parts_deadline(options)) / 2

    def result(self) -> tuple[bytes, Vector] | None:
        """Return the result's digest and vector, or None while a part is missing or has the wrong length."""
        record = self.record
        if record is None or self.missing_parts():
            return None
        chunk = vectors.chunk_length(record.size)
        results = self.layout.results(record.size)
        for owner, (start, stop) in results.items():
            _, part = self.parts[owner]
            if len(part) != stop - start or part.chunk != chunk:
                del self.parts[owner]
                return None
        parts = [self.parts[owner][1] for owner in results]
        return vectors.combine(record.size, tuple(digest for part in parts for digest in part.digests)), join(parts)

    # leader

    def record_report(self, sender: str, report: Report, now: float) -> None:
        self.reports[sender] = report
        if self.reports_half_at is None and 2 * len(self.reports) >= len(self.plan.owners):
            self.reports_half_at = now

    def build_record(self, log: Log) -> StepRecord | None:
        """Choose the step's contributors, weights and clip factors; return None if the vector size is unknown.

        A contribution is included if it reached all its owners with the same digest, is finite, has the common size and
        was computed from the common state.
        """
        context = self._context
        arrived, rejected = self._arrived(log.view)
        state = _most_common((r.state_digest for r in self.reports.values() if r.state_digest), context.state_digest)
        for peer in list(arrived):
            if any(received.state not in {b"", state} for received in arrived[peer]):
                rejected[peer] = "computed from a different state"
                del arrived[peer]
        sizes = (held.size for report in self.reports.values() for held in report.received)
        size = context.constraints.size if context.constraints is not None else 0
        size = size or _most_common((held[0].size for held in arrived.values()), log.size) or _most_common(sizes, 0)
        for peer in list(arrived):
            if arrived[peer][0].size != size:
                rejected[peer] = "vector size mismatch"
                del arrived[peer]
        if size == 0:
            return None
        signed = [held[0] for held in arrived.values()]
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
            rejected=rejected,
            owners=self.plan.owners,
            state_digest=state,
            previous_digest=log.head,
        )

    def _arrived(self, view: View) -> tuple[dict[str, list[ShardReceipt]], dict[str, str]]:
        """Return the receipts of fully delivered contributions in view order, and the rejection reasons by peer."""
        tables = {owner: {held.peer: held for held in self.reports[owner].received} for owner in self.plan.owners}
        arrived: dict[str, list[ShardReceipt]] = {}
        rejected: dict[str, str] = {}
        for peer in view.members:
            owners = self.layout.group(peer).owners
            held = [tables[owner][peer] for owner in owners if peer in tables[owner]]
            faults = [received.fault for received in held if received.fault]
            if faults:
                rejected[peer] = faults[0][:64]
            elif len({received.digest for received in held}) > 1:
                rejected[peer] = "equivocation: two different contributions"
            elif not math.isfinite(norm := math.sqrt(sum(received.squared_norm for received in held))):
                rejected[peer] = "values are not finite"
            elif held and not norm / vectors.NORM_SLACK <= held[0].norm < math.inf:
                rejected[peer] = "the norm is larger than declared"
            elif len(held) == len(owners):
                arrived[peer] = held
        return arrived, rejected


def sign_contribution(context: Context, done: Contributed, waited: float) -> SignedContribution:
    """Sign this member's contribution; `waited` is its idle time in the previous step, in seconds."""
    step, ranges, work, vector = done.step, done.ranges, done.contribution, done.measured
    telemetry = dataclasses.replace(work.telemetry, wait_seconds=waited)
    bare = Commitment(
        context.swarm, step, context.me, context.incarnation, ranges, work.samples, len(vector), vector.digests
    )
    bare = msgspec.structs.replace(bare, state=context.state_digest, norm=math.sqrt(sum(vector.norms)))
    commitment = msgspec.structs.replace(bare, signature=context.keys.sign(bare.message()))
    return SignedContribution(step, ranges, commitment, vector, telemetry)


def _most_common(values: Iterable[T], default: T) -> T:
    """Return the most frequent value, or `default` if it ties for first place or there are no values."""
    counts = Counter(values)
    best = max(counts.values(), default=0)
    if counts.get(default, 0) == best:
        return default
    return next(value for value, count in counts.items() if count == best)
