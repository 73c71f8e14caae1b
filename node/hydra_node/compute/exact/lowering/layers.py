"""Lowerings of torch's matrix products, of layer and batch normalization, and of the cross-entropy loss."""

import enum
import functools
import operator
from collections.abc import Sequence

from hydra_node.compute.exact.builder import UnsupportedOperatorError, Value, ValueKind, equal, gather, matmul, where
from hydra_node.compute.exact.lowering.indexing import gather_elements
from hydra_node.compute.exact.lowering.pointwise import rsqrt
from hydra_node.compute.exact.lowering.reductions import mean, total, without_shifts
from hydra_node.compute.exact.lowering.registry import lowers
from hydra_node.compute.exact.lowering.shapes import new_zeros, squeeze, unsqueeze

Gradients = tuple[Value | None, ...]


class _Reduction(enum.IntEnum):
    """ATen's codes for the `reduction` of a loss."""

    NONE = 0
    MEAN = 1
    SUM = 2


def requested(gradients: Sequence[Value], mask: Sequence[bool]) -> Gradients:
    """Return the `gradients` of a backward operator, with None for each that autograd's `mask` does not ask for.

    The unwanted gradients cost no computation, because a finished graph omits the nodes that no output needs.
    """
    return tuple(gradient if wanted else None for gradient, wanted in zip(gradients, mask, strict=True))


@lowers("bmm")
def batched_product(left: Value, right: Value) -> Value:
    return matmul(left, right.move(1, 2))


@lowers("mm")
def product(left: Value, right: Value) -> Value:
    return squeeze(batched_product(unsqueeze(left, 0), unsqueeze(right, 0)), 0)


@lowers("addmm", "baddbmm")
def affine(bias: Value, left: Value, right: Value, beta: float = 1, alpha: float = 1) -> Value:
    multiply = product if left.rank == 2 else batched_product
    result = multiply(left, right) * alpha
    return result + bias * beta if beta else result


@lowers("mv", "dot")
def vector_product(left: Value, right: Value) -> Value:
    return total(left * right, -1)


def _scale_and_shift(values: Value, weight: Value | None, bias: Value | None) -> Value:
    if weight is not None:
        values = values * weight
    if bias is not None:
        values = values + bias
    return values


@lowers("native_layer_norm")
def layer_norm(
    values: Value, shape: Sequence[int], weight: Value | None, bias: Value | None, eps: float
) -> tuple[Value, Value, Value]:
    axes = range(-len(shape), 0)
    center = mean(values, axes, keepdim=True)
    centered = values - center
    scale = rsqrt(mean(centered * centered, axes, keepdim=True) + eps)
    return _scale_and_shift(centered * scale, weight, bias), center, scale


@lowers("native_layer_norm_backward")
def layer_norm_backward(
    gradient: Value,
    values: Value,
    shape: Sequence[int],
    center: Value,
    scale: Value,
    weight: Value | None,
    _bias: Value | None,
    mask: Sequence[bool],
) -> Gradients:
    axes = range(-len(shape), 0)
    samples = range(values.rank - len(shape))
    normalized = (values - center) * scale
    weighted = _scale_and_shift(gradient, weight, None)
    projection = mean(weighted * normalized, axes, keepdim=True)
    of_values = (weighted - mean(weighted, axes, keepdim=True) - normalized * projection) * scale
    of_weight = (gradient * normalized).sum(samples).reshape(shape)
    return requested([of_values, of_weight, gradient.sum(samples).reshape(shape)], mask)


def per_channel(vector: Value, like: Value) -> Value:
    """Reshape a `vector` with one value per channel so that it broadcasts along axis 1, the channels, of `like`."""
    return vector.reshape((-1,) + (1,) * (like.rank - 2))


def sum_per_channel(values: Value) -> Value:
    """Return the sum for each channel of a tensor (samples, channels, ...), over all other axes."""
    return total(values, [0, *range(2, values.rank)])


@lowers("native_batch_norm")
def batch_norm(
    values: Value,
    weight: Value | None,
    bias: Value | None,
    center: Value | None,
    variance: Value | None,
    training: bool,
    _momentum: float,
    eps: float,
) -> tuple[Value, Value, Value]:
    if training or center is None or variance is None:
        raise UnsupportedOperatorError(
            "the model uses batch normalization with the statistics of the batch, which mixes its samples",
            remedy="call .eval() on layers that have pretrained statistics, and replace the others with GroupNorm",
        )
    scale = _scale_and_shift(rsqrt(variance + eps), weight, None)
    shift = _scale_and_shift(-center, scale, bias)
    unused = new_zeros(values, (0,))
    return values * per_channel(scale, values) + per_channel(shift, values), unused, unused


@lowers("native_batch_norm_backward")
def batch_norm_backward(
    gradient: Value, values: Value, weight: Value | None, center: Value, variance: Value, *options: object
) -> Gradients:
    *_, training, eps, mask = options
    if training:  # torch can decompose the forward pass of such a layer, which `batch_norm` then never sees
        raise UnsupportedOperatorError("the model normalizes with the statistics of the batch, which mixes its samples")
    assert isinstance(eps, float) and isinstance(mask, list)
    inverse_deviation = rsqrt(variance + eps)
    of_weight = sum_per_channel(gradient * (values - per_channel(center, values))) * inverse_deviation
    of_bias = sum_per_channel(gradient)
    of_values = gradient * per_channel(_scale_and_shift(inverse_deviation, weight, None), values)
    return requested([of_values, of_weight, of_bias], mask)


def _target_weights(target: Value, class_weights: Value | None, ignored: int) -> Value:
    counts = ~equal(target, ignored)
    if class_weights is None:
        return counts.to(ValueKind.FLOAT)
    return where(counts, gather(class_weights, target), 0.0)


def _choose(scores: Value, axis: int, target: Value) -> Value:
    """Return the score of each target. For a log-softmax, that needs the logits, but not the other classes' scores."""
    logits, shifts = without_shifts(scores, axis)
    chosen = gather_elements(logits, axis, target)
    if not shifts:
        return chosen
    return where((target >= 0) & (target < scores.shape[axis]), functools.reduce(operator.sub, shifts, chosen), 0.0)


@lowers("nll_loss_forward", "nll_loss2d_forward")
def negative_log_likelihood(
    scores: Value, target: Value, class_weights: Value | None, reduction: int, ignored: int
) -> tuple[Value, Value]:
    classes = min(1, scores.rank - 1)
    weights = _target_weights(target, class_weights, ignored)
    chosen = squeeze(_choose(scores, classes, unsqueeze(target, classes)), classes)
    losses = where(equal(target, ignored), 0.0, -chosen * weights)
    total_weight = total(weights)
    if reduction == _Reduction.MEAN:
        return total(losses) / total_weight, total_weight
    if reduction == _Reduction.SUM:
        return total(losses), total_weight
    return losses, total_weight


@lowers("nll_loss_backward", "nll_loss2d_backward")
def negative_log_likelihood_backward(
    gradient: Value,
    scores: Value,
    target: Value,
    class_weights: Value | None,
    reduction: int,
    ignored: int,
    total_weight: Value,
) -> Value:
    classes = min(1, scores.rank - 1)
    if reduction == _Reduction.MEAN:
        gradient = gradient / total_weight
    of_chosen = where(equal(target, ignored), 0.0, -gradient * _target_weights(target, class_weights, ignored))
    labels = scores.builder.range(scores.shape[classes], scores.rank - 1 - classes)
    return where(equal(labels, unsqueeze(target, classes)), unsqueeze(of_chosen, classes), 0.0)
