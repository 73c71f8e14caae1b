"""Decides which members of a swarm are down, from the gaps between their messages."""

from collections.abc import Collection

from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.record import MembershipView

MAX_MISSED_HEARTBEATS = 3
"""How long a member may be silent before it is considered down, in multiples of the usual gap between its messages."""
GAP_DECAY = 0.99
"""The factor by which the longest observed gap between a member's messages shrinks with each further message."""


class FailureDetector:
    """Decides which members of the swarm have timed out or restarted, and keeps them in `context.down`.

    The timeout adapts to the observed gaps between messages: three heartbeat intervals on an idle machine, more under
    load, and at most `failure_timeout` (but see `CollectiveOptions.grace`).

    Attributes:
        now: The time of the latest event.
        wake_at: The next time at which a member may time out.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._last_seen: dict[str, float] = {}
        self._gaps: dict[str, float] = {}
        self._incarnations: dict[str, int] = {}
        self._restarted: dict[str, int] = {}
        self._unwatched: set[str] = set()
        self.now = float("-inf")
        self.wake_at = float("-inf")

    def advance_clock(self, now: float) -> None:
        """Set the current time. If this process itself has stalled, restart all timeouts, since no peer is to blame."""
        if now - self.now > self._context.options.heartbeat_interval * 1.5:
            self._last_seen = dict.fromkeys(self._last_seen, now)
        self.now = now

    def observe(self, peer: str, now: float) -> None:
        """Note that a message has arrived from `peer`, and update the usual gap between its messages.

        Peers that are not watched members send rarely, so their gaps are not tracked.
        """
        if peer not in self._last_seen or peer in self._unwatched:
            return
        # Exclude outages from the estimate, so that the next failure is detected just as fast.
        gap = 0.0 if peer in self._context.down else now - self._last_seen[peer]
        self._gaps[peer] = max(gap, GAP_DECAY * self._gaps.get(peer, 0.0))
        self._last_seen[peer] = now

    def enter(self, view: MembershipView, now: float) -> None:
        """Start to track the members of `view`.

        A member that is new or has restarted counts as alive, with no history.
        """
        incarnations = dict(zip(view.members, view.incarnations, strict=True))
        known = {peer for peer, incarnation in incarnations.items() if incarnation == self._incarnations.get(peer)}
        known |= {peer for peer, incarnation in incarnations.items() if incarnation < self._restarted.get(peer, 0)}
        self._last_seen = {peer: self._last_seen.get(peer, now) if peer in known else now for peer in incarnations}
        self._gaps = {peer: gap for peer, gap in self._gaps.items() if peer in known}
        self._context.down &= known
        self._incarnations = incarnations
        self.wake_at = now

    def reset(self, now: float) -> None:
        """Restart all timeouts when this peer becomes a voter, since the others had no reason to send it heartbeats."""
        self._last_seen = dict.fromkeys(self._last_seen, now)
        self._gaps.clear()

    def watch(self, peers: Collection[str], now: float) -> None:
        """Apply timeouts only to these members. Those that were not watched before start with a full timeout."""
        if resumed := self._unwatched.intersection(peers, self._last_seen):
            self._last_seen |= dict.fromkeys(resumed, now)
            self.wake_at = now
        self._unwatched = self._last_seen.keys() - set(peers)

    def is_watched(self, peer: str) -> bool:
        """Return whether this member expects regular heartbeats from `peer`, and suspects it without them."""
        return peer not in self._unwatched

    def check_timeouts(self, view: MembershipView, now: float) -> bool:
        """Mark the members that have been silent for too long as down, and return whether there are new ones."""
        if now < self.wake_at:
            return False
        others = [peer for peer in view.members if peer != self._context.me and self.is_watched(peer)]
        suspected = {peer for peer in others if now >= self._deadline(peer, now)} - self._context.down
        self._context.down |= suspected
        deadlines = (self._deadline(peer, now) for peer in others if peer not in self._context.down)
        self.wake_at = min(deadlines, default=now + self._context.options.failure_timeout)
        return bool(suspected)

    def _deadline(self, peer: str, now: float) -> float:
        options = self._context.options
        usual = max(options.heartbeat_interval, self._gaps.get(peer, 0.0))
        timeout = min(options.failure_timeout, MAX_MISSED_HEARTBEATS * usual)
        # With long steps, a false suspicion wastes more work than a late one.
        return self._last_seen.setdefault(peer, now) + max(timeout, min(options.grace, 2 * options.failure_timeout))

    def observe_incarnation(self, view: MembershipView, peer: str, incarnation: int) -> None:
        """Mark a member that has sent a message as alive, or as down if its `incarnation` shows a restart."""
        known = view.incarnation(peer)
        if known is None:
            return
        if incarnation > known:
            self._context.down.add(peer)
            self._restarted[peer] = incarnation
        elif incarnation == known and self._restarted.get(peer, 0) <= known:
            self._context.down.discard(peer)
