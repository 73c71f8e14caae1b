"""The format in which the planner hands work to the machine.

A plan is an array of int64 words. Each instruction is `[length, kind, units, grain, *arguments]`. Its work consists of
independent units, of which a thread claims `grain` at a time. A place in memory takes two words: a slot, which is an
index into the addresses of one run, and an offset in bytes. Strides count elements.

PACK and GATHER can also read a compact weight. Their place then has the slot of its codes, and the offset that the
element would have in float32. Two further words, its `storage`, are an index into ENCODINGS and the slot of its scales.
"""

import enum

from hydra_node.compute.exact.constants import BLOCK
from hydra_node.compute.exact.graph import ELEMENTWISE, DType, Operator
from hydra_node.compute.exact.weights import Encoding

HEADER = 4
LANES = 16
"""Elements in a vector, and rows in a panel of a matrix."""
VECTOR_BYTES = 4 * LANES
PACKED_BLOCK_BYTES = VECTOR_BYTES * (1 + BLOCK // 2)
"""A quantized block of a panel is a vector of scales, then a vector of int16 pairs for each two columns."""
CHUNK = 512
"""Elements in a register. A few registers fit the first-level cache."""
REGISTER_BYTES = 4 * CHUNK
MAX_FUSED = 64
"""Nodes in one MAP instruction."""
REGISTERS = 4 * MAX_FUSED + 1
"""A node needs at most three operands and a result."""
SCRATCH_BYTES = REGISTERS * REGISTER_BYTES

ARENA = 0
"""The slot of all intermediate results."""
LITERALS = 1
"""The slot of the graph's constants."""
NOWHERE = -1
"""The slot of a result that stays in its register."""


class Instruction(enum.IntEnum):
    """An instruction, with its arguments and its unit of work. A matrix is `place, batch, rows, depth, 3 strides`."""

    MAP = 0
    """`size, *steps`. A unit runs all steps on one chunk."""
    PACK = 1
    """`matrix, place, storage`. A unit quantizes one block of one panel."""
    MATMUL = 2
    """`left place, right place, result place, rows, columns, depth, band, row stride`. A unit multiplies two panels."""
    REDUCE = 3
    """`matrix, place, opcode, panels`. A unit reduces that many panels."""
    GATHER = 4
    """`rows place, 2 strides, index place, stride, result place, count, length, width, storage`. A unit is one row."""
    SCATTER_ADD = 5
    """Those of GATHER, with `is_float, share` in place of the storage. A unit computes `share` result rows."""


class MapStep(enum.IntEnum):
    """A step of a MAP instruction. A view is `place, axes, *(length, stride)`, with the innermost axis first."""

    LOAD = 0
    """`register, view`."""
    STORE = 1
    """`register, view`."""
    COMPUTE = 2
    """`register, place, opcode, 3 operand registers`."""


OPERATIONS: list[tuple[Operator, DType]] = [
    (Operator.RANGE, DType.INT),
    *((operator, operands[-1]) for operator, signatures in ELEMENTWISE.items() for operands in signatures),
]
"""The operator and the type of its last operand, for each opcode."""
CANONICALIZE = len(OPERATIONS)
"""The opcode that gives every NaN the same bits."""

ENCODINGS = list(Encoding)
"""The encoding for each value of the first word of a `storage`."""
PLAIN = ENCODINGS.index(Encoding.FLOAT32)
"""That word for elements of 32 bits, of either type."""
