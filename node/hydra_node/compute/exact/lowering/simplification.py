"""Rewrite a finished trace, so that it needs fewer passes over memory.

A lowering chooses the layout of its result without knowing who will read it. A reader that takes the elements in
another order cannot be fused with it, and often copies them first. Once the trace is complete, a result with one reader
is stored in that reader's order instead, which changes no bit.

Autograd pads the gradient of each slice with zeros to the whole tensor, and then adds those. Where the slices do not
overlap, one concatenation does the same, except that it keeps the sign of a zero.
"""

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from hydra_node.compute.exact.graph import ELEMENTWISE, MAX_RANK, Node, Operator, View, contiguous_strides


def simplified(nodes: Sequence[Node], outputs: Iterable[View], backward_start: int | None) -> list[Node]:
    """Return nodes that give the `outputs` with less traffic. Each keeps its index, and some are no longer needed.

    `backward_start` is the index of the first node of the backward pass, if there is one.
    """
    nodes = list(nodes)
    reads = Counter(view.node for view in outputs)
    needed = []
    for index in reversed(range(len(nodes))):
        if reads[index]:
            needed.append(index)
            reads.update(view.node for view in nodes[index].operands)
    # Readers come first, so that an order passes up through a whole chain.
    for index in needed:
        if nodes[index].operator in ELEMENTWISE:
            _reorder_operands(index, nodes, reads)
    for index in reversed(needed):
        operands = tuple(_past_copy(view, nodes, reads) for view in nodes[index].operands)
        if operands != nodes[index].operands:
            nodes[index] = replace(nodes[index], operands=operands)
        if backward_start is not None and index >= backward_start and nodes[index].operator is Operator.ADD:
            _join_padded_terms(index, nodes, reads)
    return nodes


def _join_padded_terms(index: int, nodes: list[Node], reads: Counter[int]) -> None:
    """Simplify the addition at `index`, if it is `padded + padded` or `(other + padded) + padded`."""

    def is_own(view: View, operator: Operator) -> bool:
        node = nodes[view.node]
        return node.operator is operator and reads[view.node] == 1 and view.is_all_of(node)

    addition = nodes[index]
    earlier, last = addition.operands
    other = None
    if is_own(earlier, Operator.ADD) and nodes[earlier.node].shape == addition.shape:
        other, earlier = nodes[earlier.node].operands
    if not (is_own(earlier, Operator.CONCAT) and is_own(last, Operator.CONCAT)):
        return
    joined = _overlaid(nodes[earlier.node], nodes[last.node], nodes)
    if joined and other:
        place = max(earlier.node, last.node)  # which follows the parts of both
        nodes[place] = joined
        nodes[index] = replace(addition, operands=(other, replace(last, node=place)))
    elif joined:
        nodes[index] = joined


def _overlaid(first: Node, second: Node, nodes: Sequence[Node]) -> Node | None:
    """Return one concatenation that is the sum of two, if at each position one of those has zeros."""
    if (first.shape, first.value) != (second.shape, second.value):
        return None
    axis = first.value
    filled: list[tuple[int, View]] = []
    zeros = None
    for term in (first, second):
        starts = itertools.accumulate((part.shape[axis] for part in term.operands), initial=0)
        for start, part in zip(starts, term.operands, strict=False):
            if nodes[part.node].operator is Operator.CONSTANT and not nodes[part.node].value:
                zeros = part
            else:
                filled.append((start, part))
    if zeros is None:
        return None
    parts, end = [], 0
    for start, part in sorted(filled, key=lambda each: each[0]):
        if start < end:
            return None
        parts += [_with_length(zeros, axis, start - end), part]
        end = start + part.shape[axis]
    parts.append(_with_length(zeros, axis, first.shape[axis] - end))
    return replace(first, operands=tuple(part for part in parts if part.size))


def _with_length(view: View, axis: int, length: int) -> View:
    return replace(view, shape=(*view.shape[:axis], length, *view.shape[axis + 1 :]))


def _reorder_operands(reader: int, nodes: list[Node], reads: Counter[int]) -> None:
    """Store the results that only the node `reader` reads in the order in which it reads them, where that pays."""
    operands = list(nodes[reader].operands)
    for position, view in enumerate(operands):
        source = nodes[view.node]
        can_reorder = source.operator in ELEMENTWISE or source.operator is Operator.CONCAT
        if not can_reorder or reads[view.node] != 1 or view.size != source.size or view.is_all_of(source):
            continue
        reordered = _in_order_of(view, source)
        if reordered and _column_reads(reordered.operands) <= _column_reads([view, *source.operands]):
            nodes[view.node] = reordered
            operands[position] = replace(view, strides=contiguous_strides(view.shape))
    nodes[reader] = replace(nodes[reader], operands=tuple(operands))


def _column_reads(views: Iterable[View]) -> int:
    """Count the elements that are read apart from their neighbors in memory, which is slow on every device."""
    return sum(view.size for view in views if view.runs()[-1][1] > 1)


def _in_order_of(view: View, node: Node) -> Node | None:
    """Return a node whose result is a `view` of an elementwise node or a concatenation, if that only permutes it."""
    # Both the view and the node may merge axes that the other has apart, so cut the node's axes wherever either does.
    runs = view.runs()
    strides = contiguous_strides(node.shape)
    bounds = sorted({1, node.size, *strides, *(stride for _, stride in runs)})
    if bounds[0] == 0 or any(outer % inner for inner, outer in itertools.pairwise(bounds)):
        return None
    lengths = {inner: outer // inner for inner, outer in itertools.pairwise(bounds)}  # of each piece, by its stride
    pieces = [piece for length, stride in runs for piece in reversed(lengths) if stride <= piece < stride * length]
    if sorted(pieces) != list(lengths) or len(pieces) > MAX_RANK:
        return None
    axes = [next(axis for axis, stride in enumerate(strides) if stride <= piece) for piece in pieces]
    shape = tuple(lengths[piece] for piece in pieces)

    def permuted(operand: View) -> View:
        steps = (operand.strides[axis] * (piece // strides[axis]) for axis, piece in zip(axes, pieces, strict=True))
        return replace(operand, shape=shape, strides=tuple(steps))

    if node.operator is not Operator.CONCAT:
        return replace(node, shape=shape, operands=tuple(map(permuted, node.operands)))
    if axes.count(node.value) != 1:
        return None
    axis = axes.index(node.value)
    parts = tuple(_with_length(permuted(part), axis, part.shape[node.value]) for part in node.operands)
    return replace(node, shape=shape, operands=parts, value=axis)


def _past_copy(view: View, nodes: Sequence[Node], reads: Counter[int]) -> View:
    """Return a view of the original, if `view` reads a copy that keeps the order of all of it."""
    copy = nodes[view.node]
    if copy.operator is Operator.COPY and copy.operands[0].is_all_of(nodes[copy.operands[0].node]):
        original = copy.operands[0].node
        reads[original] += 1
        return replace(view, node=original)
    return view
