"""What the planner tells a target to do. Instructions run in order, and none overwrites what it has yet to read.

A matrix is multiplied in packed form. Each batch is cut into panels of LANES rows, and each panel into blocks of BLOCK
columns. A block holds a vector with the scale of each row, and then a vector for each two columns, in which every row
has two int16. The last block of a panel may be shorter.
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
"""Elements in a vector, and rows in a panel of a matrix."""
VECTOR_BYTES = 4 * LANES
PACKED_BLOCK_BYTES = VECTOR_BYTES * (1 + BLOCK // 2)
TILE_PANELS = 3
"""Panels of the right matrix that a CPU multiplies with one left panel at a time."""
MAX_FUSED = 64
"""Nodes in one `Map`."""
REGISTERS = 4 * MAX_FUSED + 1
"""A node needs at most three operands and a result."""

ARENA = 0
"""The slot of all intermediate results."""
LITERALS = 1
"""The slot of the graph's constants."""
NOWHERE = -1
"""The slot of something that is not in memory."""

OPERATIONS: list[tuple[Operator, DType]] = [
    (Operator.RANGE, DType.INT),
    *((operator, operands[-1]) for operator, signatures in ELEMENTWISE.items() for operands in signatures),
]
"""The operator and the type of its last operand, for each opcode."""
OPCODES = {operation: opcode for opcode, operation in enumerate(OPERATIONS)}
CANONICALIZE = len(OPERATIONS)
"""The opcode that gives every NaN the same bits."""

ENCODINGS = list(Encoding)
"""The encoding for each value of `Elements.encoding`."""
PLAIN = ENCODINGS.index(Encoding.FLOAT32)
"""That value for elements of 32 bits, of either type."""


class Place(NamedTuple):
    """A position in memory: the index of an address that is known at run time, and an offset in bytes."""

    slot: int
    offset: int


class Elements(Struct, frozen=True):
    """An operand in memory.

    Attributes:
        place: Where its first element is. For a compact weight, that is the slot of the codes, and the offset that the
            element would have in float32.
        view: Its shape, and its strides in elements. The view's own node and offset have no meaning here.
        encoding: An index into ENCODINGS. Only `Pack` and `Gather` can read anything but PLAIN.
    """

    place: Place
    view: View
    encoding: int = PLAIN


class Load(Struct, frozen=True):
    """Read into a register."""

    register: int
    source: Elements


class Compute(Struct, frozen=True):
    """Apply an operation to registers. With a `result`, also write the outcome there, in order."""

    register: int
    opcode: int
    operands: tuple[int, ...]
    result: Place | None = None


class Store(Struct, frozen=True):
    """Write a register that a `Compute` has filled."""

    register: int
    target: Elements


Step = Load | Compute | Store


class Map(Struct, frozen=True):
    """Run a chain of steps for each of `size` elements."""

    size: int
    steps: list[Step]


class Pack(Struct, frozen=True):
    """Quantize a matrix (batch, rows, depth) into packed form."""

    matrix: Elements
    result: Place


class Matmul(Struct, frozen=True):
    """Multiply packed matrices (batch, rows, depth) and (batch, columns, depth). Result rows lie `row_stride` apart."""

    left: Place
    right: Place
    result: Place
    batch: int
    rows: int
    columns: int
    depth: int
    row_stride: int


class Reduce(Struct, frozen=True):
    """Combine each row of a matrix (batch, rows, depth) with an addition or a maximum."""

    matrix: Elements
    result: Place
    opcode: int


class Gather(Struct, frozen=True):
    """Copy the rows `index` (count,) of a table (length, width)."""

    table: Elements
    index: Elements
    result: Place


class ScatterAdd(Struct, frozen=True):
    """Add `rows` (count, width), in order, to the rows `index` (count,) of `length` rows of zeros."""

    rows: Elements
    index: Elements
    result: Place
    length: int
    dtype: DType


Instruction = Map | Pack | Matmul | Reduce | Gather | ScatterAdd


def ceil_div(length: int, size: int) -> int:
    """Return how many pieces of `size` it takes to cover `length`."""
    return -(-length // size)


def packed_bytes(matrix: View) -> int:
    """Return the size of a matrix (batch, rows, depth) in packed form."""
    batch, rows, depth = matrix.shape
    return batch * ceil_div(rows, LANES) * VECTOR_BYTES * (ceil_div(depth, BLOCK) + ceil_div(depth, 2))


HEADER = 4
CHUNK = 512
"""Elements in a register. A few registers fit the first-level cache."""
REGISTER_BYTES = 4 * CHUNK
SCRATCH_BYTES = REGISTERS * REGISTER_BYTES

ELEMENTS_PER_CLAIM = 1 << 14
"""Some microseconds of work, against which claiming it costs little."""
CHAIN_WORD = HEADER + 1
"""Where a MAP instruction holds the address of its compiled chain. With 0 there, the machine interprets the steps."""
FIRST_STEP = 4
"""The number of a MAP instruction's arguments before its steps."""

_PRODUCTS_PER_ELEMENT = 32
_BAND_BYTES = 1 << 18
_COLUMN_PANELS = 8  # reduced together when their rows are adjacent in memory
_MAX_SCATTER_SHARES = 8


class Action(enum.Enum):
    """What one step of a compiled chain does. Every action but COMPUTE takes the next operand in memory."""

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
"""All that the compiled code for a `Map` depends on."""


class LoopNest(NamedTuple):
    """A `Map` as a `chain` that runs on rectangles of `height` rows and `width` columns, one after another.

    Within a rectangle, the rows of each operand lie a fixed distance apart.
    """

    chain: Chain
    width: int
    height: int


def find_loop_nest(instruction: Map) -> LoopNest | None:
    """Return an instruction as a loop nest, or None for the rare one that only the interpreter can run.

    Such an instruction reads or writes along a column, has operands whose axes do not line up, or counts positions.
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
    """An instruction, with its arguments and its unit of work. A matrix is `place, batch, rows, depth, 3 strides`."""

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
    """A step of a MAP instruction. A view is `place, axes, *(length, stride)`, with the innermost axis first."""

    LOAD = 0
    """`register, view`."""
    STORE = 1
    """`register, view`."""
    COMPUTE = 2
    """`register, place, opcode, 3 operand registers`. The slot is NOWHERE if the result stays in its register."""


def encode(instruction: Instruction, nest: LoopNest | None = None) -> list[int]:
    """Return the words of an instruction. A `Map` that may be compiled comes with its loop `nest`."""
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
    cached_panels = max(2, _BAND_BYTES // (2 * LANES * product.depth))
    if right_panels <= cached_panels:
        # A small right matrix, as in attention or an adapter, stays in the cache, so the result is written in order.
        band, span = 1, right_panels
    else:
        # A band of left panels stays in the second-level cache while all right panels pass by.
        band, span = min(left_panels, cached_panels), TILE_PANELS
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
