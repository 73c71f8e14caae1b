"""Catch-up by replicating the log from one donor."""

import math

import msgspec

from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.messages import Status
from hydra_node.allreduce.core.record import STAND_IN_VIEW
from hydra_node.allreduce.options import HOME_LINK_SPEED
from hydra_node.allreduce.recovery.state_transfer import StateTransfer, shuffle_peers

MIN_TIMEOUT_HEARTBEATS = 4
MAX_TIMEOUT_HEARTBEATS = 600
"""Backoff cap, in heartbeats: donors that are themselves waiting for a quorum may stay silent for hours."""


class Learner:
    """Follows one donor at a time, preferably not the leader, and replaces it if it is unresponsive or faulty.

    One request is in flight at a time. The donor responds with a batch of entries and pushes later commits. The learner
    asks the leader for admission once it can fetch the rest within `min_timeout`. Until it is a member, it also asks
    the leader to wait for it between steps (`FlowControl`).
    """

    def __init__(self, context: Context, transfer: StateTransfer) -> None:
        self._context = context
        self._transfer = transfer
        self._donor: str | None = None
        self._previous: str | None = None
        self._requested_at: float | None = None
        self._timeout = self._min_timeout = MIN_TIMEOUT_HEARTBEATS * context.options.heartbeat_interval
        self._head: int | None = None
        self._sent_ready = False
        self._result_seconds = math.inf
        self._epoch = 0
        self._receiving: dict[str, int] = {}  # the bytes of the entries in transit, by sender

    def on_heartbeat(self, log: Log, status: Status, now: float) -> None:
        """Poll the donor, which renews the subscription, and switch donors after a timeout."""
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
        has_donor = self._head is not None or self._donor in self._receiving
        outgrown = self._transfer.outgrown_snapshot(self._head or 0)
        if outgrown is not None or (has_donor and self._transfer.is_idle):
            self._context.send(sorted(self._leaders(outgrown or log)), msgspec.structs.replace(status, pause=True))

    def advance(self, log: Log, status: Status, now: float) -> None:
        """Request missing entries, and admission to the view once nearly caught up."""
        missing = math.inf if self._head is None else self._head - log.height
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
        is_trusted = context.policy.trusts_state_of_peers() or self._transfer.is_state_confirmed
        return context.synced and (is_trusted or is_awaited)

    def on_receiving(self, peer: str, size: int, now: float) -> None:
        """Record that entries from `peer` are in transit; requesting them elsewhere would only delay them."""
        self._receiving[peer] = size
        # A push counts as a response. If it were requested as well, the donor would send it twice.
        if peer == self._donor and self._requested_at is None:
            self._requested_at = now

    def on_received(self, peer: str, now: float) -> None:
        """Record the arrival of a result."""
        if peer == self._donor and self._requested_at is not None:
            self._result_seconds = now - self._requested_at
        self._receiving.pop(peer, None)

    def observe(self, sender: str, head: int, log: Log, grew: bool, now: float) -> None:
        """Record the donor's height `head`, and complete the pending request unless the message is merely a push."""
        if sender != self._donor:
            return
        self._head = head
        if self._requested_at is not None and (grew or head <= log.height):
            self._timeout = max(self._min_timeout, 2 * (now - self._requested_at))
            self._requested_at = None

    def follow(self, peer: str, duration: float) -> None:
        """Follow the donor of a snapshot that took `duration` seconds; it retains the subsequent entries."""
        self._previous = self._donor = peer
        self._head = self._requested_at = None
        # A result is no larger than a snapshot, and a premature retry would only delay it.
        self._timeout = max(self._timeout, duration)

    def observe_height(self, height: int) -> None:
        """Record that the swarm has reached `height`."""
        if self._head is not None:
            self._head = max(self._head, height)

    def on_peer_down(self, peer: str) -> None:
        self._receiving.pop(peer, None)
        if peer == self._donor:
            self._donor = self._requested_at = None

    def _request_entries(self, status: Status, now: float) -> None:
        if self._requested_at is None and self._donor is not None:
            self._requested_at = now
            self._context.send((self._donor,), msgspec.structs.replace(status, follow=True, ask=True))

    def distrust(self, peer: str) -> None:
        """Permanently exclude a donor that sent invalid data."""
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
        self._head = self._requested_at = None
