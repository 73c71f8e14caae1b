"""Shard ownership and all-reduce topology.

Up to `MAX_GROUP_SIZE` members form one group: each owns a shard, reduces it and broadcasts the sum. A larger view is
split into consecutive groups. The owners of one shard across groups form a column: each adds its group's contributions
to its predecessor's partial sum, and the column distributes the final sum to the groups. The result is bit-identical to
a single owner summing in view order.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

from hydra_node.collective.tensor import vectors

MAX_GROUP_SIZE = 32

EMPTY_SHARD = (0, 0)


@dataclass(frozen=True, slots=True)
class Group:
    """Consecutive `members` of the view, each of which sends a shard to each of the group's `owners`."""

    members: tuple[str, ...]
    owners: tuple[str, ...]


class ShardLayout:
    """The groups of a view. All have the same number of owners, so shards align within a column."""

    def __init__(self, groups: tuple[Group, ...]) -> None:
        self.groups = groups
        self._group = {peer: group for group in groups for peer in group.members}
        columns = zip(*(group.owners for group in groups), strict=True)
        self._column = {owner: column for column in columns for owner in column}

    def group(self, peer: str) -> Group:
        return self._group[peer]

    def shard(self, owner: str, size: int) -> tuple[int, int]:
        """Return the (start, stop) range that `owner` reduces in a vector of `size` elements."""
        return vectors.shards(size, self._group[owner].owners).get(owner, EMPTY_SHARD)

    def results(self, size: int) -> Mapping[str, tuple[int, int]]:
        """Return the owners of the final sums and their (start, stop) ranges, in order."""
        return vectors.shards(size, self.groups[-1].owners)

    def column(self, owner: str) -> tuple[str, ...]:
        """Return the owners of the same shard in summation order; empty if the member owns no shard."""
        return self._column.get(owner, ())

    def predecessor(self, owner: str) -> str | None:
        """Return the owner whose partial sum `owner` continues, if any."""
        column = self.column(owner)
        return column[column.index(owner) - 1] if owner in column[1:] else None

    def receivers(self, peer: str, owner: str) -> tuple[str, ...]:
        """Return the members to which `peer` sends the sum computed by `owner`."""
        column = self.column(owner)
        if peer not in column:
            return ()
        if owner != column[-1]:
            return (column[column.index(owner) + 1],) if peer == owner else ()
        group = tuple(member for member in self._group[peer].members if member != peer)
        return (*column[:-1], *group) if peer == owner else group

    def fallback_sender(self, peer: str) -> str:
        """Return the member that resends lost results to `peer`: the first of its group, or the leader."""
        first = self._group[peer].members[0]
        return first if first != peer else self.groups[0].members[0]


def count_groups(members: int, owners: int) -> int:
    return min(math.ceil(members / MAX_GROUP_SIZE), owners)


def choose_owners(members: int, candidates: tuple[str, ...]) -> tuple[str, ...]:
    """Return the longest prefix of the candidates that divides evenly among the groups."""
    return candidates[: len(candidates) - len(candidates) % count_groups(members, len(candidates))]


@lru_cache(maxsize=64)
def layout(members: tuple[str, ...], owners: tuple[str, ...]) -> ShardLayout:
    """Partition a view into groups with equal numbers of shard owners."""
    candidates = tuple(peer for peer in members if peer in owners)
    count = count_groups(len(members), len(candidates))
    each = len(candidates) // count
    firsts = [members.index(candidates[each * index]) for index in range(1, count)]
    cuts = [0, *firsts, len(members)]
    return ShardLayout(
        tuple(
            Group(members[cuts[index] : cuts[index + 1]], candidates[each * index : each * (index + 1)])
            for index in range(count)
        )
    )
