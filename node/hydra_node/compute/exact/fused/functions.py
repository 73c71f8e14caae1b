"""The elementwise operations of all fast targets. Each repeats the steps of its namesake in `reference`.

These functions compute nothing. They run when a target is compiled, on its kind of `Expression`, which records each
step as code: LLVM's vectors for a CPU, and C for OpenCL.
"""

import abc
import math
import operator
from collections.abc import Callable, Sequence
from typing import Any, Literal, Self, TypeVar

import numpy as np

from hydra_node.compute.exact import constants as c
from hydra_node.compute.exact.fused.instructions import CANONICALIZE, OPERATIONS
from hydra_node.compute.exact.graph import ELEMENTWISE, DType, Operator

MIN_PEAK_BITS = int(np.float32(c.MIN_PEAK).view(np.int32))
_INFINITY_BITS = 0x7F800000
_ROUNDER = 1.5 * (1 << 23)  # adding it rounds a small float to an integer, which the low bits of the sum then hold

ExactFunction = Literal["sqrt", "floor", "rint"]
"""The functions that IEEE 754 defines to the last bit. LLVM and OpenCL use these names."""


class Expression(abc.ABC):
    """A float32, an int32 or a mask in code that is being generated.

    Every float operation rounds once, integers wrap around, `>>` keeps the sign, and comparisons give masks.
    """

    @property
    @abc.abstractmethod
    def is_float(self) -> bool:
        """Whether this is a floating-point number."""

    @abc.abstractmethod
    def constant(self, number: float) -> Self:
        """Return a number in this value's type."""

    @abc.abstractmethod
    def is_nan(self) -> Self:
        """Test for NaN."""

    @abc.abstractmethod
    def apply(self, name: ExactFunction) -> Self:
        """Apply a function to a float."""

    @abc.abstractmethod
    def shift_in_zeros(self, count: Self) -> Self:
        """Shift right as an unsigned number, by fewer than 32 bits."""

    @abc.abstractmethod
    def floor_divide(self, divisor: Self) -> Self:
        """Divide by an integer other than zero, and round down."""

    @abc.abstractmethod
    def as_int(self) -> Self:
        """Return the bits of a float."""

    @abc.abstractmethod
    def as_float(self) -> Self:
        """Return the float that has these bits."""

    @abc.abstractmethod
    def to_float(self) -> Self:
        """Round an integer to the nearest float."""

    @abc.abstractmethod
    def truncate(self) -> Self:
        """Round a float towards zero. The result must fit in an int32."""

    @abc.abstractmethod
    def to_flag(self) -> Self:
        """Turn a mask into the integer 0 or 1."""

    @abc.abstractmethod
    def _binary(self, symbol: str, other: Self) -> Self:
        """Apply the operator that Python and C write as `symbol`."""

    @abc.abstractmethod
    def _select(self, chosen: Self, otherwise: Self) -> Self:
        """Do the work of `select` on two values."""

    def select(self, chosen: Self | float, otherwise: Self | float) -> Self:
        """Take `chosen` where this mask is set. At least one option must be a value, which gives the type."""
        like = chosen if isinstance(chosen, Expression) else otherwise
        assert isinstance(like, Expression)
        return self._select(like._like(chosen), like._like(otherwise))

    def equals(self, other: Self | float) -> Self:
        """Compare for equality."""
        return self._binary("==", self._like(other))

    def _like(self, other: Self | float) -> Self:
        return other if isinstance(other, Expression) else self.constant(other)

    def __add__(self, other: Self | float) -> Self:
        return self._binary("+", self._like(other))

    def __sub__(self, other: Self | float) -> Self:
        return self._binary("-", self._like(other))

    def __mul__(self, other: Self | float) -> Self:
        return self._binary("*", self._like(other))

    def __truediv__(self, other: Self | float) -> Self:
        return self._binary("/", self._like(other))

    def __and__(self, other: Self | float) -> Self:
        return self._binary("&", self._like(other))

    def __or__(self, other: Self | float) -> Self:
        return self._binary("|", self._like(other))

    def __xor__(self, other: Self | float) -> Self:
        return self._binary("^", self._like(other))

    def __lshift__(self, other: Self | float) -> Self:
        return self._binary("<<", self._like(other))

    def __rshift__(self, other: Self | float) -> Self:
        return self._binary(">>", self._like(other))

    def __lt__(self, other: Self | float) -> Self:
        return self._binary("<", self._like(other))

    def __le__(self, other: Self | float) -> Self:
        return self._binary("<=", self._like(other))

    def __gt__(self, other: Self | float) -> Self:
        return self._binary(">", self._like(other))

    def __ge__(self, other: Self | float) -> Self:
        return self._binary(">=", self._like(other))


E = TypeVar("E", bound=Expression)


def maximum(left: E, right: E | float) -> E:
    """Return the larger value, like `reference.maximum`."""
    is_larger = left > right
    return (is_larger | left.is_nan() if left.is_float else is_larger).select(left, right)


def minimum(left: E, right: E | float) -> E:
    """Return the smaller value, like `reference.minimum`."""
    is_smaller = left < right
    return (is_smaller | left.is_nan() if left.is_float else is_smaller).select(left, right)


def _clamp(values: E, low: float, high: float) -> E:
    raised = (values < low).select(low, values)
    return (raised > high).select(high, raised)


def _divide(left: E, right: E) -> E:
    if left.is_float:
        return left / right
    is_zero = right.equals(0)
    return is_zero.select(0, left.floor_divide(is_zero.select(1, right)))


def _to_int(values: E) -> E:
    numbers = values.is_nan().select(0.0, values)
    return _clamp(numbers, -float(2**31), c.MAX_INT_AS_FLOAT).truncate()


def _polynomial(values: E, coefficients: Sequence[float]) -> E:
    result = values.constant(coefficients[0])
    for coefficient in coefficients[1:]:
        result = result * values + coefficient
    return result


def _exp(values: E) -> E:
    clamped = _clamp(values, c.EXP_MIN, c.EXP_MAX)
    shifted = clamped * c.LOG2_E + _ROUNDER
    exponent = shifted - _ROUNDER
    remainder = clamped - exponent * c.LN2[0] - exponent * c.LN2[1]
    power_of_two = ((shifted.as_int() + 127) << 23).as_float()
    result = _polynomial(remainder, c.EXP_SERIES) * power_of_two
    result = (values < c.EXP_MIN).select(0.0, result)
    return (values > c.EXP_MAX).select(math.inf, result)


def _log(values: E) -> E:
    subnormal = values < c.MIN_NORMAL
    normal = subnormal.select(values * float(1 << c.SUBNORMAL_SHIFT), values)
    bits = normal.as_int() - c.SQRT_HALF_BITS
    exponent = (bits >> 23).to_float() - subnormal.select(values.constant(c.SUBNORMAL_SHIFT), 0.0)
    mantissa = ((bits & 0x7FFFFF) + c.SQRT_HALF_BITS).as_float()
    ratio = (mantissa - 1) / (mantissa + 1)
    result = _polynomial(ratio * ratio, c.LOG_SERIES) * ratio + exponent * c.LN2[1] + exponent * c.LN2[0]
    result = values.equals(math.inf).select(math.inf, result)
    result = values.equals(0).select(-math.inf, result)
    return (values >= 0).select(result, math.nan)


def _sine(values: E, phase: float) -> E:
    half_turns = (values * c.INVERSE_PI + phase).apply("rint")
    multiple = half_turns - phase
    angle = values - multiple * c.PI[0] - multiple * c.PI[1] - multiple * c.PI[2]
    angle = _clamp(angle, -c.MAX_ANGLE, c.MAX_ANGLE)
    result = _polynomial(angle * angle, c.SIN_SERIES) * angle
    turns = half_turns * 0.5
    return turns.equals(turns.apply("floor")).select(result, result * -1.0)


_FUNCTIONS: dict[Operator, Callable[..., Any]] = {
    Operator.COPY: lambda values: values,
    Operator.ADD: operator.add,
    Operator.SUBTRACT: operator.sub,
    Operator.MULTIPLY: operator.mul,
    Operator.DIVIDE: _divide,
    Operator.MAXIMUM: maximum,
    Operator.MINIMUM: minimum,
    Operator.LESS: lambda left, right: (left < right).to_flag(),
    Operator.LESS_EQUAL: lambda left, right: (left <= right).to_flag(),
    Operator.EQUAL: lambda left, right: left.equals(right).to_flag(),
    Operator.WHERE: lambda condition, left, right: condition.equals(0).select(right, left),
    Operator.SQRT: lambda values: values.apply("sqrt"),
    Operator.EXP: _exp,
    Operator.LOG: _log,
    Operator.SIN: lambda values: _sine(values, 0.0),
    Operator.COS: lambda values: _sine(values, 0.5),
    Operator.FLOOR: lambda values: values.apply("floor"),
    Operator.ROUND: lambda values: values.apply("rint"),
    Operator.TO_FLOAT: lambda values: values.to_float(),
    Operator.TO_INT: _to_int,
    Operator.AND: operator.and_,
    Operator.OR: operator.or_,
    Operator.XOR: operator.xor,
    Operator.SHIFT_RIGHT: lambda values, count: values.shift_in_zeros(count & 31),
}


def operand_types(opcode: int) -> tuple[DType, ...]:
    """Return the types that an operation reads. RANGE is no function of operands, so each target defines it."""
    if opcode == CANONICALIZE:
        return (DType.FLOAT,)
    name, last = OPERATIONS[opcode]
    return next(dtypes for dtypes in ELEMENTWISE[name] if dtypes[-1] is last)


def evaluate(opcode: int, operands: Sequence[E]) -> E:
    """Apply an operation to values of its `operand_types`."""
    if opcode == CANONICALIZE:
        return operands[0].is_nan().select(c.NAN_BITS, operands[0].as_int())
    name, _ = OPERATIONS[opcode]
    result: E = _FUNCTIONS[name](*operands)
    return result


def from_bfloat16(codes: E) -> E:
    """Widen codes, which are the upper halves of float32."""
    return (codes << 16).as_float()


def from_float16(codes: E) -> E:
    """Widen codes with integer operations, because not every processor has an instruction for it."""
    magnitude = codes & 0x7FFF
    # In float32's positions, the exponent is 112 too small. The multiplication also normalizes a subnormal number.
    finite = ((magnitude << 13).as_float() * 2.0**112).as_int()
    bits = (magnitude >= 0x7C00).select((magnitude << 13) | _INFINITY_BITS, finite)
    return (bits | ((codes & 0x8000) << 16)).as_float()


def scale_of(peak_bits: E) -> E:
    """Return the scale of a block's row, given the bits of its largest magnitude; NaN if that is not finite."""
    return (peak_bits < _INFINITY_BITS).select(peak_bits.as_float() / c.LEVELS, math.nan)


def gain_of(peak_bits: E) -> E:
    """Return the factor that takes the largest magnitude of a block's row to LEVELS."""
    peak = peak_bits.as_float()
    return peak.constant(c.LEVELS) / peak


def quantize_pair(even: E, odd: E, gain: E) -> E:
    """Return two adjacent elements as int16 in one word. They are arbitrary in a row that is not finite."""
    low, high = ((element * gain + _ROUNDER).as_int() for element in (even, odd))
    return (low & 0xFFFF) | (high << 16)
