"""Lowerings of the torch operators that reduce along axes: sums, extremes, statistics and softmax."""

import functools
import math
import operator
from collections.abc import Sequence

from hydra_node.compute.exact.builder import Value, ValueKind, concat, equal, where
from hydra_node.compute.exact.graph import Operator
from hydra_node.compute.exact.lowering.pointwise import maximum, minimum
from hydra_node.compute.exact.lowering.registry import lowers

Axes = int | Sequence[int] | None
"""The axis or axes along which to reduce. None and an empty list mean all of them."""


def _axes(values: Value, axes: Axes) -> list[int]:
    if isinstance(axes, int):
        axes = [axes]
    return [values.axis(axis) for axis in axes or range(values.rank) if values.rank]


def _finish(result: Value, axes: Sequence[int], keepdim: bool) -> Value:
    if keepdim:
        return result
    return result.reshape([length for axis, length in enumerate(result.shape) if axis not in axes])


def _count(values: Value, axes: Axes) -> int:
    return math.prod(values.shape[axis] for axis in _axes(values, axes))


@lowers("sum")
def total(values: Value, axes: Axes = None, keepdim: bool = False) -> Value:
    axes = _axes(values, axes)
    return _finish(values.sum(axes), axes, keepdim)


@lowers("mean")
def mean(values: Value, axes: Axes = None, keepdim: bool = False) -> Value:
    return total(values.to(ValueKind.FLOAT), axes, keepdim) / _count(values, axes)


@lowers("var")
def variance(values: Value, axes: Axes = None, correction: float | None = None, keepdim: bool = False) -> Value:
    centered = values - mean(values, axes, keepdim=True)
    freedom = _count(values, axes) - (1 if correction is None else correction)
    return total(centered * centered, axes, keepdim) / freedom


@lowers("var_mean")
def variance_and_mean(
    values: Value, axes: Axes = None, correction: float | None = None, keepdim: bool = False
) -> tuple[Value, Value]:
    return variance(values, axes, correction, keepdim), mean(values, axes, keepdim)


@lowers("amax")
def amax(values: Value, axes: Axes = None, keepdim: bool = False) -> Value:
    axes = _axes(values, axes)
    return _finish(values.max(axes), axes, keepdim)


@lowers("amin")
def amin(values: Value, axes: Axes = None, keepdim: bool = False) -> Value:
    return _reverse_order(amax(_reverse_order(values), axes, keepdim))


def _reverse_order(values: Value) -> Value:
    # Negating the smallest int32 would overflow. Inverting its bits reverses the order just as well.
    return -values if values.kind is ValueKind.FLOAT else ~values


@lowers("any")
def any_of(values: Value, axes: Axes = None, keepdim: bool = False) -> Value:
    if axes == []:  # unlike a sum, this reduces nothing
        return values.to(ValueKind.BOOL)
    return amax(values.to(ValueKind.BOOL), axes, keepdim)


@lowers("argmax")
def argmax(values: Value, axis: int | None = None, keepdim: bool = False) -> Value:
    """Return the index of the first largest element along `axis`, or in the flattened tensor.

    A NaN counts as the largest.
    """
    if axis is None or not values.rank:
        return argmax(values.reshape((-1,)), 0).reshape([1] * values.rank if keepdim else [])
    axis = values.axis(axis)
    length = values.shape[axis]
    positions = values.builder.range(length, values.rank - 1 - axis)
    is_largest = equal(values, values.max([axis])) | ~equal(values, values)
    # Counting positions from the end makes the maximum select the first of several equal elements.
    return length - amax(where(is_largest, length - positions, 0), axis, keepdim)


@lowers("argmin")
def argmin(values: Value, axis: int | None = None, keepdim: bool = False) -> Value:
    return argmax(_reverse_order(values), axis, keepdim)


@lowers("max")
def largest(values: Value, axis: int | Value | None = None, keepdim: bool = False) -> Value | tuple[Value, Value]:
    if isinstance(axis, Value):
        return maximum(values, axis)
    if axis is None:
        return amax(values)
    return amax(values, axis, keepdim), argmax(values, axis, keepdim)


@lowers("min")
def smallest(values: Value, axis: int | Value | None = None, keepdim: bool = False) -> Value | tuple[Value, Value]:
    if isinstance(axis, Value):
        return minimum(values, axis)
    if axis is None:
        return amin(values)
    return amin(values, axis, keepdim), argmin(values, axis, keepdim)


@lowers("cumsum")
def cumulative_sum(values: Value, axis: int) -> Value:
    """Return the running sums along `axis`, like `torch.cumsum`, by adding shifted copies (Hillis and Steele 1986)."""
    sums = values.to(max(values.kind, ValueKind.INT))
    length = _count(values, axis)
    distance = 1
    while distance < length:
        shifted = sums.narrow(axis, distance, length - distance) + sums.narrow(axis, 0, length - distance)
        sums = concat([sums.narrow(axis, 0, distance), shifted], axis)
        distance *= 2
    return sums


@lowers("_softmax")
def softmax(values: Value, axis: int, _half_to_float: bool = False) -> Value:
    weights = (values - values.max([axis])).apply(Operator.EXP)
    return weights * (1 / weights.sum([axis]))


@lowers("_safe_softmax")
def safe_softmax(values: Value, axis: int, _dtype: object = None) -> Value:
    """Return the softmax along `axis`, with zeros instead of NaN for a row in which every element is minus infinity."""
    peak = values.max([axis])
    is_masked = equal(peak, -math.inf)
    weights = (values - where(is_masked, 0.0, peak)).apply(Operator.EXP)
    return weights * where(is_masked, 0.0, 1 / weights.sum([axis]))


@lowers("_softmax_backward_data")
def softmax_backward(gradient: Value, result: Value, axis: int, _dtype: object) -> Value:
    return result * (gradient - (gradient * result).sum([axis]))


@lowers("_log_softmax")
def log_softmax(values: Value, axis: int, _half_to_float: bool = False) -> Value:
    peak = values.max([axis])
    normalizer = (values - peak).apply(Operator.EXP).sum([axis])
    # Subtracting the peak again is cheaper than storing the differences, which can be as wide as a vocabulary.
    return values - peak - normalizer.apply(Operator.LOG)


def without_shifts(values: Value, axis: int) -> tuple[Value, list[Value]]:
    """Undo the subtractions of one number from each row along `axis` with which `log_softmax` ends.

    Returns:
        The tensor before them, and what was subtracted, in order, with length 1 along `axis`. Any other tensor is
        returned as it is, with no shifts.
    """
    match values.operands_of(Operator.SUBTRACT):
        case [shifted, last] if values.rank and not last.view.strides[axis]:
            match shifted.operands_of(Operator.SUBTRACT):
                case [logits, first] if not first.view.strides[axis]:
                    return logits, [first.narrow(axis, 0, 1), last.narrow(axis, 0, 1)]
    return values, []


def _sum_of_one_hot(values: Value, axis: int) -> Value | None:
    """Return the sum along `axis` without a pass over `values`, if those are the gradient of the cross-entropy."""
    nodes = values.builder.nodes
    match values.operands_of(Operator.WHERE):
        case [is_target, chosen, other] if other.view == values.builder.constant(0.0).expand(values.shape).view:
            match is_target.operands_of(Operator.EQUAL):
                case [labels, target] if values.rank and not (target.view.strides[axis] or chosen.view.strides[axis]):
                    is_range = nodes[labels.view.node].operator is Operator.RANGE and labels.view.offset == 0
                    if is_range and labels.view.strides[axis] == sum(labels.view.strides) == 1:
                        target, chosen = target.narrow(axis, 0, 1), chosen.narrow(axis, 0, 1)
                        return where((target >= 0) & (target < values.shape[axis]), chosen, 0.0)
    return None


@lowers("_log_softmax_backward_data")
def log_softmax_backward(gradient: Value, result: Value, axis: int, _dtype: object) -> Value:
    gradient_sum = _sum_of_one_hot(gradient, axis) or gradient.sum([axis])
    # The cross-entropy does not need the result, which is as wide as a vocabulary, so it is not stored for this either.
    logits, shifts = without_shifts(result, axis)
    return gradient - functools.reduce(operator.sub, shifts, logits).apply(Operator.EXP) * gradient_sum
