"""Translate a graph into instructions for the machine.

Three things make the result faster than running node by node. Chains of elementwise nodes become one instruction, whose
intermediate results never leave the cache. An operand of several matrix products is quantized once, and a frozen weight
once for all runs. And all other results share one arena, so that a run allocates nothing.

Where memory is short, frozen weights are not kept in quantized form. Each product then quantizes its weight again, a
strip of rows at a time, straight from the 16 or 8 bits in which it is stored.
"""

import math
import weakref
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from hydra_node.compute.exact.constants import BLOCK
from hydra_node.compute.exact.fused import instructions
from hydra_node.compute.exact.fused.arena import Arena
from hydra_node.compute.exact.fused.instructions import ARENA, CHUNK, LANES, LITERALS, NOWHERE, Instruction, MapStep
from hydra_node.compute.exact.graph import ELEMENTWISE, Array, DType, Graph, Node, Operator, View, contiguous_strides
from hydra_node.compute.exact.weights import Encoding

_OPCODES = {operation: opcode for opcode, operation in enumerate(instructions.OPERATIONS)}
_ELEMENTS_PER_CLAIM = 1 << 14  # some microseconds of work, against which claiming it costs little
_PRODUCTS_PER_ELEMENT = 32
_BAND_BYTES = 1 << 18
_STRIP_BYTES = 1 << 22  # stays in the last-level cache between its quantization and its product
_MIN_STRIP_PANELS = 16  # a narrower strip of a transposed weight would use only part of each cache line
_COLUMN_PANELS = 8  # reduced together when their rows are adjacent in memory
_MAX_SCATTER_SHARES = 8


class Place(NamedTuple):
    """A position in memory: the index of an address that is known at run time, and an offset in bytes."""

    slot: int
    offset: int


@dataclass(frozen=True)
class Input:
    """The slot of an array that the graph reads, or of the codes of a compact weight."""

    name: str


@dataclass(frozen=True)
class Scales:
    """The slot of the scales of a compact weight."""

    name: str


@dataclass(frozen=True)
class Total:
    """The slot of the array to which an output is added."""

    name: str
    dtype: DType


@dataclass(frozen=True)
class PackedWeight:
    """The slot of a frozen input in quantized form. The node of `view` is 0, so that graphs can share it."""

    name: str
    view: View

    @property
    def nbytes(self) -> int:
        """The size of the slot."""
        return packed_bytes(self.view)


@dataclass(frozen=True)
class WidenedWeight:
    """The slot of a compact weight as float32, for the rare one that is read by more than products and lookups."""

    name: str
    nbytes: int


DerivedWeight = PackedWeight | WidenedWeight
"""A slot that an executor fills once, and keeps for all runs."""
Slot = Input | Scales | Total | DerivedWeight


@dataclass(frozen=True)
class ExecutionPlan:
    """The instructions for one graph.

    Attributes:
        code: The instructions, as int64.
        instructions: Their number.
        literals: The content of the slot LITERALS.
        slots: The meaning of each slot after LITERALS.
        arena_bytes: The size of the slot ARENA.
    """

    code: Array
    instructions: int
    literals: Array
    slots: Sequence[Slot]
    arena_bytes: int


class _Weights(NamedTuple):
    """All that a plan depends on besides its graph: the encoding of each frozen input, and whether they are cached."""

    encodings: frozenset[tuple[str, Encoding]]
    are_cached: bool


_plans: weakref.WeakKeyDictionary[Graph, dict[_Weights, ExecutionPlan]] = weakref.WeakKeyDictionary()


def plan(
    graph: Graph,
    frozen_names: Collection[str],
    encodings: Mapping[str, Encoding] | None = None,
    *,
    cache_weights: bool = True,
) -> ExecutionPlan:
    """Return the plan of a graph, which is cached while the graph exists. See `execution.memory_bytes`."""
    encodings = encodings or {}
    frozen = {name: encodings.get(name, Encoding.FLOAT32) for name in graph.inputs if name in frozen_names}
    key = _Weights(frozenset(frozen.items()), cache_weights)
    known = _plans.setdefault(graph, {})
    if key not in known:
        known[key] = _Planner(graph, frozen, cache_weights).plan()
    return known[key]


def packed_bytes(matrix: View) -> int:
    """Return the size of a matrix (batch, rows, depth) in quantized form."""
    batch, rows, depth = matrix.shape
    return batch * _count(rows, LANES) * instructions.VECTOR_BYTES * (_count(depth, BLOCK) + _count(depth, 2))


def pack_instruction(
    matrix: View, source: Place, target: Place, storage: Sequence[int] = (instructions.PLAIN, NOWHERE)
) -> list[int]:
    """Return the instruction that quantizes a matrix whose first element is at `source`."""
    batch, rows, depth = matrix.shape
    units = batch * _count(rows, LANES) * _count(depth, BLOCK)
    arguments = [*source, *matrix.shape, *matrix.strides, *target, *storage]
    return _instruction(Instruction.PACK, units, LANES * min(depth, BLOCK), arguments)


def _count(length: int, size: int) -> int:
    return -(-length // size)


def _instruction(kind: Instruction, units: int, elements_per_unit: int, arguments: Sequence[int]) -> list[int]:
    grain = _count(_ELEMENTS_PER_CLAIM, elements_per_unit)
    return [instructions.HEADER + len(arguments), kind, units, grain, *arguments]


def _view_words(place: Place, view: View) -> list[int]:
    runs = view.runs()
    return [*place, len(runs), *(word for run in reversed(runs) for word in run)]


def _is_elementwise(node: Node) -> bool:
    return node.operator in ELEMENTWISE or node.operator is Operator.RANGE


def _fuse(graph: Graph) -> dict[int, list[int]]:
    """Group the nodes into instructions, and return each group under its last node, where it runs.

    An elementwise node joins the group that reads it first, if that group is elementwise too and reads it in order.
    """
    nodes = graph.nodes
    exported = {view.node for view in graph.outputs.values()}
    first_reader: dict[int, int] = {}
    reordering: set[tuple[int, int]] = set()
    groups: dict[int, list[int]] = defaultdict(list)
    for index in range(len(nodes) - 1, -1, -1):
        node = nodes[index]
        reader = first_reader.get(index, index)
        # A distant reader would keep all operands alive, in place of one result.
        is_near = reader - index < instructions.MAX_FUSED
        can_join = _is_elementwise(node) and is_near and (reader, index) not in reordering
        group = reader if can_join and index not in exported else index
        groups[group].insert(0, index)
        for view in node.operands:
            first_reader[view.node] = min(group, first_reader.get(view.node, group))
            if not (_is_elementwise(node) and view.is_all_of(nodes[view.node])):
                reordering.add((group, view.node))
    return dict(sorted(groups.items()))


def read_as_float32(graph: Graph) -> set[int]:
    """Return the nodes that are read by anything but a product or a lookup, which alone can read compact weights."""
    nodes = {view.node for view in graph.outputs.values()}
    for node in graph.nodes:
        if node.operator not in (Operator.MATMUL, Operator.GATHER):
            nodes.update(view.node for view in node.operands)
    return nodes


def _strips(matrix: View) -> list[tuple[int, View]]:
    """Cut a matrix (batch, rows, depth) into strips of whole panels, and return each with its first row."""
    batch, rows, depth = matrix.shape
    panel_bytes = packed_bytes(replace(matrix, shape=(batch, LANES, depth)))
    height = LANES * max(_MIN_STRIP_PANELS, _STRIP_BYTES // panel_bytes)
    strips = []
    for first in range(0, rows, height):
        shape = (batch, min(height, rows - first), depth)
        strips.append((first, replace(matrix, shape=shape, offset=matrix.offset + first * matrix.strides[1])))
    return strips


class _Planner:
    """Emits the instructions of one graph in order, and frees each result after its last reader."""

    def __init__(self, graph: Graph, frozen: Mapping[str, Encoding], cache_weights: bool) -> None:
        self._graph = graph
        self._nodes = graph.nodes
        self._frozen = frozen
        self._cache_weights = cache_weights
        self._read_as_float32: set[int] = set()
        self._storages: dict[int, list[int]] = {}  # by node, for the compact weights that are read as they are
        self._code: list[int] = []
        self._instructions = 0
        self._literals: list[int] = []
        self._slots: dict[Slot, int] = {}
        self._arena = Arena()
        # Results by node, and quantized matrices by view, with the number of reads that are still to come.
        self._places: dict[int | View, Place] = {}
        self._reads = Counter[int | View]()

    def plan(self) -> ExecutionPlan:
        self._read_as_float32 = read_as_float32(self._graph)
        outputs = defaultdict(list)
        for name, view in self._graph.outputs.items():
            outputs[view.node].append(name)
            self._reads[view.node] += 1
        for node in self._nodes:
            for view in node.operands:
                if node.operator is not Operator.MATMUL or view not in self._reads:
                    self._reads[view.node] += 1
                if node.operator is Operator.MATMUL:
                    self._reads[view] += 1
        for index, members in _fuse(self._graph).items():
            self._emit_group(index, members)
            # Adding a gradient to its total at once frees its memory for the next one.
            for name in outputs[index]:
                self._emit_output(name)
        code = np.array(self._code, np.int64)
        literals = np.array(self._literals, np.int32)
        return ExecutionPlan(code, self._instructions, literals, list(self._slots), self._arena.size)

    def _slot(self, slot: Slot) -> Place:
        return Place(self._slots.setdefault(slot, LITERALS + 1 + len(self._slots)), 0)

    def _allocate(self, key: int | View, size: int) -> Place:
        self._places[key] = Place(ARENA, self._arena.allocate(size))
        return self._places[key]

    def _release(self, key: int | View) -> None:
        self._reads[key] -= 1
        if self._reads[key] == 0 and key in self._places and self._places[key].slot == ARENA:
            self._arena.free(self._places.pop(key).offset)

    def _start(self, view: View) -> Place:
        slot, offset = self._places[view.node]
        return Place(slot, offset + 4 * view.offset)

    def _input(self, index: int) -> Place:
        node = self._nodes[index]
        encoding = self._frozen.get(node.name, Encoding.FLOAT32)
        if encoding is not Encoding.FLOAT32:
            if index in self._read_as_float32:
                return self._slot(WidenedWeight(node.name, 4 * node.size))
            self._storages[index] = [instructions.ENCODINGS.index(encoding), self._slot(Scales(node.name)).slot]
        return self._slot(Input(node.name))

    def _storage(self, view: View) -> list[int]:
        return self._storages.get(view.node, [instructions.PLAIN, NOWHERE])

    def _is_frozen(self, view: View) -> bool:
        source = self._nodes[view.node]
        return source.operator is Operator.INPUT and source.name in self._frozen

    def _emit(self, instruction: Sequence[int]) -> None:
        self._code += instruction
        self._instructions += 1

    def _emit_map(self, size: int, steps: Sequence[int]) -> None:
        self._emit(_instruction(Instruction.MAP, _count(size, CHUNK), CHUNK, [size, *steps]))

    def _emit_group(self, index: int, members: Sequence[int]) -> None:
        node = self._nodes[index]
        match node.operator:
            case Operator.INPUT:
                self._places[index] = self._input(index)
            case Operator.CONSTANT:
                self._places[index] = Place(LITERALS, 4 * len(self._literals))
                self._literals.append(node.value)
            case Operator.MATMUL:
                self._emit_matmul(index)
                return
            case Operator.SUM | Operator.MAX:
                self._emit_reduction(node, self._allocate(index, 4 * node.size))
            case Operator.GATHER | Operator.SCATTER_ADD:
                self._emit_lookup(node, self._allocate(index, 4 * node.size))
            case Operator.CONCAT:
                self._emit_concat(node, self._allocate(index, 4 * node.size))
            case _:
                self._emit_elementwise(members)
        for member in members:
            for view in self._nodes[member].operands:
                self._release(view.node)

    def _emit_elementwise(self, members: Sequence[int]) -> None:
        def source(view: View) -> int | View:
            return view.node if view.node in members else view

        pending = Counter(source(view) for member in members for view in self._nodes[member].operands)
        unused = list(range(instructions.REGISTERS - 1, -1, -1))
        registers: dict[int | View, int] = {}
        steps: list[int] = []
        for member in members:
            node = self._nodes[member]
            sources = [source(view) for view in node.operands]
            for each in sources:
                if isinstance(each, View) and each not in registers:
                    registers[each] = unused.pop()
                    steps += [MapStep.LOAD, registers[each], *_view_words(self._start(each), each)]
            place = Place(NOWHERE, 0)
            if self._reads[member] > pending[member]:
                place = self._allocate(member, 4 * node.size)
            registers[member] = unused.pop()
            dtype = self._nodes[node.operands[-1].node].dtype if node.operands else node.dtype
            operands = [registers[each] for each in sources] + [0] * (3 - len(sources))
            steps += [MapStep.COMPUTE, registers[member], *place, _OPCODES[node.operator, dtype], *operands]
            for each in sources:
                pending[each] -= 1
                if pending[each] == 0:
                    unused.append(registers[each])
        self._emit_map(self._nodes[members[-1]].size, steps)

    def _emit_concat(self, node: Node, result: Place) -> None:
        strides = contiguous_strides(node.shape)
        offset = result.offset
        for part in node.operands:
            target = _view_words(Place(ARENA, offset), replace(part, strides=strides))
            load = [MapStep.LOAD, 0, *_view_words(self._start(part), part)]
            # A register may hold a repeated vector, which the copy spells out for the store.
            copy = [MapStep.COMPUTE, 1, NOWHERE, 0, _OPCODES[Operator.COPY, DType.INT], 0, 0, 0]
            self._emit_map(part.size, [*load, *copy, MapStep.STORE, 1, *target])
            offset += 4 * part.shape[node.value] * strides[node.value]

    def _emit_output(self, name: str) -> None:
        view = self._graph.outputs[name]
        dtype = self._nodes[view.node].dtype
        total = [*self._slot(Total(name, dtype)), 1, view.size, 1]
        finish = instructions.CANONICALIZE if dtype is DType.FLOAT else _OPCODES[Operator.COPY, dtype]
        steps = [MapStep.LOAD, 0, *total, MapStep.LOAD, 1, *_view_words(self._start(view), view)]
        steps += [MapStep.COMPUTE, 2, NOWHERE, 0, _OPCODES[Operator.ADD, dtype], 0, 1, 0]
        steps += [MapStep.COMPUTE, 3, NOWHERE, 0, finish, 2, 0, 0]
        self._emit_map(view.size, [*steps, MapStep.STORE, 3, *total])
        self._release(view.node)

    def _packed(self, matrix: View) -> Place:
        if matrix not in self._places:
            if self._cache_weights and self._is_frozen(matrix):
                weight = PackedWeight(self._nodes[matrix.node].name, replace(matrix, node=0))
                self._places[matrix] = self._slot(weight)
            else:
                self._emit_pack(matrix, self._allocate(matrix, packed_bytes(matrix)))
            self._release(matrix.node)
        return self._places[matrix]

    def _emit_pack(self, matrix: View, target: Place) -> None:
        self._emit(pack_instruction(matrix, self._start(matrix), target, self._storage(matrix)))

    def _emit_matmul(self, index: int) -> None:
        node = self._nodes[index]
        left, right = node.operands
        packed_left = self._packed(left)
        if self._cache_weights or not self._is_frozen(right):
            packed_right = self._packed(right)
            self._emit_product(node, packed_left, packed_right, self._allocate(index, 4 * node.size), node.shape[2])
        else:
            result = self._allocate(index, 4 * node.size)
            for first, strip in _strips(right):
                packed_strip = Place(ARENA, self._arena.allocate(packed_bytes(strip)))
                self._emit_pack(strip, packed_strip)
                first_column = Place(ARENA, result.offset + 4 * first)
                self._emit_product(node, packed_left, packed_strip, first_column, strip.shape[1])
                self._arena.free(packed_strip.offset)
        self._release(left)
        self._release(right)

    def _emit_product(self, node: Node, left: Place, right: Place, result: Place, columns: int) -> None:
        """Emit `columns` adjacent columns of a product, from packed operands."""
        batch, rows, row_stride = node.shape
        depth = node.operands[0].shape[2]
        band = max(2, _BAND_BYTES // (2 * LANES * depth))
        units = batch * _count(rows, LANES) * _count(columns, LANES)
        elements = LANES * LANES * _count(depth, _PRODUCTS_PER_ELEMENT)
        arguments = [*left, *right, *result, rows, columns, depth, band, row_stride]
        self._emit(_instruction(Instruction.MATMUL, units, _count(elements, 4), arguments))

    def _emit_reduction(self, node: Node, result: Place) -> None:
        (matrix,) = node.operands
        batch, rows, depth = matrix.shape
        panels = _COLUMN_PANELS if matrix.strides[1] == 1 else 1
        combine = Operator.ADD if node.operator is Operator.SUM else Operator.MAXIMUM
        arguments = [*self._start(matrix), *matrix.shape, *matrix.strides, *result]
        arguments += [_OPCODES[combine, node.dtype], panels]
        units = batch * _count(rows, panels * LANES)
        self._emit(_instruction(Instruction.REDUCE, units, panels * LANES * depth, arguments))

    def _emit_lookup(self, node: Node, result: Place) -> None:
        rows, index = node.operands
        count, width = index.size, rows.shape[1]
        arguments = [*self._start(rows), *rows.strides, *self._start(index), *index.strides, *result, count]
        if node.operator is Operator.GATHER:
            arguments += [rows.shape[0], width, *self._storage(rows)]
            self._emit(_instruction(Instruction.GATHER, count, width + LANES, arguments))
            return
        # Each unit scans the whole index, which only pays off for wide rows.
        length = node.shape[0]
        share = _count(length, min(_MAX_SCATTER_SHARES, math.ceil(width / LANES)))
        arguments += [length, width, node.dtype is DType.FLOAT, share]
        self._emit(_instruction(Instruction.SCATTER_ADD, _count(length, share), share * width + count, arguments))
