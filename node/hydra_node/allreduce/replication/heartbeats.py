"""Periodic `Status` messages, which show that a peer is alive, say what it is missing, and ask for its admission.

They repair message loss: peers compare their positions in the log and resend the difference (anti-entropy, Demers et
al. 1987).
"""

import msgspec

from hydra_node.allreduce.consensus.proposer import Proposer
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.record import EPOCH_VIEWS
from hydra_node.allreduce.replication.catch_up import CatchUp
from hydra_node.allreduce.replication.formation import Formation
from hydra_node.allreduce.replication.replica import Replica

MAX_MESH = 8
"""The largest swarm in which all members send heartbeats to each other. In a larger one, they watch only the leader."""
IDLE_HEARTBEATS = 6
"""The number of heartbeats without a new log entry after which a peer suspects that its swarm has stalled.

It then also sends its heartbeats to the peers that it has discovered outside the swarm's list of members.
"""
PROBE_HEARTBEATS = 20
"""The number of heartbeat intervals between two heartbeats that a member also sends to peers outside its swarm.

Their answers reveal whether one of them has restarted the swarm without this member, believing its majority lost.
"""


class Heartbeats:
    """Sends this peer's heartbeats, runs its periodic retries, and acts on the heartbeats of other peers.

    Attributes:
        heights: The length of each peer's log, as the peer last reported it.
    """

    def __init__(self, replica: Replica, formation: Formation, catch_up: CatchUp) -> None:
        self._replica = replica
        self._context = replica.context
        self._formation = formation
        self._catch_up = catch_up
        self.heights: dict[str, int] = {}  # as the peers last reported them
        self._reported_down: tuple[str, ...] = ()  # by the leader; they are checked, not believed
        self._beats = self._idle_beats = self._last_height = 0
        self._has_asked = False  # for missing data, since the last heartbeat
        self._grace_height = 0
        self._grace = self._ask_at = 0.0

    # sending

    def beat(self, now: float) -> None:
        """Send this peer's heartbeat, and run all retries and cleanups that are due once per heartbeat interval."""
        replica = self._replica
        replica.heartbeat_at = now + self._context.options.heartbeat_interval
        self._has_asked = False
        if replica.log is None:
            self._formation.on_heartbeat(now)
            return
        self._beats += 1
        self._idle_beats = self._idle_beats + 1 if replica.log.height == self._last_height else 0
        self._last_height = replica.log.height
        if replica.is_member and replica.proposer is not None:
            self._beat_as_member(replica.proposer, replica.log, now)
        elif replica.is_learner:
            self._beat_as_learner(replica.log, now)
        self._formation.on_heartbeat(now)
        replica.transfer.on_heartbeat(replica.peers, now)
        replica.donor.on_heartbeat(now)

    def repair(self, slot: Slot, now: float) -> None:
        """Send a heartbeat early if this member knows that it is missing data, at most once per heartbeat interval."""
        if self._context.needs_repair and not self._has_asked:
            self._has_asked = True
            self._send_status(slot, now)
        self._context.needs_repair = False

    def _beat_as_member(self, proposer: Proposer, local_log: Log, now: float) -> None:
        context = self._context
        self._send_status(proposer.slot, now)
        proposer.slot.resend_shards(now)
        if self._idle_beats:
            proposer.on_heartbeat()
        if self._replica.is_leaving:
            context.send(local_log.view.members, msg.Leave())
        seeks_new_epoch = context.policy.allows_takeover and self._beats % PROBE_HEARTBEATS == 0
        if (self._idle_beats >= IDLE_HEARTBEATS or seeks_new_epoch) and self._watches_everyone(proposer.slot):
            context.send(sorted(context.discovered - set(local_log.view.members)), self._replica.status(local_log))

    def _beat_as_learner(self, local_log: Log, now: float) -> None:
        context = self._context
        status = self._replica.status(local_log)
        self._catch_up.learner.on_heartbeat(local_log, status, now)
        if self._idle_beats >= IDLE_HEARTBEATS and context.synced and context.policy.allows_takeover:
            # Quorum recovery needs to hear from everyone.
            context.send(sorted(context.discovered | set(self._replica.peers)), status)

    def _send_status(self, slot: Slot, now: float) -> None:
        """Ping the members that this one watches, and tell the owners of lost parts."""
        context = self._context
        watched = self._replica.peers
        if not self._watches_everyone(slot):
            relevant = {slot.view.leader, *context.down, *self._reported_down}
            watched = tuple(peer for peer in watched if peer in relevant)
        self._replica.detector.watch(watched, now)
        status = self._replica.status(slot.log)
        context.send(watched, msgspec.structs.replace(status, ping=True))
        context.send((owner for owner in context.others(status.parts) if owner not in watched), status)

    def _watches_everyone(self, slot: Slot) -> bool:
        """Return whether the view is small, or this member leads it or may have to act without its leader."""
        context = self._context
        view = slot.view
        return (
            len(view.members) <= MAX_MESH
            or view.leader == context.me
            or slot.should_remove(view.leader)
            or len(view.members) - len(context.down) < view.majority
            or context.finished(slot.log)  # each member waits until the others have the last step
        )

    def on_shard_ack(self, sender: str, ack: msg.ShardAck, now: float) -> None:
        """Note that a slice of this member's gradient has arrived. After the last, tell the leader the upload's speed.

        That is done at once, because the leader may plan the next step before the next heartbeat.
        """
        context = self._context
        slot = self._replica.slot
        signed = context.contribution
        if slot is None or signed is None or ack.signature != signed.commitment.signature:
            return
        if signed.upload.acknowledge((sender, ack.incarnation), (ack.start, ack.stop), now):
            self._replica.measure_upload(now)
            context.send({slot.view.leader} - {context.me}, self._replica.status(slot.log))

    # receiving

    def receive(self, sender: str, status: msg.Status, local_log: Log, now: float) -> None:
        """Handle another peer's heartbeat: note its state, and resend or request whatever one of the two is missing."""
        if status.incarnation == local_log.view.incarnation(sender):
            self._replica.saw_active_member(now)
        if status.genesis != local_log.genesis:
            self._formation.on_rival_genesis(status, local_log)
            if self._context.policy.founds_by_majority and status.height == 1 < local_log.height:
                self._answer(sender, local_log)  # so that it yields
            return
        self._formation.recovery.observe(sender, status, now)
        if status.view // EPOCH_VIEWS != local_log.view.epoch:
            if self._context.policy.allows_takeover:
                self._on_other_epoch(sender, status, local_log, now)
            return
        self._observe(sender, status, local_log, now)
        self._compare_logs(sender, status, local_log, now)
        proposer = self._replica.proposer
        if proposer is not None and status.height == local_log.height and sender in local_log.view.members:
            proposer.on_status(sender, status)
            proposer.slot.request_lost(sender, status)
            proposer.slot.retransmit(sender, status, now)

    def _observe(self, sender: str, status: msg.Status, local_log: Log, now: float) -> None:
        """Note what a peer reports about itself and others."""
        view = local_log.view
        self._replica.detector.observe_incarnation(view, sender, status.incarnation)
        self.heights[sender] = status.height
        self._context.flow_control.observe(sender, height=status.height, asks_to_pause=status.pause, now=now)
        # Speeds and suspicions count only from members of the same view, since anybody can send a heartbeat.
        if status.view == view.number and sender in view.members:
            self._context.speeds.report(sender, status.pace)
            if sender == view.leader:
                self._reported_down = status.down
        if status.follow:
            self._replica.donor.follow(sender, now)
        if status.ready and view.incarnation(sender) != status.incarnation:
            self._context.joining[sender] = status.incarnation

    def _compare_logs(self, sender: str, status: msg.Status, local_log: Log, now: float) -> None:
        """Help a peer that is behind, and ask one that is ahead."""
        if status.ask:
            self._catch_up.serve_entries(sender, status.height, local_log)
            return
        if status.height < local_log.height or (status.ping and self._owes_answer(sender, status, local_log)):
            self._answer(sender, local_log)
        # A learner that is ready for admission may retain too little history to respond.
        if status.height > local_log.height and self._replica.is_member and not status.ready and not self._has_asked:
            self._request_entries(sender, status.height, local_log, now)

    def _request_entries(self, peer: str, height: int, local_log: Log, now: float) -> None:
        """Ask a peer at `height` for the entries that this member has missed."""
        if height == local_log.height + 1:
            # A step that was just committed is probably still in flight, and a duplicate would delay it.
            if self._grace_height != local_log.height:
                self._grace_height = local_log.height
                self._grace = max(self._context.options.heartbeat_interval, self._seconds_in_flight(now))
                self._ask_at = now + self._grace
            if now < self._ask_at:
                return
            self._ask_at = now + self._grace
        self._has_asked = True
        self._context.send((peer,), msgspec.structs.replace(self._replica.status(local_log), ask=True))

    def _seconds_in_flight(self, now: float) -> float:
        """Return twice the expected all-gather or, without measurements, the duration of the attempt so far."""
        slot = self._replica.slot
        if slot is None or slot.reduction is None:
            return 0.0
        deadlines = slot.reduction.deadlines
        return 2 * deadlines.transfer_seconds if slot.reduction.plan.gather_seconds else now - deadlines.started

    def _owes_answer(self, sender: str, ping: msg.Status, local_log: Log) -> bool:
        """Return whether the sender of a ping would otherwise hear nothing from this peer, and suspect it."""
        if self._replica.is_member:
            return not self._replica.detector.is_watched(sender)
        # A learner may have been admitted in a view that it has not seen yet, and must not be evicted meanwhile.
        return self._replica.is_learner and ping.view > local_log.view.number

    def _on_other_epoch(self, sender: str, status: msg.Status, local_log: Log, now: float) -> None:
        """Handle a status from another epoch. Entries past a takeover are void, so the stale side needs a snapshot.

        It learns of the takeover from this exchange and receives the proof with the snapshot.
        """
        epoch = status.view // EPOCH_VIEWS
        if epoch > local_log.view.epoch:
            self._replica.transfer.change_epoch(epoch, sender, now)
        elif status.ask:
            self._context.send((sender,), msg.Behind(height=local_log.height))
        else:
            self._answer(sender, local_log)

    def _answer(self, peer: str, local_log: Log) -> None:
        self._context.send((peer,), self._replica.status(local_log))
