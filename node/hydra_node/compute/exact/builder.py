"""Write a graph as if with an array library: each operation on a `Value` adds nodes instead of computing."""

import enum
import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from blake3 import blake3
from msgspec.structs import replace

from hydra_node.compute.exact.graph import Array, DType, Graph, Node, Operator, Shape, View, contiguous_strides
from hydra_node.errors import UnsupportedModelError

_INT32 = np.iinfo(np.int32)
_INT64_EXTREME = 2**62
_CACHED_SHAPES = 1024  # the layers of a model repeat the same few, thousands of times


class UnsupportedOperatorError(UnsupportedModelError):
    """A model cannot be traced into a graph, such as when it uses an unsupported operator or branches on its data."""


class ValueKind(enum.IntEnum):
    """Whether a traced tensor holds booleans, integers or floats.

    An operation on mixed kinds promotes them to the highest.
    """

    BOOL = 0
    INT = 1
    FLOAT = 2

    @property
    def dtype(self) -> DType:
        """The element type in which a graph stores values of this kind."""
        return DType.FLOAT if self is ValueKind.FLOAT else DType.INT


def kind_of(operand: Operand) -> ValueKind:
    """Return whether a traced tensor or a Python number is a boolean, an integer or a float."""
    if isinstance(operand, Value):
        return operand.kind
    if isinstance(operand, bool):
        return ValueKind.BOOL
    return ValueKind.INT if isinstance(operand, int) else ValueKind.FLOAT


@functools.lru_cache(maxsize=_CACHED_SHAPES)
def _canonical_strides(shape: Shape, strides: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(stride if length > 1 else 0 for length, stride in zip(shape, strides, strict=True))


@functools.lru_cache(maxsize=_CACHED_SHAPES)
def _dense_strides(shape: Shape) -> tuple[int, ...]:
    return _canonical_strides(shape, contiguous_strides(shape))


class Builder:
    """Collects the nodes of a computation graph while it is being written. `finish` returns the graph.

    Attributes:
        nodes: All nodes so far, including those that no output will need.
        constants: The constant arrays that `table` has turned into inputs of the graph, by name.
        backward_start: The index of the first node of the backward pass, once that pass has begun.
    """

    def __init__(self) -> None:
        self.nodes: list[Node] = []
        self.constants: dict[str, Array] = {}
        self.backward_start: int | None = None
        self._shared: dict[Node, int] = {}

    def add(
        self, operator: Operator, kind: ValueKind, shape: Shape, *operands: Value, name: str = "", value: int = 0
    ) -> Value:
        """Add a node that applies `operator` to the `operands`, and return its result of the given `kind` and `shape`.

        `name` is the name of an input. `value` is the bits of a constant, or the axis of a concatenation.

        If the graph already has an identical node, that node is reused. Floats that are computed from operands are the
        exception, because keeping them until their next use would take too much memory.
        """
        if 0 in shape:
            return self.constant(0, kind).expand(shape)  # never read, because no element depends on it
        node = Node(operator, kind.dtype, shape, tuple(operand.view for operand in operands), name, value)
        index = len(self.nodes)
        # Masks and indices repeat in every layer. Floats are not shared: keeping one until the backward pass needs
        # it again would cost more memory than torch does.
        if kind is not ValueKind.FLOAT or not operands:
            index = self._shared.setdefault(node, index)
        elif operator is Operator.COPY and node == self.nodes[-1]:  # `split` asks for the same copy for each piece
            index -= 1
        if index == len(self.nodes):
            self.nodes.append(node)
        return Value(self, View(index, shape, _dense_strides(shape), 0), kind)

    def input(self, name: str, kind: ValueKind, shape: Shape) -> Value:
        """Declare an input of the graph, and return it as a traced tensor.

        Its array is passed by `name` when the graph runs.
        """
        return self.add(Operator.INPUT, kind, shape, name=name)

    def constant(self, number: float, kind: ValueKind | None = None) -> Value:
        """Return a number as a scalar constant of the graph, by default of the number's own kind.

        Models use the extremes of int64 to stand for infinity, so those become the extremes of int32. Any other integer
        beyond 32 bits raises UnsupportedOperatorError.
        """
        if kind is None:
            kind = kind_of(number)
        if kind is ValueKind.FLOAT:
            with np.errstate(over="ignore"):
                bits = int(np.float32(number).view(np.int32))
        elif kind is ValueKind.BOOL:
            bits = int(number != 0)
        elif _INT32.max < abs(number) < _INT64_EXTREME and number != _INT32.min:
            raise UnsupportedOperatorError(f"the model uses the integer {number}", expected="32 bits at most")
        else:
            bits = int(min(max(number, _INT32.min), _INT32.max))
        return self.add(Operator.CONSTANT, kind, (), value=bits)

    def table(self, array: Array, kind: ValueKind) -> Value:
        """Return a constant array as a traced tensor.

        A graph holds no arrays, so the array is added to `constants`, as an input that is named after a hash of its
        content.
        """
        if array.size <= 1:
            return self.constant(array.sum().item(), kind).expand(array.shape)
        stored = np.array(array, kind.dtype.value, order="C")
        content = blake3(f"{stored.dtype}{stored.shape}".encode() + stored.tobytes())
        name = f"constant/{content.hexdigest(16)}"
        self.constants[name] = stored
        return self.input(name, kind, stored.shape)

    def range(self, length: int, trailing_axes: int = 0) -> Value:
        """Return the integers 0 to `length` - 1 as a traced tensor.

        It has `trailing_axes` further axes of length 1, for broadcasting.
        """
        return self.add(Operator.RANGE, ValueKind.INT, (length,)).reshape((length,) + (1,) * trailing_axes)

    def finish(self, outputs: Mapping[str, Value]) -> Graph:
        """Return the validated graph that computes the named `outputs`, without the nodes that they do not need."""
        return pruned_graph(self.nodes, {name: value.view for name, value in outputs.items()})


def needed_nodes(nodes: Sequence[Node], outputs: Mapping[str, View]) -> list[int]:
    """Return the ascending indices of those `nodes` that the named `outputs` need."""
    needed = {view.node for view in outputs.values()}
    for index in range(len(nodes) - 1, -1, -1):
        if index in needed:
            needed.update(view.node for view in nodes[index].operands)
    return sorted(needed)


def pruned_graph(nodes: Sequence[Node], outputs: Mapping[str, View]) -> Graph:
    """Return the validated graph of those `nodes` that the named `outputs` need."""
    new_index = {old: new for new, old in enumerate(needed_nodes(nodes, outputs))}

    def renumber(view: View) -> View:
        return replace(view, node=new_index[view.node])

    kept = [replace(nodes[index], operands=tuple(map(renumber, nodes[index].operands))) for index in new_index]
    return Graph.checked(kept, {name: renumber(view) for name, view in outputs.items()})


@dataclass(frozen=True, eq=False, slots=True)
class Value:
    """A tensor in a graph under construction. Operations on it add nodes to the graph instead of computing anything.

    Operators broadcast and promote types as in torch, and axes may be negative.
    """

    builder: Builder
    view: View
    kind: ValueKind

    @property
    def shape(self) -> Shape:
        """The length of each axis."""
        return self.view.shape

    @property
    def rank(self) -> int:
        """The number of axes."""
        return len(self.view.shape)

    def axis(self, axis: int) -> int:
        """Convert the number of an axis, which may count from the end if negative, to its non-negative index."""
        return axis % max(1, self.rank)

    def strided(self, shape: Sequence[int], strides: Sequence[int], offset: int = 0) -> Value:
        """Return a view of the same elements with another shape and strides, like `torch.as_strided`.

        `offset` counts elements from the start of this view.
        """
        canonical = _canonical_strides(tuple(shape), tuple(strides))
        return Value(self.builder, View(self.view.node, tuple(shape), canonical, self.view.offset + offset), self.kind)

    def permute(self, axes: Sequence[int]) -> Value:
        """Reorder the axes: axis `i` of the result is `axes[i]`."""
        return self.strided([self.shape[axis] for axis in axes], [self.view.strides[axis] for axis in axes])

    def unpermute(self, axes: Sequence[int]) -> Value:
        """Reorder the axes by the inverse of the permutation `axes`, which undoes `permute(axes)`."""
        return self.permute([axes.index(axis) for axis in range(self.rank)])

    def move(self, source: int, destination: int) -> Value:
        """Move the axis `source` to the position `destination`, keeping the others in order, like `torch.movedim`."""
        axes = list(range(self.rank))
        axes.insert(self.axis(destination), axes.pop(source))
        return self.permute(axes)

    def expand(self, shape: Sequence[int]) -> Value:
        """Broadcast to `shape`."""
        if tuple(shape) == self.shape:
            return self
        added = len(shape) - self.rank
        if added < 0 or any(old not in (1, new) for old, new in zip(self.shape, shape[added:], strict=True)):
            raise ValueError(f"the shape {list(self.shape)} cannot be broadcast to {list(shape)}")
        return self.strided(shape, (0,) * added + self.view.strides)

    def narrow(self, axis: int, start: int, length: int, step: int = 1) -> Value:
        """Return a slice along one axis: `length` positions that begin at `start` and lie `step` apart."""
        shape, strides = list(self.shape), list(self.view.strides)
        offset = start * strides[axis]
        shape[axis] = length
        strides[axis] *= step
        return self.strided(shape, strides, offset)

    def reshape(self, shape: Sequence[int]) -> Value:
        """Give the elements another shape, copying them only if no view can. One length may be -1."""
        known = math.prod(length for length in shape if length != -1)
        shape = [self.view.size // max(1, known) if length == -1 else length for length in shape]
        if math.prod(shape) != self.view.size:
            raise ValueError(f"the shape {list(self.shape)} cannot be reshaped to {shape}")
        if 0 in shape:
            return self.strided(shape, [0] * len(shape))
        runs = self.view.runs()
        strides: list[int] = []
        remaining, stride = 1, 0
        for length in reversed(shape):
            if remaining == 1 and length > 1:
                remaining, stride = runs.pop()
            if remaining % length:
                return self.contiguous().reshape(shape)
            strides.insert(0, stride)
            stride *= length
            remaining //= length
        return self.strided(shape, strides)

    def contiguous(self) -> Value:
        """Return the tensor with its elements stored in row-major order without gaps, copying them if necessary."""
        if self.view.runs() == [(self.view.size, 1)]:
            return self
        return self.builder.add(Operator.COPY, self.kind, self.shape, self)

    def operands_of(self, operator: Operator) -> list[Value]:
        """Return the tensors of this shape from which the elementwise `operator` has computed this one.

        The list is empty unless this tensor is the whole result of that operator, in order.
        """
        nodes = self.builder.nodes
        node = nodes[self.view.node]
        lengths = tuple(length for length in self.shape if length > 1)
        if node.operator is not operator or node.shape != lengths or not self.view.is_all_of(node):
            return []
        kinds = (ValueKind.FLOAT if nodes[view.node].dtype is DType.FLOAT else ValueKind.INT for view in node.operands)
        pairs = zip(node.operands, kinds, strict=True)
        return [Value(self.builder, view, kind).reshape(self.shape) for view, kind in pairs]

    def memory_order(self, axes: Iterable[int]) -> list[int]:
        """Return the given `axes` sorted by this tensor's strides, from the outermost in memory to the innermost."""
        return sorted(axes, key=lambda axis: -self.view.strides[axis])

    def to(self, kind: ValueKind) -> Value:
        """Convert the tensor to booleans, integers or floats. Floats become integers by rounding towards zero."""
        if kind is self.kind:
            return self
        if kind is ValueKind.BOOL:
            return ~equal(self, 0)
        if kind is ValueKind.FLOAT:
            return elementwise(Operator.TO_FLOAT, kind, self)
        if self.kind is ValueKind.FLOAT:
            return elementwise(Operator.TO_INT, kind, self)
        return Value(self.builder, self.view, kind)

    def apply(self, function: Operator) -> Value:
        """Apply a unary float operator, such as `Operator.EXP`, to each element.

        Integers are converted to floats first.
        """
        return elementwise(function, ValueKind.FLOAT, self.to(ValueKind.FLOAT))

    def sum(self, axes: Iterable[int]) -> Value:
        """Return the sum over `axes`, which remain in the result with length 1."""
        return _reduce(Operator.SUM, self.to(max(self.kind, ValueKind.INT)), axes)

    def max(self, axes: Iterable[int]) -> Value:
        """Return the maximum over `axes`, which remain in the result with length 1."""
        return _reduce(Operator.MAX, self, axes)

    def __add__(self, other: Operand) -> Value:
        if self.kind is ValueKind.BOOL and kind_of(other) is ValueKind.BOOL:
            return self | other
        return binary(Operator.ADD, self, other)

    def __radd__(self, other: float) -> Value:
        return self + other

    def __sub__(self, other: Operand) -> Value:
        return binary(Operator.SUBTRACT, self, other)

    def __rsub__(self, other: float) -> Value:
        return binary(Operator.SUBTRACT, other, self)

    def __mul__(self, other: Operand) -> Value:
        # Multiplying by one is skipped only if it would not promote the type, as it does for an integer times 1.0.
        if other == 1 and kind_of(other) <= self.kind:
            return self
        return binary(Operator.MULTIPLY, self, other)

    def __rmul__(self, other: float) -> Value:
        return self * other

    def __truediv__(self, other: Operand) -> Value:
        return binary(Operator.DIVIDE, self.to(ValueKind.FLOAT), other)

    def __rtruediv__(self, other: float) -> Value:
        return binary(Operator.DIVIDE, other, self.to(ValueKind.FLOAT))

    def __floordiv__(self, other: Operand) -> Value:
        quotient = binary(Operator.DIVIDE, self, other)
        if quotient.kind is ValueKind.FLOAT:
            return quotient.apply(Operator.FLOOR)
        return quotient

    def __neg__(self) -> Value:
        return self * -1

    def __abs__(self) -> Value:
        return binary(Operator.MAXIMUM, self, 0 - self)

    def __and__(self, other: Operand) -> Value:
        return binary(Operator.AND, self, other)

    def __or__(self, other: Operand) -> Value:
        return binary(Operator.OR, self, other)

    def __xor__(self, other: Operand) -> Value:
        return binary(Operator.XOR, self, other)

    def __invert__(self) -> Value:
        return self ^ (True if self.kind is ValueKind.BOOL else -1)

    def __lt__(self, other: Operand) -> Value:
        return elementwise(Operator.LESS, ValueKind.BOOL, *promote(self, other))

    def __le__(self, other: Operand) -> Value:
        return elementwise(Operator.LESS_EQUAL, ValueKind.BOOL, *promote(self, other))

    def __gt__(self, other: Operand) -> Value:
        return elementwise(Operator.LESS, ValueKind.BOOL, *promote(other, self))

    def __ge__(self, other: Operand) -> Value:
        return elementwise(Operator.LESS_EQUAL, ValueKind.BOOL, *promote(other, self))


Operand = Value | float


def promote(*operands: Operand, builder: Builder | None = None) -> list[Value]:
    """Convert traced tensors and Python numbers to tensors of one kind: the highest among boolean, integer and float.

    `builder` is needed only if all operands are Python numbers.
    """
    builder = builder or next(operand.builder for operand in operands if isinstance(operand, Value))
    kind = max(map(kind_of, operands))
    return [each.to(kind) if isinstance(each, Value) else builder.constant(each, kind) for each in operands]


def elementwise(operator: Operator, kind: ValueKind, *operands: Value) -> Value:
    """Add a node that applies an elementwise `operator` to `operands`, with broadcasting, and return its result.

    `kind` says whether the result holds booleans, integers or floats. The result's axes lie in memory in the same order
    as those of the operand with the fewest broadcast axes, so that the node reads that operand sequentially.
    """
    shape = np.broadcast_shapes(*(operand.shape for operand in operands))
    expanded = [operand.expand(shape) for operand in operands]
    # An axis along which no operand varies is computed once and broadcast.
    varying = [axis for axis in range(len(shape)) if any(each.view.strides[axis] for each in expanded)]
    leader = min(expanded, key=lambda each: each.view.strides.count(0))
    if all(leader.view.strides[axis] for axis in varying):
        varying = leader.memory_order(varying)
    ordered = [each.permute(varying) for each in expanded]
    result = leader.builder.add(operator, kind, ordered[0].shape, *ordered)
    strides = dict(zip(varying, result.view.strides, strict=True))
    return result.strided(shape, [strides.get(axis, 0) for axis in range(len(shape))])


def binary(operator: Operator, left: Operand, right: Operand) -> Value:
    """Apply an elementwise operator, such as `Operator.ADD`, to two traced tensors or numbers, with type promotion."""
    operands = promote(left, right)
    return elementwise(operator, operands[0].kind, *operands)


def equal(left: Operand, right: Operand) -> Value:
    """Return a traced boolean tensor that says where `left` equals `right`, with broadcasting."""
    return elementwise(Operator.EQUAL, ValueKind.BOOL, *promote(left, right))


def where(condition: Value, chosen: Operand, otherwise: Operand) -> Value:
    """Return a traced tensor with the elements of `chosen` where `condition` holds, and of `otherwise` elsewhere."""
    options = promote(chosen, otherwise, builder=condition.builder)
    return elementwise(Operator.WHERE, options[0].kind, condition.to(ValueKind.BOOL), *options)


def _reduce(operator: Operator, values: Value, axes: Iterable[int]) -> Value:
    reduced = {values.axis(axis) for axis in axes} & set(range(values.rank))
    count = math.prod(values.shape[axis] for axis in reduced)
    if count == 1:
        return values
    if operator is Operator.SUM and not values.view.size:
        shape = [1 if axis in reduced else length for axis, length in enumerate(values.shape)]
        return values.builder.constant(0, values.kind).expand(shape)
    kept = values.memory_order(axis for axis in range(values.rank) if axis not in reduced)
    order = kept + values.memory_order(sorted(reduced))
    rows, _ = values.permute(kept).view.runs()[-1]
    terms = values.permute(order).reshape((-1, rows, count))
    result = values.builder.add(operator, values.kind, terms.shape[:2], terms)
    return result.reshape([values.shape[axis] for axis in kept] + [1] * len(reduced)).unpermute(order)


def matmul(left: Value, right: Value) -> Value:
    """Add a batched matrix product to the graph: `left` (batch, m, k) times the transpose of `right` (batch, n, k).

    The result has the shape (batch, m, n). Raises UnsupportedOperatorError unless both operands hold floats.
    """
    if left.shape[::2] != right.shape[::2]:
        shapes = [list(each.shape[1:] if each.shape[0] == 1 else each.shape) for each in (left, right.move(1, 2))]
        raise ValueError(f"matrices of the shapes {shapes[0]} and {shapes[1]} cannot be multiplied")
    if left.kind is not ValueKind.FLOAT or right.kind is not ValueKind.FLOAT:
        raise UnsupportedOperatorError("the model multiplies matrices of integers", remedy="convert them to float")
    # LoRA scales a wide gradient and then multiplies it with a narrow matrix. Scaling the product instead saves a pass
    # over the gradient, and lets all products with that gradient share its quantized form.
    shape = (*left.shape[:2], right.shape[1])
    left, left_factor = _factor_out(left, math.prod(shape))
    right, right_factor = _factor_out(right, math.prod(shape))
    return left.builder.add(Operator.MATMUL, ValueKind.FLOAT, shape, left, right) * left_factor * right_factor


def _factor_out(operand: Value, product_size: int) -> tuple[Value, Operand]:
    """Split an operand with more than `product_size` elements into a tensor and a constant, which may be 1."""
    builder = operand.builder
    node = builder.nodes[operand.view.node]
    if node.operator is not Operator.MULTIPLY or operand.view.size <= product_size:
        return operand, 1
    tensor, factor = node.operands
    if builder.nodes[factor.node].operator is not Operator.CONSTANT or tensor.runs() != [(node.size, 1)]:
        return operand, 1
    unscaled = replace(operand.view, node=tensor.node, offset=tensor.offset + operand.view.offset)
    return Value(builder, unscaled, operand.kind), Value(builder, View(factor.node, (), (), 0), operand.kind)


def concat(parts: Sequence[Value], axis: int) -> Value:
    """Concatenate traced tensors along an axis, like `torch.cat`. Empty ones are skipped."""
    parts = [part for part in parts if part.shape != (0,)] or parts[:1]  # torch accepts these beside any shape
    if len(parts) > 1:
        parts = promote(*([part for part in parts if part.shape[axis]] or parts[:1]))
    if len(parts) == 1:
        return parts[0]
    first = parts[0]
    shape = list(first.shape)
    shape[axis] = sum(part.shape[axis] for part in parts)
    return first.builder.add(Operator.CONCAT, first.kind, tuple(shape), *parts, value=first.axis(axis))


def gather(table: Value, index: Value) -> Value:
    """Look up rows of a traced `table` (n, ...) by an integer `index` of any shape, like an embedding.

    The result has the shape of `index` followed by that of a row. An index that is out of range gives zeros.
    """
    rows = table.reshape((table.shape[0], -1))
    flat = index.reshape((-1,))
    result = table.builder.add(Operator.GATHER, table.kind, (flat.shape[0], rows.shape[1]), rows, flat)
    return result.reshape(index.shape + table.shape[1:])


def scatter_add(rows: Value, index: Value, length: int) -> Value:
    """Add each of the traced `rows` to the row `index` of a new table of `length` rows of zeros, and return that table.

    This is the gradient of `gather`. A row whose index is out of range is dropped.
    """
    row_shape = rows.shape[index.rank :]
    width = math.prod(row_shape)
    operands = rows.reshape((-1, width)), index.reshape((-1,))
    result = rows.builder.add(Operator.SCATTER_ADD, max(rows.kind, ValueKind.INT), (length, width), *operands)
    return result.reshape((length, *row_shape))
