"""Valid graphs that no tracer would write: overlapping views, lengths beside the kernels' tiles, and extreme values."""

import math
import random

import numpy as np

from hydra_node.compute.exact import constants
from hydra_node.compute.exact.graph import ELEMENTWISE, MAX_RANK, DType, Graph, Node, Operator, View, contiguous_strides
from hydra_node.compute.exact.weights import CompactWeight, Encoding, encode

LENGTHS = sorted({2**power + offset for power in range(1, 13) for offset in (-1, 0, 1)})
EDGES = {
    DType.FLOAT: [0, 0.5, 1, 2.5, 2**-149, 2**23, 2**31, 3e38, math.pi, math.inf, math.nan]
    + [getattr(constants, name) for name in ("EXP_MIN", "EXP_MAX", "MIN_NORMAL", "MIN_PEAK", "LEVELS")],
    DType.INT: [0, 1, 31, 32, 2**24 + 1, 2**31 - 1, 2**31],
}


def random_graph(seed):
    """Return a graph, its changing inputs and its frozen ones, of which some are stored in fewer bits."""
    return _Generator(seed).generate()


class _Generator:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.numbers = np.random.default_rng(seed)
        self.max_size = self.random.choice([30, 300, 300, 3000, 20_000])
        self.nodes = []
        self.changing, self.frozen = {}, {}

    def generate(self):
        kinds = [self.chain, self.chain, self.reduction, self.products, self.concatenation, self.lookup, self.source]
        for add_nodes in self.random.choices(kinds, k=self.random.randint(1, 12)):
            add_nodes(self.random.choice(list(DType)))
        # An output has to be stored, so a graph in which every node is one would leave nothing to fuse.
        read = {view.node for node in self.nodes for view in node.operands}
        outputs = [_in_order(index, node.shape) for index, node in enumerate(self.nodes) if index not in read]
        outputs += [self.operand(dtype, self.shape(3)) for dtype in DType]
        graph = Graph.checked(self.nodes, {f"output {place}": view for place, view in enumerate(outputs)})
        return graph, self.changing, {name: self.stored(array) for name, array in self.frozen.items()}

    def stored(self, array):
        encoding = self.random.choice(list(Encoding))
        if array.dtype != np.float32 or encoding is Encoding.FLOAT32:
            return array
        if encoding.is_lossy:  # any bytes, since a sponsor need not use `encode`
            blocks = self.numbers.integers(0, 256, encoding.nbytes(array.size), np.uint8)
            scales = blocks.view(np.uint16)[:: encoding.nbytes(constants.CODE_BLOCK) // 2]
            scales[:] = (array.view(np.uint32) >> 16)[:: constants.CODE_BLOCK]
            return CompactWeight(encoding, blocks, array.shape)
        return encode(array, encoding)  # which rounds, and that does not matter here

    def chain(self, _dtype):
        shape = self.shape(self.random.choice([0, 1, 2, 3, MAX_RANK]))
        for operator in self.random.choices(list(ELEMENTWISE), k=self.random.choice([1, 2, 4, 8, 70])):
            types, result = self.random.choice(list(ELEMENTWISE[operator].items()))
            self.add(operator, result, shape, *(self.operand(each, shape) for each in types))

    def reduction(self, dtype):
        terms = self.operand(dtype, self.shape(3))
        self.add(self.random.choice([Operator.SUM, Operator.MAX]), dtype, terms.shape[:2], terms)

    def products(self, _dtype):
        batch, rows, depth = self.shape(3)
        left = self.operand(DType.FLOAT, (batch, rows, depth))
        for _ in range(self.random.randint(1, 2)):  # executors keep an operand that they have quantized
            columns = self.length(beside=batch * max(rows, depth))
            right = self.operand(DType.FLOAT, (batch, columns, depth))
            first, second = self.random.sample([left, right], 2)
            self.add(Operator.MATMUL, DType.FLOAT, (batch, first.shape[1], second.shape[1]), first, second)

    def concatenation(self, dtype):
        others = self.shape(self.random.randrange(MAX_RANK))
        axis = self.random.randint(0, len(others))
        lengths = [self.length(beside=math.prod(others)) for _ in range(self.random.randint(1, 4))]
        *parts, joined = [(*others[:axis], length, *others[axis:]) for length in [*lengths, sum(lengths)]]
        self.add(Operator.CONCAT, dtype, joined, *(self.operand(dtype, part) for part in parts), value=axis)

    def lookup(self, dtype):
        count, width = self.shape(2)
        table, rows = (self.length(beside=width), width), (count, width)
        index = self.operand(DType.INT, (count,))
        self.add(Operator.GATHER, dtype, rows, self.operand(dtype, table), index)
        self.add(Operator.SCATTER_ADD, dtype, table, self.operand(dtype, rows), index)

    def source(self, dtype):
        self.add(Operator.RANGE, DType.INT, self.shape(1))
        self.add(Operator.CONSTANT, dtype, (), value=self.values(dtype, 1).view(np.int32).item())

    def add(self, operator, dtype, shape, *operands, **fields):
        self.nodes.append(Node(operator, dtype, shape, operands, **fields))
        return len(self.nodes) - 1

    def operand(self, dtype, shape):
        size = math.prod(shape)
        earlier = [index for index, node in enumerate(self.nodes) if node.dtype is dtype]
        fitting = [index for index in earlier if self.nodes[index].size == size]
        if fitting and self.random.random() < 0.7:
            return _in_order(self.random.choice(fitting[-4:]), shape)
        if earlier and self.random.random() < 0.6:
            return self.strided(self.random.choice(earlier), shape)
        name = f"input {len(self.nodes)}"
        self.random.choice([self.changing, self.frozen])[name] = self.values(dtype, size)
        index = self.add(Operator.INPUT, dtype, (size,), name=name)
        transposed = View(index, shape, contiguous_strides(shape[::-1])[::-1], 0)
        return self.random.choice([_in_order(index, shape), transposed])

    def strided(self, index, shape):
        spare = self.nodes[index].size - 1
        strides = [0] * len(shape)
        for axis in self.numbers.permutation(len(shape)):
            jumps = shape[axis] - 1
            limit = spare // max(1, jumps)
            strides[axis] = self.random.choice([0, min(1, limit), self.random.randint(0, limit), limit])
            spare -= jumps * strides[axis]
        return View(index, shape, tuple(strides), self.random.choice([0, spare]))

    def length(self, beside):
        return self.random.choice([each for each in LENGTHS if each * beside <= self.max_size])

    def shape(self, rank):
        lengths = []
        while len(lengths) < rank:
            length = self.length(beside=math.prod(lengths))
            lengths.append(min(length, 3) if rank > 3 else length)
        return tuple(self.random.sample(lengths, rank))

    def values(self, dtype, size):
        match self.random.randrange(6):
            case 0:
                values = np.frombuffer(self.numbers.bytes(4 * size), dtype.value)
            case 1:
                values = self.numbers.choice(EDGES[dtype], size) * self.numbers.choice([1, -1], size)
            case 2 if dtype is DType.FLOAT:
                values = self.numbers.uniform(-1, 1, size) * 2.0 ** self.random.randint(-149, 127)
            case _:
                values = self.numbers.normal(1, 1, size) * self.random.choice([1, 4, 40])
        return values.astype(dtype.value)


def _in_order(index, shape):
    return View(index, shape, contiguous_strides(shape), 0)
