"""The inner loops. Each repeats, lane by lane, the operations of its namesake in `reference`.

All arguments are addresses or counts. A stage is a buffer that holds a block of a panel transposed: vector `k` has
column `k` of 16 rows, so that sums and maxima along a row need no operation across lanes.
"""

import math
import operator
from collections.abc import Callable, Sequence

import numpy as np

from hydra_node.compute.exact import constants as c
from hydra_node.compute.exact.fused.instructions import (
    CANONICALIZE,
    ENCODINGS,
    LANES,
    OPERATIONS,
    PACKED_BLOCK_BYTES,
    PLAIN,
    VECTOR_BYTES,
)
from hydra_node.compute.exact.fused.simd import (
    BYTES,
    DOUBLES,
    FLOATS,
    FOUR_INTS,
    INTS,
    LONGS,
    SHORTS,
    Operand,
    Register,
    Variable,
    dot_pairs,
    join,
    kernel,
    loop,
    switch,
)
from hydra_node.compute.exact.graph import ELEMENTWISE, DType, Operator
from hydra_node.compute.exact.weights import SCALE_BLOCK, Encoding

_TYPES = {DType.FLOAT: FLOATS, DType.INT: INTS}
_INFINITY_BITS = 0x7F800000
_ROUNDER = 1.5 * (1 << 23)  # adding it rounds a small float to an integer, which the low bits of the sum then hold
_COMPACT = [index for index in range(len(ENCODINGS)) if index != PLAIN]
_SCALE_SHIFT = int(math.log2(SCALE_BLOCK))
_TILE_ROWS = 4  # their sums fill half of the registers of AVX2


def _maximum(left: Register, right: Operand) -> Register:
    is_larger = left > right
    return (is_larger | left.is_nan() if left.is_float else is_larger).select(left, right)


def _minimum(left: Register, right: Operand) -> Register:
    is_smaller = left < right
    return (is_smaller | left.is_nan() if left.is_float else is_smaller).select(left, right)


def _clamp(values: Register, low: float, high: float) -> Register:
    raised = (values < low).select(low, values)
    return (raised > high).select(high, raised)


def _divide(left: Register, right: Register) -> Register:
    if left.is_float:
        return left / right
    is_zero = right.equals(0)
    # float64 tells every quotient of two int32 from the next integer.
    quotient = left.convert("sitofp", DOUBLES) / is_zero.select(1, right).convert("sitofp", DOUBLES)
    return is_zero.select(0, quotient.apply("floor").convert("fptosi", LONGS).convert("trunc", INTS))


def _to_int(values: Register) -> Register:
    numbers = values.is_nan().select(0.0, values)
    return _clamp(numbers, -float(2**31), c.MAX_INT_AS_FLOAT).convert("fptosi", INTS)


def _polynomial(values: Register, coefficients: Sequence[float]) -> Register:
    result = values.constant(coefficients[0])
    for coefficient in coefficients[1:]:
        result = result * values + coefficient
    return result


def _exp(values: Register) -> Register:
    clamped = _clamp(values, c.EXP_MIN, c.EXP_MAX)
    shifted = clamped * c.LOG2_E + _ROUNDER
    exponent = shifted - _ROUNDER
    remainder = clamped - exponent * c.LN2[0] - exponent * c.LN2[1]
    power_of_two = ((shifted.convert("bitcast", INTS) + 127) << 23).convert("bitcast", FLOATS)
    result = _polynomial(remainder, c.EXP_SERIES) * power_of_two
    result = (values < c.EXP_MIN).select(0.0, result)
    return (values > c.EXP_MAX).select(math.inf, result)


def _log(values: Register) -> Register:
    subnormal = values < c.MIN_NORMAL
    normal = subnormal.select(values * float(1 << c.SUBNORMAL_SHIFT), values)
    bits = normal.convert("bitcast", INTS) - c.SQRT_HALF_BITS
    exponent = (bits >> 23).convert("sitofp", FLOATS) - subnormal.select(values.constant(c.SUBNORMAL_SHIFT), 0.0)
    mantissa = ((bits & 0x7FFFFF) + c.SQRT_HALF_BITS).convert("bitcast", FLOATS)
    ratio = (mantissa - 1) / (mantissa + 1)
    result = _polynomial(ratio * ratio, c.LOG_SERIES) * ratio + exponent * c.LN2[1] + exponent * c.LN2[0]
    result = values.equals(math.inf).select(math.inf, result)
    result = values.equals(0).select(-math.inf, result)
    return (values >= 0).select(result, math.nan)


def _sine(values: Register, phase: float) -> Register:
    half_turns = (values * c.INVERSE_PI + phase).apply("rint")
    multiple = half_turns - phase
    angle = values - multiple * c.PI[0] - multiple * c.PI[1] - multiple * c.PI[2]
    angle = _clamp(angle, -c.MAX_ANGLE, c.MAX_ANGLE)
    result = _polynomial(angle * angle, c.SIN_SERIES) * angle
    turns = half_turns * 0.5
    return turns.equals(turns.apply("floor")).select(result, result * -1.0)


_FUNCTIONS: dict[Operator, Callable[..., Register]] = {
    Operator.COPY: lambda values: values,
    Operator.ADD: operator.add,
    Operator.SUBTRACT: operator.sub,
    Operator.MULTIPLY: operator.mul,
    Operator.DIVIDE: _divide,
    Operator.MAXIMUM: _maximum,
    Operator.MINIMUM: _minimum,
    Operator.LESS: lambda left, right: (left < right).convert("zext", INTS),
    Operator.LESS_EQUAL: lambda left, right: (left <= right).convert("zext", INTS),
    Operator.EQUAL: lambda left, right: left.equals(right).convert("zext", INTS),
    Operator.WHERE: lambda condition, left, right: condition.equals(0).select(right, left),
    Operator.SQRT: lambda values: values.apply("sqrt"),
    Operator.EXP: _exp,
    Operator.LOG: _log,
    Operator.SIN: lambda values: _sine(values, 0.0),
    Operator.COS: lambda values: _sine(values, 0.5),
    Operator.FLOOR: lambda values: values.apply("floor"),
    Operator.ROUND: lambda values: values.apply("rint"),
    Operator.TO_FLOAT: lambda values: values.convert("sitofp", FLOATS),
    Operator.TO_INT: _to_int,
    Operator.AND: operator.and_,
    Operator.OR: operator.or_,
    Operator.XOR: operator.xor,
    Operator.SHIFT_RIGHT: lambda values, count: values.shift_in_zeros(count & 31),
}


def _evaluate(opcode: int, addresses: Sequence[Register], position: Register) -> Register:
    if opcode == CANONICALIZE:
        return addresses[0].load(FLOATS).is_nan().select(c.NAN_BITS, addresses[0].load(INTS))
    name, last = OPERATIONS[opcode]
    if name is Operator.RANGE:
        return position.broadcast() + position.constant(list(range(LANES)), INTS)
    dtypes = next(each for each in ELEMENTWISE[name] if each[-1] is last)
    return _FUNCTIONS[name](*(address.load(_TYPES[dtype]) for address, dtype in zip(addresses, dtypes, strict=False)))


@kernel
def compute(
    opcode: Register,
    result: Register,
    vectors: Register,
    position: Register,
    first: Register,
    first_step: Register,
    second: Register,
    second_step: Register,
    third: Register,
    third_step: Register,
) -> None:
    """Apply an operator to a chunk that starts at `position`. An operand with a step of 0 repeats one vector."""
    operands = ((first, first_step), (second, second_step), (third, third_step))
    for case in switch(opcode, range(CANONICALIZE + 1)):
        with loop(vectors) as index:
            addresses = [address + index * step for address, step in operands]
            (result + index * VECTOR_BYTES).store(_evaluate(case, addresses, position + index * LANES))


@kernel
def copy_vectors(target: Register, source: Register, source_step: Register, count: Register) -> None:
    """Copy vectors that lie `source_step` bytes apart."""
    with loop(count) as index:
        (target + index * VECTOR_BYTES).store((source + index * source_step).load(INTS))


@kernel
def fill_vectors(target: Register, source: Register, count: Register) -> None:
    """Repeat the element at `source`."""
    repeated = source.load_repeated(INTS)
    with loop(count) as index:
        (target + index * VECTOR_BYTES).store(repeated)


def _from_float16(codes: Register) -> Register:
    """Convert with integer operations, because not every processor has an instruction for it."""
    magnitude = codes & 0x7FFF
    # In float32's positions, the exponent is 112 too small. The multiplication also normalizes a subnormal number.
    finite = ((magnitude << 13).convert("bitcast", FLOATS) * 2.0**112).convert("bitcast", INTS)
    bits = (magnitude >= 0x7C00).select((magnitude << 13) | _INFINITY_BITS, finite)
    return (bits | ((codes & 0x8000) << 16)).convert("bitcast", FLOATS)


def _widen(encoding: Encoding, codes: Register, scales: Register, first: Register, lanes: int) -> Register:
    """Return the elements of a compact weight from `first` on. With one lane, nothing after that element is read."""
    is_int8 = encoding is Encoding.INT8
    vector, extension = (BYTES, "sext") if is_int8 else (SHORTS, "zext")
    address = codes + first * encoding.code_type.itemsize
    if lanes == LANES:
        numbers = address.load(vector).convert(extension, INTS)
    else:
        numbers = address.load(vector.element).convert(extension, INTS.element).broadcast()
    if encoding is Encoding.BFLOAT16:
        return (numbers << 16).convert("bitcast", FLOATS)
    if encoding is Encoding.FLOAT16:
        return _from_float16(numbers)
    # The lanes may reach into the next block, which has another scale.
    first_scale = (scales + (first >> _SCALE_SHIFT) * 4).load_repeated(FLOATS)
    last_scale = (scales + ((first + (lanes - 1)) >> _SCALE_SHIFT) * 4).load_repeated(FLOATS)
    positions = (first & (SCALE_BLOCK - 1)).broadcast() + first.constant(list(range(LANES)), INTS)
    return numbers.convert("sitofp", FLOATS) * (positions < SCALE_BLOCK).select(first_scale, last_scale)


@kernel
def widen_vectors(
    target: Register,
    encoding: Register,
    codes: Register,
    scales: Register,
    first: Register,
    step: Register,
    count: Register,
) -> None:
    """Write `count` vectors of a compact weight as float32. They start at the element `first`, and lie `step` apart."""
    for case in switch(encoding, _COMPACT):
        with loop(count) as index:
            (target + index * VECTOR_BYTES).store(_widen(ENCODINGS[case], codes, scales, first + index * step, LANES))


@kernel
def widen_element(target: Register, encoding: Register, codes: Register, scales: Register, element: Register) -> None:
    """Write one element of a compact weight as float32."""
    for case in switch(encoding, _COMPACT):
        target.store(_widen(ENCODINGS[case], codes, scales, element, lanes=1).first_lane())


@kernel
def transpose(stage: Register, source: Register, row_step: Register, rows: Register, quads: Register) -> None:
    """Stage 4 * `quads` columns of rows that are contiguous. Lanes beyond `rows` repeat the first row."""
    starts = [(rows > row).select(source + row_step * row, source) for row in range(LANES)]

    def interleave(left: Register, right: Register, pattern: Sequence[int]) -> Register:
        return left.shuffle(right, [base + lane for base in range(0, LANES, 4) for lane in pattern])

    with loop(quads) as quad:
        # Every processor shuffles quickly within four lanes, so transpose four 4 x 4 squares side by side.
        loaded = [join([(start + quad * 16).load(FOUR_INTS) for start in starts[row::4]]) for row in range(4)]
        column = stage + quad * (4 * VECTOR_BYTES)
        for half in (0, 2):
            pattern = (half, LANES + half, half + 1, LANES + half + 1)
            upper, lower = interleave(loaded[0], loaded[1], pattern), interleave(loaded[2], loaded[3], pattern)
            (column + half * VECTOR_BYTES).store(interleave(upper, lower, (0, 1, LANES, LANES + 1)))
            (column + (half + 1) * VECTOR_BYTES).store(interleave(upper, lower, (2, 3, LANES + 2, LANES + 3)))


@kernel
def fold(opcode: Register, total: Register, stage: Register, count: Register) -> None:
    """Combine `count` vectors from first to last, by addition or by `maximum`."""
    combining = [code for code, (name, _) in enumerate(OPERATIONS) if name in (Operator.ADD, Operator.MAXIMUM)]
    for case in switch(opcode, combining):
        name, dtype = OPERATIONS[case]
        result = Variable(stage.load(_TYPES[dtype]))
        with loop(count, start=1) as index:
            result.set(_FUNCTIONS[name](result.get(), (stage + index * VECTOR_BYTES).load(_TYPES[dtype])))
        total.store(result.get())


@kernel
def quantize(packed: Register, stage: Register, pairs: Register) -> None:
    """Write the scales and the integers of a staged block. The integers of a non-finite row are arbitrary."""
    # The bits of magnitudes are ordered like their values, with infinity and NaN on top.
    peak_bits = Variable(stage.constant(int(np.float32(c.MIN_PEAK).view(np.int32)), INTS))
    with loop(pairs * 2) as index:
        peak_bits.set(_maximum(peak_bits.get(), (stage + index * VECTOR_BYTES).load(INTS) & 0x7FFFFFFF))
    peak = peak_bits.get().convert("bitcast", FLOATS)
    packed.store((peak_bits.get() < _INFINITY_BITS).select(peak / c.LEVELS, math.nan))
    gain = peak.constant(c.LEVELS) / peak
    with loop(pairs) as index:
        even = stage + index * (2 * VECTOR_BYTES)
        columns = even.load(FLOATS), (even + VECTOR_BYTES).load(FLOATS)
        low, high = ((column * gain + _ROUNDER).convert("bitcast", INTS) for column in columns)
        (packed + (index + 1) * VECTOR_BYTES).store((low & 0xFFFF) | (high << 16))


@kernel
def multiply_panels(tile: Register, left: Register, right: Register, rows: Register, pairs: Register) -> None:
    """Write the dot products of `rows` rows of one packed panel with the 16 rows of another, one vector for each."""
    with loop(rows.constant(LANES)) as row:
        (tile + row * VECTOR_BYTES).store(tile.constant(0, FLOATS))
    block_pairs = c.BLOCK // 2
    with loop((pairs + (block_pairs - 1)) >> int(math.log2(block_pairs))) as block:
        count = _minimum(pairs - block * block_pairs, block_pairs)
        right_block = right + block * PACKED_BLOCK_BYTES
        with loop((rows + (_TILE_ROWS - 1)) >> int(math.log2(_TILE_ROWS))) as group:
            left_block = left + block * PACKED_BLOCK_BYTES + group * (4 * _TILE_ROWS)
            dots = [Variable(tile.constant(0, INTS)) for _ in range(_TILE_ROWS)]
            with loop(count + 1, start=1) as pair:
                columns = (right_block + pair * VECTOR_BYTES).load(INTS)
                for offset, dot in enumerate(dots):
                    factor = (left_block + pair * VECTOR_BYTES + 4 * offset).load_repeated(INTS)
                    dot.set(dot.get() + dot_pairs(factor, columns))
            for offset, dot in enumerate(dots):
                total = tile + (group * _TILE_ROWS + offset) * VECTOR_BYTES
                left_scale = (left_block + 4 * offset).load_repeated(FLOATS)
                term = dot.get().convert("sitofp", FLOATS) * left_scale * right_block.load(FLOATS)
                total.store(total.load(FLOATS) + term)
