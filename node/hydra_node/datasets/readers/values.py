"""Conversion of the values in records to the values of typed columns."""

import json
import math
import re
import unicodedata
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.columns import Column, abbreviate
from hydra_node.datasets.readers import lists

MISSING = frozenset({"", "NA", "N/A", "n/a", "#N/A", "<NA>", "NaN", "nan", "NULL", "null", "None", "\\N", "?"})
"""Spellings of a missing number. Elsewhere they can be real values."""
MAX_NAME = 200
_NUMBER = re.compile(r"[-+]?((\d+\.?\d*|\.\d+|(\d+|\d{1,3}(\.\d{3})+),\d+)(e[-+]?\d+)?|inf|infinity)", re.A | re.I)
_MAX_FLOAT32 = float(np.finfo(np.float32).max)
_SPEAKERS = {"human": "user"} | dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "model", "bot", "ai"), "assistant")


class MissingLabelError(ValueError):
    """A row has no label."""


def to_text(value: Any) -> str:
    """Return any value as a string, which is empty if the value is missing."""
    if isinstance(value, str):
        return value
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    value = value.tolist() if isinstance(value, np.ndarray) else value
    return json.dumps(value, ensure_ascii=False, default=str) if isinstance(value, list | dict | bool) else str(value)


@lru_cache(4096)
def parse(text: str) -> tuple[str, float | None]:
    """Return a short string's canonical spelling as a category and, if it is a number, its value."""
    name = unicodedata.normalize("NFC", text.strip())
    if not _NUMBER.fullmatch(name):
        return name, None
    return name.removesuffix(".0") or "0", float(name.replace(".", "").replace(",", ".") if "," in name else name)


def converter(column: Column) -> Callable[[Any], Any]:
    """Return a function that converts a value for `column`, or raises ValueError or TypeError with the reason."""
    indices = {name: index for index, name in enumerate(column.names)}
    converters: dict[str, Callable[[Any], Any]] = {
        "text": to_text,
        "number": _to_number,
        "category": partial(_to_category, indices),
        "categories": lambda names: sorted(set(_to_indices(indices, names))),
        "tags": partial(_to_indices, indices),
        "words": _to_words,
        "image": to_image,
        "messages": _to_messages,
        "array": partial(_to_array, column),
    }
    is_open = column.kind == "category" and column.shape and column.role == "input"
    convert = to_name if is_open else converters[column.kind]
    optional = column.role in ("unused", "prompt") or (column.role == "input" and column.kind in ("number", "category"))

    def checked(value: Any) -> Any:
        result = None if value is None else convert(value)
        if result is None and column.role == "label":
            raise MissingLabelError("the row has no label")
        if result is None and not optional:
            raise ValueError(f"the row has no {column.kind if column.role == 'input' else column.role}")
        return "" if result is None and (column.role, column.kind) == ("prompt", "text") else result

    return checked


def to_image(value: Any) -> bytes:
    """Return the encoded file, given as bytes or as a Hugging Face `Image` struct."""
    data = value.get("bytes") if isinstance(value, dict) else value
    if not isinstance(data, bytes):
        raise TypeError(f"{to_text(value)[:60]!r} is not an image")
    return data


def _to_number(value: Any) -> float | None:
    name, number = parse(to_text(value))
    if name not in MISSING and (number is None or abs(number) > _MAX_FLOAT32):
        raise ValueError(f"{name[:60]!r} is not a finite number")
    return number


def to_name(value: Any) -> str:
    """Return any value's canonical spelling as a category."""
    return parse(to_text(value))[0]


def _to_category(indices: dict[str, int], value: Any) -> int | None:
    name, _ = parse(to_text(value))
    if name not in indices and name not in MISSING:
        raise ValueError(f"{name[:60]!r} is not one of {abbreviate(list(indices))}")
    return indices.get(name)


def _to_indices(indices: dict[str, int], names: list[str]) -> list[int]:
    for name in names:
        if name not in indices:
            raise ValueError(f"{name[:60]!r} is not one of {abbreviate(list(indices))}")
    return [indices[name] for name in names]


def _to_words(value: Any) -> list[str]:
    words = lists.split(value)
    if not all(isinstance(word, str) for word in words):
        raise TypeError("the words must be strings, not token IDs")
    "".join(words).encode()  # rejects unpaired surrogates
    return words


def _to_array(column: Column, value: Any) -> NDArray[Any]:
    array = np.asarray(value)
    if array.shape not in (column.shape, (math.prod(column.shape),)) or array.dtype.kind not in "biuf":
        raise ValueError(f"got shape {list(array.shape)} of {array.dtype}, not numbers of shape {list(column.shape)}")
    with np.errstate(invalid="ignore", over="ignore"):
        stored = array.astype(column.dtype)
    if not (stored == array if column.dtype == "uint8" else np.isfinite(stored)).all():
        raise ValueError(f"values are not {'integers in 0..255' if column.dtype == 'uint8' else 'finite'}")
    return stored.reshape(column.shape)


def _to_messages(value: Any) -> list[dict[str, str]]:
    turns = json.loads(value) if isinstance(value, str) else value
    if not (isinstance(turns, list) and turns and all(isinstance(turn, dict) for turn in turns)):
        raise ValueError('not a conversation such as [{"role": "user", "content": "Hi"}]')
    messages = []
    for number, turn in enumerate(turns, 1):
        role, content = turn.get("role", turn.get("from")), turn.get("content", turn.get("value"))
        if isinstance(content, list) and all(
            isinstance(part, dict) and part.get("text") is not None for part in content
        ):
            content = "".join(part["text"] for part in content)
        if (
            not (isinstance(role, str) and isinstance(content, str))
            or turn.get("tool_calls")
            or turn.get("function_call")
        ):
            raise ValueError(f"message {number} must have a role and text content, and no tool calls")
        if turn.get("weight") == 0 and _SPEAKERS.get(role, role) == "assistant":
            raise ValueError(f"message {number} has weight 0, but every assistant message is trained on")
        (role + content).encode()  # rejects unpaired surrogates
        messages.append({"role": _SPEAKERS.get(role.lower(), role.lower()), "content": content})
    return messages
