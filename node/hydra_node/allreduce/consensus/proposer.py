"""The Paxos proposer for one position of the log: it plans steps, proposes records, and replaces a failed leader.

An *attempt* is a Paxos ballot. Attempt a belongs to member a mod n of the view, the ordered list of members. Attempt 0
is the leader's and skips phase 1, since no earlier vote can exist. Later attempts first collect promises from a quorum
and re-propose the latest value that may have been chosen.

The proposer also settles *disputes* over gradients that the owners of shards omit or reject. An owner's report does not
show whether the contributor withheld its shard or the owner discarded it. So the leader asks the contributor for the
whole vector, and relays the right shard to each owner whose receipt disagrees with that copy. An owner that still
disagrees is at fault, and the attempt is repeated without it.
"""

import math
import operator
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import msgspec
from blake3 import blake3

from hydra_node.allreduce.consensus.acceptor import MAX_ATTEMPT_GAP
from hydra_node.allreduce.consensus.slot import RemovalReason, Slot
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.context import Context, ContributionTimer
from hydra_node.allreduce.core.contribution_buffer import BufferedContribution
from hydra_node.allreduce.core.events import RequestPlan
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.messages import (
    Accept,
    ContributionRequest,
    Prepare,
    Promise,
    Report,
    Resend,
    Shard,
    ShardReceipt,
    Status,
    StepPlan,
)
from hydra_node.allreduce.core.record import MembershipView, Ranges, Record, StepRecord, ViewRecord, count_samples
from hydra_node.allreduce.options import HOME_LINK_SPEED
from hydra_node.allreduce.reduction import Reduction
from hydra_node.allreduce.tensor import bounds, vectors
from hydra_node.allreduce.tensor.vectors import NORM_SLACK
from hydra_node.batching.telemetry import MAX_SECONDS, Telemetry

MAX_DISPUTES = 4
"""The most whole gradients that the leader fetches in one attempt, to check claims that they did not arrive."""
MAX_UNPROVEN_RETRIES = 2
"""The most times that the leader retries a step on a mere suspicion that members left gradients out of their reports.

The suspects sum no slice in the retry. They may be honest, so the number of such retries is limited.
"""


class ProposalDelay(NamedTuple):
    """Tells the leader not to propose a step before the time `until`, because a disputed gradient is being checked.

    If the dispute is unresolved by then, the leader retries the step without letting the `owners` sum any slice.
    """

    until: float
    owners: tuple[str, ...] = ()


class Disputes:
    """The leader's checks of gradients that other members claim not to have received, during one attempt at a step.

    Trainers are paid for the gradients that count, so a member that sums a slice could harm a rival by denying that the
    rival's slice arrived. The leader therefore fetches such a gradient from its author, and relays the slice itself.
    All checks run at once, and the fetch and the relay may each take `CollectiveOptions.grace` seconds.

    Attributes:
        suspects: The members to which the leader had to relay the most slices. It is empty unless more gradients were
            omitted than the leader could check. These members may have caused needless checks, so that none was left
            for their victim.
    """

    def __init__(self, slot: Slot, current: Reduction) -> None:
        self.suspects: list[str] = []
        self._slot = slot
        self._context = slot.context
        self._reduction = current
        self._is_open = True
        self._requested_at: dict[str, float] = {}
        self._relayed_at: dict[str, float] = {}
        self._relays: Counter[str] = Counter()
        self._copies: dict[str, BufferedContribution] = {}

    def drive(self, draft: StepRecord, now: float) -> ProposalDelay | None:
        """Advance the checks of the members whose gradients the leader's `draft` of the step's record leaves out.

        Returns:
            How long the leader must still wait, or None if it may propose the record.
        """
        context = self._context
        current = self._reduction
        omitted = [
            peer
            for peer in current.plan.participants
            if peer not in draft.contributors and not self._slot.should_remove(peer)
            if count_samples(draft.ranges.get(peer, ()))
        ]
        # A member's own report has telemetry once its gradient is signed. Stragglers must not use up the checks.
        computed = [peer for peer in omitted if peer in current.reports and current.reports[peer].telemetry is not None]
        # The order changes with every step, so that an owner's accomplices cannot always take all places.
        for peer in sorted(computed, key=lambda peer: blake3(draft.previous_digest + peer.encode()).digest()):
            # Each check costs the leader a whole vector, so only a few are made per attempt.
            if self._is_open and peer not in self._requested_at and len(self._requested_at) < MAX_DISPUTES:
                self._requested_at[peer] = now
                self._request(peer)
        # Honest owners wait at least this long for a member that is still computing.
        computing = ProposalDelay(current.deadlines.started + context.options.grace)
        # No dispute opens after that, or an owner could stall the step by opening one after another.
        self._is_open = now < computing.until
        delays = [self._check(peer, draft, now) for peer in computed if peer in self._requested_at]
        delays.append(computing if len(computed) < len(omitted) else None)
        most = (len(current.plan.owners) + 1) // 2 if set(computed) - self._requested_at.keys() else 0
        self.suspects = [owner for owner, _ in self._relays.most_common() if owner != context.me][:most]
        return min((each for each in delays if each is not None and (each.owners or now < each.until)), default=None)

    def repeat_requests(self) -> None:
        """Ask again for each gradient that the leader has requested from its author for a check, and has not received.

        A repeated request does not make the author send any slice twice.
        """
        for peer in sorted(self._requested_at.keys() - self._copies.keys()):
            self._request(peer)

    def _check(self, peer: str, draft: StepRecord, now: float) -> ProposalDelay | None:
        if peer not in self._copies:
            incarnation = draft.incarnations[draft.members.index(peer)]
            held = self._context.contributions.find(draft.step, peer, incarnation, draft.ranges[peer])
            deadline = self._requested_at[peer] + self._context.options.grace
            # The size is checked before any relay, or a contributor could have the leader upload an oversized vector.
            if now >= deadline or (held is not None and (held.fault or held.commitment.size != draft.size)):
                return None
            if held is None or held.part(0, draft.size) is None:
                return ProposalDelay(deadline)
            # Copied, because its sender could invalidate the buffered one after the relay.
            self._copies[peer] = BufferedContribution(held.commitment, chunks=dict(held.chunks))
        return self._check_owners(peer, self._copies[peer], now)

    def _check_owners(self, peer: str, copy: BufferedContribution, now: float) -> ProposalDelay | None:
        current = self._reduction
        disputing = []
        for owner in current.plan.owners:
            expected = current.extract_shard(copy, owner)
            assert expected is not None
            # The last receipt counts, as in the draft. Otherwise an owner could list a true one for this check,
            # followed by a false one for the draft.
            reported = next((each for each in reversed(current.reports[owner].received) if each.peer == peer), None)
            if reported is not None and _signed(reported) != _signed(expected[0]) and current.is_signed(reported):
                return None  # the contributor has signed two contributions
            if reported is None or not _agree(reported, expected[0]):
                disputing.append(owner)
        if not disputing:
            return None
        if peer not in self._relayed_at:
            self._relayed_at[peer] = now
            self._relays.update(disputing)
            for owner in disputing:
                start, stop = current.shard(owner, copy.commitment.size)
                shard = Shard(commitment=copy.commitment, start=start, payload=copy.piece(start, stop), relayed=True)
                self._context.send((owner,), shard)
        return ProposalDelay(self._relayed_at[peer] + self._context.options.grace, tuple(disputing))

    def _request(self, peer: str) -> None:
        plan = self._reduction.plan
        self._context.send((peer,), ContributionRequest(height=plan.height, view=plan.view, attempt=plan.attempt))


def _signed(receipt: ShardReceipt) -> tuple[object, ...]:
    return receipt.digest, receipt.samples, receipt.state, receipt.norm, receipt.attachment


def _agree(reported: ShardReceipt, expected: ShardReceipt) -> bool:
    # Norms, unlike sums, are not bit-identical between machines, and rounding must not cost an owner its shard.
    close = math.isclose(reported.squared_norm, expected.squared_norm, rel_tol=NORM_SLACK - 1)
    return close and msgspec.structs.replace(reported, squared_norm=expected.squared_norm) == expected


MAX_ATTEMPT_JUMP = MAX_ATTEMPT_GAP // 16
"""The most by which a proposer raises its Paxos ballot number at once.

It is a small part of the largest jump that members accept, `MAX_ATTEMPT_GAP`, so that a member that has missed several
ballots still accepts the next one.
"""


@dataclass(slots=True)
class Proposal:
    """A proposer's state in one Paxos ballot (`attempt`), which began at the time `started`.

    Attributes:
        promises: The answers to its `Prepare` message, by peer ID.
        plan: The assignment of samples and slices that it has sent, if it has planned a step.
        record: The record that it has proposed, if any.
        draft: The step's record as it follows from the members' reports so far.
        disputes: The checks of the gradients that the draft leaves out.
    """

    attempt: int
    started: float
    promises: dict[str, Promise] = field(default_factory=dict)
    plan: StepPlan | None = None
    record: Record | None = None
    draft: StepRecord | None = None
    disputes: Disputes | None = None


class Proposer:
    """A member's Paxos proposer for the next log entry: it plans a training step or proposes a change of members.

    Every member has one, but it acts only while all members before it in the view (the ordered list of members) are
    down, leaving or faulty. Normally, only the leader's proposer acts.

    Attributes:
        rank: This member's index in the view.
        wake_at: The time at which `drive` must be called again.
    """

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self.context: Context = slot.context
        self.view: MembershipView = slot.view
        self.rank = self.view.members.index(self.context.me)
        self.proposal: Proposal | None = None
        self.wake_at = math.inf
        self._outbid = -1
        self._peer_attempts: dict[str, int] = {}
        self._outbid_peers: set[str] = set()
        self._late: set[str] = set()
        self._unproven_retries = 0
        self._answered: set[str] = set()  # since the last heartbeat, because a plan is far larger than its request
        self._plan_requested = False
        self._planned: Mapping[str, Ranges] | None = None

    def receive(self, sender: str, message: Promise | Report, now: float) -> None:
        """Store a member's Paxos promise, or its report of received gradient slices, for the current attempt."""
        proposal = self.proposal
        # A promise for an earlier attempt says nothing about the votes that its sender has cast since.
        if proposal is None or message.attempt != proposal.attempt:
            return
        if isinstance(message, Promise):
            proposal.promises[sender] = message
        elif proposal.plan is not None and self.slot.reduction is not None:
            self.slot.reduction.record_report(sender, message, now)
            # The report may complete a contribution that the draft leaves out.
            proposal.draft = None

    def resend(self, peer: str, request: Resend) -> None:
        """Send the current attempt's plan and proposed record again to a member that has lost them."""
        proposal = self.proposal
        if proposal is None or request.attempt != proposal.attempt or peer in self._answered:
            return
        self._answered.add(peer)
        if request.plan and proposal.plan is not None:
            self.context.send((peer,), proposal.plan)
        if proposal.record is not None:
            self.context.send((peer,), Accept(**self.slot.fence(proposal.attempt), record=proposal.record))

    def on_status(self, peer: str, status: Status) -> None:
        """React to the heartbeat `status` of the member `peer`.

        If the heartbeat shows that the member's report of received gradient slices was lost, the plan is sent again, so
        that the member repeats the report. If the member has promised a higher Paxos ballot than this proposer knows
        of, the proposer's next ballot exceeds that one. Each member can raise the ballot in this way only once, because
        it may be lying, and the others can form a majority without it.
        """
        attempt = status.promised
        current = self.slot.reduction
        plan = self.proposal.plan if self.proposal is not None else None
        if plan is not None and current is not None and status.reported == plan.attempt and peer not in current.reports:
            self.resend(peer, Resend(**self.slot.fence(plan.attempt), plan=True))
        self._peer_attempts[peer] = attempt
        if attempt > self._highest_attempt() and peer not in self._outbid_peers:
            self._outbid_peers.add(peer)
            self._outbid = self._clamp_attempt(attempt)

    def abandon(self) -> None:
        """Give up the current Paxos ballot. The next one uses a higher number."""
        if self.proposal is not None:
            self._outbid = max(self._outbid, self.proposal.attempt)
            self.proposal = None

    def planned(self, step: int, ranges: Mapping[str, Ranges], now: float) -> None:
        """Store the sample `ranges` that the workload has assigned to each member for `step`, and start its timer."""
        if step == self.slot.log.step:
            self.context.timer = ContributionTimer(step, now)
            self._planned = {peer: ranges.get(peer, ()) for peer in self.view.members}

    def drive(self, now: float) -> None:
        """Do whatever the leader can do now: begin a Paxos ballot, plan or propose a record, or retry after a timeout.

        Nothing happens unless a majority of the swarm is alive, and this member acts as the leader. It does so while
        all members before it in the ordered list of members are down, leaving or faulty.
        """
        self.wake_at = math.inf
        if not self._is_leader() or self._count_alive() < self.view.majority:
            return
        proposal = self.proposal or self._begin(now)
        # A member that leaves waits only seconds for its removal, and the others may need its vote for that.
        # The step resumes in the next view, with the gradients that the others have begun.
        if proposal.plan is not None and self.context.leaving.intersection(proposal.plan.participants):
            proposal = self._begin(now)
        if proposal.record is not None:
            self._watch_proposal(proposal, now)
        elif proposal.attempt == 0 or (self._has_quorum(proposal) and self._has_enough_promises(proposal, now)):
            self._choose(proposal, now)
        elif self._highest_attempt() > proposal.attempt:
            self._retry_at(proposal.started + self.context.options.min_timeout, now, ())

    def on_heartbeat(self) -> None:
        """Repeat the requests that are still unanswered: for Paxos promises, and for disputed gradients.

        Members ask for other lost messages themselves.
        """
        self._answered.clear()
        proposal = self.proposal
        if proposal is None or not self._is_leader():
            return
        if proposal.record is None and proposal.disputes is not None:
            proposal.disputes.repeat_requests()
        if proposal.record is None and proposal.plan is None and proposal.attempt > 0:
            silent = (peer for peer in self.view.members if peer != self.context.me and peer not in proposal.promises)
            self.context.send(silent, Prepare(**self.slot.fence(proposal.attempt)))

    # leadership and quorum

    def _is_leader(self) -> bool:
        earlier = self.view.members[: self.rank]
        return all(self.slot.should_remove(peer) for peer in earlier)

    def _count_alive(self) -> int:
        """Count the live voters, including a stand-in in a two-member view (`Replica.stands_in`)."""
        down = self.context.down
        if len(self.view.members) == records.STAND_IN_VIEW:
            down = down - set(self.context.joining)
        return len(set(self.view.members) - down)

    def _begin(self, now: float) -> Proposal:
        """Start this member's next attempt."""
        highest = max(self._highest_attempt(), self.proposal.attempt if self.proposal is not None else -1)
        attempt = self._next_attempt(highest)
        self.proposal = Proposal(attempt, now)
        if attempt > 0:
            self.context.send(self.view.members, Prepare(**self.slot.fence(self.proposal.attempt)))
        return self.proposal

    def _highest_attempt(self) -> int:
        """Return the attempt to outbid: the highest one that denies lower attempts a quorum of live members."""
        live = (attempt for peer, attempt in self._peer_attempts.items() if peer not in self.context.down)
        reported = sorted(live, reverse=True)
        # A heartbeat may lie about its promise. As long as the others form a quorum, the highest claims are ignored, or
        # one member could abort every attempt.
        spare = max(0, self._count_alive() - self.view.majority)
        lost = self._clamp_attempt(reported[spare]) if len(reported) > spare else -1
        return max(self.slot.acceptor.promised, self._outbid, lost)

    def _clamp_attempt(self, attempt: int) -> int:
        """Clamp `attempt` to a jump that acceptors will find plausible."""
        own = self.proposal.attempt if self.proposal is not None else -1
        return min(attempt, max(self.slot.acceptor.promised, own) + MAX_ATTEMPT_JUMP)

    def _next_attempt(self, highest: int) -> int:
        """Return the lowest attempt above `highest` that belongs to this member."""
        count = len(self.view.members)
        # No two members share an attempt. Paxos depends on that: all votes in one attempt answer the same proposer.
        return highest + 1 + (self.rank - highest - 1) % count

    def _has_quorum(self, proposal: Proposal) -> bool:
        return len(proposal.promises) >= self.view.majority

    def _has_enough_promises(self, proposal: Proposal, now: float) -> bool:
        """Return whether to stop waiting for promises beyond the quorum.

        A single member may know the step's plan and be working on it. More promises also help to rule out that a lone
        vote was committed.
        """
        step = self.slot.log.step
        promises = proposal.promises.values()
        reported = any(each.step == step and each.ranges for each in promises)
        planned = reported or self.context.ranges_of(step) is not None
        if proposal.plan is not None or (planned and all(each.voted is None for each in promises)):
            return True
        deadline = proposal.started + self.context.options.min_timeout
        silent = self.context.down | self.slot.faulty_proposers
        if now >= deadline or all(peer in proposal.promises for peer in self.view.members if peer not in silent):
            return True
        self.wake_at = min(self.wake_at, deadline)
        return False

    # choosing a value

    def _choose(self, proposal: Proposal, now: float) -> None:
        # This comes before everything else, even the removal of a dead leader: some member may already have applied
        # that record, and any other value would fork the log.
        adopted = self._voted_value(proposal)
        if adopted is not None:
            self._propose(proposal, adopted)
        elif proposal.plan is not None:
            self._watch_reports(proposal, proposal.plan, now)
        elif not self.context.finished(self.slot.log):
            # The promises end with this slot, so the assignment is saved before a view change closes it.
            self._adopt_assignment(proposal)
            change = self._build_view_change(proposal)
            if change is not None:
                self._propose(proposal, change)
            # Members accept plans only from the first of the view, so a successor must commit its own view first.
            elif self.rank == 0 and not self._pauses_for_learners(now) and self.context.may_start(self.slot.log.step):
                self._plan(proposal)

    def _pauses_for_learners(self, now: float) -> bool:
        """Return whether to leave the uplinks to peers that are catching up. A step that has begun is finished."""
        context = self.context
        log = self.slot.log
        after_last_step = log.commit_point(log.step)
        if after_last_step is None or not isinstance(after_last_step.last.record, StepRecord):
            return False  # this epoch has no result to download yet
        if self._plan_requested or context.ranges_of(log.step) is not None:
            return False
        vector_seconds = context.result_bytes(log) / HOME_LINK_SPEED
        # The measured pace can only shorten a pause, because peers can inflate it by delaying their acknowledgments.
        if context.pace:
            vector_seconds = min(vector_seconds, context.options.straggler_factor * context.pace)
        return context.flow_control.should_pause(after_last_step.height, vector_seconds, now)

    def _voted_value(self, proposal: Proposal) -> StepRecord | ViewRecord | None:
        """Return the value that must be re-proposed because an earlier attempt may have committed it.

        A committed value has a quorum of votes, which its voters still report. A value that falls short even counting
        all non-responders was not committed, so one Byzantine member cannot force it. In a two-member view a vote may
        have been lost in a restart (`Replica.stands_in`), so every vote counts.
        """
        votes = [(promise.voted_attempt, promise.voted) for promise in proposal.promises.values() if promise.voted]
        counts = Counter(records.digest(record) for _, record in votes)
        silent = len(self.view.members) - len(proposal.promises)
        needed = self.view.majority - silent if len(self.view.members) > records.STAND_IN_VIEW else 1
        possible = [vote for vote in votes if counts[records.digest(vote[1])] >= needed]
        # If a record was committed, every later attempt has proposed it again. So the latest vote is the safe one.
        return max(possible, key=operator.itemgetter(0))[1] if possible else None

    def _build_view_change(self, proposal: Proposal) -> ViewRecord | None:
        """Build the next view if any peer is down, leaving, banned or joining."""
        context = self.context
        view = self.view
        removed = {peer: self._removal_reason(peer).value for peer in view.members if self.slot.should_remove(peer)}
        # Each departure interrupts the step. A peer that could return at will would keep any step from ending.
        joining = {
            peer: incarnation
            for peer, incarnation in context.joining.items()
            if not context.is_banned(peer) and peer not in context.admitted and view.incarnation(peer) != incarnation
        }
        remaining = [peer for peer in view.members if peer not in removed and peer not in joining]
        # Those who join go last: a leader that keeps crashing does not return as the leader, and a full view turns away
        # newcomers instead of members.
        # In the order of their IDs, a chosen key would be the first of them to inherit the lead.
        newcomers = sorted(joining, key=lambda peer: blake3(self.slot.log.last_digest + peer.encode()).digest())
        members = (*remaining, *newcomers)[: context.options.max_members]
        incarnations = tuple(joining[peer] if peer in joining else view.incarnation(peer) or 0 for peer in members)
        if not members or (members, incarnations) == (view.members, view.incarnations):
            return None
        return ViewRecord(
            swarm=context.swarm,
            height=self.slot.log.height,
            view=view.number,
            attempt=proposal.attempt,
            step=self.slot.log.step,
            next=MembershipView(view.number + 1, members, incarnations),
            removed=removed,
            previous_digest=self.slot.log.last_digest,
        )

    def _removal_reason(self, peer: str) -> RemovalReason:
        if self.context.is_banned(peer):
            return RemovalReason.BANNED
        if peer in self.slot.faulty_proposers:
            return RemovalReason.INVALID_PROPOSAL
        return RemovalReason.LEFT if peer in self.context.leaving else RemovalReason.DOWN

    def _adopt_assignment(self, proposal: Proposal) -> None:
        """Recover the previous leader's sample assignment from the promises, so that no work is repeated."""
        if self.context.ranges_of(self.slot.log.step) is not None:
            return
        for promise in proposal.promises.values():
            reported = promise.ranges if promise.step == self.slot.log.step else None
            # A promise may lie, and the voters would remove this member for planning invalid ranges.
            if reported is not None and self.context.can_apply(self.slot.log, reported):
                self.context.assignment = (promise.step, reported)

    def _plan(self, proposal: Proposal) -> None:
        context = self.context
        step = self.slot.log.step
        # Members may be computing an earlier plan of this step already. Other ranges would waste that work.
        ranges = context.ranges_of(step)
        if ranges is None:
            ranges = self._planned
        if ranges is None:
            if context.synced and not self._plan_requested:
                self._plan_requested = True
                context.actions.append(RequestPlan(step, self.view.members, self._timed_reports()))
            return
        participants = tuple(peer for peer in self.view.members if peer not in context.down)
        candidates = tuple(peer for peer in participants if peer not in self._late)
        # If every participant has been late, somebody must own the shards all the same.
        if not candidates:
            self._late.clear()
        shards = context.speeds.assign(candidates or participants, len(self.view.members))
        proposal.plan = StepPlan(
            **self.slot.fence(proposal.attempt),
            step=step,
            participants=participants,
            owners=shards.owners,
            shares=shards.shares,
            gather_seconds=min(MAX_SECONDS, shards.seconds),
            ranges=dict(ranges),
        )
        self.context.send(self.view.members, proposal.plan)

    def _timed_reports(self) -> dict[str, Telemetry]:
        """Return the members' own reports, with the times that this leader observed in the last step."""
        context = self.context
        # They are added only now, because a report that arrives after the commit replaces the sender's previous one.
        for peer, seconds in context.observed_seconds.items():
            if peer in context.telemetry:
                context.telemetry[peer] = replace(context.telemetry[peer], observed_seconds=seconds)
        context.observed_seconds.clear()
        return {peer: context.telemetry[peer] for peer in self.view.members if peer in context.telemetry}

    def _propose(self, proposal: Proposal, record: Record) -> None:
        proposal.record = record
        # Owners come first, since they may have to sum their shards again.
        owners = proposal.plan.owners if proposal.plan is not None else ()
        members = sorted(self.view.members, key=lambda peer: peer not in owners)
        self.context.send(members, Accept(**self.slot.fence(proposal.attempt), record=record))

    # timeouts and retries

    def _watch_reports(self, proposal: Proposal, plan: StepPlan, now: float) -> None:
        """Propose once every owner has reported; retry without owners that are down or too slow."""
        current = self.slot.reduction
        if current is not None and current.plan.attempt != proposal.attempt:
            current = None
        ready = current is not None and all(owner in current.reports for owner in plan.owners)
        # Propose a complete step even if a member claims a higher attempt: the rest may form a quorum.
        if self._highest_attempt() > proposal.attempt and not ready:
            self._retry_at(proposal.started + self.context.options.min_timeout, now, ())
            return
        if current is None:
            return
        # Nobody else holds a dead owner's shard, so waiting for the deadline would gain nothing.
        if any(peer in self.context.down for peer in plan.owners):
            self._begin(now)
            return
        if ready:
            self._propose_step(proposal, current, now)
            return
        silent = [owner for owner in plan.owners if owner not in current.reports]
        preempted = [owner for owner in silent if self._peer_attempts.get(owner, -1) > proposal.attempt]
        if preempted:
            # They ignore this attempt, and after an outage the deadline below can be minutes away.
            self._retry_at(proposal.started + self.context.options.min_timeout, now, preempted)
        else:
            self._retry_at(current.deadlines.reports_deadline, now, silent)

    def _propose_step(self, proposal: Proposal, current: Reduction, now: float) -> None:
        """Propose the record that the owners' reports yield, once no contribution in it is disputed."""
        draft = proposal.draft = proposal.draft or build_record(self.context, current, self.slot.log)
        if draft is None:
            return
        disputes = proposal.disputes = proposal.disputes or Disputes(self.slot, current)
        # Otherwise an owner could withdraw a victim's receipt after decoys have used up the disputes.
        current.confirmed.update(draft.contributors)
        delay = disputes.drive(draft, now) if self.context.options.grace else None
        if delay is not None:
            self._retry_at(delay.until, now, delay.owners)
        elif disputes.suspects and self._unproven_retries < MAX_UNPROVEN_RETRIES:
            # The suspects may be honest owners from which contributors withheld shards, so these retries are limited.
            self._unproven_retries += 1
            self._retry_at(now, now, disputes.suspects)
        else:
            self._propose(proposal, draft)

    def _watch_proposal(self, proposal: Proposal, now: float) -> None:
        """Retry if the result is incomplete at the deadline or a higher attempt preempted this one."""
        options = self.context.options
        current = self.slot.reduction
        if self._highest_attempt() > proposal.attempt:
            self._retry_at(proposal.started + options.min_timeout, now, ())
        elif isinstance(proposal.record, StepRecord) and not proposal.record.result_digest and current is not None:
            missing = current.missing_parts()
            if any(owner in self.context.down for owner in missing):
                self._begin(now)
                return
            current.deadlines.note_parts(current.parts, missing, now)
            if missing:
                self._retry_at(current.deadlines.parts_deadline, now, missing)
            elif now >= current.deadlines.parts_deadline:
                # All parts are here, yet no majority agrees. An owner may have signed a different sum for each voter.
                equivocating = self.slot.find_equivocating_owners(now)
                if equivocating:
                    self._retry_at(now, now, equivocating)
        else:
            self._retry_at(proposal.started + options.failure_timeout, now, ())

    def _retry_at(self, deadline: float, now: float, late: Collection[str]) -> None:
        """Start the next attempt at the deadline. The `late` owners get no shard in it, nor in the next steps."""
        if now >= deadline:
            for owner in late:
                self.context.speeds.observe(owner)
            self._late.update(late)
            self._begin(now)
        else:
            self.wake_at = min(self.wake_at, deadline)


# drafting a step


def build_record(context: Context, current: Reduction, log: Log) -> StepRecord | None:
    """Draft a step's log record on the leader: choose whose gradients count, and how far each is clipped.

    Each member that sums a slice sees only that slice of a gradient, so the leader compares their receipts to judge the
    whole. A gradient counts if it reached all of them with the same digest, is finite, has the common size and was
    computed from the common training state.

    Returns:
        The record without its result, or None while the vector's size or the training state is unknown.
    """
    arrived, rejected = _arrived(current, log.view)
    if context.policy.trusts_state_of_peers:
        reported = (report.state_digest for report in current.reports.values() if report.state_digest)
        state = _most_common(reported, context.state_digest)
    elif context.synced:
        state = context.state_digest
    else:
        return None
    # The workload's size comes first: a vector of the wrong size may be the only one that has arrived.
    size = context.constraints.size if context.constraints is not None else 0
    reported_sizes = (held.size for report in current.reports.values() for held in report.received)
    size = size or _most_common(reported_sizes, log.size)
    if size == 0:
        return None
    for peer in list(arrived):
        reason = _objection(context, current.plan, arrived[peer], state, size)
        if reason:
            rejected[peer] = reason
            del arrived[peer]
    signed = list(arrived.values())
    samples = tuple(received.samples for received in signed)
    norms = tuple(received.norm for received in signed)
    record = StepRecord(
        swarm=context.swarm,
        height=log.height,
        view=log.view.number,
        attempt=current.plan.attempt,
        step=log.step,
        members=log.view.members,
        incarnations=log.view.incarnations,
        ranges=dict(current.plan.ranges),
        size=size,
        codec=context.options.codec,
        contributors=tuple(arrived),
        samples=samples,
        norms=norms,
        clip_factors=vectors.clip_factors(norms, samples, context.options.clip_slack, context.options.max_norm),
        contribution_digests=tuple(received.digest for received in signed),
        contribution_signatures=tuple(received.signature for received in signed),
        attachments=tuple(received.attachment for received in signed),
        rejected=rejected,
        owners=current.plan.owners,
        shares=current.plan.shares,
        state_digest=state,
        previous_digest=log.last_digest,
    )
    limits = tuple(_shard_limit(record, current.reports[owner]) for owner in record.shards)
    return msgspec.structs.replace(record, shard_limits=limits)


def _shard_limit(record: StepRecord, report: Report) -> float:
    """Hold an owner to the norms that it has reported. A limit on the whole result would not tell who exceeded it."""
    squared_norms = {receipt.peer: receipt.squared_norm for receipt in report.received}
    norms = [math.sqrt(squared_norms[peer]) for peer in record.contributors]
    return bounds.shard_limit(norms, record.weights, record.codec)


def _objection(context: Context, plan: StepPlan, receipt: ShardReceipt, state: bytes, size: int) -> str:
    """Return why voters would refuse a step from `state` with this contribution, or an empty string."""
    policy = context.policy
    is_excused = not receipt.state and policy.accepts_unknown_state
    if receipt.state != state and not is_excused:
        return "computed from a different state"
    assigned = count_samples(plan.ranges.get(receipt.peer, ()))
    if receipt.samples != assigned and not policy.accepts_partial_batches:
        return "not the assigned number of samples"
    return "" if receipt.size == size else "vector size mismatch"


def _arrived(current: Reduction, view: MembershipView) -> tuple[dict[str, ShardReceipt], dict[str, str]]:
    """Return a signed receipt per fully delivered contribution in view order, and the rejection reasons."""
    tables = {owner: {held.peer: held for held in current.reports[owner].received} for owner in current.plan.owners}
    arrived: dict[str, ShardReceipt] = {}
    rejected: dict[str, str] = {}
    for peer in view.members:
        held = [table[peer] for table in tables.values() if peer in table]
        faults = [received.fault for received in held if received.fault]
        norm = math.sqrt(sum(received.squared_norm for received in held))
        signed = next(filter(current.is_signed, held), None)
        if faults:
            # An owner chooses this text, and the voters would remove the leader for an oversized record.
            rejected[peer] = faults[0][:64]
        elif len({received.digest for received in held}) > 1:
            rejected[peer] = "equivocation: two different contributions"
        elif not math.isfinite(norm):
            rejected[peer] = "values are not finite"
        elif signed is None:
            continue  # voters would remove the leader for proposing what an owner has forged
        elif not norm / vectors.NORM_SLACK <= signed.norm < math.inf:
            # Clip factors follow from the declared norms, so a huge vector could escape clipping by understating its
            # own.
            rejected[peer] = "the norm is larger than declared"
        elif len(held) == len(tables):
            arrived[peer] = signed
    return arrived, rejected


def _most_common[T](values: Iterable[T], default: T) -> T:
    """Return the most frequent value, or `default` if it ties for first place or there are no values."""
    counts = Counter(values)
    return max((default, *counts), key=counts.__getitem__)
