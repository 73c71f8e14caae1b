"""Trace attention over long sequences in chunks of queries.

Attention compares every query with every key, so its time and memory grow with the square of the length. A chunk of
queries needs only its own rows of that square (Rabe and Staats 2021, arXiv 2112.05682), and only the keys that the mask
lets it see. For a causal mask that skips nearly half of the work, and for a sliding window more.

The scores of a long sequence do not fit in a processor's cache, so each pass over them is slow. This module chooses the
chunks, and hands them to `lowering.attention`, which needs fewer passes than torch's own operators do.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from hydra_node.compute.exact.builder import Value
from hydra_node.compute.exact.graph import Array
from hydra_node.compute.exact.lowering.attention import Attention, Chunk
from hydra_node.compute.exact.lowering.layers import requested

CHUNK_QUERIES = 128
MAX_CHUNKS = 16  # each adds about twenty nodes to every layer
MAX_KEPT_SCORES = 1 << 24
"""The most attention scores (query-key products) that one layer keeps in memory for the backward pass.

If a layer has more, the backward pass computes them again, for one chunk of queries at a time.
"""


class Tracer(NamedTuple):
    """The functions of the tracer that `chunked_attention` needs.

    Attributes:
        value: Returns the graph value for which a tensor stands.
        tensor: Returns a traced tensor that stands for a graph value.
        evaluate: Returns the content of a traced tensor, or None if it depends on the data or the weights.
        unrepeated: Returns the tensor whose heads were repeated to make a given one, or else the given one.
    """

    value: Callable[[Tensor], Value]
    tensor: Callable[[Value], Tensor]
    evaluate: Callable[[Tensor], Array | None]
    unrepeated: Callable[[Tensor], Tensor]


def chunked_attention(  # noqa: PLR0917  # the arguments of torch's function
    tracer: Tracer,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor:
    """Trace torch's `scaled_dot_product_attention` in a form that needs less time and memory for long sequences.

    Long sequences are processed in chunks of queries, which skip the keys that a constant mask hides. Short ones, and
    attention with dropout, use torch's own function. All arguments after the first are those of that function.
    """
    queries, keys = query.shape[-2], key.shape[-2]
    is_valid = attn_mask is None or (attn_mask.dim() >= 2 and not is_causal)
    is_empty = not (query.numel() and key.numel() and value.numel())
    # Random draws depend on the shape of a tensor, so chunks would drop other scores than torch is made to.
    if max(queries, keys) < CHUNK_QUERIES or dropout_p or is_empty or not is_valid:
        return functional.scaled_dot_product_attention(
            query, key, value, attn_mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa
        )

    mask = torch.ones(queries, keys, dtype=torch.bool).tril() if is_causal else attn_mask
    is_large = query.shape[:-1].numel() * keys > MAX_KEPT_SCORES
    chunks = _chunks(tracer, mask, queries, keys, is_large=is_large)
    shared_key, shared_value = tracer.unrepeated(key), tracer.unrepeated(value)
    if enable_gqa:
        key, value = (each.repeat_interleave(query.shape[-3] // each.shape[-3], dim=-3) for each in (key, value))
    operands = [query, key, value] if mask is None else [query, key, value, mask]
    leading = np.broadcast_shapes(*(each.shape[:-2] for each in operands))
    *samples, heads = leading or (1,)

    scale = 1 / math.sqrt(query.shape[-1]) if scale is None else scale
    # For few keys, `matmul` may scale the scores instead of the queries, depending on the layout of the queries. Heads
    # are grouped only where that cannot change the rounding.
    rounds_alike = min(len(chunk.keys) for chunk in chunks) >= query.shape[-1] or math.frexp(scale)[0] == 0.5
    key_heads = heads
    if rounds_alike and key.shape[-3:-2] == (heads,) and shared_key.shape[:-1] == shared_value.shape[:-1]:
        key, value, key_heads = shared_key, shared_value, shared_key.shape[-3]
    query = query.expand(*samples, heads, -1, -1)
    key, value = (each.expand(*samples, key_heads, -1, -1) for each in (key, value))
    if mask is not None:
        mask = mask.expand(*[1] * (query.dim() - mask.dim()), *mask.shape[:-2], queries, keys)

    attention = Attention((*samples, key_heads), heads // key_heads, chunks, scale, is_large and len(chunks) > 1)
    result: Tensor = _Attend.apply(tracer, attention, query, key, value, mask)
    return result if leading else result[0]


def _chunks(tracer: Tracer, mask: Tensor | None, queries: int, keys: int, *, is_large: bool) -> list[Chunk]:
    """Divide the queries into chunks, if that saves work or if the scores are too large to keep."""
    can_chunk = queries >= 2 * CHUNK_QUERIES
    visible = _visible(tracer, mask, queries, keys) if can_chunk else None
    if not can_chunk or (visible is None and not is_large):
        return [Chunk(range(queries), range(keys))]
    height = CHUNK_QUERIES * math.ceil(queries / (CHUNK_QUERIES * MAX_CHUNKS))
    rows = [range(first, min(first + height, queries)) for first in range(0, queries, height)]
    return [Chunk(each, range(keys) if visible is None else _span(visible[each.start : each.stop])) for each in rows]


def _visible(tracer: Tracer, mask: Tensor | None, queries: int, keys: int) -> Array | None:
    """Return whether any sample or attention head lets each query see each key, or None if no score is masked."""
    content = None if mask is None else tracer.evaluate(mask)
    if content is None:
        return None
    is_seen = content != -math.inf if content.dtype == np.float32 else content != 0
    visible = np.broadcast_to(is_seen.reshape(-1, *is_seen.shape[-2:]).any(axis=0), (queries, keys))
    return None if visible.all() else visible


def _span(visible: Array) -> range:
    """Return the shortest run of keys that holds all that some query sees. It has one key if there are none."""
    seen = np.flatnonzero(visible.any(axis=0))
    if not len(seen):
        return range(1)
    return range(int(seen[0]), int(seen[-1]) + 1)


class _Attend(torch.autograd.Function):
    """Makes the two passes of an `Attention` one operator of autograd."""

    @staticmethod
    def forward(context: Any, tracer: Tracer, attention: Attention, *operands: Tensor) -> Tensor:
        *others, mask = operands
        query, key, value = map(tracer.value, others)
        result, saved = attention.forward(query, key, value, None if mask is None else tracer.value(mask))
        context.tracer, context.attention = tracer, attention
        context.save_for_backward(mask, *map(tracer.tensor, saved))
        return tracer.tensor(result)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        tracer = context.tracer
        mask, *saved = (None if each is None else tracer.value(each) for each in context.saved_tensors)
        gradients = context.attention.backward(tracer.value(gradient), saved, mask)
        wanted = requested(gradients, context.needs_input_grad[2:])
        return None, None, *(None if each is None else tracer.tensor(each) for each in wanted)
