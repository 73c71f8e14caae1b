"""Transformer inference whose result is bitwise identical on every processor, thread count and batch size.

Floating-point results differ between machines for two reasons: sums are taken in different orders, and functions like
`exp` have different implementations. Here every sum is one of integers that float32 or float64 holds exactly, and every
other step is a single correctly rounded IEEE 754 operation. See docs/decisions/0092.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from hydra_node.errors import UnsupportedModelError

MAX_NORM = 4000.0
"""Of a quantized row. By the Cauchy-Schwarz inequality, no partial sum of a dot product then reaches 2^24."""
MAX_WIDTH = 8192
"""Of a row, so that the squares of its coarse quantization sum to less than 2^24."""
_COARSE_LEVELS = 45.0
_FINE_LEVELS = 2.0**15
_EXP_SQUARINGS = 10
_EXP_LIMIT = 30.0
_TINY = 1e-20


class InexactOperationError(UnsupportedModelError):
    """A model uses an operation for which there is no reproducible implementation."""


class Quantized(NamedTuple):
    """Rows of `integers` (..., width), held as float32, and the `scale` (..., 1) that restores their magnitude."""

    integers: Tensor
    scale: Tensor


def quantize(rows: Tensor) -> Quantized:
    """Round each row to integers with an L2 norm of at most `MAX_NORM`, which keeps about eight bits per element."""
    if (width := rows.shape[-1]) > MAX_WIDTH:
        raise InexactOperationError(f"the model has a layer of width {width}", expected=f"at most {MAX_WIDTH}")
    step = _peak(rows) / _COARSE_LEVELS
    coarse = (rows / step).round_()
    # Rounding moves a row by at most half of this, in each of the two quantizations.
    slack = math.sqrt(width)
    scale = (sqrt(coarse.mul_(coarse).sum(-1, keepdim=True)) + slack / 2) * step / (MAX_NORM - slack / 2)
    return Quantized(torch.div(rows, scale, out=coarse).round_(), scale)


def dot(left: Quantized, right: Quantized) -> Tensor:
    """Return the (..., m, n) dot products of rows (..., m, width) and (..., n, width)."""
    return (left.integers @ right.integers.mT).mul_(left.scale).mul_(right.scale.mT)


def total(rows: Tensor) -> Tensor:
    """Return the sums (..., 1) of rows, accurate to 2^-16 of the largest element per term."""
    step = _peak(rows) / _FINE_LEVELS
    return (rows / step).round_().sum(-1, keepdim=True, dtype=torch.float64).float() * step


def sqrt(values: Tensor) -> Tensor:
    """Return correctly rounded square roots, which torch's vector libraries do not guarantee."""
    return torch.from_numpy(np.sqrt(values.numpy()))


def exp(values: Tensor) -> Tensor:
    """Approximate e^x by (1 + x / 1024)^1024, for x clamped to [-30, 30]."""
    result = values.clamp(-_EXP_LIMIT, _EXP_LIMIT).mul_(2.0**-_EXP_SQUARINGS).add_(1)
    for _ in range(_EXP_SQUARINGS):
        result.mul_(result)
    return result


def log(values: Tensor) -> Tensor:
    """Approximate the natural logarithm of positive values, by inverting `exp`."""
    result = values.double()
    for _ in range(_EXP_SQUARINGS):
        result = sqrt(result)
    return ((result - 1) * 2.0**_EXP_SQUARINGS).float()


def log_sum_exp(rows: Tensor) -> Tensor:
    """Return log(sum(exp(row))), of shape (..., 1)."""
    peak = rows.amax(-1, keepdim=True)
    terms = exp(rows - peak).mul_(2.0**24).round_()
    return log(terms.sum(-1, keepdim=True, dtype=torch.float64) / 2.0**24) + peak


def _peak(rows: Tensor) -> Tensor:
    return torch.maximum(rows.amax(-1, keepdim=True), -rows.amin(-1, keepdim=True)).clamp_(min=_TINY)


def _layer_norm(rows: Tensor, shape: Sequence[int], weight: Tensor | None, bias: Tensor | None, eps: float) -> Tensor:
    (width,) = shape
    centered = rows - total(rows) / width
    step = _peak(centered) / _FINE_LEVELS
    integers = centered.div_(step).round_()
    squares = (integers * integers).sum(-1, keepdim=True, dtype=torch.float64).float()
    result = integers.mul_(step / sqrt(squares / width * step * step + eps))
    result = result if weight is None else result.mul_(weight)
    return result if bias is None else result.add_(bias)


def _mean(rows: Tensor, dim: int | None = None, keepdim: bool = False) -> Tensor:
    if (dim, keepdim) != (-1, True):
        raise InexactOperationError("the model takes a mean other than that of an RMS normalization")
    # Squares span twice as many bits as the values that `total` is meant for.
    step = _peak(rows) / _FINE_LEVELS**2
    return (rows / step).round_().sum(-1, keepdim=True, dtype=torch.float64).float() * step / rows.shape[-1]


def _gelu(values: Tensor, approximate: str = "none") -> Tensor:
    """Use the tanh approximation (Hendrycks and Gimpel 2016) for both variants, which differ by less than 1e-3."""
    negated = (values * values).mul_(-0.0713548).sub_(1.5957691).mul_(values)
    return torch.div(values, exp(negated).add_(1), out=negated)


def _tanh(values: Tensor) -> Tensor:
    # Unlike (1 + x / 1024)^1024 itself, this is an odd function.
    decay = exp(values.abs().mul_(-2))
    return ((1 - decay) / (1 + decay)).copysign_(values)


def _power(values: Tensor, exponent: float) -> Tensor:
    if exponent not in {2, 3}:
        raise InexactOperationError(f"the model raises values to the power of {exponent}", expected="2 or 3")
    return values * values if exponent == 2 else values * values * values


def _attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    *,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    scale: float | None = None,
) -> Tensor:
    scores = dot(quantize(query), quantize(key)).mul_(scale or 1 / math.sqrt(query.shape[-1]))
    if is_causal:
        attn_mask = torch.ones(scores.shape[-2:], dtype=torch.bool).tril()
    if attn_mask is not None:
        scores = scores.masked_fill_(~attn_mask, -math.inf) if attn_mask.dtype == torch.bool else scores.add_(attn_mask)
    weights = quantize(exp(scores.sub_(scores.amax(-1, keepdim=True))))
    normalized = Quantized(weights.integers, 1 / weights.integers.sum(-1, keepdim=True))
    return dot(normalized, quantize(value.mT))


def _interpolate(values: Tensor, size: Sequence[int], **_: object) -> Tensor:
    """Resize position embeddings, which are smooth, by taking the nearest ones."""
    for axis, length in enumerate(size, 2):
        values = values.index_select(axis, (2 * torch.arange(length) + 1) * values.shape[axis] // (2 * length))
    return values


_ELEMENTWISE = "add add_ sub mul div neg relu"
_WITHOUT_ARITHMETIC = """
    __get__ __getitem__ cat clone contiguous detach dropout embedding expand flatten float gather ones permute repeat
    reshape split squeeze tensor to transpose type_as unsqueeze view where zeros
"""
_EXACT = frozenset((_ELEMENTWISE + _WITHOUT_ARITHMETIC).split())


class ExactArithmetic(TorchFunctionMode):
    """Within this context, a model in eval mode computes reproducibly or raises InexactOperationError.

    A sequence's result is independent of the others in its batch, provided that none is padded. Requires
    `torch.inference_mode`.

    Args:
        weights: A cache of the model's quantized weights, which is filled on first use.
    """

    def __init__(self, weights: dict[Tensor, Quantized]) -> None:
        self._weights = weights
        self._latest: tuple[Tensor, Quantized] | None = None
        self._replacements: dict[str, Callable[..., Tensor]] = {
            "linear": self.linear,
            "addmm": lambda bias, rows, weight: self.linear(rows, weight, bias, transposed=True),
            "conv2d": self._embed_patches,
            "layer_norm": _layer_norm,
            "scaled_dot_product_attention": _attention,
            "interpolate": _interpolate,
            "gelu": _gelu,
            "tanh": _tanh,
            "pow": _power,
            "mean": _mean,
            "rsqrt": lambda values: 1 / sqrt(values),
            "log": log,
        }

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        name, kwargs = func.__name__, kwargs or {}
        if name in self._replacements:
            return self._replacements[name](*args, **kwargs)
        result = func(*args, **kwargs)
        # With `alpha`, some kernels fuse the multiplication and the addition.
        if isinstance(result, Tensor) and result.is_floating_point() and (name not in _EXACT or "alpha" in kwargs):
            raise InexactOperationError(
                f"the model uses the operation {name}, whose result may differ between validators",
                remedy="choose a BERT, RoBERTa, BART, GPT-2, T5, ViT or DINOv2 model",
            )
        return result

    def linear(self, rows: Tensor, weight: Tensor, bias: Tensor | None = None, *, transposed: bool = False) -> Tensor:
        """Apply a linear layer whose weight is (outputs, ...), or (inputs, outputs) if it is `transposed`."""
        if weight not in self._weights:
            self._weights[weight] = quantize(weight.T.contiguous() if transposed else weight.flatten(1))
        if self._latest is None or self._latest[0] is not rows:  # attention applies three layers to one input
            self._latest = rows, quantize(rows.reshape(-1, rows.shape[-1]))
        result = dot(self._latest[1], self._weights[weight]).view(*rows.shape[:-1], -1)
        return result if bias is None else result.add_(bias)

    def _embed_patches(self, images: Tensor, weight: Tensor, bias: Tensor | None, *layout: Any) -> Tensor:
        height, width = weight.shape[2:]
        if layout != ((height, width), (0, 0), (1, 1), 1):
            raise InexactOperationError("the model has a convolution other than a patch embedding", remedy="use a ViT")
        patches = images.unfold(2, height, height).unfold(3, width, width).permute(0, 2, 3, 1, 4, 5).flatten(3)
        return self.linear(patches, weight, bias).permute(0, 3, 1, 2)
