"""Heartbeats. A `Status` signals liveness, tells peers what its sender is missing, and asks for admission."""

import msgspec

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.events import Role
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.record import EPOCH_VIEWS
from hydra_node.allreduce.membership.heartbeats import watched_peers
from hydra_node.allreduce.replication.catch_up import CatchUp
from hydra_node.allreduce.replication.formation import Formation
from hydra_node.allreduce.replication.replica import Replica


class StatusExchange:
    """Sends this peer's status, runs the periodic tasks, and hands what others report to the part that needs it."""

    def __init__(self, replica: Replica, formation: Formation, catch_up: CatchUp) -> None:
        self._replica = replica
        self._context = replica.context
        self._formation = formation
        self._catch_up = catch_up
        self._anti_entropy = catch_up.anti_entropy
        self._reported_down: tuple[str, ...] = ()

    # sending

    def beat(self, now: float) -> None:
        """Do everything that is due once per heartbeat."""
        replica, local_log = self._replica, self._replica.log
        replica.heartbeat_at = now + self._context.options.heartbeat_interval
        self._anti_entropy.on_heartbeat()
        if local_log is None:
            self._formation.on_heartbeat(now)
            return
        replica.watchdog.on_heartbeat(replica.voter.slot if replica.role is Role.MEMBER else None, now)
        self._context.faulty_proposers |= replica.watchdog.deposed(local_log.view)
        has_advanced = self._anti_entropy.has_advanced(local_log.height)
        if replica.is_member:
            self._beat_as_member(local_log, has_advanced, now)
        elif replica.is_learner:
            self._beat_as_learner(local_log, now)
        self._formation.on_heartbeat(now)
        self._catch_up.transfer.on_heartbeat(replica.peers, now)
        self._catch_up.snapshots.on_heartbeat(now)

    def _beat_as_member(self, local_log: Log, has_advanced: bool, now: float) -> None:
        context, voter = self._context, self._replica.voter
        watches_all = self.send_status(local_log, now)
        if voter.slot is not None:
            voter.slot.resend_shards(now)
        if not has_advanced and voter.proposer is not None:
            voter.proposer.on_heartbeat()
        if self._replica.is_leaving:
            context.send(local_log.view.members, msg.Leave())
        if watches_all and self._anti_entropy.should_probe:
            context.send(sorted(context.discovered - set(local_log.view.members)), self._catch_up.status(local_log))

    def _beat_as_learner(self, local_log: Log, now: float) -> None:
        context, status = self._context, self._catch_up.status(local_log)
        self._catch_up.learner.on_heartbeat(local_log, context.discovered, status, now)
        if self._anti_entropy.is_idle and context.synced and context.roster is None:
            # Quorum recovery needs to hear from everyone.
            context.send(sorted(context.discovered | set(self._replica.peers)), status)

    def send_status(self, local_log: Log, now: float) -> bool:
        """Send a heartbeat to the watched members and the owners of lost parts; return whether all are watched."""
        context = self._context
        watched = watched_peers(context, local_log, {*self._reported_down, *self._replica.watchdog.accusers})
        self._replica.detector.watch(watched, now)
        status = self._catch_up.status(local_log)
        context.send(watched, msgspec.structs.replace(status, ping=True))
        context.send((owner for owner in status.parts if owner not in {*watched, context.me}), status)
        return len(watched) == len(local_log.view.members) - 1

    def on_shard_ack(self, sender: str, ack: msg.ShardAck, now: float) -> None:
        """Report a finished upload at once, because the leader may plan the next step before the next heartbeat."""
        context, slot = self._context, self._replica.voter.slot
        signed = context.contribution
        if slot is None or signed is None or ack.signature != signed.commitment.signature:
            return
        if signed.upload.acknowledge((sender, ack.incarnation), (ack.start, ack.stop), now):
            context.measure_upload(now)
            context.send({slot.view.members[0]} - {context.me}, self._catch_up.status(slot.log))

    # receiving

    def receive(self, sender: str, status: msg.Status, local_log: Log, now: float) -> None:
        if status.genesis != local_log.genesis:
            self._formation.on_rival_genesis(status, local_log)
            if self._context.roster is not None and status.height == 1 < local_log.height:
                self._answer(sender, local_log)  # so that it yields
            return
        self._formation.recovery.observe(sender, status, now)
        if status.view // EPOCH_VIEWS != local_log.view.epoch:
            if self._context.roster is None:
                self._on_other_epoch(sender, status, local_log, now)
            return
        self._observe(sender, status, local_log, now)
        self._compare_logs(sender, status, local_log, now)
        slot, proposer = self._replica.voter.slot, self._replica.voter.proposer
        is_in_step = status.height == local_log.height and sender in local_log.view.members
        if is_in_step and slot is not None and proposer is not None:
            proposer.on_status(sender, status)
            slot.request_lost(sender, status)
            slot.retransmit(sender, status, now)

    def _observe(self, sender: str, status: msg.Status, local_log: Log, now: float) -> None:
        """Note what a peer reports about itself and others."""
        view = local_log.view
        self._replica.detector.observe_incarnation(view, sender, status.incarnation)
        self._anti_entropy.observe(sender, status.height)
        if status.view == view.number and sender in view.members:
            self._replica.watchdog.observe(sender, status.suspects)
            self._context.speeds.report(sender, status.pace)
            if sender == view.members[0]:
                self._reported_down = status.down
        if status.follow:
            self._catch_up.donor.follow(sender, now)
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
        if status.height > local_log.height and self._replica.is_member and not status.ready:
            self._anti_entropy.request_entries(sender, status.height, local_log, self._replica.voter.slot, now)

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
            self._catch_up.transfer.change_epoch(epoch, sender, now)
        elif status.ask:
            self._context.send((sender,), msg.Behind(height=local_log.height))
        else:
            self._answer(sender, local_log)

    def _answer(self, peer: str, local_log: Log) -> None:
        self._context.send((peer,), self._catch_up.status(local_log))
