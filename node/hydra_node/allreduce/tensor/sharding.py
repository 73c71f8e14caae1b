"""The leader's choice of shard owners, from the speeds of the members' links.

A link's *pace* is the seconds that it needs to send one vector. An owner sends its shard to every member, so shares
that are inversely proportional to the paces let all owners finish together.
"""

import math
import statistics
from collections.abc import Collection, Sequence
from typing import NamedTuple

MAX_OWNERS = 32
"""Bounds the number of peers with which a member exchanges vectors."""
MIN_PACE = 0.25
"""The shortest pace that counts, in seconds. Shorter transfers measure latency and scheduling, not bandwidth."""
MEDIAN_SHARE = 2
MAX_SHARE = 8
"""The largest relative shard size, which limits the effect of a false report.

Shares are powers of two, so that noise rarely moves a shard.
"""
MAX_PENALTY = 16
"""Bounds an observed pace, in multiples of the median. An owner that missed its deadline is assigned this value."""
PENALTY_DECAY = 0.9
"""The factor by which a penalty shrinks per step. After the largest penalty, a member owns no shard for 17 steps."""


class ShardAssignment(NamedTuple):
    """Shard `owners`, their relative `shares`, and the expected `seconds` of the all-gather (0 if unknown)."""

    owners: tuple[str, ...]
    shares: tuple[int, ...]
    seconds: float


class LinkSpeeds:
    """The members' paces. Each reports its own, and this member's observations as a receiver override the reports."""

    def __init__(self) -> None:
        self._reported: dict[str, float] = {}
        self._observed: dict[str, float] = {}

    def report(self, peer: str, pace: float) -> None:
        """Record the pace that a member claims; 0 means that it has not measured one."""
        if pace:
            self._reported[peer] = max(MIN_PACE, pace)

    def reported(self, peer: str) -> float:
        """Return the pace that a member claims, or 0."""
        return self._reported.get(peer, 0.0)

    def observe(self, peer: str, pace: float = math.inf) -> None:
        """Record that an owner was late, so that its pace is at least `pace`."""
        limit = MAX_PENALTY * statistics.median_low(self._reported.values() or (MIN_PACE,))
        self._observed[peer] = max(self._observed.get(peer, 0.0), min(pace, limit))

    def on_step(self, members: Collection[str]) -> None:
        """Age the observations, and forget the reports of former members. Rejoining does not clear a penalty."""
        self._reported = {peer: pace for peer, pace in self._reported.items() if peer in members}
        self._observed = {peer: PENALTY_DECAY * pace for peer, pace in self._observed.items() if pace > MIN_PACE}

    def assign(self, candidates: Sequence[str], members: int) -> ShardAssignment:
        """Choose the owners for a view of `members`, in the order of `candidates`, which must not be empty.

        A member owns no shard if it is about three times slower than the median, or if only the others are measured.
        """
        measured = 2 * len(self._reported.keys() & candidates) > len(candidates)
        claims = (self._reported.get(peer, math.inf) if measured else MIN_PACE for peer in candidates)
        paces = {peer: max(pace, self._observed.get(peer, 0.0)) for peer, pace in zip(candidates, claims, strict=True)}
        median = statistics.median_low(paces.values())
        fastest = sorted(candidates, key=paces.__getitem__)[:MAX_OWNERS]
        shares = {peer: _share(median / paces[peer]) for peer in candidates if peer in fastest}
        shares = {peer: share for peer, share in shares.items() if share}
        slowest = max(paces[peer] * share for peer, share in shares.items()) / sum(shares.values())
        return ShardAssignment(tuple(shares), tuple(shares.values()), (members - 1) * slowest if measured else 0.0)


def _share(speed: float) -> int:
    """Return the share of a link with `speed` times the median bandwidth."""
    return int(min(MAX_SHARE, MEDIAN_SHARE * 2.0 ** round(math.log2(speed)))) if speed else 0
