"""The elementwise operations, written once for CPUs, browsers and GPUs.

Each repeats the steps of its namesake in `reference`.

These functions compute nothing. They run while a device's code is being generated, on that device's kind of
`Expression`, which records each step as code: LLVM's vectors for a CPU, and C for OpenCL.
"""

import abc
import math
import operator
from collections.abc import Callable, Sequence
from typing import Any, Literal, Self

import numpy as np

from hydra_node.compute.exact import constants as c
from hydra_node.compute.exact.fused.instructions import CANONICALIZE, OPERATIONS
from hydra_node.compute.exact.graph import ELEMENTWISE, DType, Operator

MIN_PEAK_BITS = int(np.float32(c.MIN_PEAK).view(np.int32))
_INFINITY_BITS = 0x7F800000
_ROUNDER = 1.5 * (1 << 23)  # adding it rounds a small float to an integer, which the low bits of the sum then hold
_ROUNDER_BITS = int(np.float32(_ROUNDER).view(np.int32))

ExactFunction = Literal["sqrt", "floor", "rint"]
"""The functions that IEEE 754 defines to the last bit. LLVM and OpenCL use these names."""


class Expression(abc.ABC):
    """A float32, int32 or boolean value in kernel code that is being generated. Operations on it emit code.

    Every float operation rounds once, integers wrap around, `>>` keeps the sign, and comparisons give boolean masks.
    """

    @property
    @abc.abstractmethod
    def is_float(self) -> bool:
        """Whether this value of the generated code is a floating-point number, and not an integer or a mask."""

    @abc.abstractmethod
    def constant(self, number: float) -> Self:
        """Return a constant for the generated code that has the value `number` and the same type as this value."""

    @abc.abstractmethod
    def is_nan(self) -> Self:
        """Emit a test of this float for NaN, and return the resulting mask."""

    @abc.abstractmethod
    def apply(self, name: ExactFunction) -> Self:
        """Emit a call of "sqrt", "floor" or "rint" on this float, and return the result."""

    @abc.abstractmethod
    def shift_in_zeros(self, count: Self) -> Self:
        """Emit a logical right shift of this integer by `count` bits, which must be fewer than 32."""

    @abc.abstractmethod
    def floor_divide(self, divisor: Self) -> Self:
        """Emit a division of this integer by a nonzero integer that rounds down, and return the quotient."""

    @abc.abstractmethod
    def as_int(self) -> Self:
        """Reinterpret the bits of this float as an int32, without converting its value."""

    @abc.abstractmethod
    def as_float(self) -> Self:
        """Reinterpret the bits of this integer as a float32, without converting its value."""

    @abc.abstractmethod
    def to_float(self) -> Self:
        """Emit a conversion of this integer to the nearest float32."""

    @abc.abstractmethod
    def truncate(self) -> Self:
        """Emit a conversion of this float to an int32 that rounds towards zero. The result must fit in an int32."""

    @abc.abstractmethod
    def to_flag(self) -> Self:
        """Emit a conversion of this mask, the result of a comparison, to the integer 0 or 1."""

    @abc.abstractmethod
    def _binary(self, symbol: str, other: Self) -> Self:
        """Apply the operator that Python and C write as `symbol`."""

    @abc.abstractmethod
    def _select(self, chosen: Self, otherwise: Self) -> Self:
        """Do the work of `select` on two values."""

    def select(self, chosen: Self | float, otherwise: Self | float) -> Self:
        """Emit a choice: `chosen` where this mask is set, and `otherwise` elsewhere.

        One of the two may be a Python number, which takes the type of the other.
        """
        like = chosen if isinstance(chosen, Expression) else otherwise
        assert isinstance(like, Expression)
        return self._select(like._like(chosen), like._like(otherwise))

    def equals(self, other: Self | float) -> Self:
        """Emit a comparison of this value with `other` for equality, and return the resulting mask."""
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


def maximum[E: Expression](left: E, right: E | float) -> E:
    """Emit code for the larger of two values: NaN if either is NaN, exactly like `reference.maximum`."""
    is_larger = left > right
    return (is_larger | left.is_nan() if left.is_float else is_larger).select(left, right)


def minimum[E: Expression](left: E, right: E | float) -> E:
    """Emit code for the smaller of two values: NaN if either is NaN, exactly like `reference.minimum`."""
    is_smaller = left < right
    return (is_smaller | left.is_nan() if left.is_float else is_smaller).select(left, right)


def _clamp[E: Expression](values: E, low: float, high: float) -> E:
    raised = (values < low).select(low, values)
    return (raised > high).select(high, raised)


def _divide[E: Expression](left: E, right: E) -> E:
    if left.is_float:
        return left / right
    is_zero = right.equals(0)
    # A select computes both of its options, so the divisor must be replaced too, or a division by zero could trap.
    return is_zero.select(0, left.floor_divide(is_zero.select(1, right)))


def _to_int[E: Expression](values: E) -> E:
    numbers = values.is_nan().select(0.0, values)
    return _clamp(numbers, -float(2**31), c.MAX_INT_AS_FLOAT).truncate()


def _polynomial[E: Expression](values: E, coefficients: Sequence[float]) -> E:
    result = values.constant(coefficients[0])
    for coefficient in coefficients[1:]:
        result = result * values + coefficient
    return result


def _exp[E: Expression](values: E) -> E:
    clamped = _clamp(values, c.EXP_MIN, c.EXP_MAX)
    shifted = clamped * c.LOG2_E + _ROUNDER
    exponent = shifted - _ROUNDER
    remainder = clamped - exponent * c.LN2[0] - exponent * c.LN2[1]
    power_of_two = ((shifted.as_int() + 127) << 23).as_float()
    result = _polynomial(remainder, c.EXP_SERIES) * power_of_two
    result = (values < c.EXP_MIN).select(0.0, result)
    return (values > c.EXP_MAX).select(math.inf, result)


def _log[E: Expression](values: E) -> E:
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


def _sine[E: Expression](values: E, phase: float) -> E:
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
    """Return the type of each operand of the elementwise operation with this `opcode`.

    The opcode must not be that of RANGE, which has no operands, and which each device defines by itself.
    """
    if opcode == CANONICALIZE:
        return (DType.FLOAT,)
    name, last = OPERATIONS[opcode]
    return next(dtypes for dtypes in ELEMENTWISE[name] if dtypes[-1] is last)


def evaluate[E: Expression](opcode: int, operands: Sequence[E]) -> E:
    """Emit the code of the elementwise operation with this `opcode`, applied to `operands`, and return its result."""
    if opcode == CANONICALIZE:
        return operands[0].is_nan().select(c.NAN_BITS, operands[0].as_int())
    name, _ = OPERATIONS[opcode]
    result: E = _FUNCTIONS[name](*operands)
    return result


def from_bfloat16[E: Expression](codes: E) -> E:
    """Emit code that converts bfloat16 numbers, given as integers with their 16 bits, to float32."""
    return (codes << 16).as_float()


def from_float16[E: Expression](codes: E) -> E:
    """Emit code that converts float16 numbers, given as integers with their 16 bits, to float32.

    It uses integer operations, because not every processor has an instruction for the conversion.
    """
    magnitude = codes & 0x7FFF
    # In float32's positions, the exponent is 112 too small. The multiplication also normalizes a subnormal number.
    finite = ((magnitude << 13).as_float() * 2.0**112).as_int()
    bits = (magnitude >= 0x7C00).select((magnitude << 13) | _INFINITY_BITS, finite)
    return (bits | ((codes & 0x8000) << 16)).as_float()


def from_block8[E: Expression](codes: E, scale: E) -> E:
    """Emit code that converts codes of 8 bits to float32, given the 16 bits of their block's scale."""
    return _difference(codes, c.ZERO_OF_8_BITS) * from_bfloat16(scale)


def from_block4[E: Expression](codes: E, scale: E) -> E:
    """Emit code that converts codes of 4 bits to float32, given the 16 bits of their block's scale."""
    steps = _difference(codes, c.ZERO_OF_4_BITS)
    return steps * (steps * steps + c.LEVEL_SLOPE) * from_bfloat16(scale)


def _difference[E: Expression](codes: E, zero: int) -> E:
    """Emit `codes - zero` as a float. A GPU takes several times as long for a conversion as for these two steps."""
    return (codes | _ROUNDER_BITS).as_float() - (_ROUNDER + zero)


def scale_of[E: Expression](peak_bits: E) -> E:
    """Emit code for the scale that turns a quantized row of a matrix block back into floats: its peak / LEVELS.

    `peak_bits` holds the bits of the row's largest magnitude. The scale is NaN if that magnitude is not finite.
    """
    return (peak_bits < _INFINITY_BITS).select(peak_bits.as_float() / c.LEVELS, math.nan)


def gain_of[E: Expression](peak_bits: E) -> E:
    """Emit code for the factor by which a row of a matrix block is multiplied before it is rounded to 12-bit integers.

    `peak_bits` holds the bits of the row's largest magnitude, which the factor takes to LEVELS.
    """
    peak = peak_bits.as_float()
    return peak.constant(c.LEVELS) / peak


def quantize_pair[E: Expression](even: E, odd: E, gain: E) -> E:
    """Emit code that multiplies two matrix elements by `gain`, rounds them, and packs them as two int16 in an int32.

    The integers are arbitrary in a row that is not finite, whose scale of NaN then decides the result.
    """
    low, high = ((element * gain + _ROUNDER).as_int() for element in (even, odd))
    return (low & 0xFFFF) | (high << 16)
