"""The groups of data that a sponsor asks for with `--want`, such as `Black women: sex=Female,race=Black +50%`.

A group consists of the items that meet all of its conditions on their class or cells. Contributors declare nothing
besides the item, so all validators find the same members.
"""

import csv
import operator
import re
from collections.abc import Callable, Iterator, Sequence
from enum import Enum
from functools import lru_cache
from itertools import chain
from typing import Annotated, Any, Literal

import numpy as np
from msgspec import Meta, ValidationError
from msgspec.structs import replace

from hydra_node.datasets import dates, items
from hydra_node.datasets.cells import accepts_new_categories
from hydra_node.datasets.columns import Column, abbreviate, with_role
from hydra_node.datasets.readers import values
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.system.schema import Document

MAX_WANTS, MAX_CONDITIONS = 32, 8
MAX_GROUPS = items.MAX_CLASSES + MAX_WANTS
DEFAULT_EXTRA_PERCENT, MAX_EXTRA_PERCENT = 50, 400
_WANT = re.compile(r"(?:(?P<title>[^=<>]*):\s)?(?P<conditions>.*?)(?:\s\+(?P<extra>\d{1,9})%)?", re.DOTALL)
_CONDITION = re.compile(r"(.+?)(!=|<=|>=|=|<|>)(.*)")
_STRAY_SYNTAX = re.compile(r"^=|\sand\s.*[=<>]|[\s+][0-9]+%$")
_COMPARISONS: dict[str, Callable[[Any, Any], bool]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


class Condition(Document, frozen=True, kw_only=True):
    """One condition of a wanted group: a comparison of a column or of the class with a value, such as `age>65`."""

    subject: Annotated[str, Meta(max_length=200)]
    comparison: Literal["=", "!=", "<", "<=", ">", ">="]
    value: Annotated[str, Meta(min_length=1, max_length=values.MAX_NAME)]

    def __str__(self) -> str:
        return f"{self.subject}{self.comparison}{self.value}"


class WantedGroup(Document, frozen=True, kw_only=True):
    """A kind of data that a campaign's sponsor especially wants, such as rows with `sex=Female` and `age>65`.

    Attributes:
        title: An optional name for people.
        conditions: The conditions that an item must all meet.
        extra_percent: The bonus that an invited contributor earns for an accepted item of the group.
    """

    title: Annotated[str, Meta(max_length=80)] = ""
    conditions: Annotated[tuple[Condition, ...], Meta(min_length=1, max_length=MAX_CONDITIONS)]
    extra_percent: Annotated[int, Meta(ge=0, le=MAX_EXTRA_PERCENT)] = 0

    def __str__(self) -> str:
        # A title never stands alone, since it could promise something else than the conditions pay for.
        conditions = ", ".join(map(str, self.conditions))
        return f"{self.title} ({conditions})" if self.title else conditions


class _Subject(Enum):
    """What a condition is about: an item's class, or a column of the kind that the value names."""

    CLASS = "class"
    CATEGORY = "category"
    NUMBER = "number"
    DATE = "date"


def parse_wants(options: Sequence[str], view: RowView) -> tuple[WantedGroup, ...]:
    """Parse the values of `--want` into the groups of data that a sponsor asks for, and check them against the columns.

    Args:
        options: Each is `[TITLE: ]CONDITION[,CONDITION...][ +PERCENT%]`. A condition with a comma is double-quoted.
        view: The campaign's columns.

    Returns:
        The groups. One without a percentage pays `DEFAULT_EXTRA_PERCENT`.

    Raises:
        HydraError: An option is malformed or does not apply to the items.
    """
    if len(options) > MAX_WANTS:
        raise HydraError(f"{len(options)} groups are wanted", expected=f"at most {MAX_WANTS}")
    wants = tuple(_respelled(_parse(option), view) for option in options)
    check_wants(wants, view)
    return wants


def wanted_classes(options: Sequence[str], columns: Sequence[Column]) -> list[str]:
    """Return the class names that the values of `--want` ask for, including names that the label does not have yet.

    Raises:
        HydraError: One of the `options` is malformed.
    """
    subjects = {"class"} - {column.name for column in columns}
    subjects |= {column.name for column in with_role(columns, "label")}
    return wanted_names(options, subjects)


def wanted_names(options: Sequence[str], subjects: set[str]) -> list[str]:
    """Return the values that `--want` options require any of the columns `subjects` to equal, such as "Female".

    Raises:
        HydraError: One of the `options` is malformed.
    """
    conditions = wanted_conditions(options)
    named = [each.value for each in conditions if each.subject in subjects and each.comparison == "="]
    return [name for name in named if not _STRAY_SYNTAX.search(name)]


def wanted_conditions(options: Sequence[str]) -> list[Condition]:
    """Parse the values of `--want` into a flat list of conditions, without checking them against any columns.

    Raises:
        HydraError: One of the `options` is malformed.
    """
    return [condition for option in options for condition in _parse(option).conditions]


def check_wants(wants: Sequence[WantedGroup], view: RowView) -> None:
    """Check that each condition of the wanted groups names a column of the campaign, and a value that suits it.

    Raises:
        HydraError: A condition cannot be tested on the campaign's items.
    """
    subjects = _subjects(view)
    class_names = view.class_names
    known_classes = set(class_names)
    columns = {column.name: column for column in view.columns}
    for condition in chain.from_iterable(want.conditions for want in wants):
        subject = subjects.get(condition.subject)
        invalid = f"invalid condition {str(condition)!r}"
        if subject is None:
            raise HydraError(invalid, expected=f"one about {abbreviate(list(subjects), 30)}")
        if subject is _Subject.NUMBER:
            _number(condition.value)
        elif subject is _Subject.DATE:
            _day(condition.value)
        elif condition.comparison not in ("=", "!="):
            raise HydraError(invalid, expected="= or !=, since it is not about a number")
        elif subject is _Subject.CATEGORY:
            column = columns[condition.subject]
            items.encode([column], {column.name: condition.value})
            if condition.value not in column.indices and _STRAY_SYNTAX.search(condition.value):
                raise HydraError(invalid, expected="a single =, commas between conditions, and + before a rate")
        elif subject is _Subject.CLASS and condition.value not in known_classes:
            raise HydraError(invalid, expected=f"one of the classes {abbreviate(class_names)}")


def class_bonuses(wants: Sequence[WantedGroup], view: RowView) -> dict[str, int]:
    """Return the bonus percentage by class name, for the classes that a sponsor wants without any further condition."""
    subjects = _subjects(view)
    bonuses = {}
    for want in sorted(wants, key=lambda each: each.extra_percent):
        first, *others = want.conditions
        if not others and subjects[first.subject] is _Subject.CLASS and first.comparison == "=":
            bonuses[first.value] = want.extra_percent
    return bonuses


def find_groups(view: RowView, wants: Sequence[WantedGroup], found: Sequence[items.Item]) -> Iterator[list[int]]:
    """Yield, for each item, the numbers of the groups to which it belongs: its class, and any wanted groups.

    Args:
        view: The campaign's columns.
        wants: The sponsor's wanted groups, which must have passed `check_wants`.
        found: Well-formed items.

    Yields:
        Group numbers. Each class is a group, numbered by its index, and `wants[i]` has the number `view.classes + i`.
    """
    subjects = _subjects(view)
    class_names = view.class_names
    class_subjects = [name for name, subject in subjects.items() if subject is _Subject.CLASS]
    for item in found:
        label = view.label(item)
        facts = dict(view.cells(item)) if wants else {}
        for name in class_subjects:
            facts[name] = class_names[label]
        groups = [label]
        for number, want in enumerate(wants, view.classes):
            if all(_holds(each, subjects[each.subject], facts[each.subject]) for each in want.conditions):
                groups.append(number)
        yield groups


def _parse(option: str) -> WantedGroup:
    """Parse one value of `--want`, without checking it against any columns."""
    invalid = f"invalid --want {option[:200]!r}"
    example = 'a group such as "Older women: sex=Female,age>65 +50%"'
    parts = _WANT.fullmatch(option.strip())
    if parts is None or len(option.splitlines()) != 1:
        raise HydraError(invalid, expected=example)
    conditions = []
    for text in next(csv.reader([parts["conditions"]], skipinitialspace=True)):
        match = _CONDITION.fullmatch(text)
        if match is None:
            raise HydraError(invalid, expected=example)
        value, _ = values.parse(match[3])  # spelled as the readers spell a category
        conditions.append({"subject": match[1].strip(), "comparison": match[2], "value": value})
    extra_percent = parts["extra"] or DEFAULT_EXTRA_PERCENT
    fields = {"title": parts["title"] or "", "conditions": conditions, "extra_percent": extra_percent}
    try:
        return WantedGroup.from_dict(fields)
    except ValidationError as error:
        raise HydraError(f"{invalid}: {error}", expected=example) from error


def _respelled(want: WantedGroup, view: RowView) -> WantedGroup:
    """Return a group whose conditions spell each name as the campaign does, since validators compare names exactly."""
    columns = {"class": view.class_column} | {column.name: column for column in view.columns}
    conditions = []
    for condition in want.conditions:
        column = columns.get(condition.subject)
        conditions.append(replace(condition, value=column.respell(condition.value)) if column else condition)
    return replace(want, conditions=tuple(conditions))


def _subjects(view: RowView) -> dict[str, _Subject]:
    """Return what conditions may name. A column that is called "class" hides the alias of the label."""
    subjects = {}
    if view.class_column:
        subjects = {"class": _Subject.CLASS, view.class_column.name: _Subject.CLASS}
    cells = [column for column in view.columns if column.kind == "number" or accepts_new_categories(column)]
    return subjects | {column.name: _Subject.DATE if column.date else _Subject(column.kind) for column in cells}


def _holds(condition: Condition, subject: _Subject, fact: Any) -> bool:
    if fact is None:
        return False  # even for !=, or blanking a cell would earn extra pay
    if subject is _Subject.DATE:
        return _COMPARISONS[condition.comparison](fact // dates.DAY, _day(condition.value))
    value = _number(condition.value) if subject is _Subject.NUMBER else condition.value
    return _COMPARISONS[condition.comparison](fact, value)


@lru_cache(MAX_WANTS * MAX_CONDITIONS)
def _number(text: str) -> float:
    """Return a number as the readers parse it."""
    _, number = values.parse(text)
    if number is None or "," in text or abs(number) > float(np.finfo(np.float32).max):
        raise HydraError(f"a condition compares a number with {text!r}", expected="a number such as 65 or 0.5")
    return number


def _day(text: str) -> int:
    """Return the days since 1970 of a date without a time."""
    seconds = dates.date_readings(text).get(dates.DateOrder.EVIDENT)
    # Python releases disagree on which other characters are digits or letters.
    if seconds is None or seconds % dates.DAY or not text.isascii():
        raise HydraError(f"a condition compares a date with {text!r}", expected="a day such as 2024-12-31")
    return seconds // dates.DAY
