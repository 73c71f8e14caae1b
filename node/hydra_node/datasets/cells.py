"""The bytes of one value in a campaign's item. All numbers are little-endian.

    number      a finite float64 other than -0.0; a date is its whole seconds since 1970
    category    its name in UTF-8
    text        UTF-8
    array       its elements in C order
    image       the height and the width as uint16, then the rows of gray or RGB pixels
    audio       int16 samples at 16 kHz
    messages    a JSON list without whitespace

A list, and the JSON text of a conversation's tools, has at most `MAX_JSON_VALUES` commas and opening brackets.

Categories are spelled out, because a campaign cannot list them in advance: the people whom its reference set lacks
bring new ones. Only labels must be among their column's `names`. Photos and recordings are not compressed, so no
stranger's bytes reach a media decoder.
"""

import math
import re
import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import audio, dates, unicode
from hydra_node.datasets.columns import ChatMessage, Column, abbreviate
from hydra_node.datasets.errors import InvalidDataError, TooLongError
from hydra_node.system.schema import count_json_values

MAX_JSON_VALUES = 50_000
"""The most values in a cell that holds JSON, as `count_json_values` counts them."""
_NUMBER = struct.Struct("<d")
_SIDES = struct.Struct("<HH")
_SAMPLE_BYTES = 2
_MAX_NUMBER = float(np.finfo(np.float32).max)  # models compute in float32
_MAX_DEPTH = 32
_SPEAKERS = {"system", "user", "assistant", "tool"}
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u200b\u2028-\u202e\u2060-\u2069\ufeff]")


def accepts_new_categories(column: Column) -> bool:
    """Return whether a campaign's contributors may use category names that the column does not list."""
    return column.kind == "category" and column.role != "label"


def respell(column: Column, value: Any) -> Any:
    """Return a contributed category in the spelling that `column` lists, and any other value unchanged."""
    return column.respell(value) if column.kind == "category" and value is not None else value


def max_bytes(column: Column) -> int:
    """Return the most bytes that a contributed value in this column can take when it is encoded.

    Raises:
        InvalidDataError: The column sets no such limit, so a campaign cannot collect it.
    """
    match column.kind, column.shape:
        case "number", _:
            return _NUMBER.size
        case "category", _ if column.role == "label":
            return max((len(name.encode()) for name in column.names), default=0)
        case "array", (_, *_):
            return math.prod(column.shape) * np.dtype(column.dtype).itemsize
        case "image", (height, width, *channels):
            side = max(height, width)
            return _SIDES.size + side * side * math.prod(channels)
        case "audio", (samples,) if samples <= audio.MAX_SAMPLES:
            return _SAMPLE_BYTES * samples
        case "text" | "category" | "messages" | "words" | "categories" | "tags", (limit,):
            return limit
    raise InvalidDataError(f"column {column.name[:80]!r}: a campaign cannot collect {column.kind} of this shape")


def encode(column: Column, value: Any) -> bytes:
    """Validate one value of a contributed row, and return its canonical bytes. See `items.Cells` for the types.

    Raises:
        TooLongError: A text, name, conversation or recording exceeds the column's limit.
        ValueError: The value does not fit the column otherwise.
    """
    match column.kind:
        case "number":
            return _encode_number(column, value)
        case "array":
            return _encode_array(column, value)
        case "image":
            return _encode_image(column, value)
        case "audio":
            return _encode_audio(column, value)
        case "category" if column.role == "label":
            if value not in column.indices:
                raise ValueError(f"{value[:60]!r} is not one of {abbreviate(column.names)}")
            return str.encode(value)
    cell = _encode_string(column, value) if column.kind in ("text", "category") else _encode_list(column, value)
    if len(cell) > column.shape[0]:
        what = repr(value[:60]) if column.kind == "category" else "the text"
        raise TooLongError(
            f"column {column.name!r}: {what} has {len(cell)} bytes", expected=f"at most {column.shape[0]}"
        )
    return cell


def parse(column: Column, cell: bytes) -> Any:
    """Convert the bytes of one cell of a contributed row back to its value, without fully validating it.

    Raises:
        ValueError: The bytes do not fit the column. A number or an image may raise `struct.error` instead.
    """
    match column.kind:
        case "number":
            return _NUMBER.unpack(cell)[0]
        case "text" | "category":
            return cell.decode()
        case "array":
            return np.frombuffer(cell, column.dtype).reshape(column.shape)
        case "image":
            sides = _SIDES.unpack_from(cell)
            return np.frombuffer(cell, np.uint8, offset=_SIDES.size).reshape(*sides, *column.shape[2:])
        case "audio":
            return np.frombuffer(cell, "<i2")
    # Parsed JSON takes many times its size in memory.
    if len(cell) > column.shape[0]:
        raise ValueError("the list is too long")
    return msgspec.json.decode(_bounded(cell), type=list[ChatMessage] if column.kind == "messages" else list[str])


def _encode_number(column: Column, number: float) -> bytes:
    if not abs(number) <= _MAX_NUMBER:
        raise ValueError(f"{number} is not a finite number")
    if column.date and (number % 1 or not dates.EARLIEST <= number <= dates.LATEST):
        raise ValueError("the date is not a whole second of the calendar")
    return _NUMBER.pack(number + 0.0)  # adding zero turns -0.0 into 0.0


def _encode_array(column: Column, array: NDArray[Any]) -> bytes:
    if array.shape != column.shape or array.dtype != column.dtype:
        raise ValueError(f"the value is not an {column.describe()}")
    if column.dtype != "float32":
        return array.tobytes()
    if not np.isfinite(array).all():
        raise ValueError("a value is not finite")
    return np.asarray(array + 0).tobytes()


def _encode_image(column: Column, pixels: NDArray[np.uint8]) -> bytes:
    if pixels.dtype != np.uint8 or pixels.ndim < 2 or pixels.shape[2:] != column.shape[2:]:
        raise ValueError("the pixels have the wrong type or number of channels")
    height, width = pixels.shape[:2]
    longest = max(column.shape[:2])
    if not pixels.size or max(height, width) > longest:
        raise ValueError(f"the image has {width} x {height} pixels instead of 1 to {longest} a side")
    return _SIDES.pack(height, width) + pixels.tobytes()


def _encode_audio(column: Column, samples: NDArray[np.int16]) -> bytes:
    if samples.dtype != np.int16 or samples.ndim != 1 or not samples.size:
        raise ValueError("the recording has no 16-bit mono samples")
    if len(samples) > column.shape[0]:
        raise TooLongError(
            f"column {column.name!r}: the recording lasts {len(samples) / audio.SAMPLE_RATE:g} s",
            expected=f"at most {column.shape[0] / audio.SAMPLE_RATE:g} s",
        )
    return samples.tobytes()


def _encode_string(column: Column, text: str) -> bytes:
    if len(text) > column.shape[0]:
        return text.encode()  # the caller refuses it, so it need not be examined
    if column.kind == "category" and not _is_plain_name(text):
        raise ValueError(f"{text[:60]!r} is not a plain name; remove control and invisible characters")
    if "\0" in text:
        raise ValueError("the text has the control character U+0000")
    if column.role == "tools" and text:
        _check_depth(msgspec.json.decode(_bounded(text.encode()), type=list[dict[str, Any]]))
    return text.encode()


@lru_cache(256)
def _is_plain_name(name: str) -> bool:
    portable = unicode.mask_new_characters(name)
    return bool(name) and not _CONTROL.search(name) and portable == unicode.normalize("NFC", portable.strip())


def _encode_list(column: Column, entries: Sequence[Any]) -> bytes:
    if column.kind == "messages":
        return _encode_messages(column, entries)
    if column.kind != "words" and (unknown := [each for each in entries if each not in column.indices]):
        raise ValueError(f"{unknown[0][:60]!r} is not one of {abbreviate(column.names)}")
    return msgspec.json.encode(entries)


def _encode_messages(column: Column, messages: Sequence[Any]) -> bytes:
    _check_conversation(column, messages)
    ordered = [{field: each[field] for field in ChatMessage.__annotations__ if field in each} for each in messages]
    return _bounded(msgspec.json.encode(ordered))


def _bounded(json: bytes) -> bytes:
    """Return JSON as it is. Raises ValueError if parsing it would keep other threads waiting for too long."""
    if count_json_values(json) > MAX_JSON_VALUES:
        raise ValueError(f"the JSON has more than {MAX_JSON_VALUES:,} commas and opening brackets")
    return json


def _check_conversation(column: Column, messages: Sequence[ChatMessage]) -> None:
    roles = {message["role"] for message in messages}
    if not roles <= _SPEAKERS or ("assistant" not in roles and column.role != "prompt"):
        expected = "an assistant, and no others than system, user and tool"
        raise ValueError(f"the roles are {abbreviate(sorted(roles))} instead of {expected}")
    for message in messages:
        for call in message.get("tool_calls", ()):
            function = call["function"]
            if not isinstance(function.get("name"), str) or not isinstance(function.get("arguments"), dict):
                raise ValueError("a tool call lacks its name or its arguments")
            _check_depth(function)


def _check_depth(value: object, depth: int = 0) -> None:
    """Refuse deeply nested JSON. Where a parser gives up depends on the Python release, and validators must agree."""
    if depth > _MAX_DEPTH:
        raise ValueError("the value is nested too deeply")
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        for each in value:
            _check_depth(each, depth + 1)
