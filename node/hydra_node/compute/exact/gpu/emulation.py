"""Compute on the CPU what a GPU's launch must compute, slowly and without any of the GPU's code.

Each buffer is an array of int32 words. Operations run on the CPU's own executor, and indexing and packing in NumPy.
"""

import functools
from collections.abc import Mapping, Sequence

import numpy as np

from hydra_node.compute.exact import constants
from hydra_node.compute.exact.constants import BLOCK
from hydra_node.compute.exact.fused.executor import FusedExecutor
from hydra_node.compute.exact.fused.functions import operand_types
from hydra_node.compute.exact.fused.instructions import CANONICALIZE, OPCODES, OPERATIONS, ceil_div
from hydra_node.compute.exact.gpu import launches as ir
from hydra_node.compute.exact.gpu.access import Access
from hydra_node.compute.exact.graph import ELEMENTWISE, Array, DType, Graph, Node, Operator, Shape, View
from hydra_node.compute.exact.weights import CompactWeight, Encoding, widen

Contents = Mapping[ir.Buffer, Array]
"""The words in each buffer of a launch."""

_NEGATIVE_ZERO = np.float32(-0.0)


def emulate(launch: ir.Launch, contents: Contents) -> None:
    """Change the `contents` of a launch's buffers as the launch would. The bits of a NaN may differ from a GPU's."""
    with np.errstate(all="ignore"):
        match launch:
            case ir.Matmul(operands, (batch, rows, columns)):
                target = Access.of(launch.offset, [(batch * rows, launch.row_stride), (columns, 1)])
                contents[launch.result][_elements(target)] = _multiply(operands, launch.tiling, contents)
            case ir.ScatterAdd():
                _scatter(launch, contents)
            case ir.Fusion():
                values: list[Array] = []
                for step in launch.steps:
                    values.append(_evaluate(step, launch, values, contents))
                for sink in launch.sinks:
                    _feed(sink, values[sink.step], launch, contents[sink.buffer])


def pack(matrix: Array) -> Array:
    """Return the words of a float32 matrix (batch, rows, depth) in packed form. Its lines of padding are all zeros."""
    batch, rows, depth = matrix.shape
    lines: Array = np.zeros((batch, ir.padded_rows(rows), ceil_div(depth, BLOCK) * BLOCK), np.float32)
    lines[:, :rows, :depth] = matrix
    lines = lines.reshape(batch, ir.padded_rows(rows), -1, BLOCK).swapaxes(1, 2)
    with np.errstate(all="ignore"):
        peaks = np.maximum(np.abs(lines).max(axis=3, keepdims=True), np.float32(constants.MIN_PEAK))
        integers = np.rint(lines * (np.float32(constants.LEVELS) / peaks)).astype(np.int16)
        scales = np.where(np.isfinite(peaks), peaks / np.float32(constants.LEVELS), np.float32(np.nan))
    scales[:, :, rows:] = 0
    planes = np.stack([integers >> 8, integers]).astype(np.uint8).reshape(2, -1, ir.LINE_GROUP, 4, 16)
    return np.concatenate(
        [planes.transpose(1, 0, 3, 2, 4).reshape(-1).view(np.int32), scales.reshape(-1).view(np.int32)]
    )


def unpack(words: Array) -> tuple[Array, Array]:
    """Return the integers (lines, BLOCK) and the scales (lines,) of a packed matrix."""
    lines = words.nbytes // ir.LINE_BYTES
    high, low = words[:-lines].view(np.uint8).reshape(-1, 2, 4, ir.LINE_GROUP, 16).transpose(1, 0, 3, 2, 4)
    integers = high.view(np.int8).astype(np.int32) * 256 + low
    return integers.reshape(lines, BLOCK), words[-lines:].view(np.float32)


def _elements(access: Access, size: int | None = None) -> Array:
    """Return the element for each of `size` positions. As in a kernel, the outermost run has no end."""
    positions = np.arange(size or access.size)
    elements = np.full_like(positions, access.offset)
    for length, stride in reversed(access.runs[1:]):
        positions, digits = np.divmod(positions, length)
        elements += digits * stride
    return elements + positions * access.runs[0][1]


def _read(load: ir.Load, elements: Array, contents: Contents) -> Array:
    words, encoding = contents[load.buffer], load.buffer.encoding
    if encoding is Encoding.FLOAT32:
        return words[elements]
    weight = CompactWeight.of_buffer(encoding, words.data, (int(elements.max(initial=0)) + 1,))
    return widen(weight)[elements].view(np.int32)


def _evaluate(step: ir.Step, fusion: ir.Fusion, values: Sequence[Array], contents: Contents) -> Array:
    match step:
        case ir.Constant():
            return np.full(fusion.size, step.bits, np.int32)
        case ir.Index():
            return _elements(step.access, fusion.size).astype(np.int32)
        case ir.Compute():
            return _apply(step.opcode, *(values[each] for each in step.operands))
        case ir.Dot():
            assert fusion.tiling is not None
            return _multiply(step, fusion.tiling, contents)
    return _load(step, fusion.size, values, contents)


def _load(step: ir.Load | ir.FoldedLoad | ir.Lookup, size: int, values: Sequence[Array], contents: Contents) -> Array:
    load = ir.load_of(step)
    assert load is not None
    elements = _elements(load.access, size)
    if isinstance(step, ir.FoldedLoad):
        return _fold(step.opcode, [_read(load, elements + n * step.stride, contents) for n in range(step.count)])
    if isinstance(step, ir.Lookup):
        rows = values[step.row]
        exists = (rows >= 0) & (rows < step.length)
        return np.where(exists, _read(load, elements + exists * rows * step.stride, contents), np.int32(0))
    return _read(load, elements, contents)


def _feed(sink: ir.Sink, values: Array, fusion: ir.Fusion, target: Array) -> None:
    if isinstance(sink, ir.Store):
        target[_elements(sink.access, fusion.size)] = values
        return
    assert fusion.tiling is not None
    matrix = values.reshape(fusion.tiling).swapaxes(1, 2) if sink.is_transposed else values.reshape(fusion.tiling)
    depth = matrix.shape[2]
    if isinstance(sink, ir.Pack):
        target[:] = pack(matrix.reshape(-1, sink.rows, depth).view(np.float32))
    else:
        columns = matrix.reshape(-1, depth).T
        target[:] = np.concatenate(
            [_fold(sink.opcode, columns[first : first + BLOCK]) for first in range(0, depth, BLOCK)]
        )


def _multiply(dot: ir.Dot, shape: Shape, contents: Contents) -> Array:
    batch, rows, columns = shape
    blocks = ceil_div(dot.depth, BLOCK)
    (left, left_scales), (right, right_scales) = (
        [part.reshape(batch, blocks, ir.padded_rows(count), -1)[:, :, :count] for part in unpack(contents[buffer])]
        for buffer, count in ((dot.left, rows), (dot.right, columns))
    )
    dots = (left.astype(np.float64) @ right.astype(np.float64).mT).astype(np.float32)  # exact until it is rounded
    terms = dots * left_scales * right_scales.mT
    total = np.zeros(shape, np.float32)
    for block in range(blocks):
        total += terms[:, block]
    return total.reshape(-1).view(np.int32)


def _scatter(scatter: ir.ScatterAdd, contents: Contents) -> None:
    rows = _read(scatter.rows, _elements(scatter.rows.access, scatter.count * scatter.width), contents)
    targets = _read(scatter.index, _elements(scatter.index.access, scatter.count), contents)
    table = contents[scatter.table].reshape(scatter.length, scatter.width)
    for row, target in zip(rows.reshape(scatter.count, -1), targets, strict=True):
        if 0 <= target < scatter.length:
            table[target] = _apply(OPCODES[Operator.ADD, scatter.rows.dtype], table[target], row)


def _fold(opcode: int, terms: Sequence[Array] | Array) -> Array:
    return functools.reduce(lambda total, term: _apply(opcode, total, term), terms)


def _apply(opcode: int, *operands: Array) -> Array:
    """Apply an elementwise operation to arrays of bits."""
    if opcode == CANONICALIZE:
        return np.where(np.isnan(operands[0].view(np.float32)), np.int32(constants.NAN_BITS), operands[0])
    graph = _graph_of(opcode, len(operands[0]))
    inputs = {
        name: np.ascontiguousarray(bits).view(dtype.value)
        for (name, (dtype, _)), bits in zip(graph.inputs.items(), operands, strict=True)
    }
    # The result is added to this array, and only -0 leaves the sign of every zero as it is.
    result = np.full(len(operands[0]), _NEGATIVE_ZERO).astype(graph.output_types["result"].dtype.value)
    FusedExecutor({}, threads=1, cache_weights=False).accumulate(graph, inputs, {"result": result})
    return result.view(np.int32)


@functools.lru_cache(maxsize=1024)
def _graph_of(opcode: int, size: int) -> Graph:
    operator, types = OPERATIONS[opcode][0], operand_types(opcode)
    views = [View(number, (size,), (1,), 0) for number in range(len(types) + 1)]
    nodes = [Node(Operator.INPUT, dtype, (size,), name=str(number)) for number, dtype in enumerate(types)]
    result: DType = ELEMENTWISE[operator][types]
    return Graph.checked([*nodes, Node(operator, result, (size,), tuple(views[:-1]))], {"result": views[-1]})
