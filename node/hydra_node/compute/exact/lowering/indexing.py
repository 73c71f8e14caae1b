"""Lowerings of the torch operators that read or write at computed positions: embeddings, gather, scatter and indexing.

Where torch raises an error for a position that does not exist, a graph reads zero and drops the write. Where torch
leaves open which of several writes to one position wins, a graph writes their mean.
"""

import math
from collections.abc import Sequence

import numpy as np

from hydra_node.compute.exact.builder import (
    Operand,
    UnsupportedOperatorError,
    Value,
    ValueKind,
    equal,
    gather,
    scatter_add,
    where,
)
from hydra_node.compute.exact.graph import Shape
from hydra_node.compute.exact.lowering.pointwise import maximum
from hydra_node.compute.exact.lowering.registry import lowers
from hydra_node.compute.exact.lowering.shapes import fill

Indices = Sequence[Value | None]


def flat_position(coordinates: Sequence[Value], shape: Shape) -> Value:
    """Convert traced `coordinates`, one tensor per axis of `shape`, to row-major indices, or -1 if out of range."""
    position = coordinates[0]
    exists = (position >= 0) & (position < shape[0])
    for coordinate, length in zip(coordinates[1:], shape[1:], strict=True):
        position = position * length + coordinate
        exists &= (coordinate >= 0) & (coordinate < length)
    return where(exists, position, -1)


def write_rows(table: Value, index: Value, rows: Value, accumulate: bool = False) -> Value:
    """Return a traced copy of `table` (n, ...) in which `rows` replace the rows at `index`.

    With `accumulate`, they are added to those rows instead.

    If several rows replace the same one, it gets their mean.
    """
    length = table.shape[0]
    sums = scatter_add(rows.to(table.kind), index, length)
    if accumulate:
        return (table + sums).to(table.kind)
    counts = scatter_add(fill(index, 1), index, length).reshape((length,) + (1,) * (table.rank - 1))
    writers = maximum(counts, 1)
    means = sums / writers if table.kind is ValueKind.FLOAT else sums // writers
    return where(counts > 0, means.to(table.kind), table)


@lowers("embedding")
def embedding(weight: Value, index: Value, *_options: object) -> Value:
    return gather(weight, index)


@lowers("embedding_dense_backward")
def embedding_backward(gradient: Value, index: Value, length: int, padding: int, by_frequency: bool) -> Value:
    if by_frequency:
        counts = scatter_add(fill(index, 1), index, length)
        gradient = gradient / gather(counts.reshape((length, 1)), index)
    return scatter_add(gradient, where(equal(index, padding), -1, index), length)


@lowers("index_select")
def index_select(values: Value, axis: int, index: Value) -> Value:
    if not values.rank:
        return gather(values.reshape((1,)), index.reshape(()))
    return gather(values.move(axis, 0), index.reshape((-1,))).move(0, axis)


@lowers("flip")
def flip(values: Value, axes: Sequence[int]) -> Value:
    for axis in axes:
        length = values.shape[axis]
        values = index_select(values, axis, length - 1 - values.builder.range(length))
    return values


def _element_positions(values: Value, axis: int, index: Value) -> Value:
    if values.rank <= 1:  # torch lets a scalar stand for a vector of one element, on either side
        return flat_position([index], (values.view.size,))
    coordinates = [values.builder.range(length, index.rank - 1 - each) for each, length in enumerate(index.shape)]
    coordinates[axis] = index
    return flat_position(coordinates, values.shape)


@lowers("gather")
def gather_elements(values: Value, axis: int, index: Value, sparse_grad: bool = False) -> Value:
    return gather(values.reshape((-1,)), _element_positions(values, axis, index))


@lowers("scatter")
def scatter_elements(values: Value, axis: int, index: Value, source: Operand, reduce: str | None = None) -> Value:
    if reduce not in (None, "add"):
        raise UnsupportedOperatorError(f"the model uses scatter(reduce={reduce!r}), which exact arithmetic lacks")
    if not isinstance(source, Value):
        source = values.builder.constant(source, values.kind).expand(index.shape)
    used = source.strided(index.shape, (source.view.strides or (0,))[: index.rank])
    positions = _element_positions(values, axis, index)
    return write_rows(values.reshape((-1,)), positions, used, accumulate=reduce == "add").reshape(values.shape)


@lowers("scatter_add")
def scatter_add_elements(values: Value, axis: int, index: Value, source: Value) -> Value:
    return scatter_elements(values, axis, index, source, reduce="add")


class _Selection:
    """Advanced indexing as a lookup in a table that has a row for each combination of the indexed axes."""

    def __init__(self, values: Value, indices: Indices) -> None:
        self._values = values
        self._indices = {axis: index for axis, index in enumerate(indices) if index is not None}
        self._indexed = list(self._indices)
        self._axes = self._indexed + [axis for axis in range(values.rank) if axis not in self._indices]

    def table(self) -> Value:
        moved = self._values.permute(self._axes)
        count = len(self._indexed)
        return moved.reshape((math.prod(moved.shape[:count]), *moved.shape[count:]))

    def from_table(self, table: Value) -> Value:
        return table.reshape([self._values.shape[axis] for axis in self._axes]).unpermute(self._axes)

    def rows(self) -> Value:
        if any(index.kind is ValueKind.BOOL for index in self._indices.values()):
            raise UnsupportedOperatorError(
                "the model indexes with a boolean mask, so a shape depends on values",
                remedy="multiply by the mask, or use torch.where",
            )
        lengths = tuple(self._values.shape[axis] for axis in self._indexed)
        pairs = zip(self._indices.values(), lengths, strict=True)
        return flat_position([where(index < 0, index + length, index) for index, length in pairs], lengths)

    def result_axes(self) -> list[int]:
        """Return the permutation from looked-up rows to torch's result, in which adjacent indices stay in place."""
        index_rank = len(np.broadcast_shapes(*(index.shape for index in self._indices.values())))
        axes = list(range(index_rank + self._values.rank - len(self._indexed)))
        leading = self._indexed[0]
        if self._indexed[-1] - leading >= len(self._indexed):
            return axes
        return axes[index_rank : index_rank + leading] + axes[:index_rank] + axes[index_rank + leading :]


@lowers("index", "_unsafe_index")
def index_read(values: Value, indices: Indices) -> Value:
    selection = _Selection(values, indices)
    return gather(selection.table(), selection.rows()).permute(selection.result_axes())


@lowers("index_put", "_unsafe_index_put", "_index_put_impl")
def index_write(values: Value, indices: Indices, source: Value, accumulate: bool = False, *_: object) -> Value:
    mask = indices[0]
    if len(indices) == 1 and mask is not None and mask.kind is ValueKind.BOOL and source.view.size == 1:
        number = source.reshape(()).to(values.kind)
        mask = mask.reshape(mask.shape + (1,) * (values.rank - mask.rank))
        return where(mask, values + number if accumulate else number, values)
    selection = _Selection(values, indices)
    table, rows, axes = selection.table(), selection.rows(), selection.result_axes()
    shape = rows.shape + table.shape[1:]
    written = source.expand([shape[axis] for axis in axes]).unpermute(axes)
    return selection.from_table(write_rows(table, rows, written, accumulate))
