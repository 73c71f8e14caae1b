"""Fixed-shape encoding of rows, for the `mlp` and `cnn` networks and for exports to `.npz`.

Categories are one-hot encoded (all zeros if missing). A number column with missing values becomes the value, or the
column's mean, followed by a missing-value indicator. Texts are zero-padded UTF-8 bytes, and images are resized.
Several columns are flattened and concatenated. For a network, a date becomes several features: see `dates`.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import dates, images
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.datasets.errors import InvalidDataError


def feature_shape(columns: Sequence[Column], *, normalize: bool = True) -> tuple[int, ...]:
    """Return the shape of one row's features. Raises InvalidDataError if the inputs have no fixed shape."""
    if any(column.kind == "audio" for column in with_role(columns, "input")):
        raise InvalidDataError("recordings have no fixed size", remedy="train Whisper on them, or export to .parquet")
    shapes = [_shape(column, normalize) for column in with_role(columns, "input")]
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
    inputs = with_role(columns, "input")
    are_bytes = all(column.kind in ("image", "text") or column.dtype == "uint8" for column in inputs)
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
        for column in with_role(columns, "input")
    ]
    label = with_role(columns, "label")
    labels = [row[label[0].name] if label else 0 for row in rows]
    if not all(isinstance(each, int | np.integer) for each in labels):
        raise InvalidDataError(f"column {label[0].name!r}: a label is missing or is not a class")
    return np.concatenate(parts, axis=1, dtype=np.float32).reshape(len(rows), *shape), np.array(labels, np.int64)


def _shape(column: Column, normalize: bool = False) -> tuple[int, ...]:
    if column.date and normalize:
        return (dates.FEATURES,)
    if column.kind == "image" and normalize:
        return column.shape[2:] + column.shape[:2]
    if column.kind == "number":
        return (2,) if column.missing else (1,)
    if column.kind == "category":
        return (len(column.names),)
    return () if column.kind in ("messages", "tokens") else column.shape


def _encode(column: Column, values: list[Any], normalize: bool) -> NDArray[Any]:
    mean, scale = (column.mean, column.scale) if normalize else (0, 1)
    if column.kind == "category":
        return np.equal.outer(np.array(values, np.float64), np.arange(len(column.names)))
    if column.kind == "text":
        return _pad(column, [(value or "").encode() for value in values])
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


def _pad(column: Column, texts: list[bytes]) -> NDArray[np.uint8]:
    width = math.prod(column.shape)
    longest = max(map(len, texts), default=0)
    if longest > width:
        raise InvalidDataError(f"column {column.name!r}: the text has {longest} bytes", expected=f"at most {width}")
    return np.frombuffer(b"".join(text.ljust(width, b"\0") for text in texts), np.uint8)
