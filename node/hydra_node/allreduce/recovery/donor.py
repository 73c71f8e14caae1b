"""Serves log entries to learners, on request and as they are committed."""

import math

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.record import ViewRecord

BATCH_BYTES = 4 * 1024 * 1024
FOLLOW_HEARTBEATS = 10
RESERVE_HEARTBEATS = 600
"""Heartbeats for which the entries after a snapshot are retained for a learner that may still be downloading it."""


class Donor:
    """Tracks this member's followers. Each request gets one response of at most about `BATCH_BYTES`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._followers: dict[str, float] = {}
        self._next_height: dict[str, int] = {}
        self._needed_from: dict[str, int] = {}

    def followers(self, now: float) -> tuple[str, ...]:
        """Return the peers that are catching up from this member."""
        recent = now - FOLLOW_HEARTBEATS * self._context.options.heartbeat_interval
        return tuple(peer for peer, at in self._followers.items() if at >= recent)

    def follow(self, peer: str, now: float) -> None:
        """Subscribe `peer` to new entries; it renews the subscription with every heartbeat."""
        self._followers[peer] = now

    def on_peer_down(self, peer: str) -> None:
        self._followers.pop(peer, None)
        self._next_height.pop(peer, None)
        self._needed_from.pop(peer, None)

    def send_entries(self, log: Log, peer: str, height: int, is_member: bool) -> None:
        """Send the entries from `height`, or `Behind` if they were compacted."""
        entries = log.since(height, BATCH_BYTES)
        if not entries and not is_member:
            # Two learners must not mistake each other for the swarm.
            return
        if entries is None:
            self._context.send((peer,), msg.Behind(height=log.height))
        else:
            self._needed_from[peer], self._next_height[peer] = height, height + len(entries)
            self._context.send((peer,), msg.Committed(height=log.height, payload=msg.pack_entries(entries)))

    def forward(self, log: Log, entry: Entry, now: float) -> None:
        """Forward a new entry to followers that were sent all earlier ones, and unsubscribe admitted members."""
        height = entry.record.height
        caught_up = [peer for peer in self.followers(now) if self._next_height.get(peer) == height]
        if caught_up:
            self._context.send(caught_up, msg.Committed(height=log.height, payload=msg.pack_entries([entry])))
            self._next_height |= dict.fromkeys(caught_up, height + 1)
        # A diverged member does not contribute until it has installed its snapshot.
        record = entry.record
        for peer in log.view.members if isinstance(record, ViewRecord) else record.contributors:
            self.on_peer_down(peer)
        log.needed_from = min((self._needed_from.get(peer, math.inf) for peer in self.followers(now)), default=math.inf)

    def renew(self, peer: str, now: float) -> None:
        """Extend the reservation of a peer whose snapshot download is making progress."""
        self._followers[peer] = now + RESERVE_HEARTBEATS * self._context.options.heartbeat_interval

    def reserve(self, peer: str, log: Log, height: int, now: float) -> None:
        """Retain the entries from `height`, which `peer` will request after downloading its snapshot."""
        self.renew(peer, now)
        self._needed_from[peer] = height
        self._next_height.pop(peer, None)
        log.needed_from = min(log.needed_from, height)
