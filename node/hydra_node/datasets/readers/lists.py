"""Cells that hold several values: real lists, lists written as text, and values joined by a separator."""

import ast
import json
import re
from contextlib import suppress
from typing import Any

import numpy as np

_ITEM = re.compile(r"""'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+"|-?\d++(?:\.\d*+)?+|true|false|True|False""")
_WRITTEN_LIST = re.compile(rf"\s*+\[\s*+(?:(?:{_ITEM.pattern})[,\s]*+)*+\]\s*+")


def is_list(value: Any) -> bool:
    """Return whether a value is a list, or a flat list as JSON, Python or NumPy writes it into a CSV file."""
    if isinstance(value, str):
        return _WRITTEN_LIST.fullmatch(value) is not None
    return isinstance(value, list | np.ndarray)


def split(value: Any, separator: str | None = None) -> list[Any]:
    """Return the items of a cell.

    Args:
        value: A list, a text or a single item.
        separator: What divides a text that is not a written list. None stands for whitespace, and "" for nothing.

    Raises:
        ValueError: An item is neither a string nor a number.
    """
    if isinstance(value, str):
        return _split_text(value, separator)
    if isinstance(value, np.ndarray):
        value = value.tolist()
    items = value if isinstance(value, list) else [value]
    for item in items:
        if not isinstance(item, str | int | float):
            raise ValueError(f"{str(item)[:60]} is neither a string nor a number")
    return items


def _split_text(text: str, separator: str | None) -> list[Any]:
    if is_list(text):
        # Item by item, because NumPy writes no commas, and Python would join adjacent strings.
        return [_read_item(item) for item in _ITEM.findall(text)]
    parts = [text] if separator == "" else text.split(separator)
    return [part for part in parts if part.strip()]


def _read_item(literal: str) -> Any:
    with suppress(ValueError):  # not JSON
        return json.loads(literal)
    try:
        return ast.literal_eval(literal)
    except SyntaxError as error:
        raise ValueError(f"{literal[:60]!r} is not a valid list item") from error
