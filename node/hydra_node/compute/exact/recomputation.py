"""Trade time for memory: compute activations again when the backward pass needs them.

A backward pass reads most results of the forward pass, so all of them stay in memory until it has run. Instead, the
forward pass is cut into segments, and only the results that cross a cut are kept. The others are computed again from
those, a segment at a time (Chen et al. 2016, arXiv 1604.06174). That costs up to one more forward pass. The arithmetic
is exact, so no output changes by a bit.

The cuts follow from the graph alone. In a transformer they fall between layers, where only the residual stream passes.
"""

import itertools
from collections import deque
from collections.abc import Set
from typing import NamedTuple

from msgspec.structs import replace

from hydra_node.compute.exact.graph import Graph, Node, Operator, View

_MAX_SEGMENTS = 512


class _ForwardPass(NamedTuple):
    """For each node up to the loss: its bytes, its last reader before the loss, and the bytes that it keeps after."""

    sizes: list[int]
    last_readers: list[int]
    saved: list[int]


def with_recomputation(graph: Graph, kept: Set[int] = frozenset()) -> Graph:
    """Apply activation checkpointing to a gradient graph: return a graph with identical outputs that needs less memory.

    The new graph computes most activations again during the backward pass instead of keeping them. `graph` must come
    from `trace_gradient`, and is returned unchanged if nothing would be saved. No node in `kept` is computed twice.

    Raises:
        InvalidGraphError: The result would have too many nodes.
    """
    forward = _forward_pass(graph)
    cuts = _choose_cuts(forward)
    if not cuts:
        return graph
    # The backward pass begins with the last segment, so recomputing that one would save nothing.
    checkpoints = _crossing(forward, cuts).union(kept)
    dropped = {index for index in range(cuts[-1]) if forward.sizes[index] and index not in checkpoints}
    return _rewrite(graph, len(forward.sizes), dropped)


def _forward_pass(graph: Graph) -> _ForwardPass:
    length = graph.outputs["loss"].node + 1
    given = (Operator.INPUT, Operator.CONSTANT)
    sizes = [0 if node.operator in given else 4 * node.size for node in graph.nodes[:length]]
    last_readers = list(range(length))
    saved = [0] * length
    for reader, node in enumerate(graph.nodes):
        for view in node.operands:
            if reader < length:
                last_readers[view.node] = reader
            elif view.node < length:
                saved[view.node] = sizes[view.node]
    return _ForwardPass(sizes, last_readers, saved)


def _choose_cuts(forward: _ForwardPass) -> list[int]:
    """Return the first node of each segment but the first, so that the checkpoints and one segment take the least."""
    saved_before = [0, *itertools.accumulate(forward.saved)]
    changes = [0] * len(saved_before)
    for index, size in enumerate(forward.sizes):
        changes[index + 1] += size
        changes[forward.last_readers[index] + 1] -= size
    crossing_bytes = list(itertools.accumulate(changes))

    def memory(cuts: list[int]) -> int:
        bounds = itertools.pairwise([0, *cuts, len(forward.sizes)])
        largest_segment = max(saved_before[end] - saved_before[start] for start, end in bounds)
        return largest_segment + sum(forward.sizes[index] for index in _crossing(forward, cuts))

    candidates: list[list[int]] = [[]]
    segments = 1.5
    while segments < _MAX_SEGMENTS:
        candidates.append(_cheapest_cuts(saved_before, crossing_bytes, saved_before[-1] / segments))
        segments *= 1.5
    return min(candidates, key=memory)


def _cheapest_cuts(saved_before: list[int], crossing_bytes: list[int], limit: float) -> list[int]:
    """Return the cuts that the fewest bytes cross, such that a segment is one node or saves at most `limit` bytes."""
    costs = [0]  # of the best cuts that end with each position
    previous = [0]
    starts = deque([0])  # where the current segment may start, with rising costs
    for position in range(1, len(saved_before)):
        while starts[0] < position - 1 and saved_before[position] - saved_before[starts[0]] > limit:
            starts.popleft()
        previous.append(starts[0])
        costs.append(costs[starts[0]] + crossing_bytes[position])
        while starts and costs[starts[-1]] >= costs[position]:
            starts.pop()
        starts.append(position)
    cuts = []
    position = previous[-1]
    while position:
        cuts.append(position)
        position = previous[position]
    return cuts[::-1]


def _crossing(forward: _ForwardPass, cuts: list[int]) -> set[int]:
    """Return the nodes that the forward pass reads in a later segment than their own."""
    bounds = itertools.pairwise([0, *cuts])
    return {index for start, end in bounds for index in range(start, end) if forward.last_readers[index] >= end}


def _rewrite(graph: Graph, forward_length: int, dropped: set[int]) -> Graph:
    """Repeat each dropped node just before the backward pass first needs it, and let that pass read the repetition."""
    nodes: list[Node] = list(graph.nodes[:forward_length])
    new_index = {index: index for index in range(forward_length) if index not in dropped}

    def renumber(view: View) -> View:
        return replace(view, node=new_index.get(view.node, view.node))

    for index in range(forward_length, len(graph.nodes)):
        missing = set()
        pending = [index]
        while pending:
            needed = pending.pop()
            if needed not in new_index and needed not in missing:
                missing.add(needed)
                pending += [view.node for view in graph.nodes[needed].operands]
        for needed in sorted(missing):
            node = graph.nodes[needed]
            nodes.append(replace(node, operands=tuple(map(renumber, node.operands))))
            new_index[needed] = len(nodes) - 1
    return Graph.checked(nodes, {name: renumber(view) for name, view in graph.outputs.items()})
