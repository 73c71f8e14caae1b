"""Fixed-shape encoding of rows, for the `mlp` and `cnn` networks.

Categories are one-hot encoded (all zeros if missing). A number column with missing values becomes the value, or the
column's mean, followed by a missing-value indicator. Images are resized, and are channels-first in [0, 1].
A date becomes several features: see `dates`. Several columns are flattened and concatenated.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import dates, images
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.datasets.errors import InvalidDataError


def feature_shape(columns: Sequence[Column]) -> tuple[int, ...]:
    """Return the shape of the array that the built-in networks read for one row with these columns.

    Raises:
        InvalidDataError: There are no inputs, or they have no fixed size, like texts and recordings.
    """
    if any(column.kind == "audio" for column in with_role(columns, "input")):
        raise InvalidDataError(
            "recordings have no fixed size", remedy="omit --model, or name a w2v-BERT or Whisper model"
        )
    shapes = [_shape(column) for column in with_role(columns, "input")]
    if not shapes or not all(shapes):
        raise InvalidDataError(
            "the data has no fixed-size input columns",
            expected="numbers, categories, arrays or images",
            remedy="train a pretrained model on texts, prompts and conversations",
        )
    return shapes[0] if len(shapes) == 1 else (sum(map(math.prod, shapes)),)


def one_hot_ranges(columns: Sequence[Column]) -> list[range]:
    """Return where each categorical input column lies in a row of `to_features`, as a range of feature indices.

    Such a column is one-hot encoded: it has one feature for each of its categories.
    """
    ranges = []
    start = 0
    for column in with_role(columns, "input"):
        end = start + math.prod(_shape(column))
        if column.kind == "category" and column.names:
            ranges.append(range(start, end))
        start = end
    return ranges


def never_missing(column: Column) -> bool:
    """Return whether a column is a numeric input that is declared to have no missing values.

    The built-in networks get no missing-value indicator for such a column, so they cannot represent an empty cell in
    it.
    """
    return column.kind == "number" and column.role == "input" and not (column.missing or column.date)


def to_features(columns: Sequence[Column], rows: Sequence[Row]) -> NDArray[np.float32]:
    """Encode rows as the normalized float32 input of a built-in network, with identical results on every machine.

    Args:
        columns: The dataset's columns, with the mean and the scale by which numbers are normalized.
        rows: `n` rows.

    Returns:
        The features of the input columns, of shape `(n, *feature_shape(columns))`.

    Raises:
        InvalidDataError: A value does not fit its column.
    """
    shape = feature_shape(columns)
    parts = [
        _encode(column, [row[column.name] for row in rows]).reshape(len(rows), math.prod(_shape(column)))
        for column in with_role(columns, "input")
    ]
    return np.concatenate(parts, axis=1, dtype=np.float32).reshape(len(rows), *shape)


def _shape(column: Column) -> tuple[int, ...]:
    if column.date:
        return (dates.DATE_FEATURES,)
    if column.kind == "image":
        return column.shape[2:] + column.shape[:2]
    if column.kind == "number":
        return (2,) if column.missing else (1,)
    if column.kind == "category":
        return (len(column.names),)
    return () if column.kind in ("text", "messages", "tokens") else column.shape


def _encode(column: Column, values: list[Any]) -> NDArray[Any]:
    if column.kind == "category":
        return np.equal.outer(np.array(values, np.float64), np.arange(len(column.names)))
    if column.date:
        return dates.date_features(np.array(values, np.float64), column.mean, column.scale)
    if column.kind == "number" and column.missing:
        numbers = np.array(values, np.float64)
        filled = np.nan_to_num(numbers, nan=column.mean)
        return np.stack([(filled - column.mean) / column.scale, np.isnan(numbers)], axis=1)
    if any(value is None for value in values):
        raise InvalidDataError(f"column {column.name!r}: the value is missing")
    if column.kind == "image":
        pixels = [images.to_pixels(images.decode(value), column.shape) for value in values]
        return np.array([np.atleast_3d(each).transpose(2, 0, 1) for each in pixels], np.float32) / 255
    array: NDArray[np.floating] = np.array(values, "f8" if column.kind == "number" else "f4")
    return (array - column.mean) / column.scale
