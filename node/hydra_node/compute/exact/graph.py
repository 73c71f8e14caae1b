"""A computation as data: a list of operators on tensors of fixed shapes.

A graph has no loops, branches or mutation, and every operator is defined for all values. A valid graph therefore
cannot fail, and its cost is known before it runs. `reference` defines what each operator computes.
"""

import enum
import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Self
from unicodedata import ucd_3_2_0

import msgspec
from numpy.typing import NDArray

from hydra_node.errors import HydraError

VERSION = 1
"""The version of the arithmetic. It changes whenever any operator may give different bits."""

MAX_BYTES = 1 << 25
"""The largest size of one serialized graph."""
MAX_NODES = 1 << 17
MAX_VIEWS = 1 << 19
MAX_RANK = 8
MAX_ELEMENTS = 2**31 - 1
MAX_NAME_LENGTH = 512

_TILE = 16  # kernels work on this many rows at a time, however few there are
_ELEMENT_COST = 16  # reading or writing an element takes about as long as this many multiply-adds
_VIEW_COST = 4096

Array = NDArray[Any]
"""A C-contiguous array of float32 or int32."""
Shape = tuple[int, ...]


class InvalidGraphError(HydraError):
    """A computation graph is malformed, too large, or made for another version of the exact arithmetic."""


class DType(enum.StrEnum):
    """The element type of a tensor in a graph: float32 or int32. Booleans are the integers 0 and 1."""

    FLOAT = "float32"
    INT = "int32"


class Operator(enum.StrEnum):
    """The primitive operators of which every computation graph consists.

    `reference` defines each one to the last bit.
    """

    INPUT = "input"
    CONSTANT = "constant"
    RANGE = "range"

    COPY = "copy"
    ADD = "add"
    SUBTRACT = "subtract"
    MULTIPLY = "multiply"
    DIVIDE = "divide"
    MAXIMUM = "maximum"
    MINIMUM = "minimum"
    LESS = "less"
    LESS_EQUAL = "less_equal"
    EQUAL = "equal"
    WHERE = "where"
    SQRT = "sqrt"
    EXP = "exp"
    LOG = "log"
    SIN = "sin"
    COS = "cos"
    FLOOR = "floor"
    ROUND = "round"
    TO_FLOAT = "to_float"
    TO_INT = "to_int"
    AND = "and"
    OR = "or"
    XOR = "xor"
    SHIFT_RIGHT = "shift_right"

    SUM = "sum"
    MAX = "max"
    MATMUL = "matmul"
    CONCAT = "concat"
    GATHER = "gather"
    SCATTER_ADD = "scatter_add"


class TensorType(NamedTuple):
    """The element type and shape of a tensor."""

    dtype: DType
    shape: Shape

    def __str__(self) -> str:
        return f"{self.dtype}{list(self.shape)}"


class View(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A strided view of the result of a graph's node, which is how a node reads an operand.

    Element `index` of the view is element `offset + dot(index, strides)` of the result of `node`, in row-major order.
    Views express reshaping, transposing, slicing and broadcasting, so there are no operators for those.
    """

    node: int
    shape: Shape
    strides: tuple[int, ...]
    offset: int

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    def runs(self) -> list[tuple[int, int]]:
        """Merge the axes that are adjacent in memory, and return the (length, stride) of each, outermost first.

        They visit the same elements in the same order as the view. A contiguous view gives `[(size, 1)]`.
        """
        return merge_axes(zip(self.shape, self.strides, strict=True))

    def is_all_of(self, node: Node) -> bool:
        """Return whether the view reads every element of `node`'s result once, in order."""
        return self.runs() == [(node.size, 1)]


class Node(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """One step of a computation graph: an operator that is applied to views of the results of earlier nodes.

    Attributes:
        operator: What the node computes.
        dtype: The element type of the result.
        shape: The shape of the result.
        operands: The operator's arguments.
        name: For an input, its name.
        value: For a constant, its 32 bits as a signed integer. For a concatenation, its axis.
    """

    operator: Operator
    dtype: DType
    shape: Shape
    operands: tuple[View, ...] = ()
    name: str = ""
    value: int = 0

    @property
    def size(self) -> int:
        """The number of elements of the result."""
        return math.prod(self.shape)


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    version: int
    nodes: tuple[Node, ...]
    outputs: dict[str, View]


@dataclass(frozen=True, eq=False)
class Graph:
    """A validated computation on tensors of fixed shapes: `nodes` in the order of execution, and named `outputs`.

    A job ships graphs in place of model code. Create one with `checked`, with `from_bytes`, or by tracing.
    """

    nodes: tuple[Node, ...]
    outputs: Mapping[str, View]

    @classmethod
    def checked(cls, nodes: Sequence[Node], outputs: Mapping[str, View]) -> Self:
        """Return the graph of `nodes`, after checking all types, shapes and bounds.

        Raises:
            InvalidGraphError: The nodes do not form a valid graph.
        """
        views = len(outputs) + sum(len(node.operands) for node in nodes)
        if len(nodes) > MAX_NODES or views > MAX_VIEWS:
            raise InvalidGraphError(
                f"the graph has {len(nodes):,} nodes and {views:,} views",
                expected=f"at most {MAX_NODES:,} and {MAX_VIEWS:,}",
                remedy="use a model with fewer layers, or shorter sequences for a recurrent one",
            )
        for index, node in enumerate(nodes):
            readable = all(_is_valid_view(view, nodes, index) for view in node.operands)
            if not (readable and _is_valid_shape(node.shape) and _is_well_typed(node, nodes)):
                raise InvalidGraphError(f"node {index} of the graph ({node.operator}) has an invalid type or operand")
        names = [node.name for node in nodes if node.operator is Operator.INPUT]
        if len(set(names)) != len(names):
            raise InvalidGraphError("two inputs of the graph have the same name")
        for name, view in outputs.items():
            if not (_is_valid_name(name) and _is_valid_view(view, nodes, len(nodes))):
                raise InvalidGraphError(f"the output {name[:80]!r} of the graph is invalid")
        return cls(tuple(nodes), dict(outputs))

    @classmethod
    def from_bytes(cls, data: bytes) -> Self:
        """Parse and validate a graph from untrusted JSON, as `to_bytes` writes it.

        Raises:
            InvalidGraphError: The data is not a valid graph of this version.
        """
        if len(data) > MAX_BYTES:
            raise InvalidGraphError(f"the graph has {len(data):,} bytes", expected=f"at most {MAX_BYTES:,}")
        try:
            document = msgspec.json.decode(data, type=_Document)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidGraphError(f"the graph is malformed: {str(error)[:200]}") from error
        if document.version != VERSION:
            raise InvalidGraphError(
                f"the graph needs version {document.version} of the arithmetic",
                expected=f"version {VERSION}",
                remedy="install the release of Hydra that traced it",
            )
        return cls.checked(document.nodes, document.outputs)

    def to_bytes(self) -> bytes:
        """Return the graph as JSON."""
        return msgspec.json.encode(_Document(VERSION, self.nodes, dict(self.outputs)))

    @functools.cached_property
    def inputs(self) -> dict[str, TensorType]:
        """The type and shape of each array that the graph reads, by name."""
        return {node.name: TensorType(node.dtype, node.shape) for node in self.nodes if node.operator is Operator.INPUT}

    @functools.cached_property
    def output_types(self) -> dict[str, TensorType]:
        """The type and shape of each array that the graph produces, by name."""
        return {name: TensorType(self.nodes[view.node].dtype, view.shape) for name, view in self.outputs.items()}

    @functools.cached_property
    def operations(self) -> int:
        """The estimated work of running the graph once, in multiply-adds, with memory traffic in the same unit."""
        written = sum(_VIEW_COST + 2 * _ELEMENT_COST * view.size for view in self.outputs.values())
        return written + sum(_count_operations(node) for node in self.nodes)


def merge_axes(axes: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Given the (length, stride) of some axes, return the fewest such pairs that visit the same elements in order."""
    runs: list[tuple[int, int]] = []
    for length, stride in axes:
        if length == 1:
            continue
        if runs and runs[-1][1] == length * stride:
            runs[-1] = (runs[-1][0] * length, stride)
        else:
            runs.append((length, stride))
    return runs or [(1, 1)]


def contiguous_strides(shape: Shape) -> tuple[int, ...]:
    """Return the strides of `shape` in row-major order, in elements."""
    strides = [1] * len(shape)
    for axis in range(len(shape) - 1, 0, -1):
        strides[axis - 1] = strides[axis] * shape[axis]
    return tuple(strides)


_F, _I = DType.FLOAT, DType.INT
_Signatures = dict[tuple[DType, ...], DType]
_UNARY: _Signatures = {(_F,): _F, (_I,): _I}
_BINARY: _Signatures = {(_F, _F): _F, (_I, _I): _I}
_COMPARISON: _Signatures = {(_F, _F): _I, (_I, _I): _I}
_FUNCTION: _Signatures = {(_F,): _F}
_BITWISE: _Signatures = {(_I, _I): _I}

ELEMENTWISE: dict[Operator, _Signatures] = {
    Operator.COPY: _UNARY,
    Operator.ADD: _BINARY,
    Operator.SUBTRACT: _BINARY,
    Operator.MULTIPLY: _BINARY,
    Operator.DIVIDE: _BINARY,
    Operator.MAXIMUM: _BINARY,
    Operator.MINIMUM: _BINARY,
    Operator.LESS: _COMPARISON,
    Operator.LESS_EQUAL: _COMPARISON,
    Operator.EQUAL: _COMPARISON,
    Operator.WHERE: {(_I, _F, _F): _F, (_I, _I, _I): _I},
    Operator.SQRT: _FUNCTION,
    Operator.EXP: _FUNCTION,
    Operator.LOG: _FUNCTION,
    Operator.SIN: _FUNCTION,
    Operator.COS: _FUNCTION,
    Operator.FLOOR: _FUNCTION,
    Operator.ROUND: _FUNCTION,
    Operator.TO_FLOAT: {(_I,): _F},
    Operator.TO_INT: {(_F,): _I},
    Operator.AND: _BITWISE,
    Operator.OR: _BITWISE,
    Operator.XOR: _BITWISE,
    Operator.SHIFT_RIGHT: _BITWISE,
}
"""The elementwise operators, each with the result type for every combination of operand types that it accepts."""


def _is_valid_name(name: str) -> bool:
    # Not `isprintable`, which follows each Python's version of Unicode: validators must agree on what is valid.
    return 0 < len(name) <= MAX_NAME_LENGTH and not any(ucd_3_2_0.category(each).startswith("C") for each in set(name))


def _is_valid_shape(shape: Shape) -> bool:
    return len(shape) <= MAX_RANK and min(shape, default=1) >= 1 and math.prod(shape) <= MAX_ELEMENTS


def _is_valid_view(view: View, nodes: Sequence[Node], reader: int) -> bool:
    """Return whether a view lies within a node that precedes the node `reader`."""
    if not (0 <= view.node < reader and _is_valid_shape(view.shape) and len(view.strides) == len(view.shape)):
        return False
    if not all(0 <= step <= MAX_ELEMENTS for step in (view.offset, *view.strides)):
        return False
    # The kernels check no bounds. Strides are never negative, so it is enough that the last element lies within the
    # node.
    last = view.offset + sum((length - 1) * stride for length, stride in zip(view.shape, view.strides, strict=True))
    return last < nodes[view.node].size


def _is_well_typed(node: Node, nodes: Sequence[Node]) -> bool:  # noqa: PLR0911  # one case for each kind of operator
    dtypes = tuple(nodes[view.node].dtype for view in node.operands)
    shapes = tuple(view.shape for view in node.operands)
    if node.operator in ELEMENTWISE:
        return ELEMENTWISE[node.operator].get(dtypes) is node.dtype and all(shape == node.shape for shape in shapes)
    match node.operator, shapes:
        case Operator.INPUT, ():
            return _is_valid_name(node.name)
        case Operator.CONSTANT, ():
            return node.shape == () and -(2**31) <= node.value < 2**31
        case Operator.RANGE, ():
            return node.dtype is _I and len(node.shape) == 1
        case Operator.SUM | Operator.MAX, ((batch, rows, _),):
            return dtypes == (node.dtype,) and node.shape == (batch, rows)
        case Operator.MATMUL, ((batch, rows, depth), (_, columns, _) as right):
            fits = right == (batch, columns, depth) and node.shape == (batch, rows, columns)
            return fits and dtypes == (_F, _F) and node.dtype is _F
        case Operator.GATHER, ((_, width), (count,)):
            return dtypes == (node.dtype, _I) and node.shape == (count, width)
        case Operator.SCATTER_ADD, ((count, width), index):
            return dtypes == (node.dtype, _I) and index == (count,) and node.shape[1:] == (width,)
        case Operator.CONCAT, _:
            return set(dtypes) == {node.dtype} and _is_concatenation(shapes, node.value, node.shape)
    return False


def _is_concatenation(parts: Sequence[Shape], axis: int, whole: Shape) -> bool:
    if not 0 <= axis < len(whole) or any(len(part) != len(whole) for part in parts):
        return False
    others_agree = all(part[:axis] == whole[:axis] and part[axis + 1 :] == whole[axis + 1 :] for part in parts)
    return others_agree and sum(part[axis] for part in parts) == whole[axis]


def _count_operations(node: Node) -> int:
    if node.operator is Operator.INPUT:
        return _VIEW_COST
    sizes = [view.size for view in node.operands]
    products = 0
    if node.operator in (Operator.SUM, Operator.MAX, Operator.MATMUL):
        sizes = [view.shape[0] * _whole_tiles(view.shape[1]) * view.shape[2] for view in node.operands]
    if node.operator is Operator.MATMUL:
        batch, rows, columns = node.shape
        products = batch * _whole_tiles(rows) * _whole_tiles(columns) * _whole_tiles(node.operands[0].shape[2])
    return products + _ELEMENT_COST * (node.size + sum(sizes)) + _VIEW_COST * (1 + len(sizes))


def _whole_tiles(length: int) -> int:
    return -(-length // _TILE) * _TILE
