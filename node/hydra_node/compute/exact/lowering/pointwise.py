"""Lowerings of torch's elementwise operators: arithmetic, comparisons and activation functions."""

import math
import operator
from collections.abc import Sequence

from hydra_node.compute.exact.builder import Operand, Value, ValueKind, binary, equal, kind_of, promote, where
from hydra_node.compute.exact.graph import Operator
from hydra_node.compute.exact.lowering.registry import OPERATORS, lowers

_SMALL = 1 / 32  # below it, a short series is more accurate than a formula that cancels
_MAX_UNROLLED_POWER = 8
# Abramowitz and Stegun, formula 7.1.26, whose error is at most 1.5e-7.
_ERFC_SCALE = 0.3275911
_ERFC_SERIES = (1.061405429, -1.453152027, 1.421413741, -0.284496736, 0.254829592)
# Hendrycks and Gimpel 2016, section 2.
_GELU_SCALE = 2 * math.sqrt(2 / math.pi)
_GELU_CUBIC = 0.044715


def _scaled(operand: Operand, alpha: float) -> Operand:
    return operand if alpha == 1 else operand * alpha


@lowers("exp")
def exp(values: Value) -> Value:
    return values.apply(Operator.EXP)


@lowers("log")
def log(values: Value) -> Value:
    return values.apply(Operator.LOG)


@lowers("rsqrt")
def rsqrt(values: Value) -> Value:
    return 1 / values.apply(Operator.SQRT)


@lowers("maximum", "clamp_min")
def maximum(left: Value, right: Operand) -> Value:
    return binary(Operator.MAXIMUM, left, right)


@lowers("minimum", "clamp_max")
def minimum(left: Value, right: Operand) -> Value:
    return binary(Operator.MINIMUM, left, right)


@lowers("clamp", "hardtanh")
def clamp(values: Value, low: Operand | None = None, high: Operand | None = None) -> Value:
    if low is not None:
        values = maximum(values, low)
    if high is not None:
        values = minimum(values, high)
    return values


@lowers("masked_fill")
def masked_fill(values: Value, mask: Value, fill: Operand) -> Value:
    if not isinstance(fill, Value):
        fill = values.builder.constant(fill, values.kind)
    return where(mask, fill.to(values.kind), values)


@lowers("sign", "sgn")
def sign(values: Value) -> Value:
    return (values > 0).to(values.kind) - (values < 0)


@lowers("floor")
def floor(values: Value) -> Value:
    return values.apply(Operator.FLOOR) if values.kind is ValueKind.FLOAT else values


@lowers("trunc")
def trunc(values: Value) -> Value:
    return floor(abs(values)) * sign(values)


@lowers("round")
def round_to_even(values: Value, decimals: int = 0) -> Value:
    if values.kind is not ValueKind.FLOAT:
        return values
    scale = float(f"1e{decimals}")
    return (values * scale).apply(Operator.ROUND) / scale


@lowers("div")
def divide(left: Operand, right: Operand, rounding_mode: str | None = None) -> Value:
    numerator, denominator = promote(left, right)
    if rounding_mode == "floor":
        return numerator // denominator
    if rounding_mode == "trunc":
        return abs(numerator) // abs(denominator) * sign(numerator) * sign(denominator)
    return numerator / denominator


@lowers("pow")
def power(base: Operand, exponent: Operand) -> Value:
    if isinstance(base, Value) and not isinstance(exponent, Value):
        base = base.to(max(base.kind, kind_of(exponent)))
        if exponent in range(1, _MAX_UNROLLED_POWER + 1):
            return math.prod([base] * (int(exponent) - 1), start=base)
        if exponent == 0.5:
            return base.apply(Operator.SQRT)
        if exponent < 0:
            return 1 / power(base, -exponent)
    base, exponent = promote(base, exponent)
    if base.kind is not ValueKind.FLOAT:
        return _integer_power(base, exponent)
    magnitude = exp(log(abs(base)) * exponent)
    is_even = equal(exponent // 2 * 2, exponent)
    of_negative = where(equal(floor(exponent), exponent), where(is_even, magnitude, -magnitude), math.nan)
    return where(equal(exponent, 0), 1.0, where(base < 0, of_negative, magnitude))


def _integer_power(base: Value, exponent: Value) -> Value:
    """Square and multiply. Five bits of the exponent cover every result that fits 32 bits."""
    result = where(exponent & 1, base, 1)
    square = base
    for bit in (2, 4, 8, 16):
        square = square * square
        result = where(exponent & bit, result * square, result)
    vanishes = ((exponent < 0) & (abs(base) > 1)) | (equal(base, 0) & ~equal(exponent, 0))
    return where(vanishes, 0, result)


def _polynomial(values: Value, coefficients: Sequence[float]) -> Value:
    """Return the sum of the coefficients times the powers of `values`, from the highest down to the first."""
    result = values * coefficients[0]
    for coefficient in coefficients[1:]:
        result = (result + coefficient) * values
    return result


@lowers("expm1")
def expm1(values: Value) -> Value:
    return where(abs(values) < _SMALL, _polynomial(values, (1 / 24, 1 / 6, 1 / 2, 1)), exp(values) - 1)


@lowers("log1p")
def log1p(values: Value) -> Value:
    return where(abs(values) < _SMALL, _polynomial(values, (-1 / 4, 1 / 3, -1 / 2, 1)), log(values + 1))


@lowers("sigmoid")
def sigmoid(values: Value) -> Value:
    return 1 / (exp(-values) + 1)


@lowers("tanh")
def tanh(values: Value) -> Value:
    square = values * values
    # Near zero, the formula subtracts two nearly equal numbers and loses most digits, so a short series takes over.
    return where(square < _SMALL * _SMALL, values * (1 - square * (1 / 3)), 1 - 2 / (exp(values * 2) + 1))


@lowers("silu_backward")
def silu_backward(gradient: Value, values: Value) -> Value:
    gate = sigmoid(values)
    return gradient * gate * (values * (1 - gate) + 1)


@lowers("erf")
def erf(values: Value) -> Value:
    ratio = 1 / (abs(values) * _ERFC_SCALE + 1)
    return (1 - _polynomial(ratio, _ERFC_SERIES) * exp(-values * values)) * sign(values)


def _normal_distribution(values: Value) -> tuple[Value, Value]:
    """Return the cumulative distribution, and the density without its factor of 1 / sqrt(2 pi)."""
    density = exp(values * values * -0.5)
    ratio = 1 / (abs(values) * (_ERFC_SCALE * math.sqrt(0.5)) + 1)
    tail = _polynomial(ratio, [coefficient / 2 for coefficient in _ERFC_SERIES]) * density
    return where(values < 0, tail, 1 - tail), density


def _gelu_gate(values: Value) -> Value:
    return sigmoid(values * (values * values * (_GELU_SCALE * _GELU_CUBIC) + _GELU_SCALE))


@lowers("gelu")
def gelu(values: Value, approximate: str = "none") -> Value:
    if approximate == "tanh":
        return values * _gelu_gate(values)
    cumulative, _ = _normal_distribution(values)
    return values * cumulative


@lowers("gelu_backward")
def gelu_backward(gradient: Value, values: Value, approximate: str = "none") -> Value:
    if approximate == "tanh":
        gate = _gelu_gate(values)
        slope = values * values * (3 * _GELU_SCALE * _GELU_CUBIC) + _GELU_SCALE
        return gradient * gate * (values * (1 - gate) * slope + 1)
    cumulative, density = _normal_distribution(values)
    return gradient * (cumulative + values * density * (1 / math.sqrt(2 * math.pi)))


OPERATORS.update(
    mul=operator.mul,
    neg=operator.neg,
    abs=operator.abs,
    floor_divide=operator.floordiv,
    lt=operator.lt,
    le=operator.le,
    gt=operator.gt,
    ge=operator.ge,
    eq=equal,
    where=where,
    bitwise_and=operator.and_,
    bitwise_or=operator.or_,
    bitwise_xor=operator.xor,
    bitwise_not=operator.invert,
    ne=lambda left, right: ~equal(left, right),
    logical_and=lambda left, right: left.to(ValueKind.BOOL) & right.to(ValueKind.BOOL),
    logical_or=lambda left, right: left.to(ValueKind.BOOL) | right.to(ValueKind.BOOL),
    logical_xor=lambda left, right: left.to(ValueKind.BOOL) ^ right.to(ValueKind.BOOL),
    logical_not=lambda values: equal(values, 0),
    isnan=lambda values: ~equal(values, values),
    isinf=lambda values: equal(abs(values), math.inf),
    add=lambda left, right, alpha=1: left + _scaled(right, alpha),
    sub=lambda left, right, alpha=1: left - _scaled(right, alpha),
    rsub=lambda left, right, alpha=1: right - _scaled(left, alpha),
    remainder=lambda left, right: left - left // right * right,
    fmod=lambda left, right: left - divide(left, right, "trunc") * right,
    reciprocal=lambda values: 1 / values,
    sqrt=lambda values: values.apply(Operator.SQRT),
    sin=lambda values: values.apply(Operator.SIN),
    cos=lambda values: values.apply(Operator.COS),
    log2=lambda values: log(values) * 1.4426950408889634,
    log10=lambda values: log(values) * 0.4342944819032518,
    ceil=lambda values: -floor(-values),
    relu=lambda values: maximum(values, 0),
    threshold_backward=lambda gradient, values, threshold: where(values <= threshold, 0.0, gradient),
    sigmoid_backward=lambda gradient, result: gradient * (1 - result) * result,
    tanh_backward=lambda gradient, result: gradient * (1 - result * result),
    silu=lambda values: values / (exp(-values) + 1),
)
