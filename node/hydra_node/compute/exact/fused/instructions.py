"""The instructions into which the planner translates a graph, and their encoding for the CPU's interpreter, `machine`.

Instructions run in order, and none overwrites what it has yet to read. They address memory by *slots*: a slot is the
number of a buffer whose address is known only at run time, such as an input or the arena of intermediate results.

A matrix is multiplied in *packed* form, quantized to 12-bit integers. Each batch is cut into *panels* of LANES rows,
and each panel into *blocks* of BLOCK columns. A block holds a vector with the scale of each row, and then a vector for
each two columns, in which every row has two int16. The last block of a panel may be shorter.

Encoded instructions are an array of int64 words. Each is `[length, kind, units, grain, *arguments]`. Its work consists
of independent *units*, of which a thread claims `grain` at a time. A `Place` takes two words.

The machine interprets a `Map` one step at a time, and passes every intermediate result through memory. A compiled
`Chain` keeps those results in the processor's registers, and takes about half the time. It processes a rectangle of
elements, whose size and addresses are arguments, so all layers and all shapes of a model share the same few dozen
functions.
"""

import enum
import itertools
import operator
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from hydra_node.compute.exact.constants import BLOCK
from hydra_node.compute.exact.graph import ELEMENTWISE, DType, Operator, View
from hydra_node.compute.exact.weights import Encoding

LANES = 16
"""The number of elements in a SIMD vector, and of matrix rows that are packed together as a panel."""
VECTOR_BYTES = 4 * LANES
PACKED_BLOCK_BYTES = VECTOR_BYTES * (1 + BLOCK // 2)
TILE_PANELS = 3
"""How many panels (groups of LANES rows) of the right matrix a CPU multiplies with one panel of the left at a time."""
MAX_FUSED = 64
"""The most elementwise nodes of a graph that are fused into one `Map` instruction."""
REGISTERS = 4 * MAX_FUSED + 1
"""The number of virtual registers that a `Map` instruction may use.

Each node needs at most three operands and a result.
"""

ARENA = 0
"""The number of the buffer that holds all intermediate results of a graph."""
LITERALS = 1
"""The number of the buffer that holds a graph's scalar constants."""
NOWHERE = -1
"""The buffer number that marks a result which stays in its register, and is not written to memory."""

OPERATIONS: list[tuple[Operator, DType]] = [
    (Operator.RANGE, DType.INT),
    *((operator, operands[-1]) for operator, signatures in ELEMENTWISE.items() for operands in signatures),
]
"""The elementwise operations, indexed by opcode: each is an operator with the type of its last operand."""
OPCODES = {operation: opcode for opcode, operation in enumerate(OPERATIONS)}
CANONICALIZE = len(OPERATIONS)
"""The opcode that gives every NaN the same bits."""

ENCODINGS = [Encoding.FLOAT32, Encoding.BFLOAT16, Encoding.FLOAT16, Encoding.BLOCK8, Encoding.BLOCK4]
"""The storage formats of weights, indexed by the number that an instruction has in `Elements.encoding`."""
PLAIN = ENCODINGS.index(Encoding.FLOAT32)
"""The value of `Elements.encoding` for ordinary 32-bit elements, whether floats or integers."""
IN_BLOCKS = ENCODINGS.index(Encoding.BLOCK8)
"""The value of `Elements.encoding` from which on the codes lie in blocks with scales."""


class Place(NamedTuple):
    """A position in memory for an instruction: the number (`slot`) of a buffer, and an `offset` into it in bytes."""

    slot: int
    offset: int


class Elements(Struct, frozen=True):
    """A strided tensor in memory that an instruction reads or writes.

    Attributes:
        place: Where its first element is. For a compact weight, the offset is the one that the element would have in
            float32.
        view: Its shape, and its strides in elements. The view's own node and offset have no meaning here.
        encoding: An index into ENCODINGS. Only `Pack` and `Gather` can read anything but PLAIN.
    """

    place: Place
    view: View
    encoding: int = PLAIN


class Load(Struct, frozen=True):
    """A step of an elementwise `Map` instruction that reads the tensor `source` from memory into a virtual register."""

    register: int
    source: Elements


class Compute(Struct, frozen=True):
    """A step of an elementwise `Map` instruction that applies an operation to some registers, and fills another.

    If it has a `result`, the outcome is also written to consecutive elements at that place in memory.
    """

    register: int
    opcode: int
    operands: tuple[int, ...]
    result: Place | None = None


class Store(Struct, frozen=True):
    """A step of an elementwise `Map` instruction that writes a computed register to a strided tensor."""

    register: int
    target: Elements


Step = Load | Compute | Store


class Map(Struct, frozen=True):
    """An instruction that runs fused elementwise `steps` (loads, operations, stores) for each of `size` elements."""

    size: int
    steps: list[Step]


class Pack(Struct, frozen=True):
    """An instruction that quantizes a matrix (batch, rows, depth) to 12-bit integers, laid out for `Matmul`."""

    matrix: Elements
    result: Place


class Matmul(Struct, frozen=True):
    """An instruction that multiplies a matrix (batch, rows, depth) with the transpose of one (batch, columns, depth).

    Both come from `Pack`. The rows of the float32 result lie `row_stride` elements apart.
    """

    left: Place
    right: Place
    result: Place
    batch: int
    rows: int
    columns: int
    depth: int
    row_stride: int


class Reduce(Struct, frozen=True):
    """An instruction that reduces each row of a matrix (batch, rows, depth) to its sum or maximum, by `opcode`."""

    matrix: Elements
    result: Place
    opcode: int


class Gather(Struct, frozen=True):
    """An instruction that copies the rows `index` (count,) of a `table` (length, width), like an embedding lookup."""

    table: Elements
    index: Elements
    result: Place


class ScatterAdd(Struct, frozen=True):
    """An instruction that adds `rows` (count, width), in order, to the rows `index` (count,) of a zeroed table."""

    rows: Elements
    index: Elements
    result: Place
    length: int
    dtype: DType


Instruction = Map | Pack | Matmul | Reduce | Gather | ScatterAdd


def ceil_div(length: int, size: int) -> int:
    """Return `length` divided by `size` and rounded up: the number of pieces of that size that cover the length."""
    return -(-length // size)


def packed_bytes(matrix: View) -> int:
    """Return the bytes that a matrix (batch, rows, depth) takes once `Pack` has quantized it for a matrix product."""
    batch, rows, depth = matrix.shape
    return batch * ceil_div(rows, LANES) * VECTOR_BYTES * (ceil_div(depth, BLOCK) + ceil_div(depth, 2))


HEADER = 4
CHUNK = 512
"""The number of elements that the interpreter processes at a time in an elementwise instruction.

Each virtual register holds so many, and a few registers fit the first-level cache.
"""
REGISTER_BYTES = 4 * CHUNK
SCRATCH_BYTES = REGISTERS * REGISTER_BYTES

ELEMENTS_PER_CLAIM = 1 << 14
"""About how many elements' work a thread takes from a shared instruction at once. That is some microseconds of work."""
CHAIN_WORD = HEADER + 1
"""The index of the word in which an encoded `Map` holds the address of its compiled loop.

With 0 there, it is interpreted.
"""
FIRST_STEP = 4
"""The number of words among the arguments of an encoded `Map` that come before its first step."""

_PRODUCTS_PER_ELEMENT = 32
_CACHED_BYTES = 1 << 18  # of a matrix that stays in the second-level cache
_BAND_BYTES = 1 << 21
_COLUMN_PANELS = 8  # reduced together when their rows are adjacent in memory
_MAX_SCATTER_SHARES = 8


class Action(enum.Enum):
    """What one step of a compiled elementwise loop does. Every action but COMPUTE takes the next operand in memory."""

    LOAD = enum.auto()
    """Read the adjacent elements of a row."""
    REPEAT = enum.auto()
    """Read one element, which stands for its whole row."""
    COMPUTE = enum.auto()
    """Apply an operation to registers."""
    STORE = enum.auto()
    """Write the adjacent elements of a row."""


class ChainStep(NamedTuple):
    """One step of a compiled elementwise loop: a load, an operation or a store.

    Attributes:
        action: The kind of step.
        register: The number of the register that the step fills or, for a store, writes to memory.
        opcode: For an operation, its index in `instructions.OPERATIONS`, or `instructions.CANONICALIZE`.
        operands: For an operation, the numbers of the registers that it reads.
    """

    action: Action
    register: int
    opcode: int = 0
    operands: tuple[int, ...] = ()


Chain = tuple[ChainStep, ...]
"""The steps of a fused elementwise instruction without its sizes and addresses: all that its compiled code needs."""


class LoopNest(NamedTuple):
    """A fused elementwise instruction as two nested loops, which is the form that can be compiled to machine code.

    The steps in `chain` run on one rectangle of `height` rows and `width` columns after another. Within a rectangle,
    the rows of each operand lie a fixed distance apart.
    """

    chain: Chain
    width: int
    height: int


def find_loop_nest(instruction: Map) -> LoopNest | None:
    """Express an elementwise instruction as nested loops that can be compiled, or return None if that is impossible.

    None is rare: such an instruction reads or writes along a column, has operands whose axes do not line up, or counts
    positions.
    """
    steps = []
    boundaries = {instruction.size}  # the numbers of elements after which some operand's address jumps
    for step in instruction.steps:
        if isinstance(step, Compute):
            if step.opcode == OPCODES[Operator.RANGE, DType.INT]:
                return None
            steps.append(ChainStep(Action.COMPUTE, step.register, step.opcode, step.operands))
            if step.result:
                steps.append(ChainStep(Action.STORE, step.register))
            continue
        elements = step.source if isinstance(step, Load) else step.target
        lengths, strides = zip(*reversed(elements.view.runs()), strict=True)
        boundaries.update(itertools.accumulate(lengths, operator.mul))
        actions = {0: Action.REPEAT, 1: Action.LOAD} if isinstance(step, Load) else {1: Action.STORE}
        if strides[0] not in actions:
            return None
        steps.append(ChainStep(actions[strides[0]], step.register))

    ordered = sorted(boundaries)
    if any(outer % inner for inner, outer in itertools.pairwise(ordered)):
        return None
    width = ordered[0]
    height = ordered[1] // width if len(ordered) > 1 else 1
    return LoopNest(tuple(steps), width, height)


class Kind(enum.IntEnum):
    """The number that identifies the type of an encoded instruction.

    Each member lists its arguments and its unit of work.

    In those lists, a matrix stands for `place, batch, rows, depth, 3 strides`.
    """

    MAP = 0
    """`size, compiled chain, width, height, *steps`. A unit runs all steps on ELEMENTS_PER_CLAIM elements."""
    PACK = 1
    """`matrix, place, encoding`. A unit quantizes one block of one panel."""
    MATMUL = 2
    """`3 places, rows, columns, depth, band, span, row stride`. A unit multiplies `band` by `span` panels."""
    REDUCE = 3
    """`matrix, place, opcode, panels`. A unit reduces that many panels."""
    GATHER = 4
    """`rows place, 2 strides, index place, stride, result place, count, length, width, encoding`. A unit is one row."""
    SCATTER_ADD = 5
    """Those of GATHER, with `is_float, share` in place of the encoding. A unit computes `share` result rows."""


class MapStep(enum.IntEnum):
    """The number that identifies a step within an encoded elementwise instruction.

    Each member lists the words that follow.

    In those lists, a view stands for `place, axes, *(length, stride)`, with the innermost axis first.
    """

    LOAD = 0
    """`register, view`."""
    STORE = 1
    """`register, view`."""
    COMPUTE = 2
    """`register, place, opcode, 3 operand registers`. The slot is NOWHERE if the result stays in its register."""


def encode(instruction: Instruction, nest: LoopNest | None = None) -> list[int]:
    """Encode an instruction as the int64 words that the CPU's interpreter reads, including how threads divide its work.

    `nest` is the result of `find_loop_nest` for a `Map` that may be compiled.
    """
    match instruction:
        case Map(size, steps):
            arguments = [size, 0, nest.width, nest.height] if nest else [size, 0, 0, 0]
            for step in steps:
                arguments += _step(step)
            return _with_header(Kind.MAP, ceil_div(size, ELEMENTS_PER_CLAIM), ELEMENTS_PER_CLAIM, arguments)
        case Pack():
            return _pack(instruction)
        case Matmul():
            return _matmul(instruction)
        case Reduce():
            return _reduce(instruction)
        case Gather(table, index, result):
            length, width = table.view.shape
            arguments = [*_lookup(table, index, result), length, width, table.encoding]
            return _with_header(Kind.GATHER, index.view.size, width + LANES, arguments)
        case ScatterAdd():
            return _scatter_add(instruction)


def _with_header(kind: Kind, units: int, elements_per_unit: int, arguments: Sequence[int]) -> list[int]:
    grain = ceil_div(ELEMENTS_PER_CLAIM, elements_per_unit)
    return [HEADER + len(arguments), kind, units, grain, *arguments]


def _step(step: Step) -> list[int]:
    match step:
        case Compute():
            place = step.result or (NOWHERE, 0)
            unused = [0] * (3 - len(step.operands))
            return [MapStep.COMPUTE, step.register, *place, step.opcode, *step.operands, *unused]
        case Load():
            return [MapStep.LOAD, step.register, *_view(step.source)]
        case Store():
            return [MapStep.STORE, step.register, *_view(step.target)]


def _view(elements: Elements) -> list[int]:
    runs = elements.view.runs()
    return [*elements.place, len(runs), *(word for run in reversed(runs) for word in run)]


def _matrix(matrix: Elements) -> list[int]:
    return [*matrix.place, *matrix.view.shape, *matrix.view.strides]


def _lookup(rows: Elements, index: Elements, result: Place) -> list[int]:
    return [*rows.place, *rows.view.strides, *index.place, *index.view.strides, *result, index.view.size]


def _pack(pack: Pack) -> list[int]:
    batch, rows, depth = pack.matrix.view.shape
    units = batch * ceil_div(rows, LANES) * ceil_div(depth, BLOCK)
    arguments = [*_matrix(pack.matrix), *pack.result, pack.matrix.encoding]
    return _with_header(Kind.PACK, units, LANES * min(depth, BLOCK), arguments)


def _matmul(product: Matmul) -> list[int]:
    left_panels, right_panels = ceil_div(product.rows, LANES), ceil_div(product.columns, LANES)
    cached_panels = max(2, _CACHED_BYTES // (2 * LANES * product.depth))
    if right_panels <= cached_panels:
        # A small right matrix, as in attention or an adapter, stays in the cache, so the result is written in order.
        band, span = 1, right_panels
    else:
        # Some right panels stay in the second-level cache while a band of left panels passes by, from the third level.
        bands = ceil_div(left_panels, max(2, _BAND_BYTES // (2 * LANES * product.depth)))
        band, span = ceil_div(left_panels, bands), TILE_PANELS
    units = product.batch * ceil_div(left_panels, band) * ceil_div(right_panels, span)
    elements = band * span * LANES * LANES * ceil_div(product.depth, _PRODUCTS_PER_ELEMENT)
    arguments = [*product.left, *product.right, *product.result]
    arguments += [product.rows, product.columns, product.depth, band, span, product.row_stride]
    return _with_header(Kind.MATMUL, units, ceil_div(elements, 4), arguments)


def _reduce(reduction: Reduce) -> list[int]:
    view = reduction.matrix.view
    batch, rows, depth = view.shape
    panels = _COLUMN_PANELS if view.strides[1] == 1 else 1
    units = batch * ceil_div(rows, panels * LANES)
    arguments = [*_matrix(reduction.matrix), *reduction.result, reduction.opcode, panels]
    return _with_header(Kind.REDUCE, units, panels * LANES * depth, arguments)


def _scatter_add(scatter: ScatterAdd) -> list[int]:
    count, width = scatter.rows.view.shape
    # Each unit scans the whole index, which only pays off for wide rows.
    share = ceil_div(scatter.length, min(_MAX_SCATTER_SHARES, ceil_div(width, LANES)))
    arguments = _lookup(scatter.rows, scatter.index, scatter.result)
    arguments += [scatter.length, width, scatter.dtype is DType.FLOAT, share]
    return _with_header(Kind.SCATTER_ADD, ceil_div(scatter.length, share), share * width + count, arguments)
