"""Make the graph of a model with many equal layers from the graph of its first five, instead of tracing them all.

A graph passes through the layers in *sweeps*: usually one forward and one backward. Each sweep has an *inner* section
of nodes for each of the layers 1 to 3. All other nodes are *outer* ones:

    forward sweep                                backward sweep
    ... 0 | 1 | 2 | 3 | 4, the loss, and 4 again | 3 | 2 | 1 | 0 ...

Layers 0 and 4 differ from the others, since they also hold what all layers share, such as masks and constants. Layer 2
has only ordinary neighbors, so it is repeated. Each copy reads its own neighbors where layer 2 reads layers 1 and 3,
and reads the same outer nodes. The result is the very graph that tracing all layers gives.
"""

import bisect
import itertools
import re
from collections.abc import Sequence
from typing import NamedTuple

from hydra_node.compute.exact.graph import Graph, Node, View

TRACED_LAYERS = 5
"""The number of layers in a graph that `unrolled` extends."""
_INNER = (1, 2, 3)
_REPEATED = 2


class UnequalLayersError(Exception):
    """The inner layers of a traced graph differ from each other, so the model must be traced as a whole."""


class Sweep(NamedTuple):
    """One pass through the layers. Its `bounds` are the first node of each inner section, and the end of the last."""

    bounds: Sequence[int]
    is_backward: bool


def unrolled(graph: Graph, sweeps: Sequence[Sweep], stack: str, depth: int) -> Graph:
    """Return the graph of a model with `depth` layers, given the `graph` of its first TRACED_LAYERS.

    Args:
        graph: A gradient graph or an evaluation graph.
        sweeps: Its passes through the layers, in order. A sweep that the graph does not need has no nodes.
        stack: What precedes a layer's number in the names of its tensors, such as "model.layers".
        depth: The number of layers, at least TRACED_LAYERS.

    Raises:
        UnequalLayersError: Layers 1 to 3 compute different things, or are read by others than their neighbors.
    """
    _Copier(graph, sweeps, stack, TRACED_LAYERS).check_equal()
    copier = _Copier(graph, sweeps, stack, depth)
    nodes = [node for section, shift in copier.order for node in copier.copy(section, shift)]
    return Graph(tuple(nodes), copier.outputs())


class _Section(NamedTuple):
    """The `nodes` from the index `start` on that compute one inner `layer` in a `sweep`, or outer nodes for layer 0."""

    start: int
    nodes: Sequence[Node]
    sweep: int
    layer: int


class _Copier:
    """Copies the sections of a traced graph to their places in the graph of a model with `depth` layers.

    Attributes:
        order: For each section of the new graph, the traced one that it copies, and how many layers higher it lies.
    """

    def __init__(self, graph: Graph, sweeps: Sequence[Sweep], stack: str, depth: int) -> None:
        self._graph = graph
        self._number = re.compile(rf"(?<=/{re.escape(stack)}\.)\d+(?=\.)")
        added = depth - TRACED_LAYERS
        self._shifts: list[Sequence[int]] = [[0], [0], range(added + 1), [added], [added]]  # by traced layer

        self._bounds = [0, *(bound for sweep in sweeps for bound in sweep.bounds)]
        layers = [0, *(each for sweep in sweeps for each in (*sorted(_INNER, reverse=sweep.is_backward), 0))]
        spans = itertools.pairwise([*self._bounds, len(graph.nodes)])
        self._sections = [
            _Section(start, graph.nodes[start:end], number // (len(_INNER) + 1), layer)
            for number, (layer, (start, end)) in enumerate(zip(layers, spans, strict=True))
        ]
        self.order = [
            (section, shift)
            for section in self._sections
            for shift in sorted(
                self._shifts[section.layer], reverse=bool(section.layer) and sweeps[section.sweep].is_backward
            )
        ]
        starts = itertools.accumulate((len(section.nodes) for section, _ in self.order), initial=0)
        places = ((section.sweep, section.layer + shift) for section, shift in self.order)
        self._starts = dict(zip(places, starts, strict=False))

    def copy(self, section: _Section, shift: int) -> list[Node]:
        """Return the nodes of a traced section as those of the layer that lies `shift` layers higher."""
        return [
            Node(
                node.operator,
                node.dtype,
                node.shape,
                tuple([self._moved(view, section.layer, shift) for view in node.operands]),
                node.name and self._renamed(node.name, section.layer, shift),
                node.value,
            )
            for node in section.nodes
        ]

    def outputs(self) -> dict[str, View]:
        """Return the new graph's outputs. A traced layer's gradients are repeated for each of its copies."""
        outputs = {}
        for name, view in self._graph.outputs.items():
            found = self._number.search(name)
            layer = int(found[0]) if found and int(found[0]) in _INNER else 0
            for shift in self._shifts[layer]:
                outputs[self._renamed(name, layer, shift)] = self._moved(view, layer, shift)
        return outputs

    def check_equal(self) -> None:
        """Raise UnequalLayersError unless the repeated layer, moved by one, gives each of its traced neighbors."""

        def is_equal(repeated: Node, moved: Node, node: Node) -> bool:
            # An outer layer has its result at another place among its nodes, which cannot be predicted.
            return _without_sources(moved) == _without_sources(node) and all(
                expected.node == found.node or (self._source(original).layer and not self._source(found).layer)
                for original, expected, found in zip(repeated.operands, moved.operands, node.operands, strict=True)
            )

        for before, section, after in zip(self._sections, self._sections[1:], self._sections[2:], strict=False):
            for neighbor in (before, after) if section.layer == _REPEATED else ():
                moved = self.copy(section, neighbor.layer - section.layer)
                is_as_long = len(moved) == len(neighbor.nodes)
                if not (is_as_long and all(map(is_equal, section.nodes, moved, neighbor.nodes, strict=True))):
                    raise UnequalLayersError

    def _source(self, view: View) -> _Section:
        return self._sections[bisect.bisect_right(self._bounds, view.node) - 1]

    def _moved(self, view: View, reader: int, shift: int) -> View:
        """Return what replaces a `view` in the copy of the layer `reader` that lies `shift` layers higher."""
        source = self._source(view)
        if source.layer and (abs(source.layer - reader) > 1 if reader else source.layer == _REPEATED):
            raise UnequalLayersError
        if not (source.layer and reader):
            [shift] = self._shifts[source.layer]
        # Only `check_equal` can move a view to layer 4, and it ignores where that leads.
        start = self._starts.get((source.sweep, source.layer + shift), -len(self._graph.nodes))
        return View(start + view.node - source.start, view.shape, view.strides, view.offset)

    def _renamed(self, name: str, layer: int, shift: int) -> str:
        found = self._number.search(name)
        if not found:
            return name
        number = int(found[0])
        if layer != (number if number in _INNER else 0):  # the layers share a tensor
            raise UnequalLayersError
        return self._number.sub(str(number + (shift if layer else self._shifts[number][0])), name)


def _without_sources(node: Node) -> tuple[object, ...]:
    views = [(view.shape, view.strides, view.offset) for view in node.operands]
    return node.operator, node.dtype, node.shape, node.name, node.value, views
