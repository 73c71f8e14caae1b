"""How a replica that is behind gets entries, snapshots and its own checkpoint, and how it serves them to others."""

import logging

from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.errors import CollectiveError, InvalidCommitProofError, InvalidRecordError
from hydra_node.allreduce.recovery.learner import Learner
from hydra_node.allreduce.replication.replica import Replica
from hydra_node.p2p.transport.frames import Buffer
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)


class CatchUp:
    """Connects the replica with its `Learner`, which fetches entries, its `StateTransfer` and its `Donor`."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._context = replica.context
        self._transfer = replica.transfer
        self.learner = Learner(replica.context, replica.transfer)

    def receive(self, sender: str, message: msg.CatchUpMessage, local_log: Log, now: float) -> None:
        replica = self._replica
        if isinstance(message, msg.BytesMessage | msg.Behind):
            replica.saw_active_member(now)  # other restarted peers send only heartbeats and requests
        match message:
            case msg.Committed():
                self._append_entries(sender, message, local_log, now)
            case msg.Behind():
                self.learner.observe(sender, message.height, local_log, grew=True, now=now)
                if message.height > local_log.height:
                    self._transfer.request((sender, *replica.peers), now)
            case msg.StateRequest() if self._may_serve:
                replica.donor.request_snapshot(sender, local_log, now)
            case msg.StateOffer():
                self._transfer.on_offer(sender, message, local_log, now)
            case msg.ChunkRequest() | msg.StateRelease():
                replica.donor.on_read(sender, message, now)
            case msg.Chunk():
                snapshot = self._transfer.on_chunk(sender, message, local_log, now)
                if snapshot is not None:
                    self._install_snapshot(sender, *snapshot, local_log, now)

    # entries

    @property
    def _may_serve(self) -> bool:
        """Whether this peer may serve its log. A stand-in may, since it can restart ahead of its peer."""
        return self._replica.is_member or self._replica.stands_in

    def serve_entries(self, peer: str, height: int, local_log: Log) -> None:
        """Answer a request for the entries from `height`."""
        may_serve = self._may_serve
        if height >= local_log.height and not self._context.policy.allows_takeover():
            # Two stand-ins with equal logs must not take each other for an active swarm.
            may_serve = self._replica.is_member
        self._replica.donor.send_entries(local_log, peer, height, may_serve)

    def on_later_height(self, height: int, local_log: Log, now: float) -> None:
        """Follow up a consensus message from ahead, whose sender sees this learner in a view that it has yet to get."""
        if self._replica.is_learner:
            self.learner.observe_height(height)
            self.learner.advance(local_log, self._replica.status(local_log), now)

    def _append_entries(self, sender: str, message: msg.Committed, local_log: Log, now: float) -> None:
        before = local_log.height
        for packed, _ in msg.read_entries(message.payload, msg.MAX_LONG_BODY):
            if packed.result:
                self.learner.on_received(sender, now)
            if packed.record.height != local_log.height:
                continue
            try:
                local_log.check_committed(packed)  # first, or the sender would choose how much there is to unpack
                entry = msg.unpack_result(packed)
                local_log.append_committed(entry)
            except (InvalidRecordError, InvalidCommitProofError) as error:
                log_refusal(log, "rejected a log entry from %s: %s", sender, error)
                self.learner.distrust(sender)
                return
            self._replica.advance(local_log, entry, now)
        if self._replica.is_learner:
            self.learner.observe(sender, message.height, local_log, local_log.height > before, now)
            self.learner.advance(local_log, self._replica.status(local_log), now)

    # states

    def on_state_updated(self, event: ev.Applied | ev.Restored, now: float) -> None:
        """Compare the workload's new state with the log, and let a learner go on."""
        context = self._context
        local_log = self._replica.log
        self._transfer.finish_update(event.state_digest)
        if context.synced:
            context.constraints = event.constraints
        if local_log is None:
            return
        if context.synced and context.finished(local_log):
            context.needs_repair = True
        next_step = event.step + 1 if isinstance(event, ev.Applied) else event.step
        self._transfer.check(next_step, self._replica.peers, now)
        if self._replica.is_learner:
            self.learner.advance(local_log, self._replica.status(local_log), now)

    def on_restore_failed(self, now: float) -> None:
        """Request another snapshot; the workload has no valid state until it arrives."""
        self._replica.swarm_seen_at = None
        donor = self._transfer.fail_update()
        if donor is not None:
            self.learner.distrust(donor)
        if self._replica.log is not None:
            self._transfer.resync(self._replica.peers, now)

    def resume_from_checkpoint(self, checkpoint: Buffer, now: float) -> None:
        """Resume from a previous incarnation's checkpoint, as a learner, because that incarnation's votes are lost."""
        try:
            proof, state = msg.unpack_state((memoryview(checkpoint),))
            checkpoint_log = self._context.log_from_proof(proof)
        except CollectiveError as error:
            log.warning("ignoring invalid local checkpoint: %s", error)
            return
        self._replica.swarm_seen_at = now
        self._context.constraints = None
        self._restore(checkpoint_log.step, state)
        self._replica.adopt(checkpoint_log, now)

    def _install_snapshot(self, sender: str, snapshot_log: Log, state: memoryview, local_log: Log, now: float) -> None:
        """Install the snapshot that was downloaded from `sender`."""
        context = self._context
        replica = self._replica
        log.info("downloaded the state before step %d in %.0f s", snapshot_log.step, self._transfer.duration)
        context.requested = None
        self._restore(snapshot_log.step, state)
        # A new incarnation has no vote until it is admitted again. Rolling back discards votes, so the old one could
        # vote twice at one height. And a member that does not trust its donor must not vote from the donor's state.
        rolls_back = snapshot_log.height < local_log.height
        if rolls_back or (replica.is_member and not context.policy.trusts_state_of_peers()):
            context.incarnation += 1
        elif snapshot_log is local_log:
            # The contribution signed for this step is kept: a second one would look like equivocation.
            return
        context.contribution = context.constraints = None
        replica.adopt(snapshot_log, now)
        if replica.is_learner:
            # Fetch the following entries while the workload restores the snapshot.
            self.learner.follow(sender, self._transfer.duration)
            self.learner.advance(snapshot_log, self._replica.status(snapshot_log), now)

    def _restore(self, step: int, state: memoryview) -> None:
        self._transfer.begin_update()
        self._context.actions.append(ev.Restore(step, state))
