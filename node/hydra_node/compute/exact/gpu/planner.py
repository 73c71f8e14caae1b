"""Translate a graph into as few launches for a GPU as possible, which move as few bytes as possible.

Only a deep product, a scatter and a concatenation are computed where they stand. Every other node is *lazy*: nothing
happens until there is a *demand* for its values, such as a product that needs them packed. The fusion that meets the
demand computes the lazy nodes on the way, from whatever is in memory.

While the fusion has a node's values in registers, it also meets the other demands for them that fit its tiling, and
computes the later nodes whose operands it has. It stores a node only if something else will need it, and if computing
it again would read more than loading it. Exact arithmetic gives the same bits each time, so these choices affect only
the speed.
"""

import math
from collections import OrderedDict, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from hydra_node.compute.exact.constants import BLOCK
from hydra_node.compute.exact.execution import DeviceError
from hydra_node.compute.exact.fused.instructions import OPCODES, ceil_div
from hydra_node.compute.exact.gpu import launches as ir
from hydra_node.compute.exact.gpu.access import Access
from hydra_node.compute.exact.gpu.drafts import Demand, FusionDraft
from hydra_node.compute.exact.gpu.launches import Buffer, BufferOrigin, Launch
from hydra_node.compute.exact.gpu.placement import Placement, aligned, place
from hydra_node.compute.exact.graph import ELEMENTWISE, Graph, Node, Operator, View, contiguous_strides
from hydra_node.compute.exact.weights import Encoding

STRIP_ELEMENTS = 1 << 27
"""About how many elements of a frozen weight are packed at a time."""
_MIN_STRIP_ROWS = 1024  # a narrower product has too few tiles to occupy a GPU
_SHALLOW = 2 * BLOCK  # up to this depth, writing a product and reading it again costs more than computing it
_SHORT = 16  # up to this length, a reduction would leave most of a tile empty
_NEAR = 64  # nodes; what is computed for a later reader occupies memory for too long
_MAX_LAZY_NODES = 32
_MAX_LAZY_TENSORS = 4  # each stays in memory while a lazy node depends on it
_MAX_STEPS = 64
_MAX_SINKS = 8
_MAX_CANDIDATES = 32  # of a node's readers or demands that a fusion considers, or planning would take quadratic time
_MAX_REPEATED_NODES = 12
_MAX_BROADCAST_NODES = 2
# One thread takes these one after another, and must not freeze the screen.
_MAX_SCATTERED_ROWS = 1 << 16
_MAX_FOLDED_BLOCKS = 1 << 20
_SLOW = {Operator.DIVIDE, Operator.SQRT, Operator.EXP, Operator.LOG, Operator.SIN, Operator.COS}
_REDUCTIONS = {Operator.SUM: Operator.ADD, Operator.MAX: Operator.MAXIMUM}


@dataclass(frozen=True)
class GpuPlan:
    """A graph translated for a GPU: its `launches` in a valid order, and the `placement` of their buffers."""

    launches: Sequence[Launch]
    placement: Placement

    @property
    def arena_bytes(self) -> int:
        """The memory that one run needs, apart from the frozen inputs."""
        return self.placement.nbytes

    @property
    def working_bytes(self) -> int:
        """The memory that an executor needs apart from the frozen inputs: one arena, and the totals of the outputs."""
        return self.arena_bytes + sum(aligned(buffer.nbytes) for buffer in self.placement.outputs)

    @property
    def traffic_bytes(self) -> int:
        """The bytes that one run moves between the GPU's processors and its memory."""
        return sum(map(ir.traffic_bytes, self.launches))


def plan(graph: Graph, encodings: Mapping[str, Encoding]) -> GpuPlan:
    """Translate a graph for a GPU. `encodings` says how each frozen input is stored, by name. No GPU is needed.

    Raises:
        DeviceError: The graph cannot run on a GPU.
    """
    planner = _Planner(graph, encodings)
    planner.run()
    return GpuPlan(planner.launches, place(planner.launches))


class _Recipe(NamedTuple):
    """What computing a lazy node takes: the operators of all lazy `nodes`, and their `reads` of large `tensors`."""

    nodes: list[Operator]
    reads: int
    tensors: int

    @property
    def is_cheap(self) -> bool:
        """Whether computing the node again reads no more than loading it would, and takes little time."""
        is_elementwise = all(operator in ELEMENTWISE for operator in self.nodes)
        return is_elementwise and self.reads <= 1 and len(self.nodes) <= _MAX_REPEATED_NODES


class _Planner:
    def __init__(self, graph: Graph, encodings: Mapping[str, Encoding]) -> None:
        self.launches: list[Launch] = []
        self._nodes = graph.nodes
        self._cursor = 0
        self._stored: dict[int, Buffer] = {}  # by node
        self._computed: set[int] = set()  # the nodes of which some launch has computed all elements
        self._written: set[Buffer] = set()  # by the fusions so far, which excludes the drafts
        self._read_from_memory: set[int] = set()  # the operands of lookups, scatters and short reductions
        # By node: its elementwise readers that are not yet computed, and the demands for it that are not yet met.
        self._readers: dict[int, OrderedDict[int, None]] = defaultdict(OrderedDict)
        self._demands: dict[int, OrderedDict[Demand, None]] = defaultdict(OrderedDict)
        self._due: dict[int, list[Demand]] = defaultdict(list)  # by the node at which they must be met
        self._packs: dict[View, Demand] = {}
        self._dots: dict[int, ir.Dot] = {}
        for name, view in graph.outputs.items():
            output = Buffer(4 * view.size, BufferOrigin.OUTPUT, name)
            self._add(self._store(view, view.node, output, Access.in_order(view.size)))
        for index, node in enumerate(graph.nodes):
            if node.operator is not Operator.INPUT:
                self._note_reads(index, node)
            elif encoding := encodings.get(node.name):
                self._stored[index] = Buffer(encoding.nbytes(node.size), BufferOrigin.FROZEN, node.name, encoding)
            else:
                self._stored[index] = Buffer(4 * node.size, BufferOrigin.INPUT, node.name)

    def _note_reads(self, index: int, node: Node) -> None:
        if node.operator is Operator.MATMUL:
            for view in node.operands:
                if not self._is_frozen(view) and view not in self._packs:
                    self._packs[view] = self._add(_pack(view, index))
        elif node.operator in _REDUCTIONS and node.operands[0].shape[2] > _SHORT:
            (view,) = node.operands
            if view.shape[2] > BLOCK * _MAX_FOLDED_BLOCKS:
                raise DeviceError(f"the model has a sum of {view.shape[2]:,} terms, which is too long for a GPU")
            results = Buffer(4 * node.size * ceil_div(view.shape[2], BLOCK))
            opcode = OPCODES[_REDUCTIONS[node.operator], node.dtype]
            self._add(Demand(view, index, ir.Reduce(0, results, _is_transposed(view), opcode)))
        elif node.operator is Operator.CONCAT:
            result, strides, offset = Buffer(4 * node.size), contiguous_strides(node.shape), 0
            for part in node.operands:
                self._add(self._store(part, index, result, Access.of(offset, zip(part.shape, strides, strict=True))))
                offset += part.shape[node.value] * strides[node.value]
        elif node.operator in ELEMENTWISE:
            for view in node.operands:
                self._readers[view.node][index] = None
        else:
            self._read_from_memory.update(view.node for view in node.operands)

    def _add(self, demand: Demand) -> Demand:
        self._demands[demand.view.node][demand] = None
        self._due[demand.due].append(demand)
        return demand

    def _store(self, view: View, due: int, buffer: Buffer, target: Access) -> Demand:
        return Demand(view, due, ir.Store(0, buffer, target, self._nodes[view.node].dtype))

    def _is_frozen(self, view: View) -> bool:
        return view.node in self._stored and self._stored[view.node].origin is BufferOrigin.FROZEN

    def run(self) -> None:
        for index, node in enumerate(self._nodes):
            self._cursor = index
            for demand in self._due[index]:
                if demand.view.node != index:
                    self._meet(demand)
            self._visit(index, node)
            for demand in self._due[index]:  # the outputs
                self._meet(demand)

    def _visit(self, index: int, node: Node) -> None:
        match node.operator:
            case Operator.INPUT | Operator.CONSTANT | Operator.RANGE:
                pass
            case Operator.MATMUL if _is_shallow(node):
                self._dot(index)
            case Operator.MATMUL:
                self._multiply(index, node)
            case Operator.CONCAT:
                self._stored[index] = self._due[index][-1].sink.buffer
            case Operator.SCATTER_ADD:
                self._scatter(index, node)
            case Operator.SUM | Operator.MAX:
                if node.operands[0].shape[2] <= _SHORT:
                    self._materialize(node.operands[0].node)
            case Operator.GATHER:
                self._materialize(node.operands[0].node)
                self._materialize(index)
            case _ if index not in self._computed:
                self._limit_laziness(index)

    def _limit_laziness(self, index: int) -> None:
        """Store an elementwise node now if its kernel would grow too long, or its operands stay in memory too long."""
        recipe = self._recipe(index)
        is_large = len(recipe.nodes) >= _MAX_LAZY_NODES or recipe.tensors >= _MAX_LAZY_TENSORS
        uses = [*islice(self._readers[index], 1), *(demand.due for demand in islice(self._demands[index], 1))]
        if is_large or (recipe.tensors > 1 and min(uses, default=math.inf) > index + _NEAR):
            self._materialize(index)

    def _packed(self, matrix: View) -> Buffer:
        # A frozen weight is packed for each product, since its packed forms would take twice its own memory.
        demand = self._packs.get(matrix) or _pack(matrix, self._cursor)
        self._meet(demand)
        return demand.sink.buffer

    def _dot(self, index: int) -> ir.Dot:
        if index not in self._dots:
            left, right = self._nodes[index].operands
            self._dots[index] = ir.Dot(self._packed(left), self._packed(right), left.shape[2])
        return self._dots[index]

    def _multiply(self, index: int, node: Node) -> None:
        left, right = node.operands
        batch, columns, depth = right.shape
        height = max(1, STRIP_ELEMENTS // (batch * depth * _MIN_STRIP_ROWS)) * _MIN_STRIP_ROWS
        height = height if self._is_frozen(right) else columns
        packed_left, result = self._packed(left), Buffer(4 * node.size)
        for first in range(0, columns, height):
            shape = (batch, min(height, columns - first), depth)
            strip = replace(right, shape=shape, offset=right.offset + first * right.strides[1])
            operands = ir.Dot(packed_left, self._packed(strip), depth)
            self.launches.append(ir.Matmul(operands, ir.Tiling(batch, left.shape[1], shape[1]), result, first, columns))
        self._stored[index] = result

    def _scatter(self, index: int, node: Node) -> None:
        rows, targets = node.operands
        table, (length, width) = Buffer(4 * node.size), node.shape
        clear = ir.Store(0, table, Access.in_order(node.size), node.dtype)
        self.launches.append(ir.Fusion(node.size, None, (ir.Constant(0),), (clear,)))
        for first in range(0, targets.size, _MAX_SCATTERED_ROWS):
            loads = [
                self._load(view.node, Access.of_view(replace(view, offset=view.offset + first * view.strides[0])))
                for view in (rows, targets)
            ]
            count = min(_MAX_SCATTERED_ROWS, targets.size - first)
            self.launches.append(ir.ScatterAdd(loads[0], loads[1], table, count, width, length))
        self._stored[index] = table

    def _load(self, index: int, access: Access) -> ir.Load:
        return ir.Load(self._materialize(index), access, self._nodes[index].dtype)

    def _materialize(self, index: int) -> Buffer:
        """Return the buffer with a node's result, after computing it if the node is lazy."""
        if index not in self._stored:
            size = self._nodes[index].size
            draft = FusionDraft(size, wanted=index)
            self._value(draft, index, Access.in_order(size))
            self._finish(draft)
        return self._stored[index]

    def _meet(self, demand: Demand) -> None:
        if not demand.is_met:
            self._take(demand)
            draft = FusionDraft(demand.view.size)
            access = demand.access(demand.is_transposed)
            draft.adopt_tiling(*demand.tiling(demand.is_transposed))
            draft.attach(demand, self._value(draft, demand.view.node, access), demand.is_transposed)
            self._finish(draft)

    def _take(self, demand: Demand) -> None:
        demand.is_met = True
        self._demands[demand.view.node].pop(demand, None)

    def _value(self, draft: FusionDraft, index: int, access: Access) -> int:
        """Return the number of the step that has a node's element `access` at each position, and add it if needed."""
        if (index, access) not in draft.values:
            step = None if index in self._stored else self._inline(draft, index, access)
            draft.add(index, access, step or self._load(index, access))
        return draft.values[index, access]

    def _inline(self, draft: FusionDraft, index: int, access: Access) -> ir.Step | None:  # noqa: PLR0911  one for each kind
        """Return a step that computes a lazy node at `access`, or None if it is better or necessary to store it."""
        node = self._nodes[index]
        if node.operator is Operator.CONSTANT:
            return ir.Constant(node.value)
        if node.operator is Operator.RANGE:
            return ir.Index(access)
        if index != draft.wanted and (len(draft.steps) >= _MAX_STEPS or not self._is_worth_inlining(index, access)):
            return None
        if node.operator is Operator.MATMUL:
            _, rows, columns = node.shape
            fits = access == Access.in_order(node.size) and draft.adopt_tiling(rows, columns)
            return self._dot(index) if fits else None
        if node.operator in _REDUCTIONS:
            return self._fold(index, access) if index == draft.wanted or draft.columns is None else None
        if node.operator is Operator.GATHER:
            (table, chosen), (count, width) = node.operands, node.shape  # always for itself, and so in order
            row = self._value(draft, chosen.node, Access.of(chosen.offset, [(count, chosen.strides[0]), (width, 0)]))
            first_row = self._load(table.node, Access.of(table.offset, [(count, 0), (width, table.strides[1])]))
            return ir.Lookup(first_row, row, table.shape[0], table.strides[0])
        reads = _operand_accesses(node, access)
        if reads is None:
            return None
        opcode = OPCODES[node.operator, self._nodes[node.operands[-1].node].dtype]
        return ir.Compute(opcode, tuple(self._value(draft, *read) for read in reads))

    def _is_worth_inlining(self, index: int, access: Access) -> bool:
        if access.covers(self._nodes[index].size):
            return True
        recipe = self._recipe(index)
        if access.distinct == access.size:
            return recipe.is_cheap
        return recipe.is_cheap and len(recipe.nodes) <= _MAX_BROADCAST_NODES and _SLOW.isdisjoint(recipe.nodes)

    def _fold(self, index: int, access: Access) -> ir.FoldedLoad | None:
        node = self._nodes[index]
        (terms,) = node.operands
        opcode, depth = OPCODES[_REDUCTIONS[node.operator], node.dtype], terms.shape[2]
        if depth > _SHORT:
            blocks = ir.Load(self._due[index][-1].sink.buffer, access, node.dtype)
            return ir.FoldedLoad(blocks, opcode, ceil_div(depth, BLOCK), node.size)
        start = access.then(Access.of(terms.offset, zip(terms.shape[:2], terms.strides[:2], strict=True)))
        return start and ir.FoldedLoad(self._load(terms.node, start), opcode, depth, terms.strides[2])

    def _recipe(self, index: int, also_stored: Collection[int] = ()) -> _Recipe:
        size = self._nodes[index].size
        lazy, pending, reads = {index}, [index], set()
        while pending and len(lazy) <= _MAX_LAZY_NODES:
            node = self._nodes[pending.pop()]
            for view in node.operands if node.operator in ELEMENTWISE else ():
                if view.node in self._stored or view.node in also_stored:
                    read = Access.of_view(view)
                    if 2 * read.distinct > size:
                        reads.add((view.node, read))
                elif view.node not in lazy and self._nodes[view.node].operands:
                    lazy.add(view.node)
                    pending.append(view.node)
        return _Recipe([self._nodes[each].operator for each in lazy], len(reads), len({node for node, _ in reads}))

    def _finish(self, draft: FusionDraft) -> None:
        """Let a draft do all further work that is worthwhile, and append it to the launches."""
        whole: dict[int, Access] = {}  # the nodes of which the draft has every element
        seen = 0
        while seen < len(draft.keys):  # which grows
            index, access = draft.keys[seen]
            seen += 1
            self._meet_other_demands(draft, index, access)
            if index not in whole and access.covers(self._nodes[index].size):
                whole[index] = access
                if index not in self._stored:
                    self._compute_readers(draft, index, access)

        for index in whole.keys() - self._computed:
            self._computed.add(index)
            for view in self._nodes[index].operands:
                self._readers[view.node].pop(index, None)
        stores: dict[int, Buffer] = {}
        for index in sorted(whole):
            if index not in self._stored and (index == draft.wanted or self._is_worth_storing(index, stores)):
                stores[index] = Buffer(4 * self._nodes[index].size)
                step = draft.values[index, whole[index]]
                draft.sinks.append(ir.Store(step, stores[index], whole[index], self._nodes[index].dtype))
        self._stored |= stores
        self._written.update(sink.buffer for sink in draft.sinks)
        if draft.sinks:
            self.launches.append(draft.fusion())

    def _meet_other_demands(self, draft: FusionDraft, index: int, access: Access) -> None:
        # Packing a node for the backward pass saves memory only if that spares keeping the node itself.
        is_kept = index in self._stored or next(reversed(self._readers[index]), 0) > self._cursor + _NEAR
        is_input = self._nodes[index].operator is Operator.INPUT
        for demand in list(islice(self._demands[index], _MAX_CANDIDATES)):
            is_far = demand.due > self._cursor + _NEAR
            if len(draft.sinks) >= _MAX_SINKS or (is_far and is_kept and not is_input):
                continue
            for is_transposed in demand.orientations:
                if demand.access(is_transposed) == access and draft.adopt_tiling(*demand.tiling(is_transposed)):
                    self._take(demand)
                    draft.attach(demand, draft.values[index, access], is_transposed)
                    break

    def _compute_readers(self, draft: FusionDraft, index: int, access: Access) -> None:
        for reader in list(islice(self._readers[index], _MAX_CANDIDATES)):
            node = self._nodes[reader]
            is_new = reader not in self._computed and reader <= self._cursor + _NEAR
            reads = _operand_accesses(node, access) if is_new else None
            is_aligned = reads is not None and node.size == draft.size and (index, access) in reads
            if is_aligned and self._is_within_reach(draft, reader, access, set()):
                self._value(draft, reader, access)

    def _is_within_reach(self, draft: FusionDraft, index: int, access: Access, added: set[tuple[int, Access]]) -> bool:
        """Return whether a draft can already compute a node at `access`. `added` collects the new steps."""
        if (index, access) in draft.values or (index, access) in added:
            return True
        added.add((index, access))
        node = self._nodes[index]
        if len(draft.steps) + len(added) > _MAX_STEPS:
            return False
        if index in self._stored or not node.operands:
            return True
        if _is_shallow(node):
            fits = access == Access.in_order(node.size) and node.shape[1:] == (draft.rows, draft.columns)
            return fits and all(self._can_pack_first(draft, view) for view in node.operands)
        reads = _operand_accesses(node, access) if node.operator in ELEMENTWISE and access.covers(node.size) else None
        return reads is not None and all(self._is_within_reach(draft, *read, added) for read in reads)

    def _can_pack_first(self, draft: FusionDraft, matrix: View) -> bool:
        """Return whether the packed form of a matrix can be in memory before a draft runs."""
        demand = self._packs.get(matrix)
        if demand and demand.is_met:  # perhaps by this draft, or by one that waits for it
            return demand.sink.buffer in self._written
        return self._is_independent(draft, matrix.node, set())

    def _is_independent(self, draft: FusionDraft, index: int, seen: set[int]) -> bool:
        """Return whether a node can be computed now, by a launch before the draft that repeats none of its work."""
        node = self._nodes[index]
        if index in self._stored or index in seen or not node.operands:
            return True
        seen.add(index)
        if node.operator not in ELEMENTWISE or len(seen) > _MAX_REPEATED_NODES or index in draft.nodes:
            return False
        return all(self._is_independent(draft, view.node, seen) for view in node.operands)

    def _is_worth_storing(self, index: int, also_stored: Collection[int]) -> bool:
        if index in self._read_from_memory:
            return True
        is_needed = bool(self._readers[index] or self._demands[index])
        return is_needed and bool(self._nodes[index].operands) and not self._recipe(index, also_stored).is_cheap


def _operand_accesses(node: Node, access: Access) -> list[tuple[int, Access]] | None:
    """Return each operand's node, and where it is read when an elementwise node is computed at `access`."""
    reads = []
    for view in node.operands:
        read = access.then(Access.of_view(view))
        if read is None:
            return None
        reads.append((view.node, read))
    return reads


def _is_shallow(node: Node) -> bool:
    return node.operator is Operator.MATMUL and node.operands[0].shape[2] <= _SHALLOW


def _is_transposed(matrix: View) -> bool:
    """Return whether walking down the columns of a matrix (batch, rows, depth) follows its memory more closely."""
    _, row_stride, stride = matrix.strides
    return matrix.shape[1] > 1 and 0 < row_stride < stride


def _pack(matrix: View, due: int) -> Demand:
    packed = Buffer(ir.packed_lines(matrix.shape) * ir.LINE_BYTES)
    return Demand(matrix, due, ir.Pack(0, packed, _is_transposed(matrix), matrix.shape[1]))
