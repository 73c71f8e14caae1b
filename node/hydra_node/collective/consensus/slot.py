"""One height of the log, from the view of one of its members: take part, own shards, stage, vote, commit.

A slot lives until its entry is committed. Everything in it is driven by `receive` and `drive`; it never waits. What is
late or lost is made good by `answer`: members tell what they lack, and whoever holds it sends it again.
"""

import logging
from collections.abc import Iterable, Mapping

import msgspec

from hydra_node.collective.allreduce import ReduceSpec, Round
from hydra_node.collective.consensus.acceptor import Acceptor
from hydra_node.collective.errors import InvalidRecordError
from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.context import Context, Offer
from hydra_node.collective.protocol.events import Sum
from hydra_node.collective.protocol.log import Entry, Log
from hydra_node.collective.protocol.messages import (
    Decide,
    Fenced,
    Part,
    Plan,
    Prepare,
    Promise,
    Report,
    Shard,
    Status,
    Value,
    Vote,
)
from hydra_node.collective.protocol.record import Range, Ranges, Record, StepRecord, ViewRecord
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.piece import NOTHING, Piece, unmeasured
from hydra_node.collective.tensor.vectors import Vector

log = logging.getLogger(__name__)

MAX_EARLY = 512
MAX_BALLOTS = 64


class Slot:
    """`acceptor` holds the promises, `round` the All-Reduce of the newest attempt, `staged` the values held whole."""

    def __init__(self, context: Context, log: Log) -> None:
        self.context = context
        self.log = log
        self.view = log.view
        self.acceptor = Acceptor()
        self.round: Round | None = None
        self.staged: dict[bytes, tuple[Record, Vector]] = {}
        self.wanted = b""
        self.decision: tuple[int, Record] | None = None
        self.wake_at = float("inf")
        self._votes: dict[tuple[int, bytes], dict[str, bytes]] = {}
        self._own_vote: Vote | None = None
        self._early: list[tuple[str, Fenced]] = []
        self._unanswered: tuple[str, Prepare] | None = None

    # what comes in

    def receive(self, sender: str, message: Fenced, now: float) -> None:
        """Takes a message of this height and view; one of an older attempt is refused."""
        if sender not in self.view.members:
            return
        match message:
            case Vote():
                self._take_vote(sender, message)
            case Value():
                self._take_value(message)
            case _ if self._stale(message.attempt) or sender in self.context.misleading:
                return
            case Plan():
                self._take_plan(sender, message, now)
            case Decide():
                self._take_decision(sender, message, now)
            case Prepare():
                self._take_prepare(sender, message)
            case Part():
                self._take_part(sender, message)
            case Report() | Promise():
                """The proposer's; see `proposer.Proposer`."""

    def forget_round(self) -> None:
        """As if its messages had been lost: they are sent again. Promises and votes stay."""
        self.round = self.decision = None
        self._early.clear()

    def _stale(self, attempt: int) -> bool:
        """The fence."""
        return attempt < self.acceptor.promised or not self.acceptor.believes(attempt)

    def _take_plan(self, sender: str, plan: Plan, now: float) -> None:
        if sender != self.view.members[0] or sender != self.view.proposer(plan.attempt) or plan.step != self.log.step:
            return
        if not set(plan.owners) <= set(self.view.members) or not plan.owners:
            return
        self.acceptor.promise(plan.attempt)
        if self.round is not None and self.round.plan.attempt == plan.attempt:
            if self.round.reported:
                self._report(self.round)
            return
        if self._misled_by(sender, plan.ranges):
            return
        self.round = Round(plan, self.context, self.view, now)
        self.context.assignment = (plan.step, plan.ranges)
        self._replay(now)

    def _misled_by(self, sender: str, ranges: Mapping[str, Ranges], size: int = 0) -> bool:
        """Whether a step is known to be one that nobody could apply; then its proposer is to be replaced."""
        if self.context.outlook is None or self.context.can_apply(self.log, ranges, size):
            return False
        if sender not in self.context.misleading:
            log.warning("step %d could not be applied as %s proposes it", self.log.step, sender)
            self.context.misleading.add(sender)
        return True

    def _take_part(self, sender: str, part: Part) -> None:
        """Any member may pass on an owner's part; what counts is that a majority votes for the same bytes."""
        current = self.round
        if current is None or part.attempt > current.plan.attempt:
            self._keep_early(sender, part)
            return
        if part.attempt < current.plan.attempt or not current.layout.column(part.owner):
            return
        if not current.take_part(part.owner, part.recipe, part.payload):
            return
        # its own part comes back to one that has forgotten it
        if part.owner != self.context.me:
            self.context.send(current.layout.receivers(self.context.me, part.owner), part)

    def _take_decision(self, sender: str, message: Decide, now: float) -> None:
        record = message.record
        if sender != self.view.proposer(message.attempt):
            return
        fresh = isinstance(record, StepRecord) and not record.result_digest
        if fresh and (self.round is None or self.round.plan.attempt < message.attempt):
            self._keep_early(sender, message)
            return
        try:
            self.log.check_follows(record)
        except InvalidRecordError:
            return
        if isinstance(record, StepRecord) and self._misled_by(sender, record.ranges, record.size):
            return
        self.acceptor.promise(message.attempt)
        if self.decision is not None and self.decision[0] == message.attempt:
            self._repeat_vote(message.attempt)
            return
        self.decision = (message.attempt, record)
        if isinstance(record, ViewRecord):
            self.staged[records.digest(record)] = (record, NOTHING.numbers)
        elif not fresh:
            self._want(records.digest(record))
        elif self.round is not None and self.round.record is None and record.owners == self.round.plan.owners:
            self.round.decided(record, now)

    def _take_prepare(self, sender: str, message: Prepare) -> None:
        if sender != self.view.proposer(message.attempt):
            return
        if not self._may_follow(sender):
            self._unanswered = sender, message
            return
        self.acceptor.promise(message.attempt)
        ranges = self.context.ranges_of(self.log.step)
        promise = Promise(
            height=self.log.height,
            view=self.view.number,
            attempt=message.attempt,
            voted_attempt=self.acceptor.voted_attempt,
            voted=self.acceptor.voted,
            step=self.log.step,
            ranges=dict(ranges) if ranges is not None else None,
        )
        self.context.send((sender,), promise)

    def _answer_late(self) -> None:
        """A new proposer may have missed those before it a moment earlier than this member does."""
        if self._unanswered is None or not self._may_follow(self._unanswered[0]):
            return
        (sender, message), self._unanswered = self._unanswered, None
        if not self._stale(message.attempt):
            self._take_prepare(sender, message)

    def _may_follow(self, sender: str) -> bool:
        """A member helps a new proposer only if it, too, misses all before it: one bad link deposes no leader."""
        before = self.view.members[: self.view.members.index(sender)]
        return sender == self.context.me or all(self.context.missing(peer) for peer in before)

    def _take_vote(self, sender: str, vote: Vote) -> None:
        key = (vote.attempt, vote.digest)
        if key not in self._votes and len(self._votes) >= MAX_BALLOTS:
            return
        votes = self._votes.setdefault(key, {})
        if sender not in votes and self.context.keys.verify(sender, self._ballot(*key), vote.signature):
            votes[sender] = vote.signature

    def _take_value(self, value: Value) -> None:
        record, result = value.record, value.payload
        digest = records.digest(record)
        if digest != self.wanted or len(result) != record.size:
            return
        if vectors.combine(record.size, result.digests) == record.result_digest:
            self.staged[digest] = (record, result.numbers)
            self.wanted = b""

    def _keep_early(self, sender: str, message: Fenced) -> None:
        if len(self._early) < MAX_EARLY:
            self._early.append((sender, message))

    def _replay(self, now: float) -> None:
        early, self._early = self._early, []
        for sender, message in early:
            self.receive(sender, message, now)

    # what this member does next

    def drive(self, now: float) -> Entry | None:
        """Does whatever is due; returns the entry once it is committed."""
        self.wake_at = float("inf")
        self._answer_late()
        if self.round is not None:
            self._contribute(self.round)
            self._own(self.round, now)
            self._stage(self.round)
        self._vote()
        return self._committed()

    def _contribute(self, current: Round) -> None:
        plan, context = current.plan, self.context
        if context.me not in plan.participants or not context.settled or current.shards_sent:
            return
        ranges = plan.ranges.get(context.me, ())
        offer = context.offer
        if offer is None or (offer.step, offer.ranges) != (plan.step, ranges):
            # a plan that came while the outlook was not known is judged here
            if context.asked != (plan.step, ranges) and not self._misled_by(self.view.members[0], plan.ranges):
                context.asked = (plan.step, ranges)
                context.ask_contribution(plan.step, ranges)
            return
        current.shards_sent = True
        for owner in current.layout.group(context.me).owners:
            shard = current.layout.shard(owner, len(offer.vector))
            self._send_numbers(offer, owner, offer.unsent((owner, self.view.incarnation(owner)), shard))
        if context.me not in plan.owners:
            self._report(current)

    def _send_numbers(self, offer: Offer, owner: str, pieces: Iterable[Range]) -> None:
        for start, stop in pieces:
            payload = offer.vector.part(start, stop)
            self.context.send((owner,), Shard(binding=offer.binding, start=start, payload=payload))

    def _own(self, current: Round, now: float) -> None:
        if self.context.me not in current.plan.owners:
            return
        if current.record is None:
            self._report_when_due(current, now)
        if current.summing:
            return
        recipe = ReduceSpec.of(current.record) if current.record is not None else current.expected()
        work = current.sum_of(recipe, self._summation_order(current, recipe)) if recipe is not None else None
        if work is not None:
            current.summing = work.recipe
            self.context.ask_sum(work)

    def summed(self, work: Sum, total: Piece) -> None:
        """This member's part of the result is ready: everyone gets it."""
        current, place, me = self.round, work.place, self.context.me
        if current is None or (place.height, place.attempt) != (self.log.height, current.plan.attempt):
            return
        if work.recipe == current.summing and current.take_part(me, work.recipe, total):
            self._send_part(current, me, place.size, current.layout.receivers(me, me))

    def _send_part(self, current: Round, owner: str, size: int, to: Iterable[str]) -> None:
        recipe, total = current.parts[owner]
        part = Part(
            **self._fence(current),
            owner=owner,
            recipe=recipe,
            start=current.layout.shard(owner, size)[0],
            size=size,
            unfinished=owner not in current.layout.groups[-1].owners,
            payload=total,
        )
        self.context.send(to, part)

    def _summation_order(self, current: Round, recipe: ReduceSpec) -> tuple[str, ...]:
        """Every owner adds up in the order of the record, whatever came first."""
        return recipe.contributors

    def _report_when_due(self, current: Round, now: float) -> None:
        current.note_arrival(len(current.senders), now)
        held = tuple(current.shards)
        if held == current.reported:
            return
        if not self._lacking_shards(current) or current.reported or now >= self._left_out_at(current):
            self._report(current)
        else:
            self.wake_at = min(self.wake_at, self._left_out_at(current))

    def _left_out_at(self, current: Round) -> float:
        """When an owner stops waiting for the slower half."""
        if current.half_at is None:
            return float("inf")
        options = self.context.options
        return current.half_at + max(options.floor, (options.patience - 1) * (current.half_at - current.started))

    def _lacking_shards(self, current: Round) -> tuple[str, ...]:
        down = self.context.down
        return tuple(peer for peer in current.senders if peer not in current.shards and peer not in down)

    def _report(self, current: Round) -> None:
        offer = self.context.offer
        current.reported = tuple(current.shards)
        report = Report(
            **self._fence(current),
            received=tuple(received for received, _ in current.shards.values()),
            state_digest=self.context.state_digest,
            telemetry=offer.telemetry if offer is not None and offer.step == current.plan.step else None,
        )
        self.context.send((self.view.members[0],), report)

    def _stage(self, current: Round) -> None:
        if current.record is None or current.staged:
            return
        result = current.result()
        if result is None:
            return
        digest, vector = result
        record = msgspec.structs.replace(current.record, result_digest=digest)
        self.staged[records.digest(record)] = (record, vector)
        current.staged = True
        if self.decision is not None and self.decision[0] == current.plan.attempt:
            self.decision = (self.decision[0], record)

    def _vote(self) -> None:
        if self.decision is None or self._stale(self.decision[0]):
            return
        attempt, record = self.decision
        if self._own_vote is not None and self._own_vote.attempt == attempt:
            return
        if isinstance(record, StepRecord) and not record.result_digest:
            return
        digest = records.digest(record)
        if digest not in self.staged or not self._acceptable(record) or not self.acceptor.vote(attempt, record):
            return
        signature = self.context.keys.sign(self._ballot(attempt, digest))
        self._own_vote = Vote(
            height=self.log.height, view=self.view.number, attempt=attempt, digest=digest, signature=signature
        )
        self._votes.setdefault((attempt, digest), {})[self.context.me] = signature
        self.context.send(self._others(), self._own_vote)

    def _acceptable(self, record: Record) -> bool:
        """Whether this member agrees: nobody is called banned, or let in, against what it sees itself."""
        context = self.context
        if isinstance(record, StepRecord):
            return (
                record.codec == context.options.codec
                and not self._from_another_state(record)
                and context.can_apply(self.log, record.ranges, record.size)
            )
        banned = [peer for peer, reason in record.removed.items() if reason == BANNED]
        return (
            all(context.is_banned(peer) for peer in banned)
            and not any(context.is_banned(peer) for peer in record.next.members)
            and len(record.next.members) <= context.options.max_members
            and record.next.epoch == self.view.epoch
            and record.next.incarnation(context.me) in {None, self.view.incarnation(context.me), context.incarnation}
        )

    def _from_another_state(self, record: StepRecord) -> bool:
        mine = self.context.state_digest if self.context.settled else b""
        return bool(mine and record.state_digest) and record.state_digest != mine

    def outvoted_by(self) -> tuple[str, ...]:
        """Who voted for a step from another state than this member's, if they are half of the members.

        They need its vote, so it must go over to their state. Fewer may lie; more commit without it, which tells it.
        Not where a chain pays: honest members never differ there, and half of them could force a false model on others.
        """
        if self.decision is None:
            return ()
        attempt, record = self.decision
        if not isinstance(record, StepRecord) or not self._from_another_state(record) or self.context.rule().by_chain:
            return ()
        voters = tuple(self._votes.get((attempt, records.digest(record)), ()))
        return voters if 2 * len(voters) >= len(self.view.members) else ()

    def _committed(self) -> Entry | None:
        for (attempt, digest), votes in self._votes.items():
            if not self._certified(len(votes)):
                continue
            if digest not in self.staged:
                if not self.wanted and (self.round is None or self.round.plan.attempt != attempt):
                    self._want(digest)
                continue
            record, result = self.staged[digest]
            proof = Certificate(digest, self.log.height, self.view.number, attempt, dict(votes))
            return Entry(record, proof, vectors.raw(result))
        return None

    def _certified(self, votes: int) -> bool:
        return votes >= self.view.majority

    # making good what was lost

    def lacking(self) -> dict[str, object]:
        """The fields of a Status that say what this member waits for."""
        current = self.round
        owner = current is not None and self.context.me in current.plan.owners and current.record is None
        return {
            "promised": self.acceptor.promised,
            "shards": self._lacking_shards(current) if current is not None and owner else (),
            "parts": (*current.lacking_parts(), *current.lacking_sum()) if current is not None else (),
            "value": self.wanted,
            "voted": self._own_vote is not None,
        }

    def answer(self, peer: str, status: Status, now: float) -> None:
        """Sends a member of the same height what it lacks."""
        current, offer = self.round, self.context.offer
        if current is not None and status.promised == current.plan.attempt:
            if self.context.me in status.shards and current.shards_sent and offer is not None:
                self._send_numbers(offer, peer, offer.sent.get((peer, self.view.incarnation(peer)), ()))
            helps = self.context.me == current.layout.helper(peer) and now >= current.help_at(self.context.options)
            # before the decision is here, nobody can say where the parts that came early belong
            for owner in status.parts:
                if current.record is None:
                    break
                # who was to send it, or else few: a part may be large
                mine = peer in current.layout.receivers(self.context.me, owner)
                if owner in current.parts and (mine or helps or owner in self.context.down):
                    self._send_part(current, owner, current.record.size, (peer,))
        record, result = self.staged.get(status.value, (None, NOTHING.numbers))
        if isinstance(record, StepRecord):
            value = Value(
                height=self.log.height,
                view=self.view.number,
                attempt=self.acceptor.promised if self.acceptor.promised >= 0 else 0,
                record=record,
                payload=unmeasured(result),
            )
            self.context.send((peer,), value)
        if self._own_vote is not None:
            self.context.send((peer,), self._own_vote)

    def _want(self, digest: bytes) -> None:
        if digest not in self.staged:
            self.wanted = digest
            self.context.lacking = True

    def _repeat_vote(self, attempt: int) -> None:
        if self._own_vote is not None and self._own_vote.attempt == attempt:
            self.context.send(self._others(), self._own_vote)

    def _others(self) -> tuple[str, ...]:
        return tuple(peer for peer in self.view.members if peer != self.context.me)

    def _fence(self, current: Round) -> dict[str, int]:
        return {"height": self.log.height, "view": self.view.number, "attempt": current.plan.attempt}

    def _ballot(self, attempt: int, digest: bytes) -> bytes:
        return certificates.ballot(self.context.swarm, self.view.number, self.log.height, attempt, digest)


BANNED = "banned"
DOWN = "gone"
MISLEADING = "proposed what cannot be applied"
LEFT = "left"
