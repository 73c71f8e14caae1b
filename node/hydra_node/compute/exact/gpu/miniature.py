"""Shrink a launch to a small one that has the same kernel, and make up contents for its buffers.

A miniature has whole tiles, tiles that an edge cuts, and more than one batch. Its accesses keep all that decides how
they are rendered: the number of their runs, which strides are 0 or 1, and what is a multiple of four.
"""

import numpy as np
from msgspec.structs import replace

from hydra_node.compute.exact.constants import BLOCK, CODE_BLOCK, LEVELS
from hydra_node.compute.exact.fused.instructions import ceil_div
from hydra_node.compute.exact.gpu import emulation
from hydra_node.compute.exact.gpu import launches as ir
from hydra_node.compute.exact.gpu.access import Access
from hydra_node.compute.exact.gpu.products import ProductTile
from hydra_node.compute.exact.gpu.renderer import LANES
from hydra_node.compute.exact.graph import Array, DType, Shape
from hydra_node.compute.exact.weights import Encoding, encode, stored_array

_ROWS = 70
_TERMS = 11  # of a fold, and the rows of a table


class Miniature:
    """Makes small launches with random contents.

    Attributes:
        contents: The words in each buffer of those launches. The buffers that they only write hold zeros.
        floats: The buffers that they fill with floats, in which any NaN is as good as another.
    """

    def __init__(self, seed: int = 0) -> None:
        self._random = np.random.default_rng(seed)
        self.contents: dict[ir.Buffer, Array] = {}
        self.floats: set[ir.Buffer] = set()

    def of(self, launch: ir.Fusion | ir.ScatterAdd) -> ir.Launch:
        """Return a launch of some thousand positions that is rendered as the same kernel as `launch`."""
        if isinstance(launch, ir.ScatterAdd):
            count, width = 3 * _TERMS, _ROWS
            table = self._result(_TERMS * width, launch.rows.dtype)
            rows, index = self._load(launch.rows, count * width), self._load(launch.index, count)
            return ir.ScatterAdd(rows, index, table, count, width, _TERMS)
        tiling = ir.Tiling(2, _ROWS, BLOCK + 8 + launch.tiling.columns % LANES) if launch.tiling else None
        size = tiling.batch * tiling.rows * tiling.columns if tiling else 1500 + launch.size % LANES
        steps = tuple(self._step(step, size, tiling) for step in launch.steps)
        return ir.Fusion(size, tiling, steps, tuple(self._sink(sink, size, tiling) for sink in launch.sinks))

    def product(self, tile: ProductTile) -> ir.Matmul:
        """Return a product with a few tiles of a certain kind, whose operands include the worst for exactness."""
        tiling = ir.Tiling(2, tile.height + 9, tile.width + 8 + tile.slots % 2)
        operands = self._dot(tiling, depth=BLOCK * (2 * tile.slots + 1) + 5)
        row_stride = tiling.columns + 2
        return ir.Matmul(operands, tiling, self._result(2 * tiling.rows * row_stride, DType.FLOAT), 2, row_stride)

    def _step(self, step: ir.Step, size: int, tiling: ir.Tiling | None) -> ir.Step:
        match step:
            case ir.Index():
                return ir.Index(_shrink(step.access, size))
            case ir.Load():
                return self._load(step, size)
            case ir.FoldedLoad():
                return replace(step, start=self._load(step.start, size, 3 * _TERMS), count=_TERMS, stride=3)
            case ir.Lookup():
                return replace(step, first_row=self._load(step.first_row, size, 5 * _TERMS), length=_TERMS, stride=5)
            case ir.Dot():
                assert tiling is not None
                return self._dot(tiling, min(step.depth, BLOCK + 20))
        return step

    def _sink(self, sink: ir.Sink, size: int, tiling: ir.Tiling | None) -> ir.Sink:
        if isinstance(sink, ir.Store):
            access = _shrink(sink.access, size)
            return replace(sink, buffer=self._result(_extent(access), sink.dtype), access=access)
        assert tiling is not None
        rows, depth = (tiling.columns, tiling.rows) if sink.is_transposed else (tiling.rows, tiling.columns)
        if isinstance(sink, ir.Reduce):
            results = self._result(tiling.batch * rows * ceil_div(depth, BLOCK), ir.result_type(sink.opcode))
            return replace(sink, buffer=results)
        words = ir.packed_lines((tiling.batch, rows, depth)) * ir.LINE_BYTES // 4
        return replace(sink, buffer=self._result(words, DType.INT), rows=rows)

    def _load(self, load: ir.Load, size: int, beyond: int = 0) -> ir.Load:
        access, encoding = _shrink(load.access, size), load.buffer.encoding
        count = 2 * CODE_BLOCK * ceil_div(_extent(access) + beyond, 2 * CODE_BLOCK)  # whole words in any encoding
        if encoding.is_lossy:
            return ir.Load(self._buffer(self._blocks(encoding, count), encoding), access, load.dtype)
        if load.dtype is DType.INT:
            values = self._random.integers(-2, _TERMS + 2, count, np.int32)
        else:
            # Mostly positive, or every sum of logarithms or roots would be NaN.
            values = self._random.lognormal(0, 1, count).astype(np.float32)
            values *= self._random.choice(np.array([1, -1, 0], np.float32), count, p=[0.99, 0.007, 0.003])
        return ir.Load(self._buffer(stored_array(encode(values, encoding)), encoding), access, load.dtype)

    def _blocks(self, encoding: Encoding, count: int) -> Array:
        """Return `count` elements in 8 or 4 bits, without the compiled code that `encode` needs for that."""
        blocks = self._random.integers(0, 256, (count // CODE_BLOCK, encoding.nbytes(CODE_BLOCK)), np.uint8)
        blocks[self._random.random(blocks.shape) < 0.99] |= 0x88  # mostly positive levels
        blocks.view(np.uint16)[:, 0] = self._random.integers(0x3A00, 0x3C00, len(blocks))  # from 2^-11 to 2^-7
        return blocks.reshape(-1)

    def _dot(self, tiling: ir.Tiling, depth: int) -> ir.Dot:
        left, right = (self._buffer(emulation.pack(self._matrix((tiling.batch, rows, depth)))) for rows in tiling[1:])
        return ir.Dot(left, right, depth)

    def _matrix(self, shape: Shape) -> Array:
        matrix = self._random.standard_normal(shape, np.float32)
        matrix[:, 1::8] = 1  # the largest sums
        matrix[:, 2::8] = -1
        matrix[:, 3::8] = self._random.integers(LEVELS - 8, LEVELS + 1, matrix[:, 3::8].shape)  # which must be rounded
        matrix[:, 4::8] = np.sign(matrix[:, 4::8])
        matrix[:, 5::8] *= np.float32(1e-21)  # two such rows give subnormal results
        return matrix

    def _buffer(self, array: Array, encoding: Encoding = Encoding.FLOAT32) -> ir.Buffer:
        buffer = ir.Buffer(array.nbytes, encoding=encoding)
        self.contents[buffer] = array.view(np.int32)
        return buffer

    def _result(self, words: int, dtype: DType) -> ir.Buffer:
        buffer = self._buffer(np.zeros(words, np.int32))
        if dtype is DType.FLOAT:
            self.floats.add(buffer)
        return buffer


def _shrink(access: Access, size: int) -> Access:
    """Return an access of the same kind for `size` positions, whose runs overlap only where their stride is 0."""
    runs: list[tuple[int, int]] = []
    span, remaining = 0, size
    for number, (old_length, old_stride) in enumerate(reversed(access.runs)):
        length = 2 + number % 2 if number else 2 * LANES + old_length % LANES
        length = remaining if number == len(access.runs) - 1 else length
        is_special = old_stride == 0 or (old_stride == 1 and number == 0)
        stride = old_stride if is_special else LANES * (span // LANES + 1) + old_stride % LANES
        runs.append((length, stride))
        span += (length - 1) * stride
        remaining = ceil_div(remaining, length)
    return Access(LANES + access.offset % LANES, tuple(reversed(runs)))


def _extent(access: Access) -> int:
    return access.offset + 1 + sum((length - 1) * stride for length, stride in access.runs)
