"""The forward and backward pass of attention, in chunks of queries.

As in FlashAttention (Dao 2023, arXiv 2307.08691), the probabilities themselves are never computed. The result is
normalized instead, and it also yields the sum that the gradient of the softmax needs.

Several heads of queries may share one head of keys and values (Ainslie et al. 2023, arXiv 2305.13245). The queries of
such a *group* become rows of one matrix, so keys and values are not repeated, and the products that give their
gradients also sum over the group. A *grouped* tensor has the shape (..., key heads, positions, group, width), in which
the rows of a chunk are adjacent.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from hydra_node.compute.exact.builder import Value, ValueKind, concat, equal, matmul, where
from hydra_node.compute.exact.graph import Shape
from hydra_node.compute.exact.lowering.pointwise import exp, maximum
from hydra_node.compute.exact.lowering.shapes import sum_of_slices

_LOWEST = float(np.finfo(np.float32).min)


class Chunk(NamedTuple):
    """The positions of some adjacent `queries`, and of the `keys` that those queries are compared with."""

    queries: range
    keys: range


@dataclass(frozen=True)
class Attention:
    """Computes `softmax(scale * query @ key.mT + mask) @ value`, with zeros for a query that sees no key.

    Queries have the shape (..., heads, queries, width), and keys and values (..., key heads, keys, width). A mask has
    the same rank, and the shape (..., heads, queries, keys), in which all but the last two axes may have length 1.

    Attributes:
        heads: The shape (..., key heads).
        group: The number of query heads for each key head.
        chunks: Cover all queries, in order.
        scale: The factor of the scores.
        recomputes: Whether the backward pass computes the scores again, so that no two chunks' are in memory at once.
    """

    heads: Shape
    group: int
    chunks: Sequence[Chunk]
    scale: float
    recomputes: bool

    def forward(self, query: Value, key: Value, value: Value, mask: Value | None) -> tuple[Value, list[Value]]:
        """Return the result (..., heads, queries, width), and the tensors to save for `backward`."""
        query = self._grouped(query * self.scale)
        query = _matrices(query.contiguous() if len(self.chunks) > 1 else query, self.heads)
        key, value = _matrices(key, self.heads), _matrices(value, self.heads)
        products, sums, kept = [], [], []
        for chunk in self.chunks:
            scores = self._scores(chunk, query, key, mask)
            # For a query that sees no key, subtracting the true peak would compute -inf - -inf, which is NaN.
            peak = maximum(scores.max([-1]), _LOWEST)
            weights = exp(scores - peak)
            sums.append(weights.sum([-1]))
            products.append(self._unfolded(matmul(_matrices(weights, self.heads), _seen(value, chunk).move(1, 2))))
            kept.append(peak if self.recomputes else weights)
        total = _joined(sums)
        normalizer = where(equal(total, 0), 0.0, 1 / total)
        result = _joined(products) * normalizer
        return self._ungrouped(result), [query, key, value, result, normalizer, *kept]

    def backward(
        self, gradient: Value, saved: Sequence[Value], mask: Value | None
    ) -> tuple[Value, Value, Value, Value | None]:
        """Return the gradients of the query, the key, the value and a mask of floats, given that of the result."""
        query, key, value, result, normalizer, *kept = saved
        gradient = self._grouped(gradient)
        mean = (result * gradient).sum([-1]) * normalizer
        normalized = _matrices(gradient.contiguous() * normalizer, self.heads)
        of_query, of_mask = [], []
        of_key: dict[range, Value] = {}
        of_value: dict[range, Value] = {}
        # The last chunks of a causal mask are the largest, so the others then fit into the memory that those free.
        for chunk, peak_or_weights in reversed(list(zip(self.chunks, kept, strict=True))):
            rows = self._rows(normalized, chunk)
            weights = peak_or_weights
            if self.recomputes:
                weights = exp(self._scores(chunk, query, key, mask) - peak_or_weights)
            _accumulate(of_value, chunk.keys, matmul(_matrices(weights, self.heads).move(1, 2), rows.move(1, 2)))
            of_weights = self._unfolded(matmul(rows, _seen(value, chunk)))
            of_scores = weights * (of_weights - mean.narrow(-3, chunk.queries.start, len(chunk.queries)))
            if mask is not None and mask.kind is ValueKind.FLOAT:
                of_mask.append(self._mask_gradient(of_scores, chunk, mask))
            of_scores = _matrices(of_scores, self.heads)
            of_query.append(self._unfolded(matmul(of_scores, _seen(key, chunk).move(1, 2))))
            _accumulate(of_key, chunk.keys, matmul(of_scores.move(1, 2), self._rows(query, chunk).move(1, 2)))
        return (
            self._ungrouped(_joined(of_query[::-1]) * self.scale),
            self._total(of_key, key.shape[1]),
            self._total(of_value, key.shape[1]),
            concat(of_mask[::-1], -2) if of_mask else None,
        )

    def _scores(self, chunk: Chunk, query: Value, key: Value, mask: Value | None) -> Value:
        scores = self._unfolded(matmul(self._rows(query, chunk), _seen(key, chunk)))
        if mask is None:
            return scores
        mask = self._grouped(mask).narrow(-3, chunk.queries.start, len(chunk.queries))
        mask = mask.narrow(-1, chunk.keys.start, len(chunk.keys))
        # As in torch, a score that is NaN stays NaN where it is masked.
        return where(mask, scores, scores - math.inf) if mask.kind is ValueKind.BOOL else scores + mask

    def _mask_gradient(self, of_scores: Value, chunk: Chunk, mask: Value) -> Value:
        shared_axes = [axis for axis, length in enumerate(self._grouped(mask).shape) if length == 1]
        return sum_of_slices({chunk.keys: self._ungrouped(of_scores.sum(shared_axes))}, -1, mask.shape[-1])

    def _total(self, parts: dict[range, Value], keys: int) -> Value:
        """Add up the gradients of spans of keys, and store the sum by position, as `_joined` does."""
        by_position = {span: each.reshape((*self.heads, *each.shape[1:])).move(-2, -3) for span, each in parts.items()}
        return sum_of_slices(by_position, -3, keys).move(-3, -2)

    def _grouped(self, tensor: Value) -> Value:
        *samples, heads, positions, width = tensor.shape
        group = min(heads, self.group)
        return tensor.reshape((*samples, heads // group, group, positions, width)).move(-3, -2)

    def _ungrouped(self, grouped: Value) -> Value:
        *samples, _, positions, _, width = grouped.shape
        return grouped.move(-2, -3).reshape((*samples, -1, positions, width))

    def _unfolded(self, matrices: Value) -> Value:
        return matrices.reshape((*self.heads, -1, self.group, matrices.shape[-1]))

    def _rows(self, matrices: Value, chunk: Chunk) -> Value:
        return matrices.narrow(1, chunk.queries.start * self.group, len(chunk.queries) * self.group)


def _matrices(tensor: Value, heads: Shape) -> Value:
    return tensor.reshape((math.prod(heads), -1, tensor.shape[-1]))


def _seen(matrices: Value, chunk: Chunk) -> Value:
    return matrices.narrow(1, chunk.keys.start, len(chunk.keys))


def _joined(chunks: Sequence[Value]) -> Value:
    """Concatenate grouped chunks. The heads of a position are stored together, as the next layer reads them."""
    return concat([chunk.move(-3, -4) for chunk in chunks], -4).contiguous().move(-4, -3)


def _accumulate(sums: dict[range, Value], span: range, term: Value) -> None:
    sums[span] = sums[span] + term if span in sums else term
