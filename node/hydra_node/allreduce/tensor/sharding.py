"""Decides which members sum how large a slice of the gradients, from the speeds of their links.

A member that sums a slice (*shard*) is its *owner*, and a link's *pace* is the seconds that it needs to send one
vector. An owner sends its sum to every member, so shares that are inversely proportional to the paces let all owners
finish together.
"""

import math
import statistics
from collections.abc import Collection, Sequence
from typing import NamedTuple

MAX_OWNERS = 32
"""The most members that sum a slice of the gradients, which bounds the peers to which each member uploads."""
MIN_PACE = 0.25
"""The shortest upload time of a vector that counts, in seconds. Shorter transfers measure latency, not bandwidth."""
MEDIAN_SHARE = 2
MAX_SHARE = 8
"""The largest relative size of the gradient slice that one member sums, which limits the effect of a false speed.

Shares are powers of two, so that noise rarely moves a slice.
"""
MAX_PENALTY = 16
"""The longest upload time that is assumed for a late member, in multiples of the median.

A member that has missed its deadline altogether is assigned this value.
"""
PENALTY_DECAY = 0.9
"""The factor by which the upload time that is assumed for a member that was late shrinks with each step.

From the largest penalty, `MAX_PENALTY` times the median, it takes 17 steps to fall below about three times the median.
Only then does the member sum a slice of the gradients again.
"""


class ShardAssignment(NamedTuple):
    """Which members sum a slice of the gradients in one step, and how large each slice is.

    Attributes:
        owners: The members' peer IDs, in the order of their slices.
        shares: The relative size of each slice.
        seconds: The expected time for sending the sums to all members, or 0 if it is unknown.
    """

    owners: tuple[str, ...]
    shares: tuple[int, ...]
    seconds: float


class LinkSpeeds:
    """Estimates each member's *pace*, the seconds that it needs to upload one vector, and divides the summing by that.

    Each member reports its own pace. If this member has seen it be slower, that overrides the report.
    """

    def __init__(self) -> None:
        self._reported: dict[str, float] = {}
        self._observed: dict[str, float] = {}

    def report(self, peer: str, pace: float) -> None:
        """Record the seconds that `peer` claims to need for uploading one vector.

        A `pace` of 0, for unknown, is ignored.
        """
        if pace:
            self._reported[peer] = max(MIN_PACE, pace)

    def reported(self, peer: str) -> float:
        """Return the seconds that `peer` claims to need for uploading one vector, or 0 if it has made no claim."""
        return self._reported.get(peer, 0.0)

    def observe(self, peer: str, pace: float = math.inf) -> None:
        """Record that `peer` was late with its sum, and so needs at least `pace` seconds to upload one vector."""
        limit = MAX_PENALTY * statistics.median_low(self._reported.values() or (MIN_PACE,))
        self._observed[peer] = max(self._observed.get(peer, 0.0), min(pace, limit))

    def on_step(self, members: Collection[str]) -> None:
        """After a step, lower the upload times assumed for late members, and forget the claimed speeds of former
        members.

        The time that is assumed for a late member is kept if it leaves, so that joining again does not reset it.
        """
        self._reported = {peer: pace for peer, pace in self._reported.items() if peer in members}
        self._observed = {peer: PENALTY_DECAY * pace for peer, pace in self._observed.items() if pace > MIN_PACE}

    def assign(self, candidates: Sequence[str], members: int) -> ShardAssignment:
        """Choose the `candidates` that each sum a slice of the gradients, in proportion to their link speeds.

        A candidate gets no slice if it is about three times slower than the median, or if only the others are measured.

        Args:
            candidates: At least one peer ID. The result keeps their order.
            members: The size of the swarm, to all of which each sum is sent.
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
