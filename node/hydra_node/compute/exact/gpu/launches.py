"""The launches into which the planner translates a graph for a GPU. Each becomes one call of a kernel.

Most are a `Fusion`, which computes some steps at each of many positions, and passes the results to its sinks. A GPU
computes far faster than it reads, so the steps include whatever is cheap enough to do on the way.

A matrix is multiplied in *packed* form. A *line* is one block of one row: BLOCK integers of 12 bits, and their scale.
Lines are ordered by batch, block and row, and the rows are padded to a multiple of eight. Each eight lines take 1,024
bytes: first the high bytes of their integers and then the low ones, each as four quarters of 8 x 16 bytes. That is the
form in which tensor cores load their operands. The scales of all lines follow at the end.
"""

import enum
from dataclasses import dataclass
from typing import NamedTuple

from msgspec import Struct

from hydra_node.compute.exact.constants import BLOCK
from hydra_node.compute.exact.fused.instructions import OPERATIONS, ceil_div
from hydra_node.compute.exact.gpu.access import Access
from hydra_node.compute.exact.graph import DType, Shape
from hydra_node.compute.exact.weights import Encoding

LINE_GROUP = 8
LINE_BYTES = 2 * BLOCK + 4
"""The bytes of a packed line, with its scale."""


class BufferOrigin(enum.Enum):
    """Where the content of a buffer on a GPU comes from, which decides where the buffer lies and how long it lives."""

    FROZEN = enum.auto()
    INPUT = enum.auto()
    OUTPUT = enum.auto()
    TEMPORARY = enum.auto()


@dataclass(frozen=True, eq=False, slots=True)
class Buffer:
    """An array in a GPU's memory whose address is not yet known. `name` is that of an input or an output."""

    nbytes: int
    origin: BufferOrigin = BufferOrigin.TEMPORARY
    name: str = ""
    encoding: Encoding = Encoding.FLOAT32


class Constant(Struct, frozen=True):
    """A step with the same 32 `bits` at every position."""

    bits: int


class Index(Struct, frozen=True):
    """A step whose value is the number of the element to which `access` maps the position."""

    access: Access


class Load(Struct, frozen=True):
    """A step that reads an element of a buffer."""

    buffer: Buffer
    access: Access
    dtype: DType


class FoldedLoad(Struct, frozen=True):
    """A step that combines `count` elements from first to last. The first is `start`, and they lie `stride` apart."""

    start: Load
    opcode: int
    count: int
    stride: int


class Lookup(Struct, frozen=True):
    """A step that reads a table, in the row that the step number `row` gives. A row outside `length` gives zero.

    `first_row` reads the same column of row 0, and rows lie `stride` elements apart.
    """

    first_row: Load
    row: int
    length: int
    stride: int


class Dot(Struct, frozen=True):
    """A step whose value is an element of the product of two packed matrices, which has the shape of the tiling."""

    left: Buffer
    right: Buffer
    depth: int


class Compute(Struct, frozen=True):
    """A step that applies an elementwise operation to the earlier steps with the numbers `operands`."""

    opcode: int
    operands: tuple[int, ...]


Step = Constant | Index | Load | FoldedLoad | Lookup | Dot | Compute


class Store(Struct, frozen=True):
    """A sink that writes the values of a step to a buffer."""

    step: int
    buffer: Buffer
    access: Access
    dtype: DType


class Pack(Struct, frozen=True):
    """A sink that packs the values of a step as a matrix with `rows` rows in each batch.

    The rows of that matrix are those of the tiling or, if the sink `is_transposed`, its columns.
    """

    step: int
    buffer: Buffer
    is_transposed: bool
    rows: int


class Reduce(Struct, frozen=True):
    """A sink that combines each block of each row of the tiling or, if it `is_transposed`, of each column.

    The results have the shape (blocks, rows of all batches). A `FoldedLoad` over the blocks completes the reduction.
    """

    step: int
    buffer: Buffer
    is_transposed: bool
    opcode: int


Sink = Store | Pack | Reduce


class Tiling(NamedTuple):
    """The positions of a fusion as a batch of matrices, which a GPU cuts into tiles of BLOCK x BLOCK."""

    batch: int
    rows: int
    columns: int


class Fusion(Struct, frozen=True):
    """A launch that computes `steps` at each of `size` positions. It has a `tiling` if a step or a sink needs one."""

    size: int
    tiling: Tiling | None
    steps: tuple[Step, ...]
    sinks: tuple[Sink, ...]


class Matmul(Struct, frozen=True):
    """A launch that multiplies two packed matrices, which gives a result of the shape `tiling`.

    The result begins at the element `offset` of its buffer, and its rows lie `row_stride` elements apart.
    """

    operands: Dot
    tiling: Tiling
    result: Buffer
    offset: int
    row_stride: int


class ScatterAdd(Struct, frozen=True):
    """A launch that adds `count` rows of `width` elements, in order, to rows of a `table` with `length` rows.

    `rows` reads them in row-major order, and `index` reads the number of each one's target.
    """

    rows: Load
    index: Load
    table: Buffer
    count: int
    width: int
    length: int


Launch = Fusion | Matmul | ScatterAdd


def padded_rows(rows: int) -> int:
    """Return the number of lines in one block of one batch of a packed matrix."""
    return ceil_div(rows, LINE_GROUP) * LINE_GROUP


def packed_lines(shape: Shape) -> int:
    """Return the number of lines that a matrix (batch, rows, depth) has in packed form."""
    batch, rows, depth = shape
    return batch * ceil_div(depth, BLOCK) * padded_rows(rows)


def result_type(opcode: int) -> DType:
    """Return the type of what a fold or a reduction with this `opcode` combines."""
    return OPERATIONS[opcode][1]


def load_of(step: Step) -> Load | None:
    """Return the `Load` that a step is or contains, if any."""
    match step:
        case Load():
            return step
        case FoldedLoad():
            return step.start
        case Lookup():
            return step.first_row
    return None


def read_by(launch: Launch) -> list[Buffer]:
    """Return the buffers that a launch reads."""
    match launch:
        case Matmul():
            return [launch.operands.left, launch.operands.right]
        case ScatterAdd():
            return [launch.rows.buffer, launch.index.buffer, launch.table]
    packed = [buffer for step in launch.steps if isinstance(step, Dot) for buffer in (step.left, step.right)]
    return packed + [load.buffer for load in map(load_of, launch.steps) if load]


def written_by(launch: Launch) -> list[Buffer]:
    """Return the buffers that a launch writes, wholly or in part."""
    match launch:
        case Matmul():
            return [launch.result]
        case ScatterAdd():
            return [launch.table]
    return [sink.buffer for sink in launch.sinks]


def traffic_bytes(launch: Launch) -> int:
    """Return the bytes that a launch moves to and from a GPU's memory, if caches serve all its repeated reads."""
    match launch:
        case Matmul(operands, (batch, rows, columns)):
            return operands.left.nbytes + operands.right.nbytes + 4 * batch * rows * columns
        case ScatterAdd():
            return 4 * launch.count * (3 * launch.width + 1)
    moved = sum(4 * launch.size if isinstance(sink, Store) else sink.buffer.nbytes for sink in launch.sinks)
    for step in launch.steps:
        if isinstance(step, Dot):
            moved += step.left.nbytes + step.right.nbytes
        elif load := load_of(step):
            elements = launch.size if isinstance(step, Lookup) else load.access.distinct
            moved += load.buffer.encoding.nbytes(elements * (step.count if isinstance(step, FoldedLoad) else 1))
    return moved
