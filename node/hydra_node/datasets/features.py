"""Fixed-shape encoding of rows, for the `mlp` and `cnn` networks and for campaign items other than `records`.

Categories are one-hot encoded (all zeros if missing). A number column with missing values becomes the value, or the
column's mean, followed by a missing-value indicator. Texts are zero-padded UTF-8 bytes, and images are resized. In a
conversation, a control character starts each message and stands for its role. Several columns are flattened and
concatenated. For a network, a date becomes several features: see `dates`.
"""

import math
import re
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import dates, images, records
from hydra_node.datasets.columns import Column, Row, abbreviate, with_role
from hydra_node.datasets.errors import InvalidDataError, TooLongError

ROLE_MARKS = {"system": "\x01", "user": "\x02", "assistant": "\x03"}
_ROLES = {mark: role for role, mark in ROLE_MARKS.items()}
_MESSAGE = re.compile("([\x01-\x03])([^\x01-\x03]*)")


def encoded_columns(columns: Sequence[Column], *, normalize: bool = False) -> list[Column]:
    """Return the columns that become features. Built-in models, which `normalize`, read no prompts or completions."""
    roles = ("input",) if normalize else ("system", "input", "prompt", "completion")
    return [column for column in columns if column.role in roles]


def feature_shape(columns: Sequence[Column], *, normalize: bool = True) -> tuple[int, ...]:
    """Return the shape of one row's features. Raises InvalidDataError if the inputs have no fixed shape."""
    if any(column.kind == "audio" for column in with_role(columns, "input")):
        raise InvalidDataError("recordings have no fixed size", remedy="train Whisper on them, or export to .parquet")
    shapes = [_shape(column, normalize) for column in encoded_columns(columns, normalize=normalize)]
    if not shapes or not all(shapes):
        raise InvalidDataError(
            "the data has no fixed-size input columns",
            expected="numbers, categories, arrays, images or texts",
            remedy="train a pretrained language model on prompts and conversations",
        )
    return shapes[0] if len(shapes) == 1 else (sum(map(math.prod, shapes)),)


def one_hot_ranges(columns: Sequence[Column]) -> list[range]:
    """Return for each categorical input column the indices of its normalized features."""
    ranges = []
    start = 0
    for column in with_role(columns, "input"):
        end = start + math.prod(_shape(column, normalize=True))
        if column.kind == "category" and column.names:
            ranges.append(range(start, end))
        start = end
    return ranges


def lacks_gaps(column: Column) -> bool:
    """Return whether a network has no feature for a gap in this column, because training had none."""
    return column.kind == "number" and column.role == "input" and not (column.missing or column.date)


def raw_dtype(columns: Sequence[Column]) -> str:
    """Return "u1" if the features are bytes before normalization, otherwise "f4"."""
    inputs = encoded_columns(columns)
    are_bytes = all(column.kind in ("image", "text", "messages") or column.dtype == "uint8" for column in inputs)
    return "u1" if are_bytes else "f4"


def to_features(
    columns: Sequence[Column], rows: Sequence[Row], *, normalize: bool = True
) -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    """Encode rows, with identical results on every machine.

    Args:
        columns: The dataset's columns.
        rows: `n` rows.
        normalize: Apply each column's mean and scale, and make images channels-first in [0, 1].

    Returns:
        Features `(n, *feature_shape(columns))` and labels `(n,)`, which are zero if there is no label column.

    Raises:
        InvalidDataError: A value does not fit its column.
    """
    shape = feature_shape(columns, normalize=normalize)
    parts = [
        _encode(column, [row[column.name] for row in rows], normalize).reshape(
            len(rows), math.prod(_shape(column, normalize))
        )
        for column in encoded_columns(columns, normalize=normalize)
    ]
    label = with_role(columns, "label")
    labels = [row[label[0].name] if label else 0 for row in rows]
    if not all(isinstance(each, int | np.integer) for each in labels):
        raise InvalidDataError(f"column {label[0].name!r}: a label is missing or is not a class")
    return np.concatenate(parts, axis=1, dtype=np.float32).reshape(len(rows), *shape), np.array(labels, np.int64)


def from_features(columns: Sequence[Column], features: NDArray[Any], label: int) -> Row:
    """Return the row of an item, given its flat array `features`. A table's input categories are given by name."""
    row: Row = {column.name: label for column in with_role(columns, "label")}
    if records.is_table(columns):
        row |= records.decode(columns, features.tobytes())
    else:
        row |= {column.name: _decode(column, values) for column, values in split(columns, features)}
    return {column.name: row[column.name] for column in columns}


def split(columns: Sequence[Column], features: NDArray[Any]) -> Iterator[tuple[Column, NDArray[Any]]]:
    """Yield each encoded column with its part (..., width) of flat, unnormalized `features` (..., total)."""
    start = 0
    for column in encoded_columns(columns):
        end = start + math.prod(_shape(column))
        yield column, features[..., start:end]
        start = end


def is_canonical(columns: Sequence[Column], features: NDArray[Any]) -> NDArray[np.bool_]:
    """Return which of the flat, unnormalized `features` (n, total) are the encoding of a row, as (n,).

    Decoding ignores what the others hold besides, so one row could be submitted in many forms.
    """
    if records.is_table(columns):
        return np.array([records.is_canonical(columns, row.tobytes()) for row in features], dtype=np.bool_)
    valid = np.ones(len(features), dtype=np.bool_)
    for column, values in split(columns, features):
        if column.kind == "messages":
            valid &= values[:, 0] <= len(ROLE_MARKS)
            valid &= (values == ord(ROLE_MARKS["assistant"])).any(axis=1) | (column.role == "prompt")
    return valid


def _shape(column: Column, normalize: bool = False) -> tuple[int, ...]:
    if column.date and normalize:
        return (dates.FEATURES,)
    if column.kind == "image" and normalize:
        return column.shape[2:] + column.shape[:2]
    if column.kind == "number":
        return (2,) if column.missing else (1,)
    if column.kind == "category":
        return (len(column.names),)
    return () if column.kind in ("tokens", "words", "categories", "tags") else column.shape


def _encode(column: Column, values: list[Any], normalize: bool) -> NDArray[Any]:
    mean, scale = (column.mean, column.scale) if normalize else (0, 1)
    if column.kind == "category":
        return np.equal.outer(np.array(values, np.float64), np.arange(len(column.names)))
    if column.kind in ("text", "messages"):
        texts = (value or "" if column.kind == "text" else _join_messages(column, value or []) for value in values)
        return _pad(column, [text.encode() for text in texts])
    if column.kind == "number" and (column.missing or (column.date and normalize)):
        return _encode_with_gaps(column, np.array(values, np.float64), normalize)
    if any(value is None for value in values):
        raise InvalidDataError(f"column {column.name!r}: the value is missing")
    if column.kind == "image":
        pixels = [images.to_pixels(images.decode(value), column.shape) for value in values]
        if normalize:
            return np.array([np.atleast_3d(each).transpose(2, 0, 1) for each in pixels], np.float32) / 255
        return np.array(pixels)
    array: NDArray[np.floating] = np.array(values, "f8" if column.kind == "number" else "f4")
    return (array - mean) / scale


def _encode_with_gaps(column: Column, numbers: NDArray[np.float64], normalize: bool) -> NDArray[np.float64]:
    if column.date and normalize:
        return dates.to_features(column, numbers)
    filled = np.nan_to_num(numbers, nan=column.mean)
    if normalize:
        filled = (filled - column.mean) / column.scale
    return np.stack([filled, np.isnan(numbers)], axis=1)


def _join_messages(column: Column, messages: list[dict[str, str]]) -> str:
    roles = {message["role"] for message in messages}
    if not roles <= ROLE_MARKS.keys() or ("assistant" not in roles and column.role != "prompt"):
        raise InvalidDataError(
            f"column {column.name!r}: the roles are {abbreviate(sorted(roles))}",
            expected="an assistant, and no others than system and user",
        )
    further_fields = sorted({name for message in messages for name in message} - {"role", "content"})
    if further_fields:
        raise InvalidDataError(
            f"column {column.name!r}: a message has {abbreviate(further_fields)}",
            expected="only a role and content in a campaign's conversations",
        )
    if any(_MESSAGE.search(message["content"]) for message in messages):
        raise InvalidDataError(f"column {column.name!r}: a message has a control character from U+0001 to U+0003")
    return "".join(ROLE_MARKS[message["role"]] + message["content"] for message in messages)


def _pad(column: Column, texts: list[bytes]) -> NDArray[np.uint8]:
    width = math.prod(column.shape)
    longest = max(map(len, texts), default=0)
    if longest > width:
        raise TooLongError(f"column {column.name!r}: the text has {longest} bytes", expected=f"at most {width}")
    return np.frombuffer(b"".join(text.ljust(width, b"\0") for text in texts), np.uint8)


def _decode(column: Column, values: NDArray[Any]) -> Any:
    if column.kind in ("text", "messages"):
        text = values.astype(np.uint8).tobytes().rstrip(b"\0").decode(errors="replace")
        if column.kind == "text":
            return text
        return [{"role": _ROLES[mark], "content": content} for mark, content in _MESSAGE.findall(text)]
    if column.kind == "image":
        return images.encode(values.astype(np.uint8).reshape(column.shape))
    return values.astype(column.dtype, copy=False).reshape(column.shape)
