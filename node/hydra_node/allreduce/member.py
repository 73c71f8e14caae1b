"""One peer's side of the all-reduce, as a state machine without I/O: events and the time go in, and actions come out.

    member = Member(Context(me, incarnation, swarm, keys, options, policy))
    actions = member.handle(event, now)        # also call with Tick() at member.wake_at

`Member` routes each event to one of its parts. `Formation` finds or founds a swarm, `Replica` votes on log entries and
applies them, `CatchUp` fetches what the replica has missed, and `Heartbeats` repairs lost messages. The caller runs the
workload's actions in order, and responds to every action other than `Send` with an event.
"""

import logging

from hydra_node.allreduce.consensus.proposer import Proposer
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import Action, MemberEvent, MemberRole
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.messages import Message
from hydra_node.allreduce.replication.catch_up import CatchUp
from hydra_node.allreduce.replication.formation import Formation
from hydra_node.allreduce.replication.heartbeats import Heartbeats
from hydra_node.allreduce.replication.replica import Replica
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)


class Member:
    """The state machine of one peer in the all-reduce. It reads no clock and opens no socket; see `handle`.

    Attributes:
        ignored: The peers that sent a message which could not be processed. All their further messages are dropped.
        wake_at: The time at which the caller must pass a `Tick` event to `handle`.
        replica_class: Like `slot_class` and `proposer_class`, the class of a part. Tests substitute faulty ones.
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
        """This peer's copy of the swarm's replicated log, or None until it has founded or found a swarm."""
        return self.replica.log

    @property
    def slot(self) -> Slot | None:
        """The state of the vote on the next log entry, or None if this peer has no vote."""
        return self.replica.slot

    @property
    def role(self) -> MemberRole:
        """Where this peer stands in the swarm: for example catching up, taking part, or waiting for a majority."""
        return self.replica.role

    @property
    def missing(self) -> tuple[str, ...]:
        """The IDs of the current members that seem to be down. Only their return can restore a lost majority."""
        if self.log is None:
            return ()
        # A peer without a vote runs no failure detector, so it goes by the heartbeats that it has overheard.
        if self.slot is None and self.context.policy.allows_takeover:
            return self.formation.recovery.absent(self.log, self.replica.detector.now)
        return tuple(peer for peer in self.log.view.members if peer in self.context.down)

    @property
    def is_settled(self) -> bool:
        """Whether this peer is a working member that need not search the network for other peers.

        The leader of a swarm that anybody may found keeps searching, in order to discover rival swarms.
        """
        leads = self.log is not None and self.log.view.leader == self.context.me
        seeks_rivals = leads and self.context.policy.lets_anyone_found
        return self.role is MemberRole.MEMBER and not seeks_rivals

    @property
    def done(self) -> bool:
        """Whether the last training step has been committed and applied on this peer."""
        return self.log is not None and self.context.finished(self.log) and self.context.synced

    @property
    def is_needed(self) -> bool:
        """Whether another peer's log is still behind this one's.

        A member that is `done` should then stay to serve it.
        """
        peers = set(self.replica.donor.followers)
        if self.replica.is_member:
            peers |= set(self.replica.peers) - self.context.down
        return any(self.heartbeats.heights.get(peer, 0) < self._height for peer in peers)

    # event loop

    def handle(self, event: MemberEvent, now: float) -> list[Action]:
        """Process one event, check the timers, and return the actions that the caller must carry out.

        Args:
            event: A received message, a response of the workload, or a `Tick`.
            now: The current time in seconds, from a monotonic clock.
        """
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
            # A message to oneself is queued and not handled at once, so that no handler runs inside another.
            while self.context.loopback:
                self._receive(self.context.me, self.context.loopback.pop(0), now)
            if not self.replica.drive(now) and not self.context.loopback:
                return

    def _dispatch(self, event: MemberEvent, now: float) -> None:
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

    def _on_work_done(self, event: MemberEvent, now: float) -> None:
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
