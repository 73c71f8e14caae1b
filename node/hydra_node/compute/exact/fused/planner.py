"""Translate a graph into instructions with fixed addresses, for a CPU, a browser or a GPU.

Three things make the result faster than running node by node. Chains of elementwise nodes become one instruction, whose
intermediate results never leave the cache. An operand of several matrix products is quantized once, and a frozen weight
once for all runs. And all other results share one buffer, the arena, so that a run allocates nothing.

Where memory is short, frozen weights are not kept in quantized form. Each product then quantizes its weight again, a
strip of rows at a time, straight from the codes in which it is stored.

Instructions name each buffer by a number, its *slot*. The classes in `Slot` tell an executor what to put there.
"""

import bisect
import weakref
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from hydra_node.compute.exact.fused.instructions import (
    ARENA,
    CANONICALIZE,
    CHAIN_WORD,
    ENCODINGS,
    LANES,
    LITERALS,
    MAX_FUSED,
    OPCODES,
    PLAIN,
    REGISTERS,
    VECTOR_BYTES,
    Chain,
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
    Step,
    Store,
    encode,
    find_loop_nest,
    packed_bytes,
)
from hydra_node.compute.exact.graph import ELEMENTWISE, Array, DType, Graph, Node, Operator, View, contiguous_strides
from hydra_node.compute.exact.weights import Encoding

_STRIP_BYTES = 1 << 22  # stays in a CPU's last-level cache between its quantization and its product
_MIN_COMPILED_WORK = 1 << 20  # elements times steps, at which compiling a chain pays after some hundred runs
_MIN_STRIP_PANELS = 16  # a narrower strip of a transposed weight would use only part of each cache line


@dataclass(frozen=True)
class Input:
    """Tells an executor to supply, as one buffer of a planned graph, the input `name` as it is stored."""

    name: str


@dataclass(frozen=True)
class Total:
    """Tells an executor to supply, as one buffer of a planned graph, the array to which the output `name` is added."""

    name: str
    dtype: DType


@dataclass(frozen=True)
class PackedWeight:
    """Tells an executor to supply a `view` of the frozen input `name`, quantized once for all matrix products.

    The `node` of the view is always 0, so that different graphs can share the buffer.
    """

    name: str
    view: View

    @property
    def nbytes(self) -> int:
        """The bytes that the quantized weight takes."""
        return packed_bytes(self.view)

    def code(self, encoding: Encoding) -> Array:
        """Return the encoded instruction that quantizes this weight, given the `encoding` in which it is stored.

        The instruction reads the stored weight from buffer 0, and writes to buffer 1.
        """
        matrix = Elements(Place(0, 4 * self.view.offset), self.view, ENCODINGS.index(encoding))
        return np.array(encode(Pack(matrix, Place(1, 0))), np.int64)


@dataclass(frozen=True)
class WidenedWeight:
    """Tells an executor to supply a float32 copy of the frozen input `name`, which is stored in fewer bits.

    Only the rare weight that is read by anything but matrix products and lookups needs such a copy.
    """

    name: str
    nbytes: int


DerivedWeight = PackedWeight | WidenedWeight
"""A buffer that an executor computes once from a frozen weight, and keeps for all runs."""
Slot = Input | Total | DerivedWeight


class Target(NamedTuple):
    """How the device for which a graph is planned treats frozen weights in matrix products.

    Attributes:
        cache_weights: Whether each such weight is quantized once, and kept in a buffer of its own.
        strip_bytes: Otherwise, about how many bytes of a weight are quantized at a time.
    """

    cache_weights: bool
    strip_bytes: int


@dataclass(frozen=True)
class Layout:
    """The buffers that an executor must supply to run the instructions of one graph.

    Attributes:
        literals: The graph's scalar constants, which are the buffer LITERALS.
        slots: What each buffer after LITERALS must hold, such as an input or an output.
        arena_bytes: The size of the buffer ARENA, which holds the intermediate results.
    """

    literals: Array
    slots: Sequence[Slot]
    arena_bytes: int


@dataclass(frozen=True)
class ExecutionPlan(Layout):
    """A graph translated for the CPU's interpreter: its encoded instructions, and the buffers that they need.

    Attributes:
        code: The instructions as int64 words, which take a fraction of the memory of their objects.
        instructions: The number of instructions.
        chains: The elementwise loops that are worth compiling, those with the most work first. Each has the indices in
            `code` at which an executor puts the address of its compiled function.
    """

    code: Array
    instructions: int
    chains: Mapping[Chain, Sequence[int]]

    def portable_code(self) -> Array:
        """Return a copy of the encoded instructions for another process, such as a browser.

        Addresses of loops that were compiled in this process are cleared, so that the other process interprets those
        loops.
        """
        code = self.code.copy()
        for indices in self.chains.values():
            code[indices] = 0
        return code


_plans: weakref.WeakKeyDictionary[Graph, dict[Hashable, ExecutionPlan]] = weakref.WeakKeyDictionary()


def plan(graph: Graph, encodings: Mapping[str, Encoding], *, cache_weights: bool = True) -> ExecutionPlan:
    """Translate a graph into instructions for the CPU's interpreter.

    The result is cached for as long as the graph exists.

    Args:
        graph: The computation.
        encodings: How each frozen input is stored, by name. All other inputs may change between runs.
        cache_weights: Whether the executor keeps the frozen operands of matrix products in quantized form.
    """
    frozen = {name: encodings[name] for name in graph.inputs if name in encodings}
    key = (frozenset(frozen.items()), cache_weights)
    known = _plans.setdefault(graph, {})
    if key not in known:
        known[key] = _encoded_plan(graph, frozen, Target(cache_weights, _STRIP_BYTES))
    return known[key]


def translate(
    graph: Graph, frozen: Mapping[str, Encoding], target: Target, emit: Callable[[Instruction], None]
) -> Layout:
    """Translate a graph into instructions, pass each to `emit` in order, and return the buffers that they need.

    Args:
        graph: The computation.
        frozen: How each input that never changes is stored, by name.
        target: How the device treats frozen weights.
        emit: Converts one instruction to the device's own format.
    """
    return _Planner(graph, frozen, target, emit).plan()


def _encoded_plan(graph: Graph, frozen: Mapping[str, Encoding], target: Target) -> ExecutionPlan:
    code = array("q")
    instructions = 0
    uses: dict[Chain, list[int]] = defaultdict(list)
    work = Counter[Chain]()

    def emit(instruction: Instruction) -> None:
        nonlocal instructions
        instructions += 1
        nest = None
        if isinstance(instruction, Map) and (nest := find_loop_nest(instruction)):
            uses[nest.chain].append(len(code) + CHAIN_WORD)
            work[nest.chain] += instruction.size * len(nest.chain)
        code.extend(encode(instruction, nest))

    layout = translate(graph, frozen, target, emit)
    chains = {chain: uses[chain] for chain, amount in work.most_common() if amount >= _MIN_COMPILED_WORK}
    return ExecutionPlan(
        layout.literals, layout.slots, layout.arena_bytes, np.array(code, np.int64), instructions, chains
    )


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
        is_near = reader - index < MAX_FUSED
        can_join = _is_elementwise(node) and is_near and (reader, index) not in reordering
        group = reader if can_join and index not in exported else index
        groups[group].insert(0, index)
        for view in node.operands:
            first_reader[view.node] = min(group, first_reader.get(view.node, group))
            if not (_is_elementwise(node) and view.is_all_of(nodes[view.node])):
                reordering.add((group, view.node))
    return dict(sorted(groups.items()))


def read_as_float32(graph: Graph) -> set[int]:
    """Return the indices of a graph's nodes whose results must be in memory as 32-bit elements.

    Those are the nodes that anything but a matrix product or a lookup reads, since only these two can read compact
    weights.
    """
    nodes = {view.node for view in graph.outputs.values()}
    for node in graph.nodes:
        if node.operator not in (Operator.MATMUL, Operator.GATHER):
            nodes.update(view.node for view in node.operands)
    return nodes


def _strips(matrix: View, strip_bytes: int) -> list[tuple[int, View]]:
    """Cut a matrix (batch, rows, depth) into strips of whole panels, and return each with its first row."""
    batch, rows, depth = matrix.shape
    panel_bytes = packed_bytes(replace(matrix, shape=(batch, LANES, depth)))
    height = LANES * max(_MIN_STRIP_PANELS, strip_bytes // panel_bytes)
    strips = []
    for first in range(0, rows, height):
        shape = (batch, min(height, rows - first), depth)
        strips.append((first, replace(matrix, shape=shape, offset=matrix.offset + first * matrix.strides[1])))
    return strips


class Arena:
    """A best-fit allocator of byte offsets in one buffer, with which a graph's memory is planned.

    It allocates no memory.

    Attributes:
        size: The bytes that the buffer needs so far.
    """

    def __init__(self) -> None:
        self.size = 0
        self._allocated: dict[int, int] = {}
        self._gaps: list[tuple[int, int]] = []  # (size, start), sorted
        self._end_of: dict[int, int] = {}
        self._start_of: dict[int, int] = {}

    def allocate(self, size: int) -> int:
        """Reserve `size` bytes in the smallest gap that fits, or at the buffer's end, and return their offset.

        The size is rounded up to whole vectors, because kernels may write a whole last vector.
        """
        size = -(-size // VECTOR_BYTES) * VECTOR_BYTES
        best = bisect.bisect_left(self._gaps, (size, 0))
        # If no gap fits, a gap at the very end of the buffer is extended, so that the buffer grows by less.
        start = self._gaps[best][1] if best < len(self._gaps) else self._start_of.get(self.size, self.size)
        end = self._close_gap(start) if start in self._end_of else start
        if start + size < end:
            self._open_gap(start + size, end)
        self.size = max(self.size, start + size)
        self._allocated[start] = size
        return start

    def free(self, start: int) -> None:
        """Release the bytes that `allocate` reserved at the offset `start`, and merge them with adjacent gaps."""
        end = start + self._allocated.pop(start)
        if end in self._end_of:
            end = self._close_gap(end)
        if start in self._start_of:
            start = self._start_of[start]
            self._close_gap(start)
        self._open_gap(start, end)

    def _open_gap(self, start: int, end: int) -> None:
        bisect.insort(self._gaps, (end - start, start))
        self._end_of[start] = end
        self._start_of[end] = start

    def _close_gap(self, start: int) -> int:
        end = self._end_of.pop(start)
        del self._start_of[end]
        del self._gaps[bisect.bisect_left(self._gaps, (end - start, start))]
        return end


class _Planner:
    """Emits the instructions of one graph in order, and frees each result after its last reader."""

    def __init__(
        self, graph: Graph, frozen: Mapping[str, Encoding], target: Target, emit: Callable[[Instruction], None]
    ) -> None:
        self._graph = graph
        self._nodes = graph.nodes
        self._frozen = frozen
        self._target = target
        self._emit = emit
        self._read_as_float32: set[int] = set()
        self._encodings: dict[int, int] = {}  # by node, for the compact weights that are read as they are
        self._literals: list[int] = []
        self._slots: dict[Slot, int] = {}
        self._arena = Arena()
        # Results by node, and quantized matrices by view, with the number of reads that are still to come.
        self._places: dict[int | View, Place] = {}
        self._reads = Counter[int | View]()

    def plan(self) -> Layout:
        self._read_as_float32 = read_as_float32(self._graph)
        outputs = defaultdict(list)
        for name, view in self._graph.outputs.items():
            outputs[view.node].append(name)
            self._reads[view.node] += 1
        for node in self._nodes:
            for view in node.operands:
                # Products that read the same view share its quantized form, so the node itself is read only once, to
                # quantize it.
                if node.operator is not Operator.MATMUL or view not in self._reads:
                    self._reads[view.node] += 1
                if node.operator is Operator.MATMUL:
                    self._reads[view] += 1
        for index, members in _fuse(self._graph).items():
            self._emit_group(index, members)
            # Adding a gradient to its total at once frees its memory for the next one.
            for name in outputs[index]:
                self._emit_output(name)
        return Layout(np.array(self._literals, np.int32), list(self._slots), self._arena.size)

    def _slot(self, slot: Slot) -> Place:
        return Place(self._slots.setdefault(slot, LITERALS + 1 + len(self._slots)), 0)

    def _allocate(self, key: int | View, size: int) -> Place:
        self._places[key] = Place(ARENA, self._arena.allocate(size))
        return self._places[key]

    def _release(self, key: int | View) -> None:
        self._reads[key] -= 1
        if self._reads[key] == 0 and key in self._places and self._places[key].slot == ARENA:
            self._arena.free(self._places.pop(key).offset)

    def _elements(self, view: View) -> Elements:
        slot, offset = self._places[view.node]
        return Elements(Place(slot, offset + 4 * view.offset), view, self._encodings.get(view.node, PLAIN))

    def _input(self, index: int) -> Place:
        node = self._nodes[index]
        encoding = self._frozen.get(node.name, Encoding.FLOAT32)
        if encoding is not Encoding.FLOAT32:
            if index in self._read_as_float32:
                return self._slot(WidenedWeight(node.name, 4 * node.size))
            self._encodings[index] = ENCODINGS.index(encoding)
        return self._slot(Input(node.name))

    def _is_frozen(self, view: View) -> bool:
        source = self._nodes[view.node]
        return source.operator is Operator.INPUT and source.name in self._frozen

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
                combine = Operator.ADD if node.operator is Operator.SUM else Operator.MAXIMUM
                result = self._allocate(index, 4 * node.size)
                self._emit(Reduce(self._elements(node.operands[0]), result, OPCODES[combine, node.dtype]))
            case Operator.GATHER:
                table, positions = map(self._elements, node.operands)
                self._emit(Gather(table, positions, self._allocate(index, 4 * node.size)))
            case Operator.SCATTER_ADD:
                rows, positions = map(self._elements, node.operands)
                result = self._allocate(index, 4 * node.size)
                self._emit(ScatterAdd(rows, positions, result, node.shape[0], node.dtype))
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
        only_read_here = {each for each in pending if isinstance(each, View) and self._is_last_use(each, pending[each])}
        unused = list(range(REGISTERS - 1, -1, -1))
        registers: dict[int | View, int] = {}
        steps: list[Step] = []
        for member in members:
            node = self._nodes[member]
            sources = [source(view) for view in node.operands]
            for each in sources:
                if isinstance(each, View) and each not in registers:
                    registers[each] = unused.pop()
                    steps.append(Load(registers[each], self._elements(each)))
            place = None
            if self._reads[member] > pending[member]:
                # Overwriting an operand that is no longer needed spares the processor fetching the result's memory.
                spent = [each for each in only_read_here if each in sources and pending[each] == sources.count(each)]
                if spent:
                    place = self._places[member] = self._places.pop(min(each.node for each in spent))
                else:
                    place = self._allocate(member, 4 * node.size)
            registers[member] = unused.pop()
            dtype = self._nodes[node.operands[-1].node].dtype if node.operands else node.dtype
            operands = tuple(registers[each] for each in sources)
            steps.append(Compute(registers[member], OPCODES[node.operator, dtype], operands, place))
            for each in sources:
                pending[each] -= 1
                if pending[each] == 0:
                    unused.append(registers[each])
        self._emit(Map(self._nodes[members[-1]].size, steps))

    def _is_last_use(self, view: View, reads: int) -> bool:
        """Return whether a view covers a result in the arena in order, and only so many `reads` of that remain."""
        place = self._places.get(view.node)
        is_whole = view.is_all_of(self._nodes[view.node])
        return place is not None and place.slot == ARENA and is_whole and self._reads[view.node] == reads

    def _emit_concat(self, node: Node, result: Place) -> None:
        strides = contiguous_strides(node.shape)
        offset = result.offset
        for part in node.operands:
            target = Elements(Place(ARENA, offset), replace(part, strides=strides))
            # A register may hold a repeated vector, which the copy spells out for the store.
            copy = Compute(1, OPCODES[Operator.COPY, DType.INT], (0,))
            self._emit(Map(part.size, [Load(0, self._elements(part)), copy, Store(1, target)]))
            offset += 4 * part.shape[node.value] * strides[node.value]

    def _emit_output(self, name: str) -> None:
        view = self._graph.outputs[name]
        dtype = self._nodes[view.node].dtype
        total = Elements(self._slot(Total(name, dtype)), View(0, (view.size,), (1,), 0))
        finish = CANONICALIZE if dtype is DType.FLOAT else OPCODES[Operator.COPY, dtype]
        steps: list[Step] = [
            Load(0, total),
            Load(1, self._elements(view)),
            Compute(2, OPCODES[Operator.ADD, dtype], (0, 1)),
            Compute(3, finish, (2,)),
            Store(3, total),
        ]
        self._emit(Map(view.size, steps))
        self._release(view.node)

    def _packed(self, matrix: View) -> Place:
        if matrix not in self._places:
            if self._target.cache_weights and self._is_frozen(matrix):
                weight = PackedWeight(self._nodes[matrix.node].name, replace(matrix, node=0))
                self._places[matrix] = self._slot(weight)
            else:
                self._emit(Pack(self._elements(matrix), self._allocate(matrix, packed_bytes(matrix))))
            self._release(matrix.node)
        return self._places[matrix]

    def _emit_matmul(self, index: int) -> None:
        node = self._nodes[index]
        left, right = node.operands
        packed_left = self._packed(left)
        if self._target.cache_weights or not self._is_frozen(right):
            packed_right = self._packed(right)
            self._emit_product(node, packed_left, packed_right, self._allocate(index, 4 * node.size), node.shape[2])
        else:
            result = self._allocate(index, 4 * node.size)
            for first, strip in _strips(right, self._target.strip_bytes):
                packed_strip = Place(ARENA, self._arena.allocate(packed_bytes(strip)))
                self._emit(Pack(self._elements(strip), packed_strip))
                first_column = Place(ARENA, result.offset + 4 * first)
                self._emit_product(node, packed_left, packed_strip, first_column, strip.shape[1])
                self._arena.free(packed_strip.offset)
        self._release(left)
        self._release(right)

    def _emit_product(self, node: Node, left: Place, right: Place, result: Place, columns: int) -> None:
        """Emit `columns` adjacent columns of a product, from packed operands."""
        batch, rows, row_stride = node.shape
        depth = node.operands[0].shape[2]
        self._emit(Matmul(left, right, result, batch, rows, columns, depth, row_stride))
