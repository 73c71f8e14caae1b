"""Turn a graph's instructions into launches of kernels.

A chain of elementwise steps gets a kernel of its own, whose text depends only on its operations and on how they are
connected. Offsets, sizes and strides go into a table of arguments, and constants stay in memory. All layers of a model
thus share their kernels, and nothing that a stranger wrote, neither a name nor a number, ever reaches the compiler.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from hydra_node.compute.exact.constants import BLOCK
from hydra_node.compute.exact.fused import planner
from hydra_node.compute.exact.fused.instructions import (
    LANES,
    OPCODES,
    Compute,
    Elements,
    Gather,
    Instruction,
    Load,
    Map,
    Matmul,
    Pack,
    Place,
    Reduce,
    ScatterAdd,
    Store,
    pieces,
)
from hydra_node.compute.exact.graph import Array, Graph, Operator
from hydra_node.compute.exact.opencl import source
from hydra_node.compute.exact.weights import Encoding

_STRIP_BYTES = 1 << 26  # a product with this much of a weight has enough tiles to occupy a large GPU
_SCATTER_ITEMS = 1 << 12  # each scans the whole index, so more of them than run at once would only add work


class Chain(NamedTuple):
    """The kernel of a `Map`, apart from its name."""

    buffers: int
    body: str

    def source(self, name: str) -> str:
        """Return the kernel in OpenCL C. It needs `source.prelude`."""
        parameters = "".join(f", global int *b{index}" for index in range(self.buffers))
        return f"kernel void {name}(global const uint *restrict table, uint at{parameters}) {{\n{self.body}\n}}\n"


class KernelLaunch(NamedTuple):
    """One call of a kernel.

    Attributes:
        kernel: A chain, or the name of a kernel in `kernels.cl`.
        at: The index at which the kernel's arguments start in the table.
        buffers: The slots of the buffers that are the kernel's remaining parameters.
        items: The work items that it needs. It tolerates more, so that they can be rounded up to whole groups.
    """

    kernel: Chain | str
    at: int
    buffers: tuple[int, ...]
    items: int


@dataclass(frozen=True)
class Schedule:
    """The launches of one graph in order, their table of arguments as uint32, and their memory."""

    launches: Sequence[KernelLaunch]
    table: Array
    layout: planner.Layout


def render(graph: Graph, frozen: Mapping[str, Encoding], side: int) -> Schedule:
    """Plan a graph for a device.

    Args:
        graph: The computation.
        frozen: The encoding of each input that never changes.
        side: The square root of the number of items in a work group.
    """
    renderer = _Renderer(side)
    # A GPU has little memory and much bandwidth, so weights stay compact and are packed for each product.
    target = planner.Target(cache_weights=False, strip_bytes=_STRIP_BYTES)
    layout = planner.translate(graph, frozen, target, renderer.add)
    return Schedule(renderer.launches, np.array(renderer.table, np.uint32), layout)


class _Renderer:
    """Collects launches. The arguments of each are in the order of its struct in `kernels.cl`."""

    def __init__(self, side: int) -> None:
        self.launches: list[KernelLaunch] = []
        self.table: list[int] = []
        self._side = side
        self._group = side * side
        self._chains: dict[Chain, Chain] = {}  # so that equal chains share one text in memory

    def add(self, instruction: Instruction) -> None:
        match instruction:
            case Map():
                self._map(instruction)
            case Pack():
                self._pack(instruction)
            case Matmul():
                self._matmul(instruction)
            case Reduce():
                self._reduce(instruction)
            case Gather():
                self._gather(instruction)
            case ScatterAdd():
                self._scatter_add(instruction)

    def _launch(self, kernel: Chain | str, arguments: Sequence[int], places: Sequence[Place], items: int) -> None:
        self.launches.append(KernelLaunch(kernel, len(self.table), tuple(place.slot for place in places), items))
        self.table += arguments

    def _map(self, chain: Map) -> None:
        arguments = [chain.size]
        buffers: dict[int, Place] = {}  # by slot
        variables: dict[int, str] = {}  # by register

        def argument(number: int) -> str:
            arguments.append(number)
            return f"a[{len(arguments) - 1}]"

        def element(place: Place, offset: str) -> str:
            buffers.setdefault(place.slot, place)
            return f"b{list(buffers).index(place.slot)}[{argument(_index(place))} + {offset}]"

        def strided(elements: Elements) -> str:
            (_, outermost_stride), *inner_runs = elements.view.runs()
            position, terms = "i", []
            for length, stride in reversed(inner_runs):
                divisor = argument(length)
                terms.append(f"{position} % {divisor} * {argument(stride)}")
                position += f" / {divisor}"
            terms.append(f"{position} * {argument(outermost_stride)}")
            return element(elements.place, " + ".join(terms))

        lines = ["global const uint *a = table + at;", "uint i = get_global_id(0);", "if (i >= a[0]) return;"]
        for step in chain.steps:
            name = f"v{len(lines)}"
            match step:
                case Load():
                    lines.append(f"int {name} = {strided(step.source)};")
                    variables[step.register] = name
                case Compute():
                    lines.append(f"int {name} = {_call(step.opcode, [variables[each] for each in step.operands])};")
                    variables[step.register] = name
                    if step.result is not None:
                        lines.append(f"{element(step.result, 'i')} = {name};")
                case Store():
                    lines.append(f"{strided(step.target)} = {variables[step.register]};")
        kernel = Chain(len(buffers), "\n".join(lines))
        self._launch(self._chains.setdefault(kernel, kernel), arguments, list(buffers.values()), chain.size)

    def _matrix(self, matrix: Elements) -> list[int]:
        return [_index(matrix.place), *matrix.view.shape, *matrix.view.strides]

    def _pack(self, pack: Pack) -> None:
        batch, rows, depth = pack.matrix.view.shape
        groups = batch * pieces(rows, LANES) * pieces(depth, BLOCK)
        arguments = [*self._matrix(pack.matrix), pack.matrix.encoding, _index(pack.result)]
        self._launch("pack", arguments, [pack.matrix.place, pack.result], groups * self._group)

    def _matmul(self, product: Matmul) -> None:
        tile = self._side * source.MICRO
        groups = product.batch * pieces(product.rows, tile) * pieces(product.columns, tile)
        places = [product.left, product.right, product.result]
        arguments = [*map(_index, places), product.rows, product.columns, product.depth, product.row_stride]
        self._launch("matmul", arguments, places, groups * self._group)

    def _reduce(self, reduction: Reduce) -> None:
        batch, rows, depth = reduction.matrix.view.shape
        spread = min(self._group, _power_of_two(pieces(depth, BLOCK)))
        arguments = [*self._matrix(reduction.matrix), _index(reduction.result), reduction.opcode, spread]
        self._launch("reduce", arguments, [reduction.matrix.place, reduction.result], batch * rows * spread)

    def _lookup(self, rows: Elements, index: Elements, result: Place, length: int) -> list[int]:
        sources = [_index(rows.place), *rows.view.strides, _index(index.place), *index.view.strides]
        return [*sources, _index(result), index.view.size, length, rows.view.shape[1]]

    def _gather(self, gather: Gather) -> None:
        length, width = gather.table.view.shape
        arguments = [*self._lookup(gather.table, gather.index, gather.result, length), gather.table.encoding]
        places = [gather.table.place, gather.index.place, gather.result]
        self._launch("gather", arguments, places, gather.index.view.size * width)

    def _scatter_add(self, scatter: ScatterAdd) -> None:
        _, width = scatter.rows.view.shape
        size = scatter.length * width
        self._launch("clear", [_index(scatter.result), size], [scatter.result], size)
        shares = _power_of_two(min(scatter.length, pieces(_SCATTER_ITEMS, width)))
        arguments = self._lookup(scatter.rows, scatter.index, scatter.result, scatter.length)
        arguments += [OPCODES[Operator.ADD, scatter.dtype], shares]
        places = [scatter.rows.place, scatter.index.place, scatter.result]
        self._launch("scatter_add", arguments, places, shares * width)


def _index(place: Place) -> int:
    """Return the index of the 32-bit element at which a place begins in its buffer."""
    return place.offset // 4


def _call(opcode: int, operands: Sequence[str]) -> str:
    if opcode == source.RANGE:
        return "i"
    return f"{source.function_name(opcode)}({', '.join(operands)})"


def _power_of_two(least: int) -> int:
    return 1 << (least - 1).bit_length()
