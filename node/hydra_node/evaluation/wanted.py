"""Turn a model's weakest slices into the `--balance-by` of the next job and the `--want` of the next campaign."""

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Sequence

from hydra_node.compute.spec import MAX_BALANCED_COLUMNS
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import MISSING_GROUP, Column
from hydra_node.datasets.readers.values import name_of
from hydra_node.evaluation.groups import Group
from hydra_node.evaluation.metrics import Estimate
from hydra_node.protocol.campaigns.wants import Condition

_SYNTAX_IN_NAME = re.compile(r"[=<>]|!$|:\s")
_SYNTAX_IN_VALUE = re.compile(r"^=|\sand\s.*[=<>]|[\s+]\d+%$")
_MAX_SUGGESTED = 3
_FAIR_SHARE = 0.75  # of the mean size of the groups


def suggest(weakest_first: Iterable[tuple[Group, Estimate]], overall: float, columns: Sequence[Column]) -> list[str]:
    """Ask for the weakest group, and for others that are about as weak and clearly below the `overall` accuracy.

    Of each group, only those conditions are named that a campaign with the training data's `columns` can check.
    """
    chosen: list[list[Condition]] = []
    about_as_weak = 1.0
    for group, accuracy in weakest_first:
        conditions = [each for each in group if is_checkable(each, columns)]
        if not conditions or any(_is_nested(conditions, other) for other in chosen):
            continue
        assert accuracy.high is not None  # an accuracy always has an interval
        if not chosen:
            about_as_weak = accuracy.high
            chosen.append(conditions)
        elif accuracy.value <= about_as_weak and accuracy.high < overall:
            chosen.append(conditions)
        if len(chosen) == _MAX_SUGGESTED:
            break
    return [_spell(each) for each in chosen]


def suggest_balance(weakest: Group, balanced_by: Sequence[str]) -> list[str]:
    """Return the columns by which to balance for the weakest group, or none if the job was `balanced_by` them."""
    continuous = {each.subject for each in weakest if each.comparison != "="}
    further = [each.subject for each in weakest if each.subject not in {*continuous, *balanced_by}]
    columns = [*balanced_by, *further]
    if not further or len(columns) > MAX_BALANCED_COLUMNS or not all(map(str.isprintable, columns)):
        return []
    return columns


def has_fair_share(group: Group, training: sharded.DatasetReader) -> bool:
    """Return whether the training data shows that a group is too large to gain much from balancing."""
    values_by_name = {each.subject: each.value for each in group if each.comparison == "="}
    columns = [column for column in training.columns if column.name in values_by_name]
    if len(columns) < len(values_by_name):
        return False  # only the sponsor's file has that column
    sizes = Counter(tuple(name_of(each, row[each.name]) or MISSING_GROUP for each in columns) for row in training)
    size = sizes[tuple(values_by_name[each.name] for each in columns)]
    return size * len(sizes) >= _FAIR_SHARE * sizes.total()


def is_checkable(condition: Condition, columns: Sequence[Column]) -> bool:
    """Return whether `--want` can state a condition in any campaign that has these `columns`."""
    if condition.value == MISSING_GROUP or not str(condition).isprintable():
        return False
    if _SYNTAX_IN_NAME.search(condition.subject) or _SYNTAX_IN_VALUE.search(condition.value):
        return False
    named = [column for column in columns if column.name == condition.subject]
    # A dataset may store a group as text, but a campaign that wants it collects it as a category.
    return any(column.kind in ("category", "number") or column.role == "unused" for column in named)


def _is_nested(first: Sequence[Condition], second: Sequence[Condition]) -> bool:
    return set(first) <= set(second) or set(second) <= set(first)


def _spell(conditions: Sequence[Condition]) -> str:
    line = io.StringIO()
    csv.writer(line, lineterminator="").writerow(map(str, conditions))
    return line.getvalue()
