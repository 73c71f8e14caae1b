"""The replicated state machine: a peer votes on the next log entry, appends it, applies it, and moves on."""

import logging
from collections.abc import Callable
from dataclasses import replace

import msgspec

from hydra_node.allreduce.consensus.proposer import Proposer
from hydra_node.allreduce.consensus.slot import EarlyMessages, Slot
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import MemberRole
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.record import STAND_IN_VIEW, StepRecord, ViewRecord
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.reduction import sign_contribution
from hydra_node.allreduce.replication.failure_detector import FailureDetector
from hydra_node.allreduce.replication.state_transfer import Donor, StateTransfer
from hydra_node.batching.telemetry import MAX_SECONDS
from hydra_node.errors import HydraError

log = logging.getLogger(__name__)

EARLY_HEIGHTS = 2  # how far ahead of the log a message may be and still be kept
INCARNATION_MODULUS = 2**40
"""The bound on the offset that keeps a process's incarnation number unique after the clock has moved backward.

An incarnation is normally the process's start time in nanoseconds, and must increase with each restart. If the log has
a higher one for this peer, the process continues above that one, adding its start time modulo this value. Two restarts
thus still get different numbers.
"""


class Replica:
    """One peer's copy of the swarm's log, which it extends by voting, and whose steps it has the workload apply.

    It does not fetch what it has missed. It only tells `transfer` of each step, which notices a diverged state, and
    `donor` of each entry, which forwards it to the peers that are catching up.

    Attributes:
        log: The replicated log; None until a swarm is founded or found.
        proposer: The Paxos proposer for the next entry; None if this peer has no vote.
        swarm_seen_at: After a restart from a checkpoint, when an active member was last heard from.
        is_leaving: Whether the caller has asked this member to leave.
        heartbeat_at: When the next heartbeat is due. A peer that stops being a voter sends one at once.
    """

    def __init__(self, context: Context, create_proposer: Callable[[Log], Proposer]) -> None:
        self.context = context
        self.log: Log | None = None
        self.proposer: Proposer | None = None
        self.detector = FailureDetector(context)
        self.transfer = StateTransfer(context)
        self.donor = Donor(context)
        self.swarm_seen_at: float | None = None
        self.is_leaving = False
        self.heartbeat_at = float("-inf")
        self._early = EarlyMessages()
        self._create_proposer = create_proposer
        self._contributed_at = 0.0
        self._waited = 0.0
        self._send_seconds = 0.0  # the upload time of the latest contribution

    # standing

    @property
    def slot(self) -> Slot | None:
        """The state of the vote on the next log entry, or None if this peer has no vote."""
        return None if self.proposer is None else self.proposer.slot

    @property
    def role(self) -> MemberRole:
        """Where this peer stands in the swarm: for example catching up, taking part, or waiting for a majority."""
        context = self.context
        if context.is_banned(context.me):
            return MemberRole.EJECTED
        if self.log is None:
            return MemberRole.LEFT if self.is_leaving else MemberRole.FORMING
        staying = set(self.log.view.members) - context.leaving
        if self.is_leaving and not (self.is_member and staying):
            return MemberRole.LEFT
        if not self.is_member:
            seen_at = self.swarm_seen_at
            is_alone = seen_at is not None and self.detector.now >= seen_at + context.options.failure_timeout
            return MemberRole.RESTARTED if is_alone else MemberRole.LEARNING
        alive = len(set(self.log.view.members) - context.down)
        return MemberRole.MEMBER if alive >= self.log.view.majority else MemberRole.WAITING

    @property
    def is_member(self) -> bool:
        """Whether this process is a current member of the swarm.

        After a restart, a peer is none until it has rejoined.
        """
        return self.log is not None and self.log.view.incarnation(self.context.me) == self.context.incarnation

    @property
    def is_learner(self) -> bool:
        """Whether this peer is not a member of the swarm, but wants to catch up and join."""
        return not self.is_member and not self.is_leaving

    @property
    def stands_in(self) -> bool:
        """Whether this peer has restarted, and may vote in place of its previous process, whose votes are lost.

        That is safe only in a swarm of two: the other member is in every quorum, so it knows every value that may have
        been committed. Without this rule, a single crash would halt such a swarm.
        """
        if self.log is None or len(self.log.view.members) != STAND_IN_VIEW or self.is_leaving:
            return False
        earlier = self.log.view.incarnation(self.context.me)
        return earlier is not None and earlier < self.context.incarnation

    @property
    def peers(self) -> tuple[str, ...]:
        """The peer IDs of the swarm's current members, without this peer's own."""
        return self.context.others(self.log.view.members) if self.log is not None else ()

    def has_in_view(self, peer: str) -> bool:
        """Return whether `peer` is a current member of the swarm."""
        return self.log is not None and peer in self.log.view.members

    def status(self, local_log: Log) -> msg.Status:
        """Return a heartbeat message with this peer's position in the log, and the data that it is missing."""
        status = msg.Status(
            incarnation=self.context.incarnation,
            genesis=local_log.genesis,
            height=local_log.height,
            view=local_log.view.number,
        )
        return status if self.slot is None else _add_progress(self.slot, status, self.detector.now)

    def saw_active_member(self, now: float) -> None:
        """Note that the swarm is running, so that a peer that resumed from a checkpoint knows it is not alone."""
        if self.swarm_seen_at is not None:
            self.swarm_seen_at = now

    # the log

    def adopt(self, new_log: Log, now: float) -> None:
        """Replace this peer's log with one that a swarm's first entry, a checkpoint or a snapshot has proved."""
        self.log = new_log
        self._open_slot(new_log, now)

    def abandon(self) -> None:
        """Discard this peer's log and all its votes, so that it can join another swarm with the same ID."""
        self.log = self.proposer = None

    def receive(self, sender: str, message: msg.Fenced, local_log: Log, now: float) -> None:
        """Pass a consensus message to the vote on the next log entry.

        Keep those for later entries, and drop stale ones.
        """
        if local_log.height < message.height <= local_log.height + EARLY_HEIGHTS:
            self._early.add(sender, message, {*local_log.view.members, *self.context.joining})
            return
        if sender not in local_log.view.members:
            return
        if isinstance(message, msg.Report) and message.telemetry is not None:
            # Even a late report counts. But what this member has observed is not for the sender to say.
            self.context.telemetry[sender] = replace(message.telemetry, observed_seconds=0.0)
        if self.proposer is None or (message.height, message.view) != (local_log.height, local_log.view.number):
            return
        if isinstance(message, msg.Promise | msg.Report):
            self.proposer.receive(sender, message, now)
        elif isinstance(message, msg.Resend):
            self.proposer.resend(sender, message)
        else:
            self.proposer.slot.receive(sender, message, now)

    def forget(self, peer: str) -> None:
        """Discard what `peer` has sent for the next log entry, and abandon the current attempt to commit that entry."""
        self.context.contributions.drop(peer)
        self._early.forget(peer)
        if self.proposer is not None:
            self.proposer.slot.reset()
            self.proposer.abandon()

    def drive(self, now: float) -> bool:
        """Advance the vote on the next log entry as far as possible, and return whether the entry is committed."""
        if self.proposer is None:
            return False
        slot = self.proposer.slot
        entry = slot.drive(now)
        if entry is not None:
            slot.log.append_checked(entry)
            self.advance(slot.log, entry, now)
            return True
        voters = slot.outvoted_by()
        if voters:
            self.transfer.resync(voters, now)
        if self.is_member and not self.is_leaving:  # a stand-in only votes, and so does a member that leaves
            self.proposer.drive(now)
        return False

    def advance(self, local_log: Log, entry: Entry, now: float) -> None:
        """Act on the entry that was just appended to the log, by applying its step or change of members.

        The entry is also forwarded to the peers that are catching up, and the vote on the next entry begins.
        """
        if isinstance(entry.record, StepRecord):
            self._apply_step(entry.record, entry, now)
        else:
            self._enter_view(entry.record)
        self.donor.forward(local_log, entry)
        self._open_slot(local_log, now)

    def _enter_view(self, record: ViewRecord) -> None:
        for peer in record.next.members:
            self.context.joining.pop(peer, None)
            if self.slot is not None and self.slot.view.incarnation(peer) != record.next.incarnation(peer):
                self.context.admitted.add(peer)
        # A peer that is both removed and admitted has restarted, and its new process wants to stay.
        self.context.leaving &= set(record.next.members) - record.removed.keys()
        log.info("view %d: %d members", record.next.number, len(record.next.members))

    def _apply_step(self, record: StepRecord, entry: Entry, now: float) -> None:
        context = self.context
        slot = self.slot
        self.measure_upload(now)
        context.observed_seconds = {} if context.timer is None else context.timer.seconds(record)
        context.timer = None
        context.admitted.clear()
        context.speeds.on_step(set(record.members))
        if slot is not None and slot.reduction is not None:
            slot.reduction.observe_owners(now)
        if context.me in record.rejected:
            log.warning("contribution to step %d was rejected: %s", record.step, record.rejected[context.me])
        if context.me in record.contributors and context.contribution is not None:
            self._waited = now - self._contributed_at
        context.contribution = None
        if context.constraints is not None:
            try:
                context.constraints = context.constraints.after(record.ranges, record.contributors)
            except HydraError:
                # The local state diverged from the quorum's: the workload will raise or restore their snapshot.
                context.constraints = None
        self.transfer.record_digest(record.step, record.state_digest)
        self.transfer.check(record.step, self.peers, now)
        self.transfer.begin_update()
        context.actions.append(ev.Apply(CommittedStep(record, entry.commit_proof, entry.result)))

    def _open_slot(self, local_log: Log, now: float) -> None:
        """Open the slot at the log's height if this peer is a voter."""
        context = self.context
        context.contributions.prune(local_log.step)
        self.detector.enter(local_log.view, now)
        known = local_log.view.incarnation(context.me)
        if known is not None and known > context.incarnation:
            # The clock moved backward since the last start, but incarnations must increase. They must also be unique,
            # or a later process would vote without knowing the votes of an earlier one.
            context.incarnation = known + 1 + context.incarnation % INCARNATION_MODULUS
        if self.slot is None:
            self.detector.reset(now)
        self.proposer = self._create_proposer(local_log) if self.is_member or self.stands_in else None
        if self.is_member:
            context.down.discard(context.me)
        else:
            self.heartbeat_at = now
        # The previous process is gone, so the view must change before training can go on.
        if self.stands_in:
            context.down.add(context.me)
        for sender, message in self._early.drain():
            self.receive(sender, message, local_log, now)

    # contributions

    def on_contributed(self, event: ev.Contributed, now: float) -> None:
        """Sign the gradient that the workload has computed, unless its step is over or the state is about to change."""
        if self.log is not None and event.step >= self.log.step and self.context.synced:
            self.context.contribution = sign_contribution(self.context, event, self._waited, self._send_seconds)
            self._contributed_at = now

    def measure_upload(self, now: float) -> None:
        """Update the estimate of this member's upload speed, from the acknowledgments of its latest gradient."""
        context = self.context
        signed = context.contribution
        if signed is None:
            return
        seconds, elements = signed.upload.measure(context.me, now, self._send_seconds)
        # Zero if nothing was sent. Repeating an old time would keep a member idle after a single slow upload.
        self._send_seconds = seconds
        if elements:
            context.speeds.report(context.me, min(MAX_SECONDS, seconds * len(signed.vector) / elements))

    def on_shard(self, sender: str, message: msg.Shard) -> None:
        """Store and acknowledge a slice of another member's gradient, if it is for the current step or the next one."""
        context = self.context
        slot = self.slot
        if message.relayed:
            if slot is not None:
                slot.on_relayed_shard(sender, message)
            return
        is_known = self.has_in_view(sender) or sender in context.discovered
        if self.log is None or not is_known or message.commitment.peer != sender:
            return
        if 0 <= message.commitment.step - self.log.step <= 1:
            context.contributions.put(message.commitment, message.start, message.payload)
            stop = message.start + len(message.payload)
            signature = message.commitment.signature
            ack = msg.ShardAck(incarnation=context.incarnation, signature=signature, start=message.start, stop=stop)
            context.send((sender,), ack)
            if slot is not None and slot.reduction is not None:
                slot.reduction.gather(sender)


def _add_progress(slot: Slot, status: msg.Status, now: float) -> msg.Status:
    """Add to a heartbeat what this member has and what it is waiting for."""
    current = slot.reduction
    return msgspec.structs.replace(
        status,
        promised=slot.acceptor.promised,
        planned=current.plan.attempt if current is not None else -1,
        reported=current.plan.attempt if current is not None and current.reported else -1,
        proposed=slot.proposal.attempt if slot.proposal is not None else -1,
        parts=current.missing_parts() if current is not None and now >= current.deadlines.overdue_at else (),
        down=tuple(sorted(slot.context.down)) if slot.context.me == slot.view.leader else (),
        value=slot.wanted,
        pace=slot.context.pace,
    )
