"""A swarm member as a sans-IO state machine: events and time in, actions out.

    member = Member(Context(me, incarnation, swarm, keys, options, policy))
    actions = member.handle(event, now)        # also call with Tick() at member.wake_at

It routes each event to one of its parts. `Formation` finds or founds a swarm, `Replica` votes on entries and applies
them, `CatchUp` fetches what the replica has missed, and `Heartbeats` repairs losses. The driver runs workload
actions in order and responds to every action other than `Send` with an event.
"""

import logging

from hydra_node.allreduce.consensus.proposer import Proposer
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import Action, Event, MemberRole
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.messages import Message
from hydra_node.allreduce.replication.catch_up import CatchUp
from hydra_node.allreduce.replication.formation import Formation
from hydra_node.allreduce.replication.heartbeats import Heartbeats
from hydra_node.allreduce.replication.replica import Replica
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)


class Member:
    """The protocol state of one peer. `ignored` holds the peers whose messages could not be processed.

    Tests replace the classes of its parts.
    """

    replica_class: type[Replica] = Replica
    slot_class: type[Slot] = Slot
    proposer_class: type[Proposer] = Proposer

    def __init__(self, context: Context) -> None:
        self.context = context
        self.replica = self.replica_class(context, self._create_proposer)
        self.formation = Formation(self.replica)
        self.catch_up = CatchUp(self.replica)
        self.heartbeats = Heartbeats(self.replica, self.formation, self.catch_up)
        self.ignored: set[str] = set()
        self.wake_at = float("-inf")

    # status

    @property
    def log(self) -> Log | None:
        """The log, or None until a swarm is formed or found."""
        return self.replica.log

    @property
    def slot(self) -> Slot | None:
        """The current slot, or None if this member is not a voter."""
        return self.replica.slot

    @property
    def role(self) -> MemberRole:
        return self.replica.role

    @property
    def missing(self) -> tuple[str, ...]:
        """Members of the view that are down. Only they can restore its quorum, using their original keys."""
        if self.log is None:
            return ()
        if self.slot is None and self.context.policy.allows_takeover:
            return self.formation.recovery.absent(self.log, self.replica.detector.now)
        return tuple(peer for peer in self.log.view.members if peer in self.context.down)

    @property
    def is_settled(self) -> bool:
        """Whether this member need not look for peers. If anyone may found a swarm, the leader looks for rivals."""
        leads = self.log is not None and self.log.view.leader == self.context.me
        seeks_rivals = leads and self.context.policy.lets_anyone_found
        return self.role is MemberRole.MEMBER and not seeks_rivals

    @property
    def done(self) -> bool:
        """Whether the last step is committed and applied."""
        return self.log is not None and self.context.finished(self.log) and self.context.synced

    @property
    def is_needed(self) -> bool:
        """Whether a peer that is behind may depend on this member, which should then stay although it is done."""
        peers = set(self.replica.donor.followers)
        if self.replica.is_member:
            peers |= set(self.replica.peers) - self.context.down
        return any(self.heartbeats.heights.get(peer, 0) < self._height for peer in peers)

    # event loop

    def handle(self, event: Event, now: float) -> list[Action]:
        """Process one event and return the resulting actions."""
        self.replica.detector.advance_clock(now)
        self.context.actions = []
        if isinstance(event, ev.Received):
            self._receive_guarded(event.sender, event.message, now)
        else:
            self._dispatch(event, now)
            self._drain(now)
        self._check_timers(now)
        return self.context.actions

    def _check_timers(self, now: float) -> None:
        replica = self.replica
        detector = replica.detector
        heartbeat_due = now >= replica.heartbeat_at
        suspected = self.slot is not None and detector.check_timeouts(self.slot.view, now)
        if heartbeat_due:
            self.heartbeats.beat(now)
        if heartbeat_due or suspected:
            self._drain(now)
        self.wake_at = replica.heartbeat_at
        if replica.proposer is not None:
            slot = replica.proposer.slot
            self.heartbeats.repair(slot, now)
            self.wake_at = min(self.wake_at, slot.wake_at, replica.proposer.wake_at, detector.wake_at)

    def _drain(self, now: float) -> None:
        """Deliver loopback messages and drive the replica until nothing changes."""
        while True:
            while self.context.loopback:
                self._receive(self.context.me, self.context.loopback.pop(0), now)
            if not self.replica.drive(now) and not self.context.loopback:
                return

    def _dispatch(self, event: Event, now: float) -> None:
        """Handle a local event. A `Tick` needs no action, since `handle` checks the timers."""
        match event:
            case ev.PeerDown(peer):
                self._peer_down(peer)
            case ev.ReceivingEntries(peer, size):
                self.catch_up.learner.on_receiving(peer, size, now)
            case ev.Malformed(peer) if peer not in self.ignored:
                self._ignore_peer(peer)
            case ev.Discovered(peers):
                self.formation.on_discovered(peers, now)
            case ev.CheckpointLoaded(payload) if self.log is None:
                self.catch_up.resume_from_checkpoint(payload, now)
            case ev.LeaveRequested():
                self.replica.is_leaving = True
                self.replica.heartbeat_at = now  # the heartbeat announces it
                self.context.leaving.add(self.context.me)
            case _:
                self._on_work_done(event, now)

    def _on_work_done(self, event: Event, now: float) -> None:
        match event:
            case ev.Planned(step, ranges) if self.replica.proposer is not None:
                self.replica.proposer.planned(step, ranges, now)
            case ev.Contributed():
                self.replica.on_contributed(event, now)
            case ev.Summed(work, total) if self.slot is not None:
                self.slot.summed(work, total)
            case ev.Applied() | ev.Restored():
                self.catch_up.on_state_updated(event, now)
            case ev.RestoreFailed():
                self.catch_up.on_restore_failed(now)
            case ev.SnapshotTaken(step, state):
                self.replica.donor.on_snapshot_taken(self.log, step, memoryview(state), now)

    # messages

    def _receive_guarded(self, sender: str, message: Message, now: float) -> None:
        """Process a message. If that raises, ignore the sender from now on instead of crashing."""
        if sender in self.ignored:
            return
        local_log = self.replica.log
        height = self._height
        try:
            # A heartbeat for another genesis view shows that its sender has left this one.
            if not (isinstance(message, msg.Status) and local_log and message.genesis != local_log.genesis):
                self.replica.detector.observe(sender, now)
            self._receive(sender, message, now)
            self._drain(now)
        except Exception:
            if self._height != height:
                # An entry is partially applied: continuing could violate safety.
                raise
            log.exception("failed to handle %s from %s", type(message).__name__, sender)
            # Any of the sender's messages at this height may be the cause.
            self.replica.forget(sender)
            self._ignore_peer(sender)

    @property
    def _height(self) -> int:
        return self.replica.log.height if self.replica.log is not None else 0

    def _receive(self, sender: str, message: Message, now: float) -> None:
        replica = self.replica
        local_log = self.replica.log
        if isinstance(message, msg.FormationMessage):
            self.formation.receive(sender, message, now)
        elif local_log is None:
            return
        elif isinstance(message, msg.Status):
            self.heartbeats.receive(sender, message, local_log, now)
        elif isinstance(message, msg.CatchUpMessage):
            self.catch_up.receive(sender, message, local_log, now)
        elif isinstance(message, msg.Leave):
            if replica.has_in_view(sender):
                self.context.leaving.add(sender)
        elif isinstance(message, msg.Shard):
            replica.on_shard(sender, message)
        elif isinstance(message, msg.ShardAck):
            self.heartbeats.on_shard_ack(sender, message, now)
        else:
            if message.height > local_log.height:
                self.catch_up.on_later_height(message.height, local_log, now)
            replica.receive(sender, message, local_log, now)

    def _ignore_peer(self, peer: str) -> None:
        """Drop all further messages from `peer` and treat it as down."""
        log_refusal(log, "ignoring peer %s after an invalid message", peer)
        self.ignored.add(peer)
        self._peer_down(peer)

    def _peer_down(self, peer: str) -> None:
        self.formation.bootstrap.on_peer_down(peer)
        self.catch_up.learner.on_peer_down(peer)
        self.replica.transfer.on_peer_down(peer)
        self.replica.donor.on_peer_down(peer)
        self.context.joining.pop(peer, None)
        if self.replica.has_in_view(peer):
            self.context.down.add(peer)
            self.context.needs_repair = True

    def _create_proposer(self, local_log: Log) -> Proposer:
        return self.proposer_class(self.slot_class(self.context, local_log))
