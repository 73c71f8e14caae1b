"""The execution trace: a few numbers that prove that a trainer has computed its gradient, and has not copied it.

A parameter's gradient is a sum of many terms. Trainers send only the sums, from which the terms cannot be recovered.
Each number of the trace is the sum of the absolute values of such terms, at one point between the loss and the end of
the backward pass.

Several points are needed, because the number at a single point may be easy to guess. Behind a new LoRA adapter, all
terms are zero. And an embedding's gradient shows its terms directly if no token occurs twice.
"""

from msgspec.structs import replace

from hydra_node.compute.exact.builder import Builder, Value, ValueKind, concat
from hydra_node.compute.exact.graph import DType, Graph, Node, Operator, View, contiguous_strides

TRACE_SIZE = 8
"""The number of float32 values in the execution trace, which proves that a gradient was computed and not copied."""

_SUMS = (Operator.SUM, Operator.MATMUL, Operator.SCATTER_ADD)


def with_trace(graph: Graph) -> Graph:
    """Return a gradient graph with the further output "trace": a few numbers that prove that the graph was really run.

    The trace has the shape (TRACE_SIZE,), and holds the magnitudes of intermediate results that the gradient does not
    reveal. No other output changes. `graph` must come from `trace_gradient`.
    """
    terms = _summed_terms(graph)
    places = [terms[slot * (len(terms) - 1) // (TRACE_SIZE - 1)] for slot in range(TRACE_SIZE)]

    builder = Builder()
    new_index: list[int] = []
    magnitudes: dict[int, Value] = {}

    def renumber(view: View) -> View:
        return replace(view, node=new_index[view.node])

    for index, node in enumerate(graph.nodes):
        new_index.append(len(builder.nodes))
        builder.nodes.append(replace(node, operands=tuple(map(renumber, node.operands))))
        if index in places:  # at once, because a later reader would keep the node in memory until then
            magnitudes[index] = _magnitude(builder, new_index[index], node)

    outputs = {name: renumber(view) for name, view in graph.outputs.items()}
    outputs["trace"] = concat([magnitudes[place] for place in places], axis=0).view
    return Graph.checked(builder.nodes, outputs)


def _summed_terms(graph: Graph) -> list[int]:
    """Return the loss and the nodes of the backward pass that some sum reads, in the order of their computation."""
    backward: set[int] = set()  # only the backward pass and the weighted loss depend on the samples' weights
    terms = {graph.outputs["loss"].node}
    for index, node in enumerate(graph.nodes):
        operands = backward.intersection(view.node for view in node.operands)
        if operands or node.name == "weight":
            backward.add(index)
        if node.operator in _SUMS:
            terms |= operands
    return sorted(index for index in terms if graph.nodes[index].dtype is DType.FLOAT)


def _magnitude(builder: Builder, index: int, node: Node) -> Value:
    """Return the sum of the absolute values of a node's elements, with the shape (1,)."""
    elements = Value(builder, View(index, node.shape, contiguous_strides(node.shape), 0), ValueKind.FLOAT)
    row_sums = abs(elements).sum([-1])  # threads can share the rows, but not one long sum
    return row_sums.reshape((-1,)).sum([0])
