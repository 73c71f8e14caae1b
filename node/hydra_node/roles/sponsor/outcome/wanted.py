"""Turn a model's weakest slices into the `--want` of the next campaign."""

import csv
import io
import re
from collections.abc import Iterable, Sequence

from hydra_node.datasets.columns import Column
from hydra_node.protocol.campaigns.wants import Condition
from hydra_node.roles.sponsor.outcome.groups import MISSING, Group

_SYNTAX_IN_NAME = re.compile(r"[=<>]|!$|:\s")
_SYNTAX_IN_VALUE = re.compile(r"^=|\sand\s.*[=<>]|[\s+]\d+%$")


def suggest(weakest_first: Iterable[Group], columns: Sequence[Column]) -> str:
    """Ask for as much of the weakest group as a campaign with the training data's `columns` can check, if any."""
    for group in weakest_first:
        conditions = [each for each in group if is_checkable(each, columns)]
        if conditions:
            return _spell(conditions)
    return ""


def is_checkable(condition: Condition, columns: Sequence[Column]) -> bool:
    """Return whether `--want` can state a condition. Validators see only an item's class and its cells."""
    if condition.value == MISSING or not str(condition).isprintable():
        return False
    if _SYNTAX_IN_NAME.search(condition.subject) or _SYNTAX_IN_VALUE.search(condition.value):
        return False
    return any(column.name == condition.subject and column.kind in ("category", "number") for column in columns)


def _spell(conditions: Sequence[Condition]) -> str:
    line = io.StringIO()
    csv.writer(line, lineterminator="").writerow(map(str, conditions))
    return line.getvalue()
