"""How a peer that is behind gets the log entries or the training state that it lacks, and serves them to others.

A peer that follows the log without a vote is a *learner*, and the peer from which it downloads is its *donor*.
"""

import logging
import math

import msgspec

from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.messages import Status
from hydra_node.allreduce.core.record import STAND_IN_VIEW
from hydra_node.allreduce.errors import CollectiveError, InvalidCommitProofError, InvalidRecordError
from hydra_node.allreduce.options import HOME_LINK_SPEED
from hydra_node.allreduce.replication.replica import Replica
from hydra_node.allreduce.replication.state_transfer import StateTransfer, shuffle_peers
from hydra_node.p2p.transport.frames import Buffer
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)


MIN_TIMEOUT_HEARTBEATS = 4
MAX_TIMEOUT_HEARTBEATS = 600
"""The longest wait for requested log entries before another peer is asked, in heartbeat intervals.

The wait doubles after each timeout. It needs a limit because a swarm without a majority may not answer for hours.
"""


class Learner:
    """Downloads the log entries that a joining peer has missed, and asks for its admission once it has caught up.

    It follows one peer, its *donor*, at a time. It prefers one that is not the leader, and replaces one that is
    unresponsive or faulty. One request is in flight at a time; the donor responds with a batch of entries and pushes
    later commits. The learner asks the leader for admission once it can fetch the rest within `min_timeout`. Until it
    is a member, it also asks the leader to wait for it between steps (`FlowControl`).
    """

    def __init__(self, context: Context, transfer: StateTransfer) -> None:
        self._context = context
        self._transfer = transfer
        self._donor: str | None = None
        self._previous: str | None = None
        self._requested_at: float | None = None
        self._timeout = self._min_timeout = MIN_TIMEOUT_HEARTBEATS * context.options.heartbeat_interval
        self._donor_height: int | None = None
        self._sent_ready = False
        self._result_seconds = math.inf
        self._epoch = 0
        self._receiving: dict[str, int] = {}  # the bytes of the entries in transit, by sender

    def on_heartbeat(self, log: Log, status: Status, now: float) -> None:
        """Ask the peer that serves the log for further entries, and switch to another one if it has timed out."""
        if log.view.epoch != self._epoch:
            # A new epoch has an active member, so reset the backoff.
            self._epoch = log.view.epoch
            self._previous = self._donor = None
            self._timeout = self._min_timeout
        receiving = self._donor in self._receiving
        timeout = self._timeout + self._transit_seconds(log)
        overdue = self._requested_at is not None and now - self._requested_at > timeout
        if overdue:
            # The donor may only be slow. With a fixed timeout, a large result would be abandoned with every donor.
            self._timeout = min(2 * self._timeout, MAX_TIMEOUT_HEARTBEATS * self._context.options.heartbeat_interval)
        if overdue or self._donor is None:
            self._choose_donor(log)
        elif receiving:
            # Renew the subscription without asking again, which would queue a second copy behind the first.
            self._context.send((self._donor,), msgspec.structs.replace(status, follow=True))
        # The request for admission is repeated, since it may have been lost, or have reached a leader that then failed.
        self._sent_ready = False
        self._request_entries(status, now)
        self.advance(log, status, now)
        self._request_pause(log, status)

    def _transit_seconds(self, log: Log) -> float:
        """Return how long the entries that the donor has begun to send may take; 0 if there are none."""
        context = self._context
        if self._donor is None or self._donor not in self._receiving:
            return 0.0
        # The size is the donor's word, so a paid job goes by its grace period instead.
        seconds_alone = context.options.grace or self._receiving[self._donor] / HOME_LINK_SPEED
        # The donor's uplink is shared with its transfers to the other members and learners.
        return seconds_alone * len(context.discovered.union(log.view.members))

    def _request_pause(self, log: Log, status: Status) -> None:
        """Ask the leader not to begin a step before this learner has the previous one.

        A learner that has caught up asks too. It is admitted when the current step ends, and would be late for its
        first step if it still had to download that result. Training does go on during the download of a snapshot,
        unless results pile up faster than it arrives.
        """
        has_donor = self._donor_height is not None or self._donor in self._receiving
        outgrown = self._transfer.outgrown_snapshot(self._donor_height or 0)
        if outgrown is not None or (has_donor and self._transfer.is_idle):
            self._context.send(sorted(self._leaders(outgrown or log)), msgspec.structs.replace(status, pause=True))

    def advance(self, log: Log, status: Status, now: float) -> None:
        """Request the log entries that are still missing, and ask the leader for admission once nearly caught up."""
        missing = math.inf if self._donor_height is None else self._donor_height - log.height
        if missing > 0:
            self._request_entries(status, now)
        # A member counts toward the quorum at once, so one that is admitted far behind could hold up every step.
        near = missing <= 0 or missing * self._result_seconds <= self._context.options.min_timeout
        if near and self._has_usable_state(log) and not self._sent_ready:
            self._sent_ready = True
            self._context.send(sorted(self._leaders(log)), msgspec.structs.replace(status, ready=True))

    def _has_usable_state(self, log: Log) -> bool:
        """Return whether this learner could vote. With a roster, no donor may plant a state in a voter.

        A view of two cannot commit the step that would confirm a snapshot until its missing member is back.
        """
        context = self._context
        is_awaited = len(log.view.members) == STAND_IN_VIEW and context.me in log.view.members
        is_trusted = context.policy.trusts_state_of_peers or self._transfer.is_state_confirmed
        return context.synced and (is_trusted or is_awaited)

    def on_receiving(self, peer: str, size: int, now: float) -> None:
        """Note that `size` bytes of log entries from `peer` are in transit, so that they are not requested again."""
        self._receiving[peer] = size
        # A push counts as a response. If it were requested as well, the donor would send it twice.
        if peer == self._donor and self._requested_at is None:
            self._requested_at = now

    def on_received(self, peer: str, now: float) -> None:
        """Note that a step's result has arrived from `peer`, and how long its download took."""
        if peer == self._donor and self._requested_at is not None:
            self._result_seconds = now - self._requested_at
        self._receiving.pop(peer, None)

    def observe(self, sender: str, donor_height: int, log: Log, grew: bool, now: float) -> None:
        """Update the state of the download after `sender` has sent a message with log entries.

        The pending request counts as answered if the message extended the local log, or if the sender has no further
        entries. Any other message was sent unasked, so the answer is still awaited.

        Args:
            sender: The sender's peer ID. The call does nothing unless this peer is downloading the log from it.
            donor_height: The number of entries in the sender's log.
            log: The local log.
            grew: Whether the message extended the local log.
            now: The current time.
        """
        if sender != self._donor:
            return
        self._donor_height = donor_height
        if self._requested_at is not None and (grew or donor_height <= log.height):
            self._timeout = max(self._min_timeout, 2 * (now - self._requested_at))
            self._requested_at = None

    def follow(self, peer: str, duration: float) -> None:
        """Download the next log entries from `peer`, which has just served a snapshot in `duration` seconds.

        That peer retains the entries that follow its snapshot.
        """
        self._previous = self._donor = peer
        self._donor_height = self._requested_at = None
        # A result is no larger than a snapshot, and a premature retry would only delay it.
        self._timeout = max(self._timeout, duration)

    def observe_height(self, height: int) -> None:
        """Note that the swarm's log has reached `height`, so that the entries up to there are requested."""
        if self._donor_height is not None:
            self._donor_height = max(self._donor_height, height)

    def on_peer_down(self, peer: str) -> None:
        """Stop waiting for log entries from a disconnected peer, so that the next heartbeat chooses another source."""
        self._receiving.pop(peer, None)
        if peer == self._donor:
            self._donor = self._requested_at = None

    def _request_entries(self, status: Status, now: float) -> None:
        if self._requested_at is None and self._donor is not None:
            self._requested_at = now
            self._context.send((self._donor,), msgspec.structs.replace(status, follow=True, ask=True))

    def distrust(self, peer: str) -> None:
        """Never download log entries or snapshots from `peer` again, because it has sent invalid data."""
        self._transfer.distrusted.add(peer)
        self.on_peer_down(peer)

    def _leaders(self, log: Log) -> set[str]:
        """Return the leader and, if it is suspected (perhaps wrongly), its successor."""
        others = self._context.others(log.view.members)
        present = [peer for peer in others if peer not in self._context.down]
        return {*others[:1], *present[:1]}

    def _choose_donor(self, log: Log) -> None:
        """Rotate to the next donor: followers in the latest known view, then its leader, then non-members."""
        me = self._context.me
        leader, *others = log.view.members
        # After a long absence, every member of the view that this learner knows may be gone.
        non_members = self._context.discovered - set(log.view.members)
        order = [*shuffle_peers(me, others), leader, *shuffle_peers(me, non_members)]
        order = [peer for peer in order if peer not in self._transfer.distrusted and peer != me]
        # If all seem down, the fault was probably this learner's own link, and only asking again can show that.
        order = [peer for peer in order if peer not in self._context.down] or order
        index = order.index(self._previous) + 1 if self._previous in order else 0
        self._previous = self._donor = order[index % len(order)] if order else None
        self._donor_height = self._requested_at = None


class CatchUp:
    """Brings a peer that is behind up to date from log entries, a snapshot or a checkpoint, and serves others.

    It routes messages to the `Learner`, which fetches entries, the `StateTransfer`, which fetches snapshots, and the
    `Donor`, which serves both.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._context = replica.context
        self._transfer = replica.transfer
        self.learner = Learner(replica.context, replica.transfer)

    def receive(self, sender: str, message: msg.CatchUpMessage, local_log: Log, now: float) -> None:
        """Handle a message that requests or delivers log entries or a snapshot of the training state."""
        replica = self._replica
        if isinstance(message, msg.BytesMessage | msg.Behind):
            replica.saw_active_member(now)  # other restarted peers send only heartbeats and requests
        match message:
            case msg.CommittedEntries():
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
        """Answer `peer`'s request for the log entries from index `height` on."""
        may_serve = self._may_serve
        if height >= local_log.height and not self._context.policy.allows_takeover:
            # Two stand-ins with equal logs must not take each other for an active swarm.
            may_serve = self._replica.is_member
        self._replica.donor.send_entries(local_log, peer, height, may_serve)

    def on_later_height(self, height: int, local_log: Log, now: float) -> None:
        """Request the missing log entries after a vote or proposal for the later log position `height` has arrived.

        Only a peer that is still joining does so. Such a message shows that the swarm has already admitted this peer,
        in an entry that this peer has not downloaded yet.
        """
        if self._replica.is_learner:
            self.learner.observe_height(height)
            self.learner.advance(local_log, self._replica.status(local_log), now)

    def _append_entries(self, sender: str, message: msg.CommittedEntries, local_log: Log, now: float) -> None:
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
        """After the workload has applied a step or a snapshot, compare its state with the log and go on catching up."""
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
        """Request a snapshot from another peer, because the workload could not load the last one."""
        self._replica.swarm_seen_at = None
        donor = self._transfer.fail_update()
        if donor is not None:
            self.learner.distrust(donor)
        if self._replica.log is not None:
            self._transfer.resync(self._replica.peers, now)

    def resume_from_checkpoint(self, checkpoint: Buffer, now: float) -> None:
        """Load the log position and training state that this peer saved before a restart. An invalid one is ignored.

        The peer must join the swarm again, because the votes of its previous process are lost.
        """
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
        if rolls_back or (replica.is_member and not context.policy.trusts_state_of_peers):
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
