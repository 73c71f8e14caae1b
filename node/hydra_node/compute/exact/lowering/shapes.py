"""Lowerings of torch's views, of constant tensors, and of the operators that only move elements."""

import functools
import itertools
import math
import operator
from collections.abc import Mapping, Sequence

from hydra_node.compute.exact.builder import Builder, Operand, Value, ValueKind, concat, kind_of, matmul, where
from hydra_node.compute.exact.graph import Operator
from hydra_node.compute.exact.lowering.registry import FACTORIES, OPERATORS, VIEWS, lowers


@lowers("alias", "detach", table=VIEWS)
@lowers("clone", "_to_copy", "lift_fresh", "lift_fresh_copy")
def identity(values: Value) -> Value:
    return values


@lowers("as_strided", table=VIEWS)
def as_strided(values: Value, shape: Sequence[int], strides: Sequence[int], offset: int | None = None) -> Value:
    """Return a view with the given shape, strides and offset, like `torch.as_strided`.

    Every traced tensor reports itself as contiguous, so that is the layout to which `strides` refer.
    """
    return values.contiguous().strided(shape, strides, offset or 0)


@lowers("expand", table=VIEWS)
def expand(values: Value, shape: Sequence[int], implicit: bool = False) -> Value:
    current = (1,) * (len(shape) - values.rank) + values.shape
    return values.expand([old if new == -1 else new for old, new in zip(current, shape, strict=True)])


@lowers("transpose", table=VIEWS)
def transpose(values: Value, first: int, second: int) -> Value:
    axes = list(range(values.rank))
    if axes:
        axes[first], axes[second] = axes[second], axes[first]
    return values.permute(axes)


@lowers("t", table=VIEWS)
def transpose_matrix(values: Value) -> Value:
    """Transpose a traced matrix, like `Tensor.t`.

    The result of a matrix product is transposed by swapping its factors, so that a weight's gradient is laid out like
    the weight. The backward pass does not do that to an activation, which it would have to compute again.
    """
    source = values.builder.nodes[values.view.node]
    if values.view.node < (values.builder.backward_start or 0):
        return transpose(values, 0, -1)
    if source.operator is Operator.MATMUL and source.shape == (1, *values.shape) and values.view.is_all_of(source):
        left, right = (Value(values.builder, view, ValueKind.FLOAT) for view in source.operands)
        return matmul(right, left).reshape(values.shape[::-1])
    return transpose(values, 0, -1)


@lowers("unsqueeze", table=VIEWS)
def unsqueeze(values: Value, axis: int) -> Value:
    axis %= values.rank + 1
    return values.reshape((*values.shape[:axis], 1, *values.shape[axis:]))


@lowers("squeeze", table=VIEWS)
def squeeze(values: Value, axes: int | Sequence[int] | None = None) -> Value:
    if axes is None:
        axes = range(values.rank)
    if isinstance(axes, int):
        axes = [axes]
    removable = {values.axis(axis) for axis in axes}
    return values.reshape([length for axis, length in enumerate(values.shape) if length != 1 or axis not in removable])


@lowers("slice", table=VIEWS)
def cut(values: Value, axis: int = 0, start: int | None = None, end: int | None = None, step: int = 1) -> Value:
    kept = range(values.shape[axis])[start:end:step]
    return values.narrow(axis, kept.start, len(kept), step)


@lowers("select", table=VIEWS)
def select(values: Value, axis: int, index: int) -> Value:
    position = range(values.shape[axis])[index]
    return squeeze(values.narrow(axis, position, 1), axis)


@lowers("zeros", "empty", "empty_strided", table=FACTORIES)
def zeros(builder: Builder, _kind: ValueKind | None, shape: Sequence[int], _strides: object = None) -> Value:
    return builder.constant(0.0).expand(shape)


@lowers("arange", table=FACTORIES)
def arange(builder: Builder, _kind: ValueKind | None, *bounds: float) -> Value:
    if len(bounds) == 1:
        bounds = (0, *bounds)
    start, end, step = (*bounds, 1)[:3]
    length = max(0, math.ceil((end - start) / step))
    return builder.range(length).to(max(map(kind_of, bounds))) * step + start


@lowers("fill", "full_like", "copy")
def fill(values: Value, source: Operand, _non_blocking: bool = False) -> Value:
    if not isinstance(source, Value):
        source = values.builder.constant(source, values.kind)
    return source.to(values.kind).expand(values.shape)


@lowers("zero", "zeros_like", "empty_like")
def zeros_like(values: Value) -> Value:
    return fill(values, 0)


@lowers("new_full")
def new_full(values: Value, shape: Sequence[int], number: float) -> Value:
    return values.builder.constant(number, values.kind).expand(shape)


@lowers("new_zeros", "new_empty", "new_empty_strided")
def new_zeros(values: Value, shape: Sequence[int], _strides: object = None) -> Value:
    return new_full(values, shape, 0)


@lowers("repeat")
def repeat(values: Value, repeats: Sequence[int]) -> Value:
    values = values.reshape((1,) * (len(repeats) - values.rank) + values.shape)
    for axis, count in enumerate(repeats):
        shape = list(values.shape)
        copies = unsqueeze(values, axis).expand((*shape[:axis], count, *shape[axis:]))
        shape[axis] *= count
        values = copies.reshape(shape)
    return values


def _pad_axis(values: Value, axis: int, before: int, after: int, number: float = 0) -> Value:
    """Add positions at both ends of an axis, or remove them for a negative count."""

    def padding(count: int) -> Value:
        shape = list(values.shape)
        shape[axis] = max(0, count)
        return new_full(values, shape, number)

    kept = cut(values, axis, max(0, -before), values.shape[axis] + min(0, after))
    return concat([padding(before), kept, padding(after)], axis)


@lowers("constant_pad_nd")
def pad(values: Value, counts: Sequence[int], number: float = 0) -> Value:
    for pair in range(len(counts) // 2):
        values = _pad_axis(values, -1 - pair, counts[2 * pair], counts[2 * pair + 1], number)
    return values


def sum_of_slices(slices: Mapping[range, Value], axis: int, length: int) -> Value:
    """Add up tensors that each cover a span of one axis, and return a tensor in which that axis has `length` positions.

    Only overlapping positions are added, and those that no slice covers are zeros.
    """
    first = next(iter(slices.values()))
    bounds = {0, length}.union(*((span.start, span.stop) for span in slices))
    segments = []
    for start, stop in itertools.pairwise(sorted(bounds)):
        terms = [each.narrow(axis, start - span.start, stop - start) for span, each in slices.items() if start in span]
        shape = list(first.shape)
        shape[axis] = stop - start
        segments.append(functools.reduce(operator.add, terms) if terms else new_zeros(first, shape))
    return concat(segments, axis)


@lowers("slice_backward")
def slice_backward(gradient: Value, shape: Sequence[int], axis: int, *bounds: int) -> Value:
    axis = gradient.axis(axis)
    kept = range(shape[axis])[slice(*bounds)]
    if not kept:
        return new_zeros(gradient, shape)
    spaced = _pad_axis(unsqueeze(gradient, axis + 1), axis + 1, 0, kept.step - 1)
    spaced = spaced.reshape((*shape[:axis], -1, *shape[axis + 1 :]))
    return _pad_axis(spaced, axis, kept.start, shape[axis] - kept.start - spaced.shape[axis])


@lowers("select_backward")
def select_backward(gradient: Value, shape: Sequence[int], axis: int, index: int) -> Value:
    position = index % shape[axis]
    return _pad_axis(unsqueeze(gradient, axis), axis, position, shape[axis] - position - 1)


def _diagonals(values: Value) -> Value:
    rows, columns = values.shape[-2:]
    return values.builder.range(columns) - values.builder.range(rows, 1)


@lowers("tril")
def lower_triangle(values: Value, diagonal: int = 0) -> Value:
    return where(_diagonals(values) <= diagonal, values, False)


@lowers("triu")
def upper_triangle(values: Value, diagonal: int = 0) -> Value:
    return where(_diagonals(values) >= diagonal, values, False)


VIEWS.update(view=Value.reshape, _unsafe_view=Value.reshape, permute=Value.permute)
FACTORIES.update(
    scalar_tensor=lambda builder, kind, number: builder.constant(number, ValueKind.FLOAT if kind is None else kind),
    full=lambda builder, kind, shape, number: builder.constant(number, kind).expand(shape),
    ones=lambda builder, _kind, shape: builder.constant(1.0).expand(shape),
)
OPERATORS.update(
    ones_like=lambda values: fill(values, 1),
    new_ones=lambda values, shape: new_full(values, shape, 1),
    cat=lambda parts, axis=0: concat(parts, axis),
    stack=lambda parts, axis=0: concat([unsqueeze(part, axis) for part in parts], axis),
)
