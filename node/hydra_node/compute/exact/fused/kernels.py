"""The inner loops. Each repeats, lane by lane, the operations of its namesake in `reference`.

All arguments are addresses or counts. A stage is a buffer that holds a block of a panel transposed: vector `k` has
column `k` of 16 rows, so that sums and maxima along a row need no operation across lanes.
"""

import math
from collections.abc import Sequence

from hydra_node.compute.exact import constants as c
from hydra_node.compute.exact.fused.functions import (
    MIN_PEAK_BITS,
    evaluate,
    from_bfloat16,
    from_float16,
    from_int8,
    gain_of,
    maximum,
    minimum,
    operand_types,
    quantize_pair,
    scale_of,
)
from hydra_node.compute.exact.fused.instructions import (
    CANONICALIZE,
    ENCODINGS,
    LANES,
    OPCODES,
    OPERATIONS,
    PACKED_BLOCK_BYTES,
    PLAIN,
    VECTOR_BYTES,
)
from hydra_node.compute.exact.fused.simd import (
    AVX512,
    BYTES,
    FLOATS,
    FOUR_INTS,
    INTS,
    SHORTS,
    WEBASSEMBLY,
    Register,
    Variable,
    add_pair_products,
    join,
    kernel,
    loop,
    switch,
    target_has,
)
from hydra_node.compute.exact.graph import DType, Operator
from hydra_node.compute.exact.weights import SCALE_BLOCK, Encoding

_TYPES = {DType.FLOAT: FLOATS, DType.INT: INTS}
_COMPACT = [index for index in range(len(ENCODINGS)) if index != PLAIN]
_SCALE_SHIFT = int(math.log2(SCALE_BLOCK))


def _evaluate(opcode: int, addresses: Sequence[Register], position: Register) -> Register:
    if opcode == OPCODES[Operator.RANGE, DType.INT]:
        return position.broadcast() + position.constant(list(range(LANES)), INTS)
    operands = zip(addresses, operand_types(opcode), strict=False)
    return evaluate(opcode, [address.load(_TYPES[dtype]) for address, dtype in operands])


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
        return from_bfloat16(numbers)
    if encoding is Encoding.FLOAT16:
        return from_float16(numbers)
    # The lanes may reach into the next block, which has another scale.
    first_scale = (scales + (first >> _SCALE_SHIFT) * 4).load_repeated(FLOATS)
    last_scale = (scales + ((first + (lanes - 1)) >> _SCALE_SHIFT) * 4).load_repeated(FLOATS)
    positions = (first & (SCALE_BLOCK - 1)).broadcast() + first.constant(list(range(LANES)), INTS)
    return from_int8(numbers) * (positions < SCALE_BLOCK).select(first_scale, last_scale)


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
        _, dtype = OPERATIONS[case]
        result = Variable(stage.load(_TYPES[dtype]))
        with loop(count, start=1) as index:
            result.set(evaluate(case, [result.get(), (stage + index * VECTOR_BYTES).load(_TYPES[dtype])]))
        total.store(result.get())


@kernel
def quantize(packed: Register, stage: Register, pairs: Register) -> None:
    """Write the scales and the integers of a staged block. The integers of a non-finite row are arbitrary."""
    # The bits of magnitudes are ordered like their values, with infinity and NaN on top.
    peak_bits = Variable(stage.constant(MIN_PEAK_BITS, INTS))
    with loop(pairs * 2) as index:
        peak_bits.set(maximum(peak_bits.get(), (stage + index * VECTOR_BYTES).load(INTS) & 0x7FFFFFFF))
    packed.store(scale_of(peak_bits.get()))
    gain = gain_of(peak_bits.get())
    with loop(pairs) as index:
        even = stage + index * (2 * VECTOR_BYTES)
        pair = quantize_pair(even.load(FLOATS), (even + VECTOR_BYTES).load(FLOATS), gain)
        (packed + (index + 1) * VECTOR_BYTES).store(pair)


def _tile_rows() -> int:
    """Return how many rows of a matrix product are summed at once, in registers. It does not affect the result."""
    if target_has(AVX512):
        # A row is one register. Two multiply-accumulates (VNNI) can start in each cycle and take about four,
        # so with fewer than eight sums the processor would wait.
        return 8
    # Elsewhere, the sums fill half of the registers: WebAssembly on x86 has 16 of 128 bits, AVX2 has 16 of 256 bits,
    # and ARM has 32 of 128 bits.
    return 2 if target_has(WEBASSEMBLY) else 4


@kernel
def multiply_panels(tile: Register, left: Register, right: Register, rows: Register, pairs: Register) -> None:
    """Write the dot products of `rows` rows of one packed panel with the 16 rows of another, one vector for each."""
    with loop(rows.constant(LANES)) as row:
        (tile + row * VECTOR_BYTES).store(tile.constant(0, FLOATS))
    block_pairs = c.BLOCK // 2
    tile_rows = _tile_rows()
    with loop((pairs + (block_pairs - 1)) >> int(math.log2(block_pairs))) as block:
        count = minimum(pairs - block * block_pairs, block_pairs)
        right_block = right + block * PACKED_BLOCK_BYTES
        with loop((rows + (tile_rows - 1)) >> int(math.log2(tile_rows))) as group:
            left_block = left + block * PACKED_BLOCK_BYTES + group * (4 * tile_rows)
            dots = [Variable(tile.constant(0, INTS)) for _ in range(tile_rows)]
            with loop(count + 1, start=1) as pair:
                columns = (right_block + pair * VECTOR_BYTES).load(INTS)
                sums = add_pair_products([dot.get() for dot in dots], left_block + pair * VECTOR_BYTES, columns)
                for dot, updated in zip(dots, sums, strict=True):
                    dot.set(updated)
            for offset, dot in enumerate(dots):
                total = tile + (group * tile_rows + offset) * VECTOR_BYTES
                left_scale = (left_block + 4 * offset).load_repeated(FLOATS)
                term = dot.get().to_float() * left_scale * right_block.load(FLOATS)
                total.store(total.load(FLOATS) + term)
