"""Decide whether a label column holds classes or numbers, and refuse several labels per row.

The wrong reading would train a useless model without any error, so labels that allow two readings are refused.
"""

import re
from collections import Counter
from collections.abc import Collection

from hydra_node.datasets.columns import LabelKind
from hydra_node.datasets.errors import InvalidDataError, unsupported_task_error
from hydra_node.datasets.readers.profile import ColumnProfile

SCORE_NAMES = ("score", "rating", "stars", "similarity", "similarity_score", "relatedness_score")
_SEPARATORS = "|;,"
_RARE_SEPARATORS = "/+# "  # more often part of a name
_FEW_CLASSES = 20
_ENTITY_TAGS = re.compile(r"((O|[BIES]-\S+) ){2}")
_AMOUNT = re.compile(r"-?[$€£¥₹]\s?[\d,.]+|[-+]?[\d,.]+\s?[$€£¥₹%]")
_STRUCTURE = re.compile(r"""\[?\s*\{\s*["']|\[\s*\[""")
_AS_NUMBER = "--label-kind number for regression"
_AS_TEXT = "write each row's input and answer as plain texts, and name them with --prompt and --completion"
_SEVERAL = "several labels for each row"


def refuse_lists(name: str, profile: ColumnProfile) -> None:
    """Raise InvalidDataError if the label column `name` has lists of several labels, or a tag for each word."""
    if "list of several" in profile.first:
        task = f"{_SEVERAL}, or a tag for each word ({profile.first['list of several']}, column {name!r})"
        raise unsupported_task_error(task, f"keep one class in each row, or {_AS_TEXT}")
    if any(map(_ENTITY_TAGS.match, profile.names)):
        raise unsupported_task_error(f"a tag for each word (column {name!r})", _AS_TEXT)


def refuse_several_columns(option: str, columns: Collection[str]) -> None:
    """Raise InvalidDataError if the value of `--label` names several of the `columns`, as in A,B."""
    if option not in columns and set(option.split(",")).issubset(columns):
        raise unsupported_task_error(_SEVERAL, "name one column with --label, and train a model for each of them")


def infer_kind(name: str, profile: ColumnProfile, *, has_texts: bool) -> LabelKind:
    """Return "category" if the label column `name` holds classes, or "number" if it holds values for a regression.

    `has_texts` says whether the model's input is text. If so, a label with many different whole numbers that do not
    look like class indices is taken for a score, instead of being refused as ambiguous.

    Raises:
        InvalidDataError: The values allow more than one reading.
    """
    if any(map(_STRUCTURE.match, profile.names)):
        raise InvalidDataError(
            f"the label column {name!r} holds structured annotations, such as spans or boxes",
            expected="a class or a number",
            remedy="name another column with --label, or pass --label-kind category to make each value one class",
        )
    if profile.counts["list"]:
        return "category"
    if profile.kind == "number":
        return _kind_of_numbers(name, profile, has_texts=has_texts)
    amounts = [each for each in profile.names if _AMOUNT.fullmatch(each)]
    if len(amounts) > max(_FEW_CLASSES, len(profile.names) / 2):
        raise _ambiguous(name, f"{min(amounts)!r} may be a number with a unit", "plain numbers for regression")
    _refuse_joined_classes(name, profile.names)
    if len(profile.names) > max(_FEW_CLASSES, 0.9 * profile.scalars):
        raise _ambiguous(name, "almost every row has its own label", "--prompt and --completion to generate texts")
    return "category"


def _kind_of_numbers(name: str, profile: ColumnProfile, *, has_texts: bool) -> LabelKind:
    with_comma = [each for each in profile.names if "," in each]
    if with_comma and all(each.count(",") == 1 for each in with_comma):
        raise _ambiguous(name, f"{min(with_comma)!r} may be a number or a list", _AS_NUMBER)
    _refuse_joined_classes(name, profile.names)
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


def _refuse_joined_classes(column: str, names: set[str]) -> None:
    """Tell "billing,refund", whose parts occur in other labels too, from a name such as "Food, drink"."""
    separator = find_separator(names)
    if not separator:
        return
    parts = _parts(names, separator)
    if parts.keys() & names or parts.total() > len(parts):
        example = min(name for name in names if separator in name)
        raise unsupported_task_error(
            f"{_SEVERAL} ({example!r} in column {column!r})",
            "keep one class in each row, or pass --label-kind category to make each different value one class",
        )


def find_separator(names: set[str]) -> str:
    """Return the character that seems to join several classes in one label, as in "billing,refund", or else ""."""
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
