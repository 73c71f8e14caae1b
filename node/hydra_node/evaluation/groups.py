"""Divide the rows of a test set into classes, groups and subgroups, so that a model can be scored on each."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import chain, combinations
from typing import Any, NamedTuple

from hydra_node.datasets.audio import speaker_columns
from hydra_node.datasets.columns import MISSING_GROUP, Column
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import values
from hydra_node.datasets.spelling import distinct_names, spelling_key
from hydra_node.evaluation.results import SliceKind
from hydra_node.protocol.campaigns.wanted_groups import Condition

MAX_GROUPS = 300

Group = tuple[Condition, ...]
"""The conditions on columns that a row must all meet to belong to a group, such as `dialect=north`."""


class SliceRows(NamedTuple):
    """One slice of a test set, such as a class or a group: the `conditions` that define it, and its `rows`."""

    kind: SliceKind
    conditions: Group
    rows: list[int]

    @property
    def name(self) -> str:
        """The slice's conditions for display, such as "sex=Female, income=high", or "all rows"."""
        return ", ".join(map(str, self.conditions)) or "all rows"


def by_name(column: str, cells: Sequence[str]) -> list[Group]:
    """Return the group `column=value` of each row, given each row's value as text. Empty values form one group."""
    subject = column[: values.MAX_NAME]
    groups = {}
    for name in set(cells):
        groups[name] = (Condition(subject=subject, comparison="=", value=name[: values.MAX_NAME] or MISSING_GROUP),)
    return [groups[name] for name in cells]


def by_column(column: Column, cells: Sequence[Any]) -> list[Group]:
    """Return the group of each row, given its value in a `column` that the user groups results by.

    Raises InvalidDataError if the column has more than MAX_GROUPS different values, unless it names speakers.
    """
    written = list(map(values.to_name, cells))
    spellings = {spelling_key(name): name for name in distinct_names(written)}
    names = [spellings[spelling_key(name)] for name in written]
    if len(set(names)) > MAX_GROUPS and not speaker_columns([column.name]):
        raise InvalidDataError(
            f"cannot group by {column.name!r}, which has {len(set(names)):,} different values",
            expected=f"at most {MAX_GROUPS}",
            remedy="add a coarser column to the test set",
        )
    return by_name(column.name, names)


def split_into_slices(
    rows: Sequence[int], classes: Sequence[Group], groupings: Sequence[Sequence[Group]]
) -> list[SliceRows]:
    """Return the slices on which a model is scored: all rows first, then each group, each class and each pair of those.

    Slices without rows are left out.

    Args:
        rows: The indices of the rows to divide.
        classes: The class of each row. Empty unless the task is to predict one.
        groupings: For each column to group by, the group of each row.
    """
    found = [SliceRows(SliceKind.ALL, (), list(rows))]
    for grouping in groupings:
        found += _collect(SliceKind.GROUP, rows, [grouping])
    if classes:
        found += _collect(SliceKind.CLASS, rows, [classes])
        groupings = [*groupings, classes]
    # A model that is right about most women and most high earners can still fail the women who earn much.
    for pair in combinations(groupings, 2):
        found += _collect(SliceKind.SUBGROUP, rows, pair)
    return found


def _collect(kind: SliceKind, rows: Sequence[int], groupings: Sequence[Sequence[Group]]) -> list[SliceRows]:
    members = defaultdict(list)
    for row in rows:
        members[tuple(chain.from_iterable(grouping[row] for grouping in groupings))].append(row)
    return [SliceRows(kind, conditions, indices) for conditions, indices in members.items()]
