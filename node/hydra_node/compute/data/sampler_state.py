"""Replicated sampler state: every position is trained on exactly once, pending, or recorded as skipped."""

import itertools
from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping
from typing import Self

import msgspec

from hydra_node.errors import HydraError

Range = tuple[int, int]
Ranges = tuple[Range, ...]
MAX_PLANNED_RETRIES = 256  # per step, which keeps its record within the size limit
MAX_LISTED = 512  # retries, and skips: every step copies and hashes them, and a leader can create thousands


class InvalidPlanError(HydraError):
    """A step assigns sample ranges that overlap or are not pending."""


class RetryRange(msgspec.Struct, frozen=True, array_like=True):
    """Positions [start, stop) that `peer` failed to deliver. They are reassigned once."""

    start: int
    stop: int
    peer: str


class Skip(msgspec.Struct, frozen=True, array_like=True):
    """Positions [start, stop) that will never be trained on. Beyond MAX_LISTED, the first spans the oldest skips."""

    start: int
    stop: int
    reason: str


class SamplerState(msgspec.Struct, frozen=True):
    """Immutable progress through the sampler. Positions from `cursor` on have not been assigned yet.

    Earlier ones were trained on exactly once unless in `retries` or `skipped`; `credited` counts them per peer.
    """

    cursor: int = 0
    retries: tuple[RetryRange, ...] = ()
    skipped: tuple[Skip, ...] = ()
    credited: dict[str, int] = {}

    def plan(self, batch_sizes: Mapping[str, int]) -> dict[str, Ranges]:
        """Assign each peer a local batch of the given size: retries first, then new positions.

        A retry goes to a different peer than the one that missed it, unless that peer is the only member.
        """
        capacity = {peer: size for peer, size in batch_sizes.items() if size > 0}
        planned: dict[str, list[Range]] = {peer: [] for peer in batch_sizes}
        for retry in self.retries[:MAX_PLANNED_RETRIES]:
            start = retry.start
            while start < retry.stop:
                others = [peer for peer in capacity if peer != retry.peer or len(batch_sizes) == 1]
                if not others:
                    break
                peer = max(others, key=capacity.__getitem__)
                start = _assign(planned[peer], capacity, peer, (start, retry.stop))
        cursor = self.cursor
        for peer in list(capacity):
            cursor = _assign(planned[peer], capacity, peer, (cursor, cursor + capacity[peer]))
        return {peer: merge_ranges(ranges) for peer, ranges in planned.items()}

    def is_pending(self, ranges: Iterable[Range], lookahead: int) -> bool:
        """Return whether all `ranges` await a retry or lie within `lookahead` positions from the cursor."""
        queue = merge_ranges([*map(_bounds, self.retries), (self.cursor, self.cursor + lookahead)])
        requested = list(ranges)
        return all(start < stop for start, stop in requested) and not subtract_ranges(requested, queue)

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str], lookahead: int) -> Self:
        """Return the state after a committed step that assigned `ranges` and aggregated `contributors`.

        New positions that the step left unassigned become retries. `lookahead` is the global batch size.
        """
        assigned = sorted(part for parts in ranges.values() for part in parts)
        self._check_plan(assigned, lookahead)
        cursor = max([self.cursor, *(stop for _, stop in assigned)])
        new_positions = [(self.cursor, cursor)]
        waiting = merge_ranges(map(_bounds, self.retries))
        taken = merge_ranges(assigned)

        retries = [RetryRange(*part, "") for part in subtract_ranges(new_positions, assigned)]
        for retry in self.retries:
            retries += [RetryRange(*part, retry.peer) for part in _outside([_bounds(retry)], taken)]

        skipped = list(self.skipped)
        credited = dict(self.credited)
        for peer, parts in sorted(ranges.items()):
            if peer in contributors:
                credited[peer] = credited.get(peer, 0) + count_positions(parts)
                continue
            missed_once = _outside(merge_ranges(parts), waiting)
            missed_twice = subtract_ranges(parts, new_positions)
            retries += [RetryRange(*part, peer) for part in missed_once]
            skipped += [Skip(*part, f"missed twice, the second time by {peer}") for part in missed_twice]

        retries.sort(key=_bounds)
        skipped += [Skip(retry.start, retry.stop, "too many retries") for retry in retries[MAX_LISTED:]]
        skipped.sort(key=_bounds)
        if len(skipped) > MAX_LISTED:
            oldest = skipped[: 1 - MAX_LISTED]
            skipped[: len(oldest)] = [Skip(oldest[0].start, max(each.stop for each in oldest), "partly skipped")]
        return type(self)(cursor, tuple(retries[:MAX_LISTED]), tuple(skipped), credited)

    def _check_plan(self, assigned: list[Range], lookahead: int) -> None:
        overlaps = any(start < stop for (_, stop), (start, _) in itertools.pairwise(assigned))
        if overlaps or not self.is_pending(assigned, lookahead):
            raise InvalidPlanError(
                f"ranges {assigned[:4]} overlap or are not pending",
                expected=f"retries or the {lookahead} positions from {self.cursor}",
                remedy="leave the view of the member that planned this step",
            )
        if count_positions(assigned) > lookahead:
            raise InvalidPlanError(
                f"a step assigns {count_positions(assigned)} samples", expected=f"at most {lookahead}"
            )


def count_positions(ranges: Iterable[Range]) -> int:
    """Return the number of positions in disjoint `ranges`."""
    return sum(stop - start for start, stop in ranges)


def merge_ranges(ranges: Iterable[Range]) -> Ranges:
    """Return the union of `ranges` as sorted, non-adjacent ranges."""
    result: list[Range] = []
    for start, stop in sorted(ranges):
        if start >= stop:
            continue
        if result and start <= result[-1][1]:
            result[-1] = (result[-1][0], max(stop, result[-1][1]))
        else:
            result.append((start, stop))
    return tuple(result)


def subtract_ranges(ranges: Iterable[Range], taken: Iterable[Range]) -> list[Range]:
    """Return the positions of `ranges` that are not in `taken`."""
    return _outside(merge_ranges(ranges), merge_ranges(taken))


def _outside(ranges: Iterable[Range], holes: Ranges) -> list[Range]:
    """Like `subtract_ranges`, for arguments that are merged already."""
    result: list[Range] = []
    for start, stop in ranges:
        position = start
        index = bisect_right(holes, start, key=lambda hole: hole[1])
        while index < len(holes) and holes[index][0] < stop:
            hole_start, hole_stop = holes[index]
            if hole_start > position:
                result.append((position, hole_start))
            position = hole_stop
            index += 1
        if position < stop:
            result.append((position, stop))
    return result


def _assign(planned: list[Range], capacity: dict[str, int], peer: str, offer: Range) -> int:
    """Assign `peer` as much of `offer` as its capacity allows and return the start of the remainder."""
    start, stop = offer
    end = min(stop, start + capacity[peer])
    planned.append((start, end))
    capacity[peer] -= end - start
    if capacity[peer] == 0:
        del capacity[peer]
    return end


def _bounds(part: RetryRange | Skip) -> Range:
    return part.start, part.stop
