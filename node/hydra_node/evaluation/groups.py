"""Divide the rows of a test set into classes, groups and subgroups."""

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from itertools import chain, combinations, pairwise
from typing import Any, Literal, NamedTuple

import numpy as np

from hydra_node.datasets.audio import speaker_columns
from hydra_node.datasets.columns import MAX_UNBINNED, MISSING_GROUP, Column
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import values
from hydra_node.evaluation.results import SliceKind
from hydra_node.protocol.campaigns.wanted_groups import Condition

MAX_GROUPS = 300
_QUARTILES = (0.25, 0.5, 0.75)

Group = tuple[Condition, ...]
"""The conditions that a row meets, in the terms of a campaign's `--want`."""


class Members(NamedTuple):
    """The indices of the `rows` that meet some conditions."""

    kind: SliceKind
    conditions: Group
    rows: list[int]

    @property
    def name(self) -> str:
        return ", ".join(map(str, self.conditions)) or "all rows"


def by_name(column: str, cells: Sequence[str]) -> list[Group]:
    """Return the group of each row, if every name is a group of its own."""
    groups = {name: (_condition(column, "=", name or MISSING_GROUP),) for name in set(cells)}
    return [groups[name] for name in cells]


def by_column(column: Column, cells: Sequence[Any]) -> list[Group]:
    """Return the group of each number or text. Raises InvalidDataError for too many different texts."""
    if speaker_columns([column.name]):  # however many there are, and even if they are numbered
        return by_name(column.name, list(map(values.to_name, cells)))
    if column.kind == "number":
        return _by_number(column, cells)
    names = list(map(values.to_name, cells))
    if len(set(names)) > MAX_GROUPS:
        raise InvalidDataError(
            f"cannot group by {column.name!r}, which has {len(set(names)):,} different values",
            expected=f"numbers, or at most {MAX_GROUPS} names",
            remedy="add a coarser column to the test set",
        )
    return by_name(column.name, names)


def _by_number(column: Column, numbers: Sequence[float | None]) -> list[Group]:
    known = [each for each in numbers if each is not None]
    if len(set(known)) <= MAX_UNBINNED:
        return by_name(column.name, ["" if each is None else _spell(each) for each in numbers])
    # If most rows have the largest value, no quartile of the rows divides them.
    edges = _edges(known) or _edges(list(set(known)))
    bins = [_between(column, low, high) for low, high in pairwise([None, *edges, None])]
    [missing] = by_name(column.name, [""])
    return [missing if each is None else bins[bisect_left(edges, each)] for each in numbers]


def _edges(numbers: Sequence[float]) -> list[float]:
    """Return the quartiles that have larger numbers above them, rounded to two digits of their spread."""
    quartiles: list[float] = np.quantile(numbers, _QUARTILES, method="lower").tolist()
    spread = quartiles[-1] - quartiles[0]
    if spread:
        decimals = 1 - math.floor(math.log10(spread))
        quartiles = [round(each, decimals) for each in quartiles]
    return sorted({each for each in quartiles if each < max(numbers)})


def _between(column: Column, low: float | None, high: float | None) -> Group:
    conditions = []
    if low is not None:
        conditions.append(_condition(column.name, ">", _spell(low)))
    if high is not None:
        conditions.append(_condition(column.name, "<=", _spell(high)))
    return tuple(conditions)


def _condition(column: str, comparison: Literal["=", ">", "<="], value: str) -> Condition:
    return Condition(subject=column[: values.MAX_NAME], comparison=comparison, value=value[: values.MAX_NAME])


def _spell(number: float) -> str:
    return f"{number + 0.0:.15g}"  # adding zero turns -0.0 into 0.0


def divide(rows: Sequence[int], classes: Sequence[Group], groupings: Sequence[Sequence[Group]]) -> list[Members]:
    """Return all rows, and then each class, group and subgroup that has any.

    Args:
        rows: The indices of the rows to divide.
        classes: The class of each row. Empty unless the task is to predict one.
        groupings: For each column to group by, the group of each row.
    """
    found = [Members(SliceKind.ALL, (), list(rows))]
    for grouping in groupings:
        found += _collect(SliceKind.GROUP, rows, [grouping])
    if classes:
        found += _collect(SliceKind.CLASS, rows, [classes])
        groupings = [*groupings, classes]
    # A model that is right about most women and most high earners can still fail the women who earn much.
    for pair in combinations(groupings, 2):
        found += _collect(SliceKind.SUBGROUP, rows, pair)
    return found


def _collect(kind: SliceKind, rows: Sequence[int], groupings: Sequence[Sequence[Group]]) -> list[Members]:
    members = defaultdict(list)
    for row in rows:
        members[tuple(chain.from_iterable(grouping[row] for grouping in groupings))].append(row)
    return [Members(kind, conditions, indices) for conditions, indices in members.items()]
