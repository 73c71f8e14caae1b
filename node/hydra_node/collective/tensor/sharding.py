"""Who sends which numbers to whom.

Up to `LARGEST` members are one group: each owns a shard, adds it up and sends the sum to all. A larger swarm is several
groups of neighbours in the view's order. Owners of the same shard in different groups are a column: the first adds up
its group's contributions, each next one goes on from that sum, and the last one's is the result, which the column
brings back to the groups. So the sum is the same bits as if one owner had added up everything in the view's order.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

from hydra_node.collective.tensor import vectors

LARGEST = 32
"""Members of a group."""

NOTHING = (0, 0)


@dataclass(frozen=True, slots=True)
class Group:
    """`members` follow each other in the view; each of them sends a shard to each of the group's `owners`."""

    members: tuple[str, ...]
    owners: tuple[str, ...]


class Layout:
    """The groups of a view. All have equally many owners, so the shards of a column are the same numbers."""

    def __init__(self, groups: tuple[Group, ...]) -> None:
        self.groups = groups
        self._group = {peer: group for group in groups for peer in group.members}
        columns = zip(*(group.owners for group in groups), strict=True)
        self._column = {owner: column for column in columns for owner in column}

    def group(self, peer: str) -> Group:
        """The group of a member."""
        return self._group[peer]

    def shard(self, owner: str, size: int) -> tuple[int, int]:
        """Which numbers of a vector of `size` a member owns: (start, stop)."""
        return vectors.shards(size, self._group[owner].owners).get(owner, NOTHING)

    def results(self, size: int) -> Mapping[str, tuple[int, int]]:
        """Whose sums are the result, in order, with (start, stop)."""
        return vectors.shards(size, self.groups[-1].owners)

    def column(self, owner: str) -> tuple[str, ...]:
        """Who works on the same shard, in the order of the sum; empty for one who owns none."""
        return self._column.get(owner, ())

    def before(self, owner: str) -> str | None:
        """From whose sum an owner goes on."""
        column = self.column(owner)
        return column[column.index(owner) - 1] if owner in column[1:] else None

    def receivers(self, peer: str, owner: str) -> tuple[str, ...]:
        """To whom `peer` gives the sum of `owner`."""
        column = self.column(owner)
        if peer not in column:
            return ()
        if owner != column[-1]:
            return (column[column.index(owner) + 1],) if peer == owner else ()
        group = tuple(member for member in self._group[peer].members if member != peer)
        return (*column[:-1], *group) if peer == owner else group

    def helper(self, peer: str) -> str:
        """Who gives a member the results that do not reach it otherwise: the first of its group, or the leader."""
        first = self._group[peer].members[0]
        return first if first != peer else self.groups[0].members[0]


def count_groups(members: int, owners: int) -> int:
    """How many groups so many members make."""
    return min(math.ceil(members / LARGEST), owners)


def choose_owners(members: int, able: tuple[str, ...]) -> tuple[str, ...]:
    """As many of those that can own shards as groups of equally many owners have."""
    return able[: len(able) - len(able) % count_groups(members, len(able))]


@lru_cache(maxsize=64)
def layout(members: tuple[str, ...], owners: tuple[str, ...]) -> Layout:
    """The groups of a view in which these members own shards."""
    able = tuple(peer for peer in members if peer in owners)
    count = count_groups(len(members), len(able))
    each = len(able) // count
    firsts = [members.index(able[each * place]) for place in range(1, count)]
    cuts = [0, *firsts, len(members)]
    return Layout(
        tuple(
            Group(members[cuts[place] : cuts[place + 1]], able[each * place : each * (place + 1)])
            for place in range(count)
        )
    )
