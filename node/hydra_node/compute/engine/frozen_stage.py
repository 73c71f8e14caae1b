"""Find the part of a graph that gives the same result for a sample in every pass: a model's frozen lower layers.

A node belongs to that part if it reads nothing but the sample and frozen weights. A model says where its result is
worth keeping by rounding it to integers there, which also makes it small. The graph is cut at those integers. Exact
arithmetic gives both halves together the bits of the whole, so a machine may cut a graph or not, as it likes.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from hydra_node.compute.exact.graph import DType, Graph, InvalidGraphError, Node, Operator, View, contiguous_strides

MAX_STATE_ELEMENTS = 1 << 22
"""The most integers that pass between the two halves of a graph. No memory is counted for them."""
MIN_SHARE = 0.1
"""The least share of a graph's operations that keeping the result of its frozen layers must save."""


class Stages(NamedTuple):
    """A graph in two halves. The outputs of `frozen` are inputs of `rest`, which has the graph's own outputs."""

    frozen: Graph
    rest: Graph


def split_graph(graph: Graph, frozen_inputs: Collection[str]) -> Stages | None:
    """Cut an untrusted graph after its frozen layers, or return None if that would not pay.

    A graph for several samples at once is not cut, since the same samples hardly ever meet again.
    """
    if any(shape[:1] != (1,) for name, (_, shape) in graph.inputs.items() if name.startswith("batch/")):
        return None
    candidates = rounded_states(graph, frozen_inputs)
    needed = _ancestors(graph, [view.node for view in graph.outputs.values()], stop_at=candidates)
    cut = {f"frozen-state/{number}": index for number, index in enumerate(sorted(needed & candidates))}
    if not 0 < sum(graph.nodes[index].size for index in cut.values()) <= MAX_STATE_ELEMENTS:
        return None
    if not cut.keys().isdisjoint(frozen_inputs):  # an executor would read that weight in place of the state
        return None
    shapes = {name: graph.nodes[index].shape for name, index in cut.items()}
    states = {name: View(cut[name], shape, contiguous_strides(shape), 0) for name, shape in shapes.items()}
    given = {cut[name]: Node(Operator.INPUT, DType.INT, shape, name=name) for name, shape in shapes.items()}
    try:
        frozen = _subgraph(graph, _ancestors(graph, cut.values(), stop_at=()), states, {})
        rest = _subgraph(graph, needed, graph.outputs, given)
    except InvalidGraphError:  # the graph has taken one of the names, or is at its limit of views
        return None
    pays = rest.operations <= (1 - MIN_SHARE) * graph.operations
    repeats_little = frozen.operations + rest.operations <= (1 + MIN_SHARE) * graph.operations
    return Stages(frozen, rest) if pays and repeats_little else None


def rounded_states(graph: Graph, frozen_inputs: Collection[str]) -> set[int]:
    """Return the nodes of integers that follow from a matrix product, and from nothing but the sample and weights."""
    varying: set[int] = set()
    costly: set[int] = set()
    for index, node in enumerate(graph.nodes):
        operands = [view.node for view in node.operands]
        is_fixed = node.operator is not Operator.INPUT or node.name.startswith("batch/") or node.name in frozen_inputs
        if not (is_fixed and varying.isdisjoint(operands)):
            varying.add(index)
        elif node.operator is Operator.MATMUL or not costly.isdisjoint(operands):
            costly.add(index)
    return {index for index in costly if graph.nodes[index].dtype is DType.INT}


def _ancestors(graph: Graph, ends: Collection[int], stop_at: Collection[int]) -> set[int]:
    found = set(ends)
    for index in reversed(range(len(graph.nodes))):
        if index in found and index not in stop_at:
            found.update(view.node for view in graph.nodes[index].operands)
    return found


def _subgraph(graph: Graph, kept: set[int], outputs: Mapping[str, View], replaced: Mapping[int, Node]) -> Graph:
    new_index = {old: new for new, old in enumerate(sorted(kept))}

    def renumber(view: View) -> View:
        return replace(view, node=new_index[view.node])

    chosen = (replaced.get(index, graph.nodes[index]) for index in new_index)
    nodes = [replace(node, operands=tuple(map(renumber, node.operands))) for node in chosen]
    return Graph.checked(nodes, {name: renumber(view) for name, view in outputs.items()})
