"""The replicated state machine: vote in the current slot, append its entry, apply it and open the next slot."""

import logging
from collections.abc import Callable

from hydra_node.allreduce.consensus.proposer import PassiveProposer, Proposer
from hydra_node.allreduce.consensus.voter_state import VoterState
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import Role
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.record import STAND_IN_VIEW, StepRecord, ViewRecord, validly_signed
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.membership.cold_restart import ColdRestart
from hydra_node.allreduce.membership.failure_detector import FailureDetector
from hydra_node.allreduce.membership.leader_watchdog import LeaderWatchdog
from hydra_node.allreduce.recovery.donor import Donor
from hydra_node.allreduce.recovery.state_transfer import StateTransfer
from hydra_node.allreduce.reduction import sign_contribution
from hydra_node.allreduce.tensor.vectors import raw
from hydra_node.errors import HydraError

log = logging.getLogger(__name__)

INCARNATION_MODULUS = 2**40
"""Incarnations are start times in nanoseconds, so their remainders still distinguish restarts."""


class Replica:
    """One peer's copy of the log, and its standing in the current view.

    It does not fetch what it has missed. It only tells `transfer` of each step, which notices a diverged state, and
    `donor` of each entry, which forwards it to learners.

    Attributes:
        log: None until a swarm is formed or found.
        is_leaving: Whether the operator has asked this member to leave.
        heartbeat_at: When the next heartbeat is due. A peer that stops being a voter sends one at once.
    """

    def __init__(
        self, context: Context, transfer: StateTransfer, donor: Donor, create_proposer: Callable[[Log], Proposer]
    ) -> None:
        self.context = context
        self.log: Log | None = None
        self.voter = VoterState(context)
        self.detector = FailureDetector(context)
        self.watchdog = LeaderWatchdog(context)
        self.cold_restart = ColdRestart(context)
        self.is_leaving = False
        self.heartbeat_at = float("-inf")
        self._transfer = transfer
        self._donor = donor
        self._create_proposer = create_proposer
        self._contributed_at = 0.0
        self._waited = 0.0

    # standing

    @property
    def role(self) -> Role:
        context = self.context
        if context.is_banned(context.me):
            return Role.EJECTED
        if self.log is None:
            return Role.LEFT if self.is_leaving else Role.FORMING
        if self.is_leaving and (not self.is_member or len(self.log.view.members) == 1):
            return Role.LEFT
        if not self.is_member:
            return Role.RESTARTED if self.cold_restart.is_alone(self.detector.now) else Role.LEARNING
        alive = sum(peer not in context.down for peer in self.log.view.members)
        return Role.MEMBER if alive >= self.log.view.majority else Role.WAITING

    @property
    def is_member(self) -> bool:
        """Whether this incarnation is in the current view."""
        return self.log is not None and self.log.view.incarnation(self.context.me) == self.context.incarnation

    @property
    def is_learner(self) -> bool:
        """Whether this incarnation is outside the current view and wants to get in."""
        return not self.is_member and not self.is_leaving

    @property
    def stands_in(self) -> bool:
        """Whether this incarnation votes in place of a previous one whose votes were lost.

        This is safe only in a two-member view: the other member is in every quorum, so it knows every value that may
        have been committed. Without it, a single crash would halt the swarm.
        """
        if self.log is None or len(self.log.view.members) != STAND_IN_VIEW or self.is_leaving:
            return False
        earlier = self.log.view.incarnation(self.context.me)
        return earlier is not None and earlier < self.context.incarnation

    @property
    def peers(self) -> tuple[str, ...]:
        """The other members of the current view."""
        members = self.log.view.members if self.log is not None else ()
        return tuple(peer for peer in members if peer != self.context.me)

    def has_in_view(self, peer: str) -> bool:
        return self.log is not None and peer in self.log.view.members

    # the log

    def adopt(self, new_log: Log, now: float) -> None:
        """Continue from a log that a genesis entry, a checkpoint or a snapshot proves."""
        self.log = new_log
        self._open_slot(new_log, now)

    def abandon(self) -> None:
        """Discard the log and all votes."""
        self.log = None
        self.voter.close()

    def drive(self, now: float) -> bool:
        """Let the current slot and its proposer act, and return whether that committed an entry."""
        slot, proposer = self.voter.slot, self.voter.proposer
        if slot is None or proposer is None:
            return False
        entry = slot.drive(now)
        if entry is not None:
            slot.log.append_checked(entry)
            self.advance(slot.log, entry, now)
            return True
        if voters := slot.outvoted_by():
            self._transfer.resync(voters, now)
        if not (self.is_leaving and len(slot.view.members) == 1):
            proposer.drive(now)
        return False

    def advance(self, local_log: Log, entry: Entry, now: float) -> None:
        """Act on the entry that was just appended, and move to the next height."""
        if isinstance(entry.record, StepRecord):
            self._apply_step(entry.record, entry, now)
        else:
            self._enter_view(entry.record)
        self._donor.forward(local_log, entry, now)
        self._open_slot(local_log, now)

    def _enter_view(self, record: ViewRecord) -> None:
        for peer in record.next.members:
            self.context.joining.pop(peer, None)
        self.watchdog.enter(record.next)
        self.context.leaving &= set(record.next.members)
        log.info("view %d: %d members", record.next.number, len(record.next.members))

    def _apply_step(self, record: StepRecord, entry: Entry, now: float) -> None:
        context, slot = self.context, self.voter.slot
        self.watchdog.on_step(record, slot, now)
        context.measure_upload(now)
        context.speeds.on_step(set(record.members))
        if slot is not None and slot.round is not None:
            slot.round.observe_owners(now)
        own = self._take_contribution(record, now)
        if context.constraints is not None:
            try:
                context.constraints = context.constraints.after(record.ranges, record.contributors)
            except HydraError:
                # The local state diverged from the quorum's: the workload will raise or restore their snapshot.
                context.constraints = None
        self._transfer.record_digest(record.step, record.state_digest)
        self._transfer.check(record.step, self.peers, now)
        self._transfer.begin_update()
        context.request(ev.Apply(CommittedStep(record, entry.certificate, entry.result, own)))

    def _open_slot(self, local_log: Log, now: float) -> None:
        """Open the slot at the log's height if this peer is a voter."""
        context = self.context
        context.faulty_proposers = self.watchdog.deposed(local_log.view)
        context.contributions.prune(local_log.step)
        self.detector.enter(local_log.view, now)
        known = local_log.view.incarnation(context.me)
        if known is not None and known > context.incarnation:
            # The clock moved backward since the last start, but incarnations must increase. They must also be unique,
            # or a later process would vote without knowing the votes of an earlier one.
            context.incarnation = known + 1 + context.incarnation % INCARNATION_MODULUS
        if self.voter.slot is None:
            self.detector.reset(now)
        self.voter.close()
        if self.is_member:
            context.down.discard(context.me)
            self.voter.open(self._create_proposer(local_log))
        else:
            self.heartbeat_at = now
        if self.stands_in:
            context.down.add(context.me)
            self.voter.open(PassiveProposer(self._create_proposer(local_log).slot))
        for sender, message in self.voter.early.drain():
            self.voter.receive(sender, message, local_log, now)

    # contributions

    def on_contributed(self, event: ev.Contributed, now: float) -> None:
        """Sign this member's contribution, unless its step is committed or the workload's state is about to change."""
        if self.log is not None and event.step >= self.log.step and self.context.synced:
            self.context.contribution = sign_contribution(self.context, event, self._waited)
            self._contributed_at = now

    def _take_contribution(self, record: StepRecord, now: float) -> memoryview:
        """Forget this member's contribution, and return its vector if the committed step includes it."""
        me, signed = self.context.me, self.context.contribution
        self.context.contribution = None
        if me in record.rejected:
            log.warning("contribution to step %d was rejected: %s", record.step, record.rejected[me])
        if me in record.contributors and signed is not None and signed.step == record.step:
            sent = (me, signed.commitment.message(), signed.commitment.signature)
            if validly_signed(record, lambda *claim: claim == sent, allow_unknown_state=True):
                self._waited = max(0.0, now - self._contributed_at)
                return raw(signed.vector.values)
        return memoryview(b"")

    def on_shard(self, sender: str, message: msg.Shard) -> None:
        """Buffer a shard for the current step, or for the next one if its sender is ahead."""
        context, slot = self.context, self.voter.slot
        if message.relayed:
            if slot is not None:
                slot.on_relayed_shard(sender, message)
            return
        is_known = self.has_in_view(sender) or sender in context.discovered
        if self.log is None or not is_known or message.commitment.peer != sender:
            return
        if 0 <= message.commitment.step - self.log.step <= 1:
            context.contributions.put(message.commitment, message.start, message.payload)
            start, stop, signature = message.start, message.start + len(message.payload), message.commitment.signature
            ack = msg.ShardAck(incarnation=context.incarnation, signature=signature, start=start, stop=stop)
            context.send((sender,), ack)
            if slot is not None and slot.round is not None:
                slot.round.gather(sender)
