"""What the planner tells a target to do. Instructions run in order, and none overwrites what it has yet to read.

A matrix is multiplied in packed form. Each batch is cut into panels of LANES rows, and each panel into blocks of BLOCK
columns. A block holds a vector with the scale of each row, and then a vector for each two columns, in which every row
has two int16. The last block of a panel may be shorter.
"""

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


def pieces(length: int, size: int) -> int:
    """Return how many pieces of `size` it takes to cover `length`."""
    return -(-length // size)


def packed_bytes(matrix: View) -> int:
    """Return the size of a matrix (batch, rows, depth) in packed form."""
    batch, rows, depth = matrix.shape
    return batch * pieces(rows, LANES) * VECTOR_BYTES * (pieces(depth, BLOCK) + pieces(depth, 2))
