"""Convert the columns of a dataset to the input arrays of a model's graphs. A `Feed` describes one such column.

A feed only copies, converts and pads values. Decoding, tokenizing and resizing depend on libraries, so the sponsor does
them once before the job opens, and normalization is part of the graph.
"""

import math
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from hydra_node.compute.data.samples import InvalidSamplesError, Samples
from hydra_node.datasets.columns import Column, Row
from hydra_node.system.schema import Document, Printable

MIN_INT32 = -(2**31)
MAX_INT32 = 2**31 - 1

Name = Annotated[Printable, Meta(min_length=1, max_length=512)]
Dimension = Annotated[int, Meta(ge=1, le=MAX_INT32)]
_Int32 = Annotated[int, Meta(ge=MIN_INT32, le=MAX_INT32)]

_NUMERIC_KINDS = ("array", "tokens", "category", "number")
_REMEDY = "create the job with: hydra-node job create --model MODEL --data DATA"


class Feed(Document, frozen=True, kw_only=True):
    """The description of one numeric dataset column that a model's graphs read, as their input `batch/<name>`.

    The column must be of the kind array, tokens, category or number.

    Attributes:
        name: The name of the column.
        dtype: The type of the graph input. An integer column may feed a float32 input, but not the other way around.
        shape: The shape of one sample's value or, in a sequence of variable length, of each element. It is empty for a
            scalar. A dataset stores a sequence flat.
        minimum: The smallest valid value of an int32 feed.
        maximum: The largest valid value of an int32 feed.
        padding: The value with which a sequence is padded to the length of its micro-batch. None for a fixed shape.
    """

    name: Name
    dtype: Literal["float32", "int32"]
    shape: Annotated[tuple[Dimension, ...], Meta(max_length=4)] = ()
    minimum: _Int32 = MIN_INT32
    maximum: _Int32 = MAX_INT32
    padding: _Int32 | None = None

    @property
    def is_sequence(self) -> bool:
        """Whether this column holds sequences whose length differs between samples, and so need padding."""
        return self.padding is not None

    def sample_shape(self, bucket: int) -> tuple[int, ...]:
        """Return the shape of one sample in a micro-batch whose sequences are padded to `bucket` elements."""
        if self.is_sequence:
            return (bucket, *self.shape)
        return self.shape

    def pad(self, values: Sequence[NDArray[Any]] | NDArray[Any], length: int) -> NDArray[Any]:
        """Stack N sequences into shape (N, length, *shape), cutting or padding each on the right."""
        padded = np.full((len(values), *self.sample_shape(length)), self.padding, self.dtype)
        for row, value in zip(padded, values, strict=True):
            row[: len(value)] = value[:length]
        return padded


def collate(feeds: Sequence[Feed], max_length: int, columns: Sequence[Column], rows: Sequence[Row]) -> Samples:
    """Check untrusted dataset rows against the inputs that a model expects, and stack them into one batch of arrays.

    Args:
        feeds: The columns that the model's graphs read.
        max_length: The most elements that a sequence may have.
        columns: The dataset's columns.
        rows: At least one row.

    Returns:
        One array for each feed. Sequences are padded to the longest among them.

    Raises:
        InvalidSamplesError: A column is missing, or a value has the wrong type, shape or range.
    """
    tensors = {}
    sequence_lengths = []
    for feed in feeds:
        values = _values(feed, columns, rows)
        if feed.is_sequence:
            values = [_split_sequence(feed, value, max_length) for value in values]
            lengths = [len(value) for value in values]
            sequence_lengths.append(lengths)
            _check_values(feed, np.concatenate(values))
            tensors[feed.name] = feed.pad(values, max(lengths))
        else:
            stacked = np.stack([_reshape(feed, value) for value in values])
            _check_values(feed, stacked)
            tensors[feed.name] = stacked.astype(feed.dtype, copy=False)
    if not sequence_lengths:
        return Samples(tensors)
    return Samples(tensors, lengths=np.max(sequence_lengths, axis=0))


def _values(feed: Feed, columns: Sequence[Column], rows: Sequence[Row]) -> list[NDArray[Any]]:
    if not any(column.name == feed.name and column.kind in _NUMERIC_KINDS for column in columns):
        raise InvalidSamplesError(f"the dataset has no numeric column {feed.name!r}", remedy=_REMEDY)
    if any(row.get(feed.name) is None for row in rows):
        raise InvalidSamplesError(f"column {feed.name!r}: a value is missing", remedy=_REMEDY)
    return [np.asarray(row[feed.name]) for row in rows]


def _split_sequence(feed: Feed, value: NDArray[Any], max_length: int) -> NDArray[Any]:
    """Give a stored sequence the shape (length, *feed.shape)."""
    length, remainder = divmod(value.size, math.prod(feed.shape))
    if value.ndim != 1 or remainder or not 1 <= length <= max_length:
        raise InvalidSamplesError(
            f"column {feed.name!r}: a value has the shape {list(value.shape)}",
            expected=f"a sequence of 1 to {max_length} elements",
        )
    return value.reshape(length, *feed.shape)


def _reshape(feed: Feed, value: NDArray[Any]) -> NDArray[Any]:
    if value.size != math.prod(feed.shape):
        raise InvalidSamplesError(
            f"column {feed.name!r}: a value has the shape {list(value.shape)}", expected=str(list(feed.shape))
        )
    return value.reshape(feed.shape)


def _check_values(feed: Feed, values: NDArray[Any]) -> None:
    if feed.dtype == "float32":
        largest = np.finfo(np.float32).max
        # Every comparison with NaN is false, so this also catches NaN.
        if not -largest <= values.min() <= values.max() <= largest:
            raise InvalidSamplesError(f"column {feed.name!r}: a value is NaN or infinite in float32")
    elif not np.issubdtype(values.dtype, np.integer):
        raise InvalidSamplesError(f"column {feed.name!r}: the values are {values.dtype}", expected="integers")
    elif not feed.minimum <= int(values.min()) <= int(values.max()) <= feed.maximum:
        raise InvalidSamplesError(
            f"column {feed.name!r}: the values range from {values.min()} to {values.max()}",
            expected=f"{feed.minimum} to {feed.maximum}",
        )
