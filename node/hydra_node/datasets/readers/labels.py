"""Whether a label column holds one class, several classes, or a number.

The wrong reading would train a useless model without any error, so labels that allow two readings are refused.
"""

import re
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from hydra_node.datasets.columns import LabelKind
from hydra_node.datasets.errors import InvalidDataError, unsupported
from hydra_node.datasets.readers import values
from hydra_node.datasets.readers.formats import MAX_CLASSES
from hydra_node.datasets.readers.profile import ColumnProfile

SCORE_NAMES = ("score", "rating", "stars", "similarity", "similarity_score", "relatedness_score")
_SEPARATORS = "|;,"
_RARE_SEPARATORS = "/+# "  # more often part of a name
_FEW_CLASSES = 20
_ENTITY_TAGS = re.compile(r"((O|[BIES]-\S+) ){2}")
_AMOUNT = re.compile(r"-?[$€£¥₹]\s?[\d,.]+|[-+]?[\d,.]+\s?[$€£¥₹%]")
_STRUCTURE = re.compile(r"""\[?\s*\{\s*["']|\[\s*\[""")
_AS_NUMBER = "--label-kind number for regression on a table"
_AS_SEVERAL = "--label-kind categories for several classes per row"
_AS_TEXT = "write each row's input and answer as plain texts, and name them with --prompt and --completion"
_YES = ("1", "true", "True", "TRUE")
_NO = ("0", "false", "False", "FALSE")


def refuse_tags(name: str, profile: ColumnProfile, *, has_words: bool) -> None:
    """Raise InvalidDataError if the label column `name` has a tag for each word, given whether a column lists words."""
    has_several = profile.counts["list"] or 2 * profile.counts["phrase"] > profile.counts["word"]
    if (has_words and has_several) or any(map(_ENTITY_TAGS.match, profile.names)):
        raise unsupported(f"words with a tag for each ({name!r})", _AS_TEXT)


def infer_kind(name: str, profile: ColumnProfile, *, has_texts: bool) -> LabelKind:
    """Return what the label column `name` holds, given whether the input has texts.

    Raises:
        InvalidDataError: The values allow more than one reading.
    """
    if any(map(_STRUCTURE.match, profile.names)):
        raise InvalidDataError(
            f"the label column {name!r} holds structured annotations, such as spans or boxes",
            expected="a class, a list of classes, or a number",
            remedy="convert it to one of these, or name another column with --label",
        )
    if profile.counts["list"]:
        return _kind_of_lists(name, profile)
    if profile.kind == "number":
        return _kind_of_numbers(name, profile, has_texts=has_texts)
    amounts = [each for each in profile.names if _AMOUNT.fullmatch(each)]
    if len(amounts) > max(_FEW_CLASSES, len(profile.names) / 2):
        raise _ambiguous(
            name, f"{min(amounts)!r} may be a number with a unit", "plain numbers for regression on a table"
        )
    if _joins_classes(name, profile.names):
        return "categories"
    if len(profile.names) > max(_FEW_CLASSES, 0.9 * profile.scalars):
        raise _ambiguous(name, "almost every row has its own label", "--prompt and --completion to generate texts")
    return "category"


def _kind_of_lists(name: str, profile: ColumnProfile) -> LabelKind:
    if not profile.has_only_short_lists:
        return "categories"
    if profile.counts["empty list"]:
        raise _ambiguous(name, "no list has several classes, so an empty one may be an unlabeled row", _AS_SEVERAL)
    return "category"


def _kind_of_numbers(name: str, profile: ColumnProfile, *, has_texts: bool) -> LabelKind:
    with_comma = [each for each in profile.names if "," in each]
    if with_comma and all(each.count(",") == 1 for each in with_comma):
        raise _ambiguous(name, f"{min(with_comma)!r} may be a number or a list", f"{_AS_NUMBER}, {_AS_SEVERAL}")
    if _joins_classes(name, profile.names):
        return "categories"
    if profile.counts["fraction"]:
        return "number"
    distinct = len(profile.names)
    if distinct <= _FEW_CLASSES:
        return "category"
    are_indices = profile.low in (0, 1) and profile.high < 2 * distinct
    if name.lower() in SCORE_NAMES or (has_texts and not are_indices):
        return "number"
    if not are_indices:
        raise _ambiguous(name, f"it has {distinct:,} different whole numbers", _AS_NUMBER)
    return "category"


def _joins_classes(column: str, names: set[str]) -> bool:
    """Tell "billing,refund", whose parts are labels of other rows, from a name such as "Food, drink"."""
    separator = find_separator(names)
    if not separator:
        return False
    parts = _parts(names, separator)
    also_alone = parts.keys() & names
    if separator in _SEPARATORS and 2 * len(also_alone) > len(parts):
        return True
    if also_alone or parts.total() > len(parts):
        example = min(name for name in names if separator in name)
        raise _ambiguous(column, f"{example!r} may be one class or several", _AS_SEVERAL)
    return False


def find_separator(names: set[str]) -> str:
    """Return the character that may join several classes in these labels, or ""."""
    for separator in _SEPARATORS:
        if _parts(names, separator):
            return separator
    for separator in _RARE_SEPARATORS:
        parts = _parts(names, separator)
        all_occur_alone = parts.keys() <= names
        mostly_combinations = len(names) > 2 * len(parts.keys() | {name for name in names if separator not in name})
        if parts and (all_occur_alone or mostly_combinations):
            return separator
    return ""


def _parts(names: set[str], separator: str) -> Counter[str]:
    return Counter(part.strip() for name in names if separator in name for part in name.split(separator))


def _ambiguous(column: str, reason: str, alternative: str) -> InvalidDataError:
    return InvalidDataError(
        f"cannot tell what kind of label column {column!r} holds: {reason}",
        remedy=f"pass {alternative}, or --label-kind category for one class per row",
    )


@dataclass
class LabelLists:
    """The classes in a column that has several per row. `add` every cell before you `read` any.

    Attributes:
        separator: The text between the classes of a cell; see `values.split`.
    """

    separator: str | None
    _items: set[str] = field(default_factory=set)
    _lengths: set[int] = field(default_factory=set)
    _has_repeats: bool = False

    def add(self, cell: Any) -> None:
        """Account for a cell. Raises ValueError if it holds anything but classes."""
        if self.is_missing(cell):
            return
        items = self._split(cell)
        for item in items:
            _, number = values.parse(item)
            is_fraction = number is not None and not number.is_integer()
            if is_fraction or not 0 < len(item) <= values.MAX_NAME or item.count("[") != item.count("]"):
                raise ValueError(f"{item[:60]!r} is not a class name or a whole number")
            if self.separator and item.count("(") != item.count(")") and not values.is_list(cell):
                raise ValueError(f"splitting at {self.separator!r} leaves unmatched parentheses in {item[:60]!r}")
        self._has_repeats |= len(set(items)) < len(items)
        self._items.update(items)
        if items:
            self._lengths.add(len(items))
        if max(len(self._items), len(items)) > MAX_CLASSES:
            raise ValueError(f"more than {MAX_CLASSES:,} classes")

    def is_missing(self, cell: Any) -> bool:
        """Return whether a cell has no label, which differs from an empty set of classes."""
        return cell is None or str(cell).strip() in values.NULLS

    def check(self) -> None:
        """Raise ValueError if the cells, taken together, are unlikely to mean what `read` would return."""
        if self.is_multi_hot:
            return
        are_marks = all(item in (*_YES, *_NO) or values.parse(item)[1] is not None for item in self._items)
        if are_marks and self._has_repeats:
            raise ValueError(
                "a list repeats a number: name each class once, or give every row a value for each class, 0 or 1"
            )
        for separator in _SEPARATORS:
            parts = _parts(self._items, separator)
            if parts and parts.keys() <= self._items:
                raise ValueError(f"some classes are still joined by {separator!r}: use one separator throughout")

    @property
    def is_multi_hot(self) -> bool:
        """Whether every cell has a 0 or a 1 for each class, such as [0, 1, 1]."""
        return len(self._lengths) == 1 and self._lengths != {1} and self._items <= {*_YES, *_NO}

    def names(self) -> set[str]:
        """Return the names of all classes."""
        if self.is_multi_hot:
            return set(map(str, range(max(self._lengths))))
        return self._items - values.NULLS

    def read(self, cell: Any) -> list[str]:
        """Return the names of a cell's classes."""
        items = self._split(cell)
        if self.is_multi_hot:
            return [str(position) for position, item in enumerate(items) if item in _YES]
        return items

    def _split(self, cell: Any) -> list[str]:
        return [values.to_name(item) for item in values.split(cell, self.separator)]


def merge_indicators(record: dict[str, Any], option: str) -> dict[str, Any]:
    """For `--label A,B`, replace the columns A and B by a list of those that are 1. Raises ValueError."""
    if "," not in option or option in record:
        return record
    marks = {name: values.to_name(record.get(name)) for name in option.split(",")}
    for name, mark in marks.items():
        if mark not in (*_YES, *_NO):
            raise ValueError(
                f"{name!r} is {mark[:60] or 'missing'!r}, but each of several label columns must be 0 or 1"
            )
    others = {name: value for name, value in record.items() if name not in marks}
    return others | {option: [name for name, mark in marks.items() if mark in _YES]}
