"""Track which samples a job has trained on, although trainers can fail to deliver the samples assigned to them.

A *position* is an index into the job's shuffled order of samples (see `sampler`), and a `Range` is the positions
[start, stop). Every position is trained on exactly once, is still pending, or is recorded as skipped. All trainers and
validators compute the same state from the committed steps.
"""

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
    """A training step assigns ranges of samples that overlap, are too many, or are not waiting to be trained on."""


class RetryRange(msgspec.Struct, frozen=True, array_like=True):
    """The sample positions [start, stop) whose gradient `peer` failed to deliver, and which are assigned once more.

    `peer` is empty if a step left these positions unassigned.
    """

    start: int
    stop: int
    peer: str


class Skip(msgspec.Struct, frozen=True, array_like=True):
    """A range of samples that a job has given up and will not train on, with the `reason`, such as a second failed
    attempt.

    The range is [start, stop), in positions of the job's shuffled order of samples. A job lists at most MAX_LISTED such
    ranges. Beyond that, the oldest are merged into one entry that spans them all.
    """

    start: int
    stop: int
    reason: str


class SamplerState(msgspec.Struct, frozen=True):
    """A job's progress through its shuffled order of samples.

    It is immutable, and part of the replicated training state.

    Attributes:
        cursor: The first position that has never been assigned. Each earlier position was trained on exactly once,
            unless it is in `retries` or `skipped`.
        retries: The positions that wait to be assigned again.
        skipped: The positions that were given up.
        credited: The number of samples that each peer has trained on, by peer ID.
    """

    cursor: int = 0
    retries: tuple[RetryRange, ...] = ()
    skipped: tuple[Skip, ...] = ()
    credited: dict[str, int] = {}

    def plan(self, batch_sizes: Mapping[str, int]) -> dict[str, Ranges]:
        """Choose the sample positions that each peer computes in the next step, given how many samples each should get.

        Positions that an earlier step missed come first, then new ones. A missed position goes to another peer than the
        one that missed it, unless that peer is the only member.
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
        """Return whether all sample positions in `ranges` may be assigned in the next step.

        A position may be assigned if it awaits a retry, or is among the `lookahead` positions that begin at the cursor.
        """
        queue = merge_ranges([*map(_bounds, self.retries), (self.cursor, self.cursor + lookahead)])
        requested = list(ranges)
        return all(start < stop for start, stop in requested) and not subtract_ranges(requested, queue)

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str], lookahead: int) -> Self:
        """Return the progress after one committed training step.

        The positions of a peer that did not deliver become retries, or are skipped if they were retries already. New
        positions that the step passed over become retries too.

        Args:
            ranges: The positions that the step assigned to each peer.
            contributors: The peers whose gradients the step included.
            lookahead: The global batch size.

        Raises:
            InvalidPlanError: The ranges overlap, are not pending, or hold more than `lookahead` positions.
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
            # A position is retried only once. Otherwise a sample that crashes every trainer would be assigned forever.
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
        count = count_positions(assigned)
        if count > lookahead:
            raise InvalidPlanError(f"a step assigns {count} samples", expected=f"at most {lookahead}")


def count_positions(ranges: Iterable[Range]) -> int:
    """Return the total number of positions in disjoint half-open `ranges`."""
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
    """Return the parts of the half-open `ranges` that none of the ranges in `taken` covers."""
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
