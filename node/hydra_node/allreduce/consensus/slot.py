"""How one member helps to decide the next entry of the log: a training step, or a change of members.

Each position in the log, a *slot*, is one instance of Paxos. A proposer makes numbered *attempts* to fill it. A member
*stages* a proposed record once it holds the whole result, and then votes; the votes of a majority commit the record.
Nothing here blocks: `receive` handles a message, `drive` does what has become possible, and heartbeats repair losses.
"""

import logging
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from typing import NamedTuple

from hydra_node.allreduce.consensus.acceptor import Acceptor
from hydra_node.allreduce.core import commit_proof
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.commit_proof import CommitProof
from hydra_node.allreduce.core.context import Context, SignedContribution
from hydra_node.allreduce.core.events import RequestContribution, Sum
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.record import (
    MembershipView,
    Range,
    Ranges,
    Record,
    StepRecord,
    ViewRecord,
    find_valid_signers,
)
from hydra_node.allreduce.errors import InvalidRecordError
from hydra_node.allreduce.reduction import ReduceSpec, Reduction, SignedSum, find_unsigned_owners, sum_message
from hydra_node.allreduce.tensor import bounds, vectors
from hydra_node.allreduce.tensor.codec import EMPTY_SLICE, VectorSlice, unhashed_slice
from hydra_node.allreduce.tensor.vectors import Vector
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)

MAX_BALLOTS = 64  # votes kept per sender


MAX_MESSAGES = 32
MAX_VECTORS = 2
"""The most messages with vector data that are buffered per sender if they arrive before their step or attempt.

`EarlyMessages` drops further ones, which their sender sends again later.
"""


class EarlyMessages:
    """A bounded buffer for consensus messages that arrive before the log position or attempt that they belong to.

    Each member has its own quota, and all other peers share one.
    """

    def __init__(self) -> None:
        self._messages: list[tuple[str, msg.Fenced]] = []
        self._counts: Counter[tuple[str, bool]] = Counter()

    def add(self, sender: str, message: msg.Fenced, members: Collection[str]) -> None:
        """Keep a message for later, unless its sender has used up its quota.

        Only `members` have quotas of their own.
        """
        is_vector = isinstance(message, msg.VectorMessage)
        # A flood must not displace the messages of others. Identities cost nothing, so strangers share one quota.
        account = (sender if sender in members else "", is_vector)
        if self._counts[account] < (MAX_VECTORS if is_vector else MAX_MESSAGES):
            self._counts[account] += 1
            self._messages.append((sender, message))

    def drain(self) -> list[tuple[str, msg.Fenced]]:
        """Remove and return all messages with their senders, in order of arrival."""
        messages = self._messages
        self._messages = []
        self._counts.clear()
        return messages

    def forget(self, peer: str) -> None:
        """Discard all buffered messages that `peer` has sent."""
        self._messages = [each for each in self._messages if each[0] != peer]


class RemovalReason(StrEnum):
    """Why a member is removed from the swarm. The value is stored in the log record of the change."""

    BANNED = "banned"
    DOWN = "gone"
    INVALID_PROPOSAL = "invalid proposal"
    LEFT = "left"


class ProposedRecord(NamedTuple):
    """A log record that a member is asked to vote for, and the Paxos ballot (`attempt`) in which it was proposed."""

    attempt: int
    record: Record


class Slot:
    """One member's part in deciding the next entry of the swarm's log. It lives until that entry is committed.

    For a training step, the member sends its gradient, sums its slice of the others' gradients, collects the result and
    votes. For a change of members, it only votes. Start reading at `drive`.
    """

    def __init__(self, context: Context, log: Log) -> None:
        self.context = context
        self.log = log
        self.view = log.view
        self.acceptor = Acceptor()
        self.reduction: Reduction | None = None  # of the latest attempt
        self.staged: dict[bytes, tuple[Record, Vector]] = {}  # complete records and their results, by digest
        self.wanted = b""  # the digest of a record whose result must be fetched from a peer
        self.proposal: ProposedRecord | None = None
        self.faulty_proposers: set[str] = set()
        self.wake_at = math.inf
        self._votes: dict[tuple[int, bytes], dict[str, bytes]] = {}  # signatures, by attempt and digest, then voter
        self._own_vote: msg.RecordVote | None = None
        self._early = EarlyMessages()
        self._deferred_prepare: tuple[str, msg.Prepare] | None = None

    def drive(self, now: float) -> Entry | None:
        """Take this member through one training step, as far as the messages so far allow.

        It is called after every event, so each stage does nothing if it is done or still lacks its input.

        Returns:
            The log entry once a majority has voted for it, and None until then.
        """
        self.wake_at = math.inf
        self._handle_deferred_prepare()
        self._distrust_other_state()

        # The leader's plan has assigned samples and shards. A view change has no plan, and goes straight to the vote.
        current = self.reduction
        if current is not None and self.context.may_start(self.log.step):
            # Reduce-scatter: compute a gradient, sign it, and send each owner its shard.
            self._contribute(current, now)

            if self.context.me in current.plan.owners:
                # Tell the leader whose shards have arrived. From these reports it proposes the step's record.
                if current.record is None:
                    self._report_when_due(current, now)
                # All-gather: sum the shards in the record's order. `summed` sends this part to everyone.
                if current.own_sum_id is None:
                    self._sum_shard(current)

            # Join the owners' signed parts into the result, whose digest completes the record.
            self._stage(current)

        # Vote only for a valid record whose result is here, so that every voter can supply it after a crash.
        self._vote()

        # The votes of a majority are the commit proof. Nothing is applied without it.
        return self._committed()

    def should_remove(self, peer: str) -> bool:
        """Return whether `peer` should be removed from the swarm, because it is down, leaving, banned or faulty."""
        context = self.context
        is_going = peer in context.down or peer in context.leaving
        return is_going or peer in self.faulty_proposers or context.is_banned(peer)

    # message handlers

    def receive(self, sender: str, message: msg.Fenced, now: float) -> None:
        """Handle a member's consensus message for this log position. Messages of outdated attempts are dropped."""
        match message:
            # Votes and values are never stale: a majority in an old attempt has committed its record, whatever this
            # member has promised since.
            case msg.RecordVote():
                self._on_vote(sender, message)
            case msg.StagedResult():
                self._on_value(message)
            case msg.Computed() if self.context.timer is not None:
                self.context.timer.note(sender, message.digest, now)
            case _ if self._is_stale(message.attempt) or sender in self.faulty_proposers:
                self._on_stale(sender, message)
            case msg.StepPlan():
                self._on_plan(sender, message, now)
            case msg.Accept():
                self._on_accept(sender, message, now)
            case msg.Prepare():
                self._on_prepare(sender, message)
            case msg.ResultPart():
                self._on_part(sender, message)
            case msg.ContributionRequest():
                self._on_contribution_request(sender, message, now)

    def reset(self) -> None:
        """Discard the gradient data and the proposal, which retransmission rebuilds.

        Paxos promises and votes are kept.
        """
        self.reduction = self.proposal = None
        self._early.drain()

    def _is_stale(self, attempt: int) -> bool:
        return attempt < self.acceptor.promised or not self.acceptor.is_plausible(attempt)

    def _lacks_plan(self, attempt: int) -> bool:
        return self.reduction is None or self.reduction.plan.attempt < attempt

    def _on_stale(self, sender: str, message: msg.Fenced) -> None:
        """Drop a stale message, but keep a plan's sample assignment if none is known.

        A leader's last plan can arrive after the news of its crash. Members that got it in time are computing it, and
        send no promise while they believe that the leader is alive, so its successor may have no other way to learn it.
        """
        is_from_trusted_leader = sender == self.view.leader and sender not in self.faulty_proposers
        if not isinstance(message, msg.StepPlan) or not is_from_trusted_leader or message.step != self.log.step:
            return
        if self.context.ranges_of(message.step) is None and self.context.can_apply(self.log, message.ranges):
            self.context.assignment = (message.step, message.ranges)

    def _on_plan(self, sender: str, plan: msg.StepPlan, now: float) -> None:
        is_from_leader = sender == self.view.leader == self.view.proposer(plan.attempt)
        if not is_from_leader or plan.step != self.log.step:
            return
        if not records.are_valid_owners(plan.owners, plan.shares, self.view.members):
            return
        self.acceptor.promise(plan.attempt)
        if self.reduction is not None and self.reduction.plan.attempt == plan.attempt:
            # The leader repeats its plan when it lacks this member's report.
            if self.reduction.reported:
                self._report(self.reduction)
            return
        if self._reject_invalid(sender, plan.ranges):
            return
        self.reduction = Reduction(plan, self.context, self.view, now)
        # Promises report this, so that the next leader assigns the same samples and no gradient is wasted.
        self.context.assignment = (plan.step, plan.ranges)
        for early_sender, message in self._early.drain():
            self.receive(early_sender, message, now)

    def _reject_invalid(self, sender: str, ranges: Mapping[str, Ranges], size: int = 0) -> bool:
        """Return whether a proposal violates the known constraints; if so, mark its proposer for removal."""
        # While it restores a snapshot, a member cannot judge, and must not depose an honest leader for that. It checks
        # again before it computes or votes.
        if self.context.constraints is None or self.context.can_apply(self.log, ranges, size):
            return False
        self._distrust(sender, "its samples or its size do not fit the workload")
        return True

    def _distrust(self, sender: str, reason: str) -> None:
        """Ignore a proposer for the rest of this slot, so that the next member in line takes over."""
        if sender not in self.faulty_proposers:
            log_refusal(log, "invalid proposal for step %d from %s: %s", self.log.step, sender, reason)
            self.faulty_proposers.add(sender)

    def _on_part(self, sender: str, part: msg.ResultPart) -> None:
        """Store a part of the result, or set it aside if it has overtaken its plan."""
        current = self.reduction
        if current is None or part.attempt > current.plan.attempt:
            self._early.add(sender, part, self.view.members)
        elif part.attempt == current.plan.attempt and part.owner in current.plan.owners:
            current.receive_part(part)

    def _on_contribution_request(self, sender: str, request: msg.ContributionRequest, now: float) -> None:
        signed = self.context.contribution
        current = self.reduction
        # The answer is a whole vector, so other members could use such requests to saturate this one's uplink.
        if sender != self.view.leader or signed is None or current is None or not current.shards_sent:
            return
        if request.attempt == current.plan.attempt:
            unsent = signed.upload.start((sender, self.view.incarnation(sender)), (0, len(signed.vector)), now)
            self._send_shards(signed, sender, unsent)

    def on_relayed_shard(self, sender: str, shard: msg.Shard) -> None:
        """Store a gradient slice that the leader has relayed to this member, and send the leader a new report."""
        if sender == self.view.leader and self.reduction is not None and self.reduction.accept_relayed(shard):
            self._report(self.reduction)

    def _on_accept(self, sender: str, message: msg.Accept, now: float) -> None:
        """Take up a proposal (Paxos phase 2a). `_vote` answers it once its record is staged.

        A change of members is staged at once. A step that is proposed again names its result, which is fetched.
        A new step has no result yet: it waits for its plan, and `_stage` completes it from the owners' parts.
        """
        record = message.record
        if sender != self.view.proposer(message.attempt):
            return
        if message.attempt > self.acceptor.promised and not self._may_follow(sender):
            return  # or any member could depose the leader by skipping `Prepare`
        awaits_result = isinstance(record, StepRecord) and not record.result_digest
        if awaits_result and self._lacks_plan(message.attempt):
            # It has overtaken its plan, and will pass through `receive` again when that arrives.
            self._early.add(sender, message, self.view.members)
            return
        if not self._admit_or_distrust(sender, record, message.attempt):
            return
        self.acceptor.promise(message.attempt)
        # A duplicate would replace the record that `_stage` has completed with one that still lacks its result.
        if self.proposal is not None and self.proposal.attempt == message.attempt:
            return
        self.proposal = ProposedRecord(message.attempt, record)
        if isinstance(record, ViewRecord):
            self.staged[records.digest(record)] = (record, EMPTY_SLICE.values)
        elif not awaits_result:
            self._request_value(records.digest(record))
        elif self.reduction is not None and self.reduction.record is None and self.reduction.matches(record):
            self.reduction.adopt(record, now)

    def _admit_or_distrust(self, sender: str, record: Record, attempt: int) -> bool:
        """Return whether a proposal may extend the log. Distrust its sender if no honest member could have made it."""
        try:
            records.check_well_formed(record)
        except InvalidRecordError as error:
            self._distrust(sender, str(error))
            return False
        try:
            self.log.check_follows(record)
        except InvalidRecordError as error:
            # This proves no fault. Messages name only a height and a view, which a rival genesis has too.
            log.debug("ignoring a proposal from %s: %s", sender, error)
            return False
        if isinstance(record, ViewRecord):
            return True
        if not _is_faithful(self.context, record, attempt):
            self._distrust(sender, "it misstates its attempt, codec or contributions")
            return False
        return not self._reject_invalid(sender, record.ranges, record.size)

    def _on_prepare(self, sender: str, message: msg.Prepare) -> None:
        if sender != self.view.proposer(message.attempt):
            return
        if not self._may_follow(sender):
            self._deferred_prepare = sender, message
            return
        # From here on this member votes in no older attempt, so the vote that it reports cannot go out of date.
        self.acceptor.promise(message.attempt)
        ranges = self.context.ranges_of(self.log.step)
        promise = msg.Promise(
            **self.fence(message.attempt),
            voted_attempt=self.acceptor.voted_attempt,
            voted=self.acceptor.voted,
            step=self.log.step,
            ranges=dict(ranges) if ranges is not None else None,
        )
        self.context.send((sender,), promise)

    def _handle_deferred_prepare(self) -> None:
        """Answer a deferred Prepare, whose sender detected the leader's failure before this member did."""
        if self._deferred_prepare is None or not self._may_follow(self._deferred_prepare[0]):
            return
        sender, message = self._deferred_prepare
        self._deferred_prepare = None
        if not self._is_stale(message.attempt):
            self._on_prepare(sender, message)

    def _may_follow(self, sender: str) -> bool:
        """Return whether all members ranked before `sender` are suspected here too: one bad link deposes no leader."""
        before = self.view.members[: self.view.members.index(sender)]
        return sender == self.context.me or all(self.should_remove(peer) for peer in before)

    def _on_vote(self, sender: str, vote: msg.RecordVote) -> None:
        """Count one vote per sender and attempt. The limit is per sender, so that junk displaces no other's vote."""
        # Votes from different attempts do not add up: between them, another record may have been committed.
        key = (vote.attempt, vote.digest)
        cast = [each for each, votes in self._votes.items() if sender in votes]
        has_voted = vote.attempt in dict(cast)
        if has_voted or not self.context.keys.verify(sender, self._ballot(*key), vote.signature):
            return
        if len(cast) >= MAX_BALLOTS:
            oldest = min(cast)
            del self._votes[oldest][sender]
            if not self._votes[oldest]:
                del self._votes[oldest]
        self._votes.setdefault(key, {})[sender] = vote.signature

    def _on_value(self, value: msg.StagedResult) -> None:
        record = value.record
        result = value.payload
        digest = records.digest(record)
        # Unrequested results would fill the memory. The digest covers the result, so any member may supply it.
        if digest != self.wanted or len(result) != record.size:
            return
        records.check_well_formed(record)
        if not _is_bounded(record, result.norm):
            return
        intact = vectors.combine(record.size, result.digests) == record.result_digest
        if intact and not find_unsigned_owners(record, result.digests, self.context.keys.verify):
            self.staged[digest] = (record, result.values)
            self.wanted = b""

    # the stages of a step

    def _contribute(self, current: Reduction, now: float) -> None:
        plan = current.plan
        context = self.context
        if context.me not in plan.participants or not context.synced or current.shards_sent:
            return
        ranges = plan.ranges.get(context.me, ())
        signed = context.contribution
        # A contribution outlives retries and views. Owners would take a different one for the same samples for
        # equivocation, and leave this member unpaid.
        if signed is None or (signed.step, signed.ranges) != (plan.step, ranges):
            # Validate a plan that arrived while the constraints were unknown.
            if context.requested != (plan.step, ranges) and not self._reject_invalid(self.view.leader, plan.ranges):
                context.requested = (plan.step, ranges)
                context.actions.append(RequestContribution(plan.step, ranges))
            return
        current.shards_sent = True
        context.send((self.view.leader,), msg.Computed(**self.fence(plan.attempt), digest=signed.commitment.digest))
        for owner in plan.owners:
            shard = current.shard(owner, len(signed.vector))
            self._send_shards(signed, owner, signed.upload.start((owner, self.view.incarnation(owner)), shard, now))
        # A member without a shard reports too, so that the leader knows of its gradient if an owner denies it.
        if context.me not in plan.owners:
            self._report(current)

    def _send_shards(self, signed: SignedContribution, owner: str, pieces: Iterable[Range]) -> None:
        for start, stop in pieces:
            payload = signed.vector.part(start, stop)
            self.context.send((owner,), msg.Shard(commitment=signed.commitment, start=start, payload=payload))

    def _sum_shard(self, current: Reduction) -> None:
        # Summing on a guess saves the wait for the proposal. A wrong guess is harmless, since parts name their inputs.
        spec = ReduceSpec.of(current.record) if current.record is not None else current.predict_spec()
        work = current.begin_sum(spec) if spec is not None else None
        if work is not None:
            self.context.actions.append(work)

    def summed(self, work: Sum, total: VectorSlice) -> None:
        """Sign the slice of the result that this member has summed and send it to all others, unless it is outdated."""
        current = self.reduction
        me = self.context.me
        # The sum ran in another thread. Meanwhile a retry may have moved the shards.
        if current is None or (work.height, work.attempt) != (self.log.height, current.plan.attempt):
            return
        message = sum_message(self.context.swarm, work.step, work.spec_id, work.start, total.digests)
        part = SignedSum(work.spec_id, total, self.context.keys.sign(message))
        # Or the proposal may have arrived, with other inputs than this owner had guessed.
        if work.spec_id == current.own_sum_id and current.add_part(me, part):
            self._send_part(current, me, work.size, self.context.others(self.view.members))

    def _send_part(self, current: Reduction, owner: str, size: int, to: Iterable[str]) -> None:
        spec, total, signature = current.parts[owner]
        part = msg.ResultPart(
            **self.fence(current.plan.attempt),
            owner=owner,
            spec_id=spec,
            start=current.shard(owner, size)[0],
            size=size,
            signature=signature,
            payload=total,
        )
        self.context.send(to, part)

    def _report_when_due(self, current: Reduction, now: float) -> None:
        missing = set(current.plan.participants) - current.shards.keys() - self.context.down
        current.deadlines.note_shards(current.shards, missing, now)
        deadline = current.deadlines.shards_deadline if missing else now
        if len(current.shards) == len(current.reported):
            return
        # After the first report, a late shard is reported at once: it still counts if the leader has not proposed yet.
        if current.reported or now >= deadline:
            self._report(current)
        else:
            self.wake_at = min(self.wake_at, deadline)

    def _report(self, current: Reduction) -> None:
        signed = self.context.contribution
        current.reported = tuple(current.shards)  # from now on, their senders cannot replace these shards
        report = msg.Report(
            **self.fence(current.plan.attempt),
            received=tuple(received for received, _ in current.shards.values()),
            state_digest=self.context.state_digest,
            telemetry=signed.telemetry if signed is not None and signed.step == current.plan.step else None,
        )
        self.context.send((self.view.leader,), report)

    def _stage(self, current: Reduction) -> None:
        if current.record is None or current.is_assembled:
            return
        result = current.assemble_or_discard_parts()
        if result is None:
            return
        record, vector = result
        if not _is_bounded(record, math.hypot(*(current.parts[owner].total.norm for owner in record.shards))):
            # The others' parts are within the limits that the leader has set, so those or its own part are false.
            self._distrust(self.view.leader, "its result is longer than its contributions allow")
            return
        self.staged[records.digest(record)] = (record, vector)
        if self.proposal is not None and self.proposal.attempt == current.plan.attempt:
            self.proposal = ProposedRecord(self.proposal.attempt, record)  # votes name the completed record

    def _vote(self) -> None:
        # Collecting the result takes time, in which this member may have promised a later attempt.
        if self.proposal is None or self._is_stale(self.proposal.attempt):
            return
        attempt, record = self.proposal
        if self._own_vote is not None and self._own_vote.attempt == attempt:
            return
        if isinstance(record, StepRecord) and not record.result_digest:
            return
        digest = records.digest(record)
        if digest not in self.staged or not _may_vote(self.context, self.log, record):
            return
        if not self.acceptor.vote(attempt, record):
            return
        signature = self.context.keys.sign(self._ballot(attempt, digest))
        self._own_vote = msg.RecordVote(**self.fence(attempt), digest=digest, signature=signature)
        self._votes.setdefault((attempt, digest), {})[self.context.me] = signature
        self.context.send(self.context.others(self.view.members), self._own_vote)

    def _distrust_other_state(self) -> None:
        """Give up on a proposer that names another state. Trusting members would let `outvoted_by` settle it."""
        if self.proposal is None or self.context.policy.trusts_state_of_peers:
            return
        attempt, record = self.proposal
        if isinstance(record, StepRecord) and _state_differs(self.context, record):
            self._distrust(self.view.proposer(attempt), "it starts from another state")

    def outvoted_by(self) -> tuple[str, ...]:
        """Return the members whose training state this member must download, because half of the swarm has voted with
        it.

        These members have voted for a proposed step that starts from another training state than this member's. Half of
        the swarm cannot commit the step without this member's vote, so this member gives up its own state.

        Returns:
            The voters' peer IDs. The tuple is empty if they are fewer than half of the swarm, since a minority could be
            wrong. It is always empty among members that do not trust each other.
        """
        if self.proposal is None or not self.context.policy.trusts_state_of_peers:
            return ()
        attempt, record = self.proposal
        if not isinstance(record, StepRecord) or not _state_differs(self.context, record):
            return ()
        voters = tuple(self._votes.get((attempt, records.digest(record)), ()))
        return voters if 2 * len(voters) >= len(self.view.members) else ()

    def find_equivocating_owners(self, now: float) -> list[str]:
        """Return the members that have split the vote by signing different sums of their slice for different voters.

        If votes name a record that this member does not have, that record is requested, since it may be the proof.
        """
        current = self.reduction
        if current is None or current.record is None or not current.is_assembled:
            return []
        completed = (record for record, _ in self.staged.values() if isinstance(record, StepRecord))
        signed = [record.sum_signatures for record in completed if record.proposal == current.record.proposal]
        rivals = [each for attempt, each in self._votes if attempt == current.plan.attempt and each not in self.staged]
        if rivals:
            # A vote may name a record that does not exist, so try each in turn.
            turn = max(self.context.options.min_timeout, 2 * current.deadlines.transfer_seconds)
            self._request_value(rivals[int(now / turn) % len(rivals)])
        by_owner = zip(current.record.shards, *signed, strict=False)  # an owner, then its signature in each record
        return [owner for owner, *signatures in by_owner if len(set(signatures)) > 1]

    def _committed(self) -> Entry | None:
        for (attempt, digest), votes in self._votes.items():
            if not self._is_quorum(len(votes)):
                continue
            if digest not in self.staged:
                # The votes have overtaken the result. Fetching it while its parts are in flight wastes the link.
                expects_parts = self.reduction is not None and self.reduction.plan.attempt == attempt
                if not self.wanted and not expects_parts:
                    self._request_value(digest)
                continue
            record, result = self.staged[digest]
            proof = CommitProof(digest, self.log.height, self.view.number, attempt, dict(votes))
            return Entry(record, proof, vectors.raw(result))
        return None

    def _is_quorum(self, votes: int) -> bool:
        return votes >= self.view.majority

    # retransmission

    def resend_shards(self, now: float) -> None:
        """Resend the slices of this member's gradient whose receivers have not acknowledged them in time."""
        current = self.reduction
        signed = self.context.contribution
        options = self.context.options
        if current is None or signed is None or not current.shards_sent:
            return
        timeout = current.deadlines.resend_seconds
        limit = max(options.failure_timeout, options.grace)
        for owner in dict.fromkeys((*current.plan.owners, self.view.leader)):
            due = signed.upload.overdue((owner, self.view.incarnation(owner)), now, timeout, limit)
            self._send_shards(signed, owner, due)

    def request_lost(self, peer: str, status: msg.Status) -> None:
        """Ask a proposer again for a plan or record that its heartbeat `status` mentions, but that never came."""
        attempt = max(status.planned, status.proposed)
        if attempt < 0 or peer != self.view.proposer(attempt) or self._is_stale(attempt):
            return
        lacks_proposal = self.proposal is None or self.proposal.attempt < attempt
        lost_proposal = status.proposed == attempt and lacks_proposal
        lost_plan = status.planned == attempt and self._lacks_plan(attempt)
        if lost_plan or lost_proposal:
            self.context.send((peer,), msg.Resend(**self.fence(attempt), plan=lost_plan))

    def retransmit(self, peer: str, status: msg.Status, now: float) -> None:
        """Resend the result slices that a member's heartbeat `status` reports missing, and the latest own vote."""
        current = self.reduction
        me = self.context.me
        # The offsets of early parts are unknown until the proposal arrives.
        if current is not None and current.record is not None and status.promised == current.plan.attempt:
            # Parts are large, so the leader relays those of a live owner only after the owner has had its turn.
            relays = me == self.view.leader and now >= current.deadlines.relay_at
            for owner in status.parts:
                is_responsible = owner == me or relays or owner in self.context.down
                if is_responsible and owner in current.parts:
                    self._send_part(current, owner, current.record.size, (peer,))
        record, result = self.staged.get(status.value, (None, EMPTY_SLICE.values))
        if isinstance(record, StepRecord):
            fence = self.fence(max(0, self.acceptor.promised))
            self.context.send((peer,), msg.StagedResult(**fence, record=record, payload=unhashed_slice(result)))
        if self._own_vote is not None:
            self.context.send((peer,), self._own_vote)

    def _request_value(self, digest: bytes) -> None:
        if digest not in self.staged:
            self.wanted = digest
            self.context.needs_repair = True

    def fence(self, attempt: int) -> dict[str, int]:
        """Return the `height`, `view` and `attempt` fields that tie a message to this slot and Paxos ballot."""
        return {"height": self.log.height, "view": self.view.number, "attempt": attempt}

    def _ballot(self, attempt: int, digest: bytes) -> bytes:
        return commit_proof.ballot(self.context.swarm, self.view.number, self.log.height, attempt, digest)


# what a member checks before it votes


def _is_faithful(context: Context, record: StepRecord, attempt: int) -> bool:
    """Return whether a step belongs to `attempt`, and says only what its contributors signed or what follows from it.

    This does not depend on the local state, so a proposer that fails it is certainly faulty.
    """
    # Only a step from an earlier attempt may come with its result. That of a new step is joined by each voter.
    is_reproposed = bool(record.result_digest)
    if record.attempt > attempt or is_reproposed != (record.attempt < attempt):
        return False
    if record.codec != context.options.codec:
        return False
    if not record.has_assigned_samples() and not context.policy.accepts_partial_batches:
        return False
    # Samples decide pay, and clip factors decide influence. Without these checks the leader could falsify both.
    signers = find_valid_signers(record, context.keys.verify, allow_unknown_state=context.policy.accepts_unknown_state)
    is_clipped = record.is_clipped_correctly(context.options.clip_slack, context.options.max_norm)
    return len(signers) == len(record.contributors) and is_clipped


def _is_bounded(record: StepRecord, norm: float) -> bool:
    """Return whether the contributions in a well-formed record could add up to a result with this L2 norm."""
    return norm < bounds.vote_limit(record.norms, record.weights, record.codec)


def _state_differs(context: Context, record: StepRecord) -> bool:
    """Return whether a step is known to start from another state than this member's."""
    # A member that is still applying a step has an older digest, against which honest proposals would look forged.
    if not context.synced:
        return False
    is_unknown = not context.state_digest or not record.state_digest
    if is_unknown and context.policy.accepts_unknown_state:
        return False
    return record.state_digest != context.state_digest


def _may_vote(context: Context, log: Log, record: Record) -> bool:
    """Return whether this member can vouch for a record now. It may be able to once it has applied the last step."""
    if isinstance(record, ViewRecord):
        return _may_vote_for_view(context, log.view, record)
    if not context.policy.may_vote_for_step(is_synced=context.synced, is_finished=context.finished(log)):
        return False
    return (
        context.may_start(record.step)
        and not _state_differs(context, record)
        and context.can_apply(log, record.ranges, record.size)
    )


def _may_vote_for_view(context: Context, view: MembershipView, record: ViewRecord) -> bool:
    """Return whether a successor of `view` agrees with this member's options and ban list."""
    banned = [peer for peer, reason in record.removed.items() if reason == RemovalReason.BANNED]
    return (
        # A leader can neither ban a member on its own word, nor admit a banned one.
        all(context.is_banned(peer) for peer in banned)
        and not any(context.is_banned(peer) for peer in record.next.members)
        and len(record.next.members) <= context.options.max_members
        # A new epoch voids commits of the old one, so only quorum recovery may start it.
        and record.next.epoch == view.epoch
        # With an invented incarnation, this member would count toward the view's size but have no vote.
        and record.next.incarnation(context.me) in {None, view.incarnation(context.me), context.incarnation}
    )
