"""One attempt at one All-Reduce: shards come in, are judged, summed and put together. No messages are sent here."""

import dataclasses
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TypeVar

import msgspec
from blake3 import blake3

from hydra_node.collective.options import Options
from hydra_node.collective.protocol.context import Context, Offer
from hydra_node.collective.protocol.events import Contributed, Place, Sum
from hydra_node.collective.protocol.log import Log
from hydra_node.collective.protocol.messages import Plan, Received, Report
from hydra_node.collective.protocol.record import Binding, StepRecord, View
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.piece import NOTHING, Piece, join
from hydra_node.collective.tensor.sharding import layout
from hydra_node.collective.tensor.vectors import Vector

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ReduceSpec:
    """What a result is made of: whose contributions, in this order and with these weights, to a vector of `size`."""

    contributors: tuple[str, ...]
    digests: tuple[bytes, ...]
    weights: tuple[float, ...]
    size: int

    @classmethod
    def of(cls, record: StepRecord) -> "ReduceSpec":
        """What was decided."""
        weights = vectors.weights(record.samples, record.clip_factors)
        return cls(record.contributors, record.contribution_digests, weights, record.size)

    @property
    def name(self) -> bytes:
        """The same for the same recipe, on every machine."""
        return blake3(msgspec.msgpack.encode((self.contributors, self.digests, self.weights, self.size))).digest()


class Round:
    """`shards` is what this member received from the `senders` as an owner, `reports` what it was told as the leader.

    `parts` are the owners' sums, with the name of the recipe of each. `record` is the leader's decision, still without
    the digest of the result, and `recipe` follows from it.
    """

    def __init__(self, plan: Plan, context: Context, view: View, now: float) -> None:
        self.plan = plan
        self._context = context
        self._view = view
        self.layout = layout(view.members, plan.owners)
        group = self.layout.group(context.me)
        self.senders = tuple(peer for peer in plan.participants if peer in group.members)
        self.started = now
        self.shards: dict[str, tuple[Received, tuple[Vector, ...]]] = {}
        self.half_at: float | None = None
        self.reported: tuple[str, ...] = ()
        self.reports: dict[str, Report] = {}
        self.reports_half_at: float | None = None
        self.record: StepRecord | None = None
        self.decided_at = now
        self.recipe = b""
        self.parts: dict[str, tuple[bytes, Piece]] = {}
        self.summing = b""
        self.shards_sent = self.staged = False
        for peer in self.senders:
            self.gather(peer)

    # the owner

    def gather(self, peer: str) -> None:
        """Looks for the chunks that this member owns in what `peer` has sent in this step, before this attempt, too."""
        if peer not in self.senders:
            return
        ranges = self.plan.ranges.get(peer, ())
        held = self._context.shelf.find(self.plan.step, peer, self._view.incarnation(peer), ranges)
        if held is None or (peer in self.shards and not held.fault):
            return
        chunks = held.part(*self.layout.shard(self._context.me, held.binding.size))
        if held.fault:
            self.shards[peer] = (Received.of(held.binding, 0.0, held.fault), ())
        elif chunks is not None:
            norm = sum(norm for _, norm in chunks)
            fault = "" if math.isfinite(norm) else "its numbers are not finite"
            received = Received.of(held.binding, 0.0 if fault else norm, fault)
            self.shards[peer] = (received, tuple(numbers for numbers, _ in chunks))

    def note_arrival(self, expected: int, now: float) -> None:
        """Remembers when half of the others' contributions were there: the own one says nothing of the network."""
        others = len(self.shards) - (self._context.me in self.shards)
        if self.half_at is None and others and 2 * others >= expected - 1:
            self.half_at = now

    def expected(self) -> ReduceSpec | None:
        """What will be decided if nobody is late, refused or clipped: so the sum need not wait for the decision.

        None if that is known to be otherwise, and in a swarm of several groups, where no owner sees all.
        """
        if len(self.shards) < len(self.senders) or len(self.layout.groups) > 1:
            return None
        held = [self.shards[peer][0] for peer in self.senders]
        sizes = {received.size for received in held}
        if len(sizes) != 1 or any(received.fault for received in held):
            return None
        weights = vectors.weights([received.samples for received in held], (1.0,) * len(held))
        return ReduceSpec(self.senders, tuple(received.digest for received in held), weights, *sizes)

    def decided(self, record: StepRecord, now: float) -> None:
        """From now on only what was summed by the decision's recipe counts."""
        self.record = record
        self.decided_at = now
        self.recipe = ReduceSpec.of(record).name
        self.parts = {owner: part for owner, part in self.parts.items() if part[0] == self.recipe}
        if self.summing != self.recipe:
            self.summing = b""

    def take_part(self, owner: str, recipe: bytes, total: Piece) -> bool:
        """Keeps an owner's sum, unless there is one already or it is none of what was decided."""
        held = self.parts.get(owner)
        if (held is not None and held[0] in {recipe, self.recipe}) or (self.recipe and recipe != self.recipe):
            return False
        self.parts[owner] = (recipe, total)
        return True

    def sum_of(self, recipe: ReduceSpec, order: Sequence[str]) -> Sum | None:
        """What is to be added up over the chunks that this member owns; None if that is nothing, or something lacks."""
        me = self._context.me
        start, stop = self.layout.shard(me, recipe.size)
        before = self.layout.before(me)
        if start == stop or self.lacking_sum():
            return None
        weights = dict(zip(recipe.contributors, recipe.weights, strict=True))
        digests = dict(zip(recipe.contributors, recipe.digests, strict=True))
        order = [peer for peer in order if peer in self.layout.group(me).members]
        for peer in order:
            held = self.shards.get(peer)
            if held is None or held[0].fault or (held[0].digest, held[0].size) != (digests[peer], recipe.size):
                return None
        return Sum(
            recipe.name,
            Place(self.plan.height, self.plan.view, self.plan.attempt, recipe.size, start),
            self.plan.step,
            stop - start,
            tuple(self.shards[peer][1] for peer in order),
            tuple(weights[peer] for peer in order),
            self.parts[before][1] if before is not None else None,
            unfinished=me not in self.layout.groups[-1].owners,
        )

    def lacking_sum(self) -> tuple[str, ...]:
        """The owner from whose sum this member is to go on, if that is not here yet."""
        if self.record is None or self.summing:
            return ()
        start, stop = self.layout.shard(self._context.me, self.record.size)
        before = self.layout.before(self._context.me)
        if before is None or start == stop:
            return ()
        _, held = self.parts.get(before, (b"", NOTHING))
        return () if len(held) == stop - start else (before,)

    # everyone

    def lacking_parts(self) -> tuple[str, ...]:
        """The owners whose part is not here yet."""
        if self.record is None:
            return ()
        return tuple(owner for owner in self.layout.results(self.record.size) if owner not in self.parts)

    def parts_due(self, options: Options) -> float:
        """When the attempt is given up if an owner's part is missing."""
        return self.decided_at + max(options.floor, (options.patience - 1) * (self.decided_at - self.started))

    def help_at(self, options: Options) -> float:
        """When others than their owners pass on parts: before that, these are rather on their way than lost."""
        return (self.decided_at + self.parts_due(options)) / 2

    def result(self) -> tuple[bytes, Vector] | None:
        """The result's digest and all parts in order; None while one is missing or has the wrong length."""
        record = self.record
        if record is None or self.lacking_parts():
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

    # the leader

    def note_report(self, sender: str, report: Report, now: float) -> None:
        """Keeps what an owner said last."""
        self.reports[sender] = report
        if self.reports_half_at is None and 2 * len(self.reports) >= len(self.plan.owners):
            self.reports_half_at = now

    def decide(self, log: Log) -> StepRecord | None:
        """The step's contributor set, weights and clip factors; None if not even the vector's size is known.

        In the set is everyone whose contribution reached all owners, is finite, of the common size, alike everywhere
        and computed from the common state.
        """
        context = self._context
        arrived, rejected = self._arrived(log.view)
        state = _most_common((r.state_digest for r in self.reports.values() if r.state_digest), context.state_digest)
        for peer in list(arrived):
            if state and any(received.state not in {b"", state} for received in arrived[peer]):
                rejected[peer] = "it computed from another state"
                del arrived[peer]
        sizes = (held.size for report in self.reports.values() for held in report.received)
        size = context.outlook.size if context.outlook is not None else 0
        size = size or _most_common((held[0].size for held in arrived.values()), log.size) or _most_common(sizes, 0)
        for peer in list(arrived):
            if arrived[peer][0].size != size:
                rejected[peer] = "its contribution has another size"
                del arrived[peer]
        if size == 0:
            return None
        signed = [held[0] for held in arrived.values()]
        samples = tuple(received.samples for received in signed)
        norms = [math.sqrt(sum(received.squared_norm for received in held)) for held in arrived.values()]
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
            clip_factors=vectors.clip_factors(norms, samples, context.options.clip_slack),
            contribution_digests=tuple(received.digest for received in signed),
            contribution_signatures=tuple(received.signature for received in signed),
            rejected=rejected,
            owners=self.plan.owners,
            state_digest=state,
            previous_digest=log.head,
        )

    def _arrived(self, view: View) -> tuple[dict[str, list[Received]], dict[str, str]]:
        """What all owners of its group hold, by sender in view order; and the refused ones with the reason."""
        tables = {owner: {held.peer: held for held in self.reports[owner].received} for owner in self.plan.owners}
        arrived: dict[str, list[Received]] = {}
        rejected: dict[str, str] = {}
        for peer in view.members:
            owners = self.layout.group(peer).owners
            held = [tables[owner][peer] for owner in owners if peer in tables[owner]]
            faults = [received.fault for received in held if received.fault]
            if faults:
                rejected[peer] = faults[0][:200]
            elif len({received.digest for received in held}) > 1:
                rejected[peer] = "it sent two different contributions"
            elif held and not math.isfinite(sum(received.squared_norm for received in held)):
                rejected[peer] = "its numbers are not finite"
            elif len(held) == len(owners):
                arrived[peer] = held
        return arrived, rejected


def make_offer(context: Context, done: Contributed, waited: float) -> Offer:
    """Signs this member's work; `waited` are the seconds that it waited for the others in the step before."""
    step, ranges, work, vector = done.step, done.ranges, done.contribution, done.measured
    telemetry = dataclasses.replace(work.telemetry, wait_seconds=waited)
    bare = Binding(
        context.swarm, step, context.me, context.incarnation, ranges, work.samples, len(vector), vector.digests
    )
    binding = msgspec.structs.replace(bare, signature=context.keys.sign(bare.message()), state=context.state_digest)
    return Offer(step, ranges, binding, vector, telemetry)


def _most_common(values: Iterable[T], otherwise: T) -> T:
    """The value that appears most, `otherwise` if it is among the most frequent or there is none."""
    counts = Counter(values)
    best = max(counts.values(), default=0)
    if counts.get(otherwise, 0) == best:
        return otherwise
    return next(value for value, count in counts.items() if count == best)
