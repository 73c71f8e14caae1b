"""A swarm member as a sans-IO state machine: events and time in, actions out.

    member = Member(me, incarnation, swarm, keys, options, is_banned=..., until=...)
    actions = member.handle(event, now)        # also call with Tick() at member.wake_at

It forms or joins a swarm, replicates the log, detects failures, catches up and drives the current slot. The driver runs
workload actions in order and responds to every action other than `Send` with an event.
"""

import logging
from collections.abc import Callable, Iterable

import msgspec

from hydra_node.collective import allreduce as rounds
from hydra_node.collective.consensus.proposer import PassiveProposer, Proposer
from hydra_node.collective.consensus.slot import Slot
from hydra_node.collective.consensus.voter_state import VoterState
from hydra_node.collective.errors import InvalidCertificateError, InvalidRecordError
from hydra_node.collective.membership.bootstrap import Bootstrap
from hydra_node.collective.membership.cold_restart import ColdRestart
from hydra_node.collective.membership.failure_detector import FailureDetector
from hydra_node.collective.membership.heartbeats import watched_peers
from hydra_node.collective.membership.leader_watchdog import LeaderWatchdog
from hydra_node.collective.membership.quorum_recovery import QuorumRecovery
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.context import Context, always, never
from hydra_node.collective.protocol.contribution_buffer import ContributionBuffer
from hydra_node.collective.protocol.events import Action, Event, Role
from hydra_node.collective.protocol.keys import Keys
from hydra_node.collective.protocol.log import Entry, Log
from hydra_node.collective.protocol.messages import Message
from hydra_node.collective.protocol.record import (
    EPOCH_VIEWS,
    STAND_IN_VIEW,
    Ranges,
    StepRecord,
    ViewRecord,
    validly_signed,
)
from hydra_node.collective.protocol.roster import Roster
from hydra_node.collective.protocol.workload import UNCONSTRAINED, CommittedStep, StepConstraints
from hydra_node.collective.recovery.anti_entropy import AntiEntropy
from hydra_node.collective.recovery.donor import Donor
from hydra_node.collective.recovery.learner import Learner
from hydra_node.collective.recovery.snapshots import Snapshots
from hydra_node.collective.recovery.state_transfer import StateTransfer
from hydra_node.collective.tensor.vectors import raw
from hydra_node.errors import HydraError
from hydra_node.p2p.transport.frames import Buffer

log = logging.getLogger(__name__)

INCARNATION_MODULUS = 2**40
"""Incarnations are start times in nanoseconds, so their remainders still distinguish restarts."""

BootstrapMessage = msg.Hello | msg.Genesis | msg.GenesisVote | msg.Welcome
CatchUpMessage = msg.Status | msg.Committed | msg.Behind
SnapshotMessage = msg.StateRequest | msg.StateOffer | msg.ChunkRequest | msg.Chunk | msg.StateRelease


class Member:
    """Protocol state of one peer. The driver reads `role` and `wake_at`.

    `log` is None until a swarm is formed or found. `ignored` holds peers whose messages could not be processed.
    """

    slot_class: type[Slot] = Slot
    proposer_class: type[Proposer] = Proposer

    def __init__(
        self,
        me: str,
        incarnation: int,
        swarm: bytes,
        keys: Keys,
        options: Options,
        *,
        is_banned: Callable[[str], bool] = lambda peer: False,
        until: int | None = None,
        roster: Roster | None = None,
        may_start: Callable[[int], bool] = always,
        absent_are_gone: Callable[[], bool] = never,
        constraints: StepConstraints = UNCONSTRAINED,
        state_digest: bytes = b"",
        has_state: bool = True,
    ) -> None:
        self.context = Context(
            me,
            incarnation,
            swarm,
            keys,
            options,
            is_banned,
            self._send,
            self._request_plan,
            self._request_contribution,
            self._request_sum,
            ContributionBuffer(swarm, keys),
            until=until,
            roster=roster,
            may_start=may_start,
            absent_are_gone=absent_are_gone,
            constraints=constraints if has_state else None,
            state_digest=state_digest,
            synced=has_state,
        )
        self.log: Log | None = None
        self.voter = VoterState(self.context)
        self.bootstrap = Bootstrap(self.context)
        self.learner = Learner(self.context)
        self.transfer = StateTransfer(self.context)
        self.donor = Donor(self.context)
        self.snapshots = Snapshots(self.context, self.donor)
        self.detector = FailureDetector(self.context)
        self.watchdog = LeaderWatchdog(self.context)
        self.anti_entropy = AntiEntropy(self.context)
        self.cold_restart = ColdRestart(self.context)
        self.recovery = QuorumRecovery(self.context)
        self.discovered: set[str] = set()
        self.wake_at = float("-inf")
        self._actions: list[Action] = []
        self._local: list[Message] = []
        self._next_heartbeat = float("-inf")
        self._contributed_at = 0.0
        self._waited = 0.0
        self.ignored: set[str] = set()
        self._warned_of_restart = False
        self._leaving = False
        self._reported_down: tuple[str, ...] = ()

    # status

    @property
    def slot(self) -> Slot | None:
        """The current slot, or None if this member is not a voter."""
        return self.voter.slot

    @property
    def role(self) -> Role:
        context = self.context
        if context.is_banned(context.me):
            return Role.EJECTED
        if self.log is None:
            return Role.LEFT if self._leaving else Role.FORMING
        if self._leaving and (not self._is_member() or len(self.log.view.members) == 1):
            return Role.LEFT
        if not self._is_member():
            return Role.RESTARTED if self.cold_restart.is_alone(self.detector.now) else Role.LEARNING
        alive = sum(peer not in context.down for peer in self.log.view.members)
        return Role.MEMBER if alive >= self.log.view.majority else Role.WAITING

    @property
    def missing(self) -> tuple[str, ...]:
        """Members of the view that are down. Only they can restore its quorum, using their original keys."""
        if self.log is None:
            return ()
        if self.slot is None and self.context.roster is None:
            return self.recovery.absent(self.log, self.detector.now)
        return tuple(peer for peer in self.log.view.members if peer in self.context.down)

    @property
    def in_view(self) -> bool:
        """Whether this incarnation is a member of the current view."""
        return self._is_member()

    @property
    def is_settled(self) -> bool:
        """Whether this member need not look for peers. Without a roster, the leader still looks for rival swarms."""
        leads = self.log is not None and self.log.view.members[0] == self.context.me
        return self.role is Role.MEMBER and (self.context.roster is not None or not leads)

    @property
    def done(self) -> bool:
        """Whether the last step is committed and applied."""
        return self.log is not None and self.context.finished(self.log) and self.context.synced

    def needed_by(self, now: float) -> tuple[str, ...]:
        """Return the lagging peers that still depend on this member after it finishes."""
        if self.log is None:
            return ()
        view = [peer for peer in self._peers() if self._is_member() and peer not in self.context.down]
        return self.anti_entropy.behind({*view, *self.donor.followers(now)}, self.log.height)

    # event loop

    def handle(self, event: Event, now: float) -> list[Action]:
        """Process one event and return the resulting actions."""
        self.detector.advance_clock(now)
        self._actions = []
        if isinstance(event, ev.Received):
            self._receive_guarded(event, now)
        else:
            self._dispatch(event, now)
            self._drain(now)
        heartbeat_due = now >= self._next_heartbeat
        suspected = self.log is not None and self.slot is not None and self.detector.check_timeouts(self.log.view, now)
        if heartbeat_due:
            self._heartbeat(now)
        if heartbeat_due or suspected:
            self._drain(now)
        if self.slot is not None and self.anti_entropy.is_repair_due():
            self._send_status(now)
        self.wake_at = self._wake_time()
        return self._actions

    def _receive_guarded(self, event: ev.Received, now: float) -> None:
        """Process a message. If that raises, ignore the sender from now on instead of crashing."""
        sender, height = event.sender, self._height
        if sender in self.ignored:
            return
        try:
            # A heartbeat for another genesis view shows that its sender has left this one.
            if not (isinstance(event.message, msg.Status) and self.log and event.message.genesis != self.log.genesis):
                self.detector.observe(sender, now)
            self._receive(sender, event.message, now)
            self._drain(now)
        except Exception:
            if self._height != height:
                # An entry is partially applied: continuing could violate safety.
                raise
            log.exception("failed to handle %s from %s", type(event.message).__name__, sender)
            # Any of the sender's messages at this height may be the cause.
            self.context.contributions.drop(sender)
            self.voter.forget(sender)
            self._ignore_peer(sender)

    def _ignore_peer(self, peer: str) -> None:
        """Drop all further messages from `peer` and treat it as down."""
        log.warning("ignoring peer %s after an invalid message", peer)
        self.ignored.add(peer)
        self._peer_down(peer)

    @property
    def _height(self) -> int:
        return self.log.height if self.log is not None else 0

    def _dispatch(self, event: Event, now: float) -> None:
        """Handle a local event. A `Tick` needs no action, since `handle` checks the timers."""
        match event:
            case ev.PeerDown(peer):
                self._peer_down(peer)
            case ev.ReceivingEntries(peer):
                self.learner.on_receiving(peer)
            case ev.Malformed(peer) if peer not in self.ignored:
                self._ignore_peer(peer)
            case ev.Discovered(peers):
                self._discover(peers, now)
            case ev.Planned(step, ranges) if self.voter.proposer is not None:
                self.voter.proposer.planned(step, ranges)
            case ev.Contributed():
                self._on_contributed(event, now)
            case ev.Summed(work, total) if self.slot is not None:
                self.slot.summed(work, total)
            case ev.Applied() | ev.Restored():
                self._on_state_updated(event, now)
            case ev.RestoreFailed():
                self._on_restore_failed(now)
            case ev.SnapshotTaken(step, state):
                self.snapshots.store(self.log, step, memoryview(state), now)
            case ev.CheckpointLoaded(payload):
                self._resume_from_checkpoint(payload, now)
            case ev.LeaveRequested():
                self._leaving = True
                self.context.leaving.add(self.context.me)

    def _on_state_updated(self, event: ev.Applied | ev.Restored, now: float) -> None:
        self.transfer.finish_update(event.state_digest)
        if self.context.synced:
            self.context.constraints = event.constraints
        self.context.needs_repair |= self.done
        if self.log is None:
            return
        self.transfer.check(event.step + isinstance(event, ev.Applied), self._peers(), now)
        if not self._is_member() and not self._leaving:
            self.learner.advance(self.log, self._own_status(), now)

    def _on_restore_failed(self, now: float) -> None:
        """Request another snapshot; the workload has no valid state until it arrives."""
        self.cold_restart.abandon()
        if (donor := self.transfer.fail_update()) is not None:
            self.learner.distrust(donor)
        if self.log is not None:
            self.transfer.resync(self._peers(), now)

    def _drain(self, now: float) -> None:
        """Deliver loopback messages and drive the slot until nothing changes."""
        while True:
            if self._local:
                self._receive(self.context.me, self._local.pop(0), now)
                continue
            slot, proposer = self.voter.slot, self.voter.proposer
            if slot is None or proposer is None:
                return
            entry = slot.drive(now)
            if entry is not None and self.log is not None:
                self.log.append_checked(entry)
                self._advance(entry, now)
                continue
            if voters := slot.outvoted_by():
                self.transfer.resync(voters, now)
            if not self._leaving_alone():
                proposer.drive(now)
            if not self._local:
                return

    def _receive(self, sender: str, message: Message, now: float) -> None:
        match message:
            case msg.Hello() | msg.Genesis() | msg.GenesisVote() | msg.Welcome():
                self._on_bootstrap_message(sender, message, now)
            case msg.Status() | msg.Committed() | msg.Behind():
                if self.log is not None:
                    self.cold_restart.observe(sender, message, self.log, now)
                    self._on_catch_up_message(sender, message, now)
            case msg.StateRequest() | msg.StateOffer() | msg.ChunkRequest() | msg.Chunk() | msg.StateRelease():
                if self.log is not None:
                    self.cold_restart.observe(sender, message, self.log, now)
                    self._on_snapshot_message(sender, message, self.log, now)
            case msg.Leave():
                if self._in_view(sender):
                    self.context.leaving.add(sender)
            case msg.Shard(relayed=True):
                if self.slot is not None:
                    self.slot.on_relayed_shard(sender, message)
            case msg.Shard():
                self._on_shard(sender, message)
            case msg.ShardAck():
                self._on_shard_ack(sender, message, now)
            case _:
                self._on_consensus_message(sender, message, now)

    def _on_bootstrap_message(self, sender: str, message: BootstrapMessage, now: float) -> None:
        """Handle a bootstrap message or, once a log exists, a quorum recovery message."""
        if isinstance(message, msg.Hello):
            self._on_hello(sender, message, now)
        elif self.log is not None:
            self._on_recovery_message(sender, message, self.log, now)
        elif isinstance(message, msg.Genesis):
            self.bootstrap.on_genesis(sender, message, now)
        elif isinstance(message, msg.GenesisVote):
            self.bootstrap.on_vote(sender, message)
            self._finish_bootstrap(now)
        else:
            self._start_log(message.entry, now)
            if self.log is not None:
                self.transfer.fetch_first_state(sender, now)

    def _on_catch_up_message(self, sender: str, message: CatchUpMessage, now: float) -> None:
        match message:
            case msg.Status():
                self._on_status(sender, message, now)
            case msg.Committed():
                self._catch_up(sender, message, now)
            case msg.Behind():
                if self.log is not None:
                    self.learner.observe(sender, message.height, self.log, grew=True, now=now)
                if self.log is not None and message.height > self.log.height:
                    self.transfer.request((sender, *self._peers()), now)

    def _on_snapshot_message(self, sender: str, message: SnapshotMessage, local_log: Log, now: float) -> None:
        match message:
            case msg.StateRequest():
                if self._may_serve() and self.snapshots.request(sender, message.step, local_log, now):
                    self._actions.append(ev.RequestSnapshot())
            case msg.StateOffer():
                self.transfer.on_offer(sender, message, local_log, now)
            case msg.ChunkRequest():
                self.snapshots.send_chunk(sender, message, now)
            case msg.StateRelease():
                self.snapshots.release(sender, message.step)
            case msg.Chunk():
                if (taken := self.transfer.on_chunk(sender, message, local_log, now)) is not None:
                    self._install_snapshot(sender, *taken, now)

    def _on_shard(self, sender: str, message: msg.Shard) -> None:
        """Buffer a shard for the current step, or for the next one if its sender is ahead."""
        known = self._in_view(sender) or sender in self.discovered
        if self.log is None or not known or message.commitment.peer != sender:
            return
        if 0 <= message.commitment.step - self.log.step <= 1:
            self.context.contributions.put(message.commitment, message.start, message.payload)
            start, stop, signature = message.start, message.start + len(message.payload), message.commitment.signature
            ack = msg.ShardAck(incarnation=self.context.incarnation, signature=signature, start=start, stop=stop)
            self._send((sender,), ack)
            if self.slot is not None and self.slot.round is not None:
                self.slot.round.gather(sender)

    def _on_shard_ack(self, sender: str, ack: msg.ShardAck, now: float) -> None:
        signed = self.context.contribution
        if self.slot is None or signed is None or ack.signature != signed.commitment.signature:
            return
        if signed.upload.acknowledge((sender, ack.incarnation), (ack.start, ack.stop), now):
            self.context.measure_upload(now)
            # The leader may plan the next step before the next heartbeat.
            self._send({self.slot.view.members[0]} - {self.context.me}, self._own_status())

    def _on_consensus_message(self, sender: str, message: msg.Fenced, now: float) -> None:
        """Route a consensus message. A non-voter uses it to learn the swarm's height."""
        if self.log is None:
            return
        if message.height > self.log.height and not self._is_member() and not self._leaving:
            # The sender considers this incarnation a member of a view that it has not seen yet.
            self.learner.observe_height(message.height)
            self.learner.advance(self.log, self._own_status(), now)
        self.voter.receive(sender, message, self.log, now)

    # bootstrap and discovery

    def _discover(self, peers: Iterable[str], now: float) -> None:
        new = set(peers) - self.discovered - {self.context.me}
        self.discovered |= new
        if self.log is None:
            self.bootstrap.on_discovered(sorted(new), now)

    def _on_hello(self, sender: str, message: msg.Hello, now: float) -> None:
        if not self.bootstrap.is_compatible(sender, message):
            if self.log is not None:
                # Respond so that the peer also logs the codec mismatch.
                self._send((sender,), self.bootstrap.make_hello())
            return
        self.discovered.add(sender)
        if self.log is None:
            self.bootstrap.on_hello(sender, message, now)
            self._finish_bootstrap(now)
            return
        self.detector.observe_incarnation(self.log.view, sender, message.incarnation)
        self._send((sender,), msg.Welcome(entry=self.log.lineage[0]))

    def _on_recovery_message(self, sender: str, message: BootstrapMessage, local_log: Log, now: float) -> None:
        """Vote for the founder of a new epoch, or collect such votes, after a provable loss of quorum."""
        if isinstance(message, msg.Genesis) and self.role is not Role.MEMBER:
            if (agreed := self.recovery.on_proposal(sender, message.record, local_log)) is not None:
                self._send((sender,), agreed)
        elif isinstance(message, msg.GenesisVote) and (entry := self.recovery.on_vote(sender, message, local_log)):
            peers = self._peers()
            local_log.append(entry)
            self._send(peers, msg.Committed(height=local_log.height, payload=msg.pack_entries([entry])))
            self._begin_epoch(entry, now)

    def _finish_bootstrap(self, now: float) -> None:
        if self.bootstrap.entry is not None and self.log is None:
            self._start_log(self.bootstrap.entry, now)

    def _start_log(self, entry: Entry, now: float) -> None:
        """Start the log from the genesis entry. A peer outside that view becomes a learner."""
        try:
            self.log = self.context.log_from_proof([entry])
        except (InvalidRecordError, InvalidCertificateError) as error:
            log.warning("rejected a peer's genesis entry: %s", error)
            return
        if isinstance(entry.record, ViewRecord) and self.bootstrap.has_abandoned(entry.record):
            # It must not vote twice, or in two swarms, so it joins as a new incarnation.
            self.context.incarnation += 1
        self._open_slot(now)

    def _open_slot(self, now: float) -> None:
        """Open the slot at the log's height if this member is a voter."""
        assert self.log is not None
        self.context.faulty_proposers = self.watchdog.deposed(self.log.view)
        self.context.contributions.prune(self.log.step)
        self.detector.enter(self.log.view, now)
        known = self.log.view.incarnation(self.context.me)
        if known is not None and known > self.context.incarnation:
            # The clock moved backward since the last start, but incarnations must increase. They must also be unique,
            # or a later process would vote without knowing the votes of an earlier one.
            self.context.incarnation = known + 1 + self.context.incarnation % INCARNATION_MODULUS
        if self.slot is None:
            self.detector.reset(now)
        self.voter.close()
        self.anti_entropy.enter()
        if self._is_member():
            self.context.down.discard(self.context.me)
            slot = self.slot_class(self.context, self.log)
            self.voter.open(slot, self.proposer_class(slot))
        else:
            self._next_heartbeat = now
        if self._stands_in():
            self.context.down.add(self.context.me)
            slot = self.slot_class(self.context, self.log)
            self.voter.open(slot, PassiveProposer(slot))
        for sender, message in self.voter.early.drain():
            self._on_consensus_message(sender, message, now)

    # committing

    def _advance(self, entry: Entry, now: float) -> None:
        """Apply a newly appended entry, forward it to learners and move to the next height."""
        assert self.log is not None
        record = entry.record
        if isinstance(record, StepRecord):
            self.watchdog.on_step(record, self.slot, now)
            self._apply(record, entry, now)
        else:
            for peer in record.next.members:
                self.context.joining.pop(peer, None)
            self.watchdog.enter(record.next)
            self.context.leaving &= set(record.next.members)
            log.info("view %d: %d members", record.next.number, len(record.next.members))
        self.donor.forward(self.log, entry, now)
        self._open_slot(now)

    def _apply(self, record: StepRecord, entry: Entry, now: float) -> None:
        context, signed = self.context, self.context.contribution
        own = memoryview(b"")
        context.measure_upload(now)
        context.speeds.on_step(set(record.members))
        if self.slot is not None and self.slot.round is not None:
            self.slot.round.observe_owners(now)
        context.contribution = None
        if context.me in record.rejected:
            log.warning("contribution to step %d was rejected: %s", record.step, record.rejected[context.me])
        if context.me in record.contributors and signed is not None and signed.step == record.step:
            sent = (context.me, signed.commitment.message(), signed.commitment.signature)
            if validly_signed(record, lambda *claim: claim == sent, allow_unknown_state=True):
                own = raw(signed.vector.values)
                self._waited = max(0.0, now - self._contributed_at)
        if context.constraints is not None:
            try:
                context.constraints = context.constraints.after(record.ranges, record.contributors)
            except HydraError:
                # The local state diverged from the quorum's: the workload will raise or restore their snapshot.
                context.constraints = None
        self.transfer.record_digest(record.step, record.state_digest)
        self.transfer.check(record.step, self._peers(), now)
        self.transfer.begin_update()
        self._actions.append(ev.Apply(CommittedStep(record, entry.certificate, entry.result, own)))

    def _on_contributed(self, event: ev.Contributed, now: float) -> None:
        if self.log is None or event.step < self.log.step or not self.context.synced:
            # Stale: the step is already committed, or the workload's state is about to change.
            return
        self.context.contribution = rounds.sign_contribution(self.context, event, self._waited)
        self._contributed_at = now

    # membership

    def _peer_down(self, peer: str) -> None:
        self.bootstrap.on_peer_down(peer)
        self.donor.on_peer_down(peer)
        self.snapshots.on_peer_down(peer)
        self.transfer.on_peer_down(peer)
        self.context.joining.pop(peer, None)
        self.learner.on_peer_down(peer)
        if self._in_view(peer):
            self.context.down.add(peer)
            self.context.needs_repair = True

    def _is_member(self) -> bool:
        return self.log is not None and self.log.view.incarnation(self.context.me) == self.context.incarnation

    def _stands_in(self) -> bool:
        """Return whether this incarnation votes in place of a previous one whose votes were lost.

        This is safe only in a two-member view: the other member is in every quorum, so it knows every value that may
        have been committed. Without it, a single crash would halt the swarm.
        """
        if self.log is None or len(self.log.view.members) != STAND_IN_VIEW or self._leaving:
            return False
        earlier = self.log.view.incarnation(self.context.me)
        return earlier is not None and earlier < self.context.incarnation

    def _may_serve(self) -> bool:
        """Return whether this member may serve its log. A stand-in may, since it can restart ahead of its peer."""
        return self._is_member() or self._stands_in()

    def _in_view(self, peer: str) -> bool:
        return self.log is not None and peer in self.log.view.members

    def _leaving_alone(self) -> bool:
        return self._leaving and self.log is not None and len(self.log.view.members) == 1

    def _begin_epoch(self, entry: Entry, now: float) -> None:
        # Pending join requests belong to the previous epoch.
        self.context.joining.clear()
        self._advance(entry, now)

    # heartbeats

    def _heartbeat(self, now: float) -> None:
        """Send this member's status, which signals liveness and requests missing data, and run periodic tasks."""
        self._next_heartbeat = now + self.context.options.heartbeat_interval
        self.anti_entropy.on_heartbeat()
        if self.log is None:
            self.bootstrap.on_heartbeat(sorted(self.discovered), now)
            self._finish_bootstrap(now)
            return
        self.watchdog.on_heartbeat(self.slot if self.role is Role.MEMBER else None, now)
        self.context.faulty_proposers |= self.watchdog.deposed(self.log.view)
        moved = self.anti_entropy.has_advanced(self.log.height)
        if self._is_member():
            watches_all = self._send_status(now)
            if self.slot is not None:
                self.slot.resend_shards(now)
            if not moved and self.voter.proposer is not None:
                self.voter.proposer.on_heartbeat()
            if self._leaving:
                self._send(self.log.view.members, msg.Leave())
            if watches_all and self.anti_entropy.should_probe:
                self._send(sorted(self.discovered - set(self.log.view.members)), self._own_status())
        elif not self._leaving:
            self.learner.on_heartbeat(self.log, self.discovered, self._own_status(), now)
            if self.anti_entropy.is_idle and self.context.synced and self.context.roster is None:
                self._send(sorted(self.discovered | set(self._peers())), self._own_status())
        gone = self.context.absent_are_gone() and self.role in {Role.WAITING, Role.RESTARTED}
        if not self._leaving and self.recovery.is_due(self.log, self.discovered, now, excuse_absent=gone):
            self.recovery.propose(self.log, now)
        self.transfer.on_heartbeat(self._peers(), now)
        self.snapshots.on_heartbeat(now)

    def _send_status(self, now: float) -> bool:
        """Send a heartbeat to the watched members and the owners of lost parts; return whether all are watched."""
        assert self.log is not None
        watched = watched_peers(self.context, self.log, {*self._reported_down, *self.watchdog.accusers})
        self.detector.watch(watched, now)
        status = self._own_status()
        self._send(watched, msgspec.structs.replace(status, ping=True))
        self._send((owner for owner in status.parts if owner not in {*watched, self.context.me}), status)
        return len(watched) == len(self.log.view.members) - 1

    def _own_status(self) -> msg.Status:
        assert self.log is not None
        return self.anti_entropy.status(self.log, self.slot, self.detector.now)

    def _on_status(self, sender: str, status: msg.Status, now: float) -> None:
        if self.log is None:
            return
        if status.genesis != self.log.genesis:
            self._on_genesis_mismatch(sender, status)
            return
        self.recovery.observe(sender, status, now)
        epoch = status.view // EPOCH_VIEWS
        if epoch != self.log.view.epoch:
            if self.context.roster is None:
                self._on_epoch_mismatch(sender, status, epoch, self.log, now)
            return
        self.detector.observe_incarnation(self.log.view, sender, status.incarnation)
        self.anti_entropy.observe(sender, status.height)
        if status.view == self.log.view.number and self._in_view(sender):
            self.watchdog.observe(sender, status.suspects)
            self.context.speeds.report(sender, status.pace)
            if sender == self.log.view.members[0]:
                self._reported_down = status.down
        if status.follow:
            self.donor.follow(sender, now)
        if status.ready and self.log.view.incarnation(sender) != status.incarnation:
            self.context.joining[sender] = status.incarnation
        # A learner may have been admitted in a view that it has not seen yet, and must not be evicted meanwhile.
        admitted = status.view > self.log.view.number and not self._leaving
        answers = status.ping and (not self.detector.is_watched(sender) if self._is_member() else admitted)
        if status.ask:
            # Two stand-ins with equal logs must not take each other for an active swarm.
            is_needless = self.context.roster is not None and not self._is_member() and status.height >= self.log.height
            self.donor.send_entries(self.log, sender, status.height, self._may_serve() and not is_needless)
        elif status.height < self.log.height or answers:
            self._send((sender,), self._own_status())
        if status.height > self.log.height and self._is_member() and not status.ready and not status.ask:
            # A learner awaiting admission may retain too little history to respond.
            self.anti_entropy.request_entries(sender, status.height, self.log, self.slot, now)
        same = status.height == self.log.height
        if same and self.voter.slot is not None and self.voter.proposer is not None and self._in_view(sender):
            self.voter.proposer.on_status(sender, status)
            self.voter.slot.request_lost(sender, status)
            self.voter.slot.retransmit(sender, status, now)

    def _on_epoch_mismatch(self, sender: str, status: msg.Status, epoch: int, local_log: Log, now: float) -> None:
        """Handle a status from another epoch. Entries past a takeover are void, so the stale side needs a snapshot.

        It learns of the takeover from this exchange and receives the proof with the snapshot.
        """
        if epoch > local_log.view.epoch:
            self.transfer.change_epoch(epoch, sender, now)
        elif status.ask:
            self._send((sender,), msg.Behind(height=local_log.height))
        else:
            self._send((sender,), self._own_status())

    def _on_genesis_mismatch(self, sender: str, status: msg.Status) -> None:
        """Resolve competing genesis views: one that has no commits and no quorum yields."""
        assert self.log is not None
        if self.role is Role.RESTARTED and not self._warned_of_restart:
            self._warned_of_restart = True
            log.warning("other peers restarted this job from scratch; delete the local checkpoint to join them")
        if self.log.height == 1 and status.height > 1 and self.role is not Role.MEMBER:
            log.warning("a competing genesis view has made progress; joining it")
            self.bootstrap.abandon(self.log.genesis)
            self.log = None
            self.voter.close()
        elif self.context.roster is not None and status.height == 1 < self.log.height:
            self._send((sender,), self._own_status())

    # catch-up

    def _resume_from_checkpoint(self, checkpoint: Buffer, now: float) -> None:
        """Resume from a previous incarnation's checkpoint."""
        found = self.cold_restart.load(checkpoint, now) if self.log is None else None
        if found is not None:
            self.log, state = found
            self.context.constraints = None
            self.transfer.begin_update()
            self._actions.append(ev.Restore(self.log.step, state))
            self._open_slot(now)

    def _catch_up(self, sender: str, message: msg.Committed, now: float) -> None:
        if self.log is None:
            return
        before = self.log.height
        for entry in msg.unpack_entries(message.payload):
            if entry.result:
                self.learner.on_received(sender, now)
            if entry.record.height != self.log.height:
                continue
            try:
                self.log.append(entry)
            except (InvalidRecordError, InvalidCertificateError) as error:
                log.warning("rejected a log entry from %s: %s", sender, error)
                self.learner.distrust(sender)
                return
            self._advance(entry, now)
        if not self._is_member() and not self._leaving:
            self.learner.observe(sender, message.height, self.log, self.log.height > before, now)
            self.learner.advance(self.log, self._own_status(), now)

    def _install_snapshot(self, sender: str, snapshot_log: Log, state: memoryview, now: float) -> None:
        """Install a downloaded snapshot, whose last chunk came from `sender`."""
        self.transfer.begin_update()
        # Keep the contribution signed for this step: a second one would look like equivocation.
        self.context.requested = None
        self._actions.append(ev.Restore(snapshot_log.step, state))
        assert self.log is not None
        # Rolling back discards votes. With a roster, a member also must not vote on the word of its donor.
        rejoins = snapshot_log.height < self.log.height or (self.context.roster is not None and self._is_member())
        if rejoins or snapshot_log is not self.log:
            self.context.contribution = self.context.constraints = None
            self.context.incarnation += rejoins
            self.log = snapshot_log
            self._open_slot(now)
            if not self._is_member() and not self._leaving:
                # Fetch the following entries while the workload restores the snapshot.
                self.learner.follow(sender, self.transfer.duration)
                self.learner.advance(self.log, self._own_status(), now)

    # helpers

    def _peers(self) -> tuple[str, ...]:
        assert self.log is not None
        return tuple(peer for peer in self.log.view.members if peer != self.context.me)

    def _send(self, to: Iterable[str], message: Message) -> None:
        for peer in to:
            if peer == self.context.me:
                self._local.append(message)
            else:
                self._actions.append(ev.Send(peer, message))

    def _request_plan(self, step: int) -> None:
        assert self.log is not None
        members = self.log.view.members
        known = {peer: self.context.telemetry[peer] for peer in members if peer in self.context.telemetry}
        self._actions.append(ev.RequestPlan(step, members, known))

    def _request_contribution(self, step: int, ranges: Ranges) -> None:
        self._actions.append(ev.RequestContribution(step, ranges))

    def _request_sum(self, work: ev.Sum) -> None:
        self._actions.append(work)

    def _wake_time(self) -> float:
        watch = self.detector.wake_at if self.slot is not None else float("inf")
        return min(self._next_heartbeat, self.voter.wake_at, watch)
