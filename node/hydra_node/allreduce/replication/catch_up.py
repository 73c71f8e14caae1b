"""How a replica that is behind gets entries, snapshots and its own checkpoint, and how it serves them to others."""

import logging

from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.errors import InvalidCertificateError, InvalidRecordError
from hydra_node.allreduce.recovery.anti_entropy import AntiEntropy
from hydra_node.allreduce.recovery.donor import Donor
from hydra_node.allreduce.recovery.learner import Learner
from hydra_node.allreduce.recovery.snapshots import Snapshots
from hydra_node.allreduce.recovery.state_transfer import StateTransfer
from hydra_node.allreduce.replication.replica import Replica
from hydra_node.p2p.transport.frames import Buffer

log = logging.getLogger(__name__)

CatchUpMessage = (
    msg.Committed | msg.Behind | msg.StateRequest | msg.StateOffer | msg.ChunkRequest | msg.Chunk | msg.StateRelease
)


class CatchUp:
    """Fetches entries with `learner` and states with `transfer`; serves them with `donor` and `snapshots`."""

    def __init__(self, replica: Replica, transfer: StateTransfer, donor: Donor) -> None:
        self._replica = replica
        self._context = replica.context
        self.transfer = transfer
        self.donor = donor
        self.learner = Learner(replica.context)
        self.snapshots = Snapshots(replica.context, donor)
        self.anti_entropy = AntiEntropy(replica.context)

    def status(self, local_log: Log) -> msg.Status:
        """Return this peer's position in the log, and what it is missing."""
        return self.anti_entropy.status(local_log, self._replica.voter.slot, self._replica.detector.now)

    def receive(self, sender: str, message: CatchUpMessage, local_log: Log, now: float) -> None:
        match message:
            case msg.Committed():
                self._append_entries(sender, message, local_log, now)
            case msg.Behind():
                self.learner.observe(sender, message.height, local_log, grew=True, now=now)
                if message.height > local_log.height:
                    self.transfer.request((sender, *self._replica.peers), now)
            case msg.StateRequest():
                if self._may_serve and self.snapshots.request(sender, message.step, local_log, now):
                    self._context.request(ev.RequestSnapshot())
            case msg.StateOffer():
                self.transfer.on_offer(sender, message, local_log, now)
            case msg.ChunkRequest():
                self.snapshots.send_chunk(sender, message, now)
            case msg.StateRelease():
                self.snapshots.release(sender, message.step)
            case msg.Chunk():
                if (taken := self.transfer.on_chunk(sender, message, local_log, now)) is not None:
                    self._install_snapshot(sender, *taken, local_log, now)

    def on_peer_down(self, peer: str) -> None:
        self.donor.on_peer_down(peer)
        self.snapshots.on_peer_down(peer)
        self.transfer.on_peer_down(peer)
        self.learner.on_peer_down(peer)

    # entries

    @property
    def _may_serve(self) -> bool:
        """Whether this peer may serve its log. A stand-in may, since it can restart ahead of its peer."""
        return self._replica.is_member or self._replica.stands_in

    def serve_entries(self, peer: str, height: int, local_log: Log) -> None:
        """Answer a request for the entries from `height`."""
        may_serve = self._may_serve
        if self._context.roster is not None and height >= local_log.height:
            # Two stand-ins with equal logs must not take each other for an active swarm.
            may_serve = self._replica.is_member
        self.donor.send_entries(local_log, peer, height, may_serve)

    def on_later_height(self, height: int, local_log: Log, now: float) -> None:
        """Follow up a consensus message from ahead, whose sender sees this learner in a view that it has yet to get."""
        if self._replica.is_learner:
            self.learner.observe_height(height)
            self.learner.advance(local_log, self.status(local_log), now)

    def _append_entries(self, sender: str, message: msg.Committed, local_log: Log, now: float) -> None:
        before = local_log.height
        for entry in msg.unpack_entries(message.payload):
            if entry.result:
                self.learner.on_received(sender, now)
            if entry.record.height != local_log.height:
                continue
            try:
                local_log.append(entry)
            except (InvalidRecordError, InvalidCertificateError) as error:
                log.warning("rejected a log entry from %s: %s", sender, error)
                self.learner.distrust(sender)
                return
            self._replica.advance(local_log, entry, now)
        if self._replica.is_learner:
            self.learner.observe(sender, message.height, local_log, local_log.height > before, now)
            self.learner.advance(local_log, self.status(local_log), now)

    # states

    def on_state_updated(self, event: ev.Applied | ev.Restored, now: float) -> None:
        """Compare the workload's new state with the log, and let a learner go on."""
        context, local_log = self._context, self._replica.log
        self.transfer.finish_update(event.state_digest)
        if context.synced:
            context.constraints = event.constraints
        if local_log is None:
            return
        if context.synced and context.finished(local_log):
            context.needs_repair = True
        next_step = event.step + 1 if isinstance(event, ev.Applied) else event.step
        self.transfer.check(next_step, self._replica.peers, now)
        if self._replica.is_learner:
            self.learner.advance(local_log, self.status(local_log), now)

    def on_restore_failed(self, now: float) -> None:
        """Request another snapshot; the workload has no valid state until it arrives."""
        self._replica.cold_restart.abandon()
        donor = self.transfer.fail_update()
        if donor is not None:
            self.learner.distrust(donor)
        if self._replica.log is not None:
            self.transfer.resync(self._replica.peers, now)

    def resume_from_checkpoint(self, checkpoint: Buffer, now: float) -> None:
        """Resume from a previous incarnation's checkpoint."""
        found = self._replica.cold_restart.load(checkpoint, now)
        if found is None:
            return
        checkpoint_log, state = found
        self._context.constraints = None
        self._restore(checkpoint_log.step, state)
        self._replica.adopt(checkpoint_log, now)

    def _install_snapshot(self, sender: str, snapshot_log: Log, state: memoryview, local_log: Log, now: float) -> None:
        """Install a downloaded snapshot, whose last chunk came from `sender`."""
        context, replica = self._context, self._replica
        context.requested = None
        self._restore(snapshot_log.step, state)
        # Rolling back discards votes. With a roster, a member also must not vote on the word of its donor.
        if snapshot_log.height < local_log.height or (context.roster is not None and replica.is_member):
            context.incarnation += 1
        elif snapshot_log is local_log:
            # The contribution signed for this step is kept: a second one would look like equivocation.
            return
        context.contribution = context.constraints = None
        replica.adopt(snapshot_log, now)
        if replica.is_learner:
            # Fetch the following entries while the workload restores the snapshot.
            self.learner.follow(sender, self.transfer.duration)
            self.learner.advance(snapshot_log, self.status(snapshot_log), now)

    def _restore(self, step: int, state: memoryview) -> None:
        self.transfer.begin_update()
        self._context.request(ev.Restore(step, state))
