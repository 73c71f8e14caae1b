"""The SIMD inner loops of the CPU's interpreter.

Each repeats, lane by lane, the operations of its namesake in `reference`.

All arguments are addresses or counts. A *stage* is a scratch buffer that holds a block of 16 rows of a matrix
transposed: vector `k` has column `k` of those rows, so that sums and maxima along a row need no operation across lanes.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from hydra_node.compute.exact import constants as c
from hydra_node.compute.exact.fused.functions import (
    MIN_PEAK_BITS,
    evaluate,
    from_bfloat16,
    from_block4,
    from_block8,
    from_float16,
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
    TILE_PANELS,
    VECTOR_BYTES,
)
from hydra_node.compute.exact.fused.simd import (
    AMD,
    AVX2,
    AVX512,
    BYTES,
    FLOATS,
    FOUR_INTS,
    INTS,
    SHORTS,
    VECTOR_TYPES,
    WEBASSEMBLY,
    Register,
    Variable,
    add_pair_products,
    add_pairs,
    dot_pairs,
    join,
    kernel,
    loop,
    only_if,
    stack_vectors,
    switch,
    target_has,
)
from hydra_node.compute.exact.graph import DType, Operator
from hydra_node.compute.exact.weights import Encoding

_COMPACT = [index for index in range(len(ENCODINGS)) if index != PLAIN]
_WIDE_TILE_ROWS = 4

_Dots = dict[tuple[int, int], Variable]
"""The integer sums of a tile of a product, by row and panel."""


def _evaluate(opcode: int, addresses: Sequence[Register], position: Register) -> Register:
    if opcode == OPCODES[Operator.RANGE, DType.INT]:
        return position.broadcast() + position.constant(list(range(LANES)), INTS)
    operands = zip(addresses, operand_types(opcode), strict=False)
    return evaluate(opcode, [address.load(VECTOR_TYPES[dtype]) for address, dtype in operands])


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
    """SIMD kernel: apply the elementwise operation `opcode` to `vectors` vectors of its operands, writing to `result`.

    Each of up to three operands is an address with the bytes from one vector to the next. A step of 0 repeats one
    vector. `position` is the index of the first element within the whole tensor, which only RANGE needs.
    """
    operands = ((first, first_step), (second, second_step), (third, third_step))
    for case in switch(opcode, range(CANONICALIZE + 1)):
        with loop(vectors) as index:
            addresses = [address + index * step for address, step in operands]
            (result + index * VECTOR_BYTES).store(_evaluate(case, addresses, position + index * LANES))


@kernel
def copy_vectors(target: Register, source: Register, source_step: Register, count: Register) -> None:
    """SIMD kernel: copy `count` vectors, which lie `source_step` bytes apart at `source`, densely to `target`."""
    with loop(count) as index:
        (target + index * VECTOR_BYTES).store((source + index * source_step).load(INTS))


@kernel
def fill_vectors(target: Register, source: Register, count: Register) -> None:
    """SIMD kernel: fill `count` vectors at the address `target` with the one 32-bit element at the address `source`."""
    repeated = source.load_repeated(INTS)
    with loop(count) as index:
        (target + index * VECTOR_BYTES).store(repeated)


def _widen(encoding: Encoding, weight: Register, element: Register, *, is_vector: bool) -> Register:
    """Return the values of a compact `weight` from the number `element` on, or that one element in every lane."""

    def load(address: Register, of: Any, *, is_vector: bool = is_vector) -> Register:
        if is_vector:
            return address.load(of).convert("zext", INTS)
        return address.load(of.element).convert("zext", INTS.element).broadcast()

    if encoding in (Encoding.BFLOAT16, Encoding.FLOAT16):
        codes = load(weight + element * 2, SHORTS)
        return from_bfloat16(codes) if encoding is Encoding.BFLOAT16 else from_float16(codes)
    code_bytes = c.CODE_BLOCK if encoding is Encoding.BLOCK8 else c.CODE_BLOCK // 2
    block = weight + element // c.CODE_BLOCK * (c.SCALE_BYTES + code_bytes)
    scale = load(block, SHORTS, is_vector=False)
    codes = load(block + c.SCALE_BYTES + (element & (code_bytes - 1)), BYTES)
    if encoding is Encoding.BLOCK8:
        return from_block8(codes, scale)
    shift = (element & code_bytes) >> 2  # by 4 bits in the second half of a block
    return from_block4(codes.shift_in_zeros(shift.broadcast()) & 15, scale)


@kernel
def widen_vectors(
    target: Register, encoding: Register, weight: Register, first: Register, step: Register, count: Register
) -> None:
    """Convert `count` vectors of a compact `weight` to consecutive vectors of float32.

    They begin with the element `first`, and lie `step` elements apart. In 8 or 4 bits, both must be multiples of LANES.
    """
    for case in switch(encoding, _COMPACT):
        with loop(count) as index:
            values = _widen(ENCODINGS[case], weight, first + index * step, is_vector=True)
            (target + index * VECTOR_BYTES).store(values)


@kernel
def widen_element(target: Register, encoding: Register, weight: Register, element: Register) -> None:
    """Convert one element of a compact `weight` to float32, without reading any memory after its code."""
    for case in switch(encoding, _COMPACT):
        target.store(_widen(ENCODINGS[case], weight, element, is_vector=False).first_lane())


@kernel
def transpose(stage: Register, source: Register, row_step: Register, rows: Register, quads: Register) -> None:
    """SIMD kernel: copy 4 * `quads` columns of up to 16 matrix rows into the buffer `stage`, one vector per column.

    The rows are contiguous, begin at `source`, and lie `row_step` bytes apart. Lanes beyond `rows` repeat the first
    row.
    """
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
    """SIMD kernel: combine `count` vectors at `stage` from first to last, by addition or maximum, into `total`."""
    combining = [code for code, (name, _) in enumerate(OPERATIONS) if name in (Operator.ADD, Operator.MAXIMUM)]
    for case in switch(opcode, combining):
        _, dtype = OPERATIONS[case]
        result = Variable(stage.load(VECTOR_TYPES[dtype]))
        with loop(count, start=1) as index:
            result.set(evaluate(case, [result.get(), (stage + index * VECTOR_BYTES).load(VECTOR_TYPES[dtype])]))
        total.store(result.get())


@kernel
def quantize(packed: Register, stage: Register, pairs: Register) -> None:
    """SIMD kernel: round a block of 16 matrix rows to 12-bit integers, and write those and their scales to `packed`.

    `stage` holds the block transposed, as 2 * `pairs` vectors. The integers of a non-finite row are arbitrary.
    """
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


class _Product(NamedTuple):
    """The product of up to LANES rows of one packed panel with some adjacent panels of another matrix.

    Attributes:
        result: The address of the result's first element.
        row_bytes: The distance between two rows of the result.
        left: The address of the left panel.
        right: The address of the first right panel.
        rows: The number of rows of the left panel.
        depth: The number of columns of both matrices.
    """

    result: Register
    row_bytes: Register
    left: Register
    right: Register
    rows: Register
    depth: Register

    @property
    def pairs(self) -> Register:
        """The number of integer vectors in one panel. Each such vector holds two columns of the panel's rows."""
        return (self.depth + 1) // 2

    @property
    def blocks(self) -> Register:
        """The number of blocks in one panel. A block is up to BLOCK columns that share a scale in each row."""
        return (self.depth + (c.BLOCK - 1)) // c.BLOCK

    @property
    def panel_bytes(self) -> Register:
        """The distance in bytes from one packed panel of the right matrix to the next."""
        return (self.blocks + self.pairs) * VECTOR_BYTES


def _narrow_tile_rows() -> int:
    """Return how many rows are multiplied with a single panel at once. It does not affect the result."""
    if target_has(AVX512):
        # A row is one register. Two multiply-accumulates (VNNI) can start in each cycle and take about four,
        # so with fewer than eight sums the processor would wait.
        return 8
    # Elsewhere, the sums fill half of the registers: WebAssembly on x86 has 16 of 128 bits, AVX2 has 16 of 256 bits,
    # and ARM has 32 of 128 bits.
    return 2 if target_has(WEBASSEMBLY) else 4


@kernel
def multiply_panels(
    result: Register,
    row_bytes: Register,
    left: Register,
    right: Register,
    rows: Register,
    columns: Register,
    depth: Register,
    upcoming: Register,
    upcoming_bytes: Register,
) -> None:
    """SIMD kernel: compute one tile of a matrix product from quantized operands, and write it to `result` as float32.

    The tile holds the dot products of `rows` rows of the packed panel at `left` with `columns` rows of up to
    TILE_PANELS panels at `right`. Each row has `depth` elements, and the tile's rows lie `row_bytes` apart.
    Meanwhile, the kernel may fetch `upcoming_bytes` at the address `upcoming` into the cache, for a later tile.
    """
    product = _Product(result, row_bytes, left, right, rows, depth)
    done = columns.constant(0)
    if target_has(AVX2):
        is_wide = columns.equals(TILE_PANELS * LANES)
        with only_if(is_wide):
            _multiply_wide(product, upcoming, upcoming_bytes)
        done = is_wide.select(TILE_PANELS, done)
    with loop((columns + (LANES - 1)) // LANES, start=done) as panel:
        narrow = product._replace(result=result + panel * VECTOR_BYTES, right=right + panel * product.panel_bytes)
        _multiply_narrow(narrow, columns - panel * LANES)


class _WideTiling(NamedTuple):
    """How a processor multiplies a left panel with TILE_PANELS right panels. It does not affect the result.

    Attributes:
        panels: The right panels whose sums are in registers at once.
        step_vectors: The vectors of a block that one pass of the innermost loop takes.
        identity_vectors: How many of those are multiplied by Winograd's identity, two at a time. See `_WideBlock`.
    """

    panels: int
    step_vectors: int
    identity_vectors: int

    @classmethod
    def of_target(cls) -> _WideTiling:
        if target_has(AVX512):
            # Only its 32 registers hold the 12 sums of 4 rows by 3 panels. Such a tile reads 7 vectors for 12
            # multiplications, where a narrow one reads 9 for 8. The identity for two of every three vectors gives all
            # four vector units the same load.
            return cls(TILE_PANELS, 3, 2 if target_has(AMD) else 0)
        # Without VNNI, the identity takes as many instructions as the plain products, but half the multiplications.
        return cls(1, 4, 4) if target_has(AMD) else cls(1, 2, 0)

    def step_offset(self, step: Register) -> Register:
        """Return where the vectors of a step begin within a packed block, whose first vector holds the scales."""
        return (step * self.step_vectors + 1) * VECTOR_BYTES


def _multiply_wide(product: _Product, upcoming: Register, upcoming_bytes: Register) -> None:
    """Compute and store the product with TILE_PANELS whole panels.

    All tiles use one block of the operands before any uses the next, so that block stays in the first-level cache
    however deep the product is. The totals wait on the stack meanwhile. In the result, rows that lie a power of two
    apart would evict each other from that cache.
    """
    tiling = _WideTiling.of_target()
    height, row_bytes = _WIDE_TILE_ROWS, TILE_PANELS * VECTOR_BYTES
    tiles = (product.rows + (height - 1)) // height
    totals, zeros = (stack_vectors(tiles, rows * TILE_PANELS) for rows in (LANES, height))
    for vector in range(height * TILE_PANELS):
        zeros.store(tiles.constant(0, FLOATS), offset=vector * VECTOR_BYTES)
    # A model's weights come from main memory, which keeps up only if they are requested at an even pace.
    lines_per_tile = upcoming_bytes // (product.blocks * tiles * VECTOR_BYTES) + 1
    with loop(product.blocks) as index:
        block = _WideBlock(product, index, tiling)
        with loop(tiles) as tile:
            with loop(lines_per_tile) as line:
                (upcoming + ((index * tiles + tile) * lines_per_tile + line) * VECTOR_BYTES).prefetch(2)
            so_far = index.equals(0).select(zeros, totals + tile * (height * row_bytes))
            for first in range(0, TILE_PANELS, tiling.panels):
                panels = range(first, first + tiling.panels)
                terms = block.terms(tile, panels)
                for offset in range(height):
                    row = tile * height + offset
                    is_final = index.equals(product.blocks - 1) & (row < product.rows)
                    target = is_final.select(product.result + row * product.row_bytes, totals + row * row_bytes)
                    for panel in panels:
                        total = so_far.load(FLOATS, offset=offset * row_bytes + panel * VECTOR_BYTES)
                        target.store(total + terms[offset, panel], offset=panel * VECTOR_BYTES)


class _WideBlock:
    """Emits the products of one block of a left panel with that block of TILE_PANELS right panels.

    Of the four vector units of AMD's processors, at most two multiply integers. The others can take over some of that
    work through Winograd's identity (1968), which is exact because a sum of two 12-bit integers fits 16 bits:

        a0 b0 + a1 b1 = (a0 + b1) (a1 + b0) - a0 a1 - b0 b1

    The last two terms depend on only one operand each, so all tiles share them.
    """

    def __init__(self, product: _Product, index: Register, tiling: _WideTiling) -> None:
        self._tiling = tiling
        self._panel_bytes = product.panel_bytes
        self._left = product.left + index * PACKED_BLOCK_BYTES
        first_right = product.right + index * PACKED_BLOCK_BYTES
        self._rights = [first_right + self._panel_bytes * panel for panel in range(TILE_PANELS)]
        self._pairs = minimum(product.pairs - index * (c.BLOCK // 2), c.BLOCK // 2)
        self._steps = self._pairs // tiling.step_vectors
        self._identity_offsets = range(0, tiling.identity_vectors * VECTOR_BYTES, 2 * VECTOR_BYTES)

        excesses = [Variable(index.constant(0, INTS)) for _ in range(1 + TILE_PANELS)]
        with loop(self._steps) as step:
            for excess, panel in zip(excesses, [self._left, *self._rights], strict=True):
                for offset in self._identity_offsets:
                    excess.set(excess.get() + dot_pairs(*_two_vectors(panel + tiling.step_offset(step), offset)))
        left_excess, *self._right_excesses = (excess.get() for excess in excesses)
        self._left_starts = stack_vectors(index, 1)
        self._left_starts.store(left_excess * -1)

    def terms(self, tile: Register, panels: range) -> dict[tuple[int, int], Register]:
        """Return what the block adds to a tile of some rows, as a vector for each row and each of the `panels`."""
        tiling = self._tiling
        left, starts = (address + tile * (4 * _WIDE_TILE_ROWS) for address in (self._left, self._left_starts))
        dots = {
            (row, panel): Variable(starts.load_repeated(INTS, offset=4 * row) - self._right_excesses[panel])
            for row in range(_WIDE_TILE_ROWS)
            for panel in panels
        }
        # Each of the four tiles fetches a later block of one of the four panels. The left one comes from further away.
        fetched = (tile < TILE_PANELS).select(
            self._rights[0] + self._panel_bytes * tile, self._left + PACKED_BLOCK_BYTES
        )
        with loop(self._steps) as step:
            at = tiling.step_offset(step)
            for vector in range(tiling.step_vectors if panels.start == 0 else 0):
                (fetched + at).prefetch(1, offset=PACKED_BLOCK_BYTES + vector * VECTOR_BYTES)
            for offset in self._identity_offsets:
                self._add_two_vectors(dots, left, at, offset)
            for vector in range(tiling.identity_vectors, tiling.step_vectors):
                self._add_vector(dots, left, at, vector * VECTOR_BYTES)
        with loop(self._pairs, start=self._steps * tiling.step_vectors) as pair:
            self._add_vector(dots, left, pair * VECTOR_BYTES, VECTOR_BYTES)
        scales = [right.load(FLOATS) for right in self._rights]
        return {
            (row, panel): dot.get().to_float() * left.load_repeated(FLOATS, offset=4 * row) * scales[panel]
            for (row, panel), dot in dots.items()
        }

    def _add_vector(self, dots: _Dots, left: Register, at: Register, offset: int) -> None:
        columns = [(right + at).load(INTS, offset=offset) for right in self._rights]
        for (row, panel), dot in dots.items():
            dot.set(dot.get() + dot_pairs((left + at).load_repeated(INTS, offset=offset + 4 * row), columns[panel]))

    def _add_two_vectors(self, dots: _Dots, left: Register, at: Register, offset: int) -> None:
        columns = [_two_vectors(right + at, offset) for right in self._rights]
        for (row, panel), dot in dots.items():
            a0, a1 = ((left + at).load_repeated(INTS, offset=offset + each + 4 * row) for each in (0, VECTOR_BYTES))
            b0, b1 = columns[panel]
            dot.set(dot.get() + dot_pairs(add_pairs(a0, b1), add_pairs(a1, b0)))


def _two_vectors(address: Register, offset: int) -> tuple[Register, Register]:
    return address.load(INTS, offset=offset), address.load(INTS, offset=offset + VECTOR_BYTES)


def _multiply_narrow(product: _Product, width: Register) -> None:
    """Compute and store the product with a single panel, of which `width` columns exist."""
    height = _narrow_tile_rows()
    with loop((product.rows + (height - 1)) // height) as tile:
        totals = [Variable(tile.constant(0, FLOATS)) for _ in range(height)]
        with loop(product.blocks) as block:
            for total, term in zip(totals, _narrow_terms(product, block, tile, height), strict=True):
                total.set(total.get() + term)
        for offset, total in enumerate(totals):
            row = tile * height + offset
            target = product.result + row * product.row_bytes
            with only_if(row < product.rows):
                with only_if(width >= LANES):
                    target.store(total.get())
                with only_if(width < LANES):  # only AVX-512 writes as fast through a mask
                    target.store(total.get().as_int(), width.first_lanes())


def _narrow_terms(product: _Product, block: Register, tile: Register, height: int) -> list[Register]:
    """Return what one block adds to a tile of `height` rows by one panel, as a vector for each row."""
    count = minimum(product.pairs - block * (c.BLOCK // 2), c.BLOCK // 2)
    left = product.left + block * PACKED_BLOCK_BYTES + tile * (4 * height)
    right = product.right + block * PACKED_BLOCK_BYTES
    dots = [Variable(tile.constant(0, INTS)) for _ in range(height)]
    with loop(count + 1, start=1) as pair:
        columns = (right + pair * VECTOR_BYTES).load(INTS)
        sums = add_pair_products([dot.get() for dot in dots], left + pair * VECTOR_BYTES, columns)
        for dot, updated in zip(dots, sums, strict=True):
            dot.set(updated)
    return [
        dot.get().to_float() * left.load_repeated(FLOATS, offset=4 * row) * right.load(FLOATS)
        for row, dot in enumerate(dots)
    ]
