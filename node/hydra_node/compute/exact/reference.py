"""The definition of every operator, in plain torch operators on the CPU.

Machines disagree about floating-point results for three reasons: they add in different orders, they fuse a
multiplication with an addition, and their `exp` and `log` differ. Here each torch call either rounds once, as IEEE 754
prescribes, or adds integers that float32 holds exactly, so that the order does not matter.
"""

import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from hydra_node.compute.exact import constants as c
from hydra_node.compute.exact.execution import Executor
from hydra_node.compute.exact.graph import Array, DType, Graph, Node, Operator, View
from hydra_node.compute.exact.weights import Frozen, release, widen

_DTYPES = {DType.FLOAT: torch.float32, DType.INT: torch.int32}
_SLICE = 32  # BLOCK * LEVELS * (LEVELS + 1) / _SLICE stays below 2^24, the limit of float32's integers


def maximum(left: Tensor, right: Tensor) -> Tensor:
    """Return the elementwise maximum: NaN if either operand is NaN, and `right` for a tie between signed zeros."""
    return torch.where((left > right) | (left != left), left, right)  # noqa: PLR0124


def minimum(left: Tensor, right: Tensor) -> Tensor:
    """Return the elementwise minimum: NaN if either operand is NaN, and `right` for a tie between signed zeros."""
    return torch.where((left < right) | (left != left), left, right)  # noqa: PLR0124


def divide(left: Tensor, right: Tensor) -> Tensor:
    """Divide elementwise.

    Integer division rounds down, gives zero for a divisor of zero, and wraps around on overflow.
    """
    if left.is_floating_point():
        return left / right
    quotient = torch.div(left.long(), torch.where(right == 0, 1, right).long(), rounding_mode="floor")
    return torch.where(right == 0, 0, quotient).int()


def sqrt(values: Tensor) -> Tensor:
    """Return correctly rounded square roots. NumPy guarantees them, and torch's vector libraries do not."""
    with np.errstate(invalid="ignore"):
        roots = np.asarray(np.sqrt(values.numpy()))
    return torch.from_numpy(roots)


def to_int(values: Tensor) -> Tensor:
    """Convert floats to int32 by rounding towards zero. Values beyond its range saturate, and NaN becomes zero."""
    numbers = torch.where(values.isnan(), 0.0, values)
    return numbers.clamp(-float(2**31), c.MAX_INT_AS_FLOAT).int()


def shift_right(values: Tensor, count: Tensor) -> Tensor:
    """Shift the bits of int32 values to the right by `count` modulo 32, filling in zeros (a logical shift)."""
    return ((values.long() & 0xFFFFFFFF) >> (count.long() & 31)).int()


def exp(values: Tensor) -> Tensor:
    """Return e^x elementwise, with the same bits on every machine.

    It is computed as 2^n * e^r, where r is small enough for a short Taylor series.
    """
    clamped = values.clamp(c.EXP_MIN, c.EXP_MAX)
    exponent = (clamped * c.LOG2_E).round()
    remainder = clamped - exponent * c.LN2[0] - exponent * c.LN2[1]
    power_of_two = ((to_int(exponent) + 127) << 23).view(torch.float32)
    result = _polynomial(remainder, c.EXP_SERIES) * power_of_two
    result = torch.where(values < c.EXP_MIN, 0.0, result)
    return torch.where(values > c.EXP_MAX, math.inf, result)


def log(values: Tensor) -> Tensor:
    """Return the natural logarithm elementwise, with the same bits on every machine.

    It is computed as n * ln 2 + ln m, where m lies between the square roots of 1/2 and 2.
    """
    subnormal = values < c.MIN_NORMAL
    normal = torch.where(subnormal, values * float(1 << c.SUBNORMAL_SHIFT), values)
    bits = normal.view(torch.int32) - c.SQRT_HALF_BITS
    exponent = (bits >> 23).float() - torch.where(subnormal, float(c.SUBNORMAL_SHIFT), 0.0)
    mantissa = ((bits & 0x7FFFFF) + c.SQRT_HALF_BITS).view(torch.float32)
    ratio = (mantissa - 1) / (mantissa + 1)
    result = _polynomial(ratio * ratio, c.LOG_SERIES) * ratio + exponent * c.LN2[1] + exponent * c.LN2[0]
    result = torch.where(values == math.inf, math.inf, result)
    result = torch.where(values == 0, -math.inf, result)
    return torch.where(values >= 0, result, math.nan)


def sine(values: Tensor, phase: float) -> Tensor:
    """Return sin(x + phase * pi) elementwise, with the same bits on every machine.

    A `phase` of 0.5 gives the cosine.
    """
    half_turns = (values * c.INVERSE_PI + phase).round()
    multiple = half_turns - phase
    angle = values - multiple * c.PI[0] - multiple * c.PI[1] - multiple * c.PI[2]
    angle = angle.clamp(-c.MAX_ANGLE, c.MAX_ANGLE)
    result = _polynomial(angle * angle, c.SIN_SERIES) * angle
    turns = half_turns * 0.5
    return torch.where(turns == turns.floor(), result, result * -1.0)


def _polynomial(values: Tensor, coefficients: Sequence[float]) -> Tensor:
    result = torch.full_like(values, coefficients[0])
    for coefficient in coefficients[1:]:
        result = result * values + coefficient
    return result


def reduce(values: Tensor, combine: Callable[[Tensor, Tensor], Tensor]) -> Tensor:
    """Reduce the last axis with `combine`, such as addition, in the fixed order that makes the result reproducible.

    Each block of BLOCK elements is combined from left to right, and then the blocks' results from left to right.
    """

    def fold(terms: Tensor) -> Tensor:
        result, *others = terms.unbind(-1)
        for term in others:
            result = combine(result, term)
        return result

    whole = values.shape[-1] // c.BLOCK * c.BLOCK
    blocks = []
    if whole:
        blocks.append(fold(torch.unflatten(values[..., :whole], -1, (-1, c.BLOCK))))
    if whole < values.shape[-1]:
        blocks.append(fold(values[..., None, whole:]))
    return fold(torch.cat(blocks, -1))


def quantize(block: Tensor) -> tuple[Tensor, Tensor]:
    """Round each row of a block of a matrix to 12-bit integers, as an exact matrix product does with its operands.

    Returns:
        The integers, as floats of at most LEVELS in magnitude, and each row's scale, which is NaN for a non-finite row.
    """
    finite = block.isfinite().all(-1, keepdim=True)
    numbers = torch.where(finite, block, 0.0)
    peak = numbers.abs().amax(-1, keepdim=True).clamp(min=c.MIN_PEAK)
    levels = torch.full_like(peak, c.LEVELS)
    return (numbers * (levels / peak)).round(), torch.where(finite, peak / levels, math.nan)


def matmul(left: Tensor, right: Tensor) -> Tensor:
    """Multiply `left` (batch, m, k) with the transpose of `right` (batch, n, k), with the same bits on every machine.

    Each block of BLOCK columns is rounded to 12-bit integers, whose dot product is exact in any order. The blocks'
    results are added from left to right. The result has the shape (batch, m, n).
    """
    total = left.new_zeros(left.shape[0], left.shape[1], right.shape[1])
    for left_block, right_block in zip(torch.split(left, c.BLOCK, -1), torch.split(right, c.BLOCK, -1), strict=True):
        left_integers, left_scale = quantize(left_block)
        right_integers, right_scale = quantize(right_block)
        # The dot products can exceed 2^24, so take them in two exact slices. Their sum is rounded once.
        high = (left_integers * (1 / _SLICE)).round()
        low = left_integers - high * _SLICE
        dots = (high @ right_integers.mT) * _SLICE + low @ right_integers.mT
        total = total + dots * left_scale * right_scale.mT
    return total


def gather(table: Tensor, index: Tensor) -> Tensor:
    """Return the rows of a two-dimensional `table` that `index` names.

    An index that is out of range gives a row of zeros.
    """
    exists = (index >= 0) & (index < len(table))
    rows = table[torch.where(exists, index, 0).long()]
    return torch.where(exists[:, None], rows, 0)


def scatter_add(rows: Tensor, index: Tensor, length: int) -> Tensor:
    """Add each of `rows` to the row `index` of a new table of `length` rows of zeros, in order, and return the table.

    A row whose index is out of range is dropped.
    """
    result = rows.new_zeros(length, rows.shape[1])
    pending = torch.nonzero((index >= 0) & (index < length))[:, 0]
    pending = pending[index[pending].argsort(stable=True)]
    targets, counts = torch.unique_consecutive(index[pending].long(), return_counts=True)
    ends = counts.cumsum(0)
    cursors = ends - counts
    # Each round adds the earliest pending row of every target, so that no two additions of a round collide.
    while len(targets):
        result[targets] = result[targets] + rows[pending[cursors]]
        unfinished = cursors + 1 < ends
        targets, cursors, ends = targets[unfinished], cursors[unfinished] + 1, ends[unfinished]
    return result


_FUNCTIONS: dict[Operator, Callable[..., Tensor]] = {
    Operator.COPY: torch.clone,
    Operator.ADD: torch.add,
    Operator.SUBTRACT: torch.sub,
    Operator.MULTIPLY: torch.mul,
    Operator.DIVIDE: divide,
    Operator.MAXIMUM: maximum,
    Operator.MINIMUM: minimum,
    Operator.LESS: lambda left, right: (left < right).int(),
    Operator.LESS_EQUAL: lambda left, right: (left <= right).int(),
    Operator.EQUAL: lambda left, right: (left == right).int(),
    Operator.WHERE: lambda condition, left, right: torch.where(condition != 0, left, right),
    Operator.SQRT: sqrt,
    Operator.EXP: exp,
    Operator.LOG: log,
    Operator.SIN: lambda values: sine(values, 0.0),
    Operator.COS: lambda values: sine(values, 0.5),
    Operator.FLOOR: torch.floor,
    Operator.ROUND: torch.round,
    Operator.TO_FLOAT: Tensor.float,
    Operator.TO_INT: to_int,
    Operator.AND: torch.bitwise_and,
    Operator.OR: torch.bitwise_or,
    Operator.XOR: torch.bitwise_xor,
    Operator.SHIFT_RIGHT: shift_right,
    Operator.SUM: lambda values: reduce(values, torch.add),
    Operator.MAX: lambda values: reduce(values, maximum),
    Operator.MATMUL: matmul,
    Operator.GATHER: gather,
}


class ReferenceExecutor(Executor):
    """The slow executor that defines the correct result of a graph, by running one node at a time in plain torch."""

    def _accumulate(self, graph: Graph, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> None:
        last_reader = {view.node: index for index, node in enumerate(graph.nodes) for view in node.operands}
        last_reader |= {view.node: len(graph.nodes) for view in graph.outputs.values()}
        results: dict[int, Tensor] = {}

        def read(view: View) -> Tensor:
            source = graph.nodes[view.node]
            is_input = source.operator is Operator.INPUT
            elements = _as_tensor(arrays[source.name]) if is_input else results[view.node]
            return elements.as_strided(view.shape, view.strides, int(elements.storage_offset()) + view.offset)

        with torch.no_grad(), torch.autocast("cpu", enabled=False):
            for index, node in enumerate(graph.nodes):
                if node.operator is not Operator.INPUT:
                    sources = [arrays.get(graph.nodes[view.node].name) for view in node.operands]
                    results[index] = self._evaluate(node, read, sources).contiguous()
                for source in {index, *(view.node for view in node.operands)}:
                    if last_reader.get(source, index) == index:
                        results.pop(source, None)
            for name, view in graph.outputs.items():
                total = torch.from_numpy(totals[name])
                total.add_(read(view))
                # Processors differ in the sign and payload of the NaNs that they compute, and digests cover those bits.
                total.view(torch.int32).masked_fill_(total.isnan(), c.NAN_BITS)

    def _evaluate(self, node: Node, read: Callable[[View], Tensor], _inputs: Sequence[Frozen | None]) -> Tensor:
        """Return a node's result. A subclass may use the stored form of those operands that are inputs."""
        return self._compute(node, [read(view) for view in node.operands])

    def _compute(self, node: Node, operands: Sequence[Tensor]) -> Tensor:
        match node.operator:
            case Operator.CONSTANT:
                return torch.tensor(node.value, dtype=torch.int32, device="cpu").view(_DTYPES[node.dtype])
            case Operator.RANGE:
                return torch.arange(node.size, dtype=torch.int32, device="cpu")
            case Operator.CONCAT:
                return torch.cat(list(operands), node.value)
            case Operator.SCATTER_ADD:
                return scatter_add(operands[0], operands[1], node.shape[0])
        return _FUNCTIONS[node.operator](*operands)


def _as_tensor(array: Frozen) -> Tensor:
    """Convert an input for one reader, because all weights may not fit in memory as float32."""
    tensor = torch.from_numpy(np.require(widen(array), requirements="W"))
    release(array)
    return tensor
