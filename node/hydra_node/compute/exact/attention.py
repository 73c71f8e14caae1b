"""Trace attention over long sequences in chunks of queries.

Attention compares every query with every key, so its time and memory grow with the square of the length. A chunk of
queries needs only its own rows of that square (Rabe and Staats 2021, arXiv 2112.05682), and only the keys that the mask
lets it see. For a causal mask that skips nearly half of the work, and for a sliding window more.

The scores of a long sequence do not fit in a processor's cache, so each pass over them is slow. `_Attention` needs
three fewer passes than torch's own operators do.
"""

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from hydra_node.compute.exact.graph import Array

CHUNK_QUERIES = 128
MAX_CHUNKS = 16  # each adds about fifty nodes to every layer
MAX_KEPT_SCORES = 1 << 24
"""The most attention scores (query-key products) that one layer keeps in memory for the backward pass.

If a layer has more, the backward pass computes them again, for one chunk of queries at a time.
"""


def chunked_attention(  # noqa: PLR0917  # the arguments of torch's function
    evaluate: Callable[[Tensor], Array | None],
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

    Args:
        evaluate: Returns the content of a traced tensor, or None if it depends on the data or the weights.
    """
    queries, keys = query.shape[-2], key.shape[-2]
    is_large = query.shape[:-1].numel() * keys > MAX_KEPT_SCORES
    is_valid = attn_mask is None or (attn_mask.dim() >= 2 and not is_causal)
    # Random draws depend on the shape of a tensor, so chunks would drop other scores than torch is made to.
    if max(queries, keys) < CHUNK_QUERIES or dropout_p or not is_valid:
        return functional.scaled_dot_product_attention(
            query, key, value, attn_mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa
        )

    if enable_gqa:
        key, value = (each.repeat_interleave(query.shape[-3] // each.shape[-3], dim=-3) for each in (key, value))
    query = query * (1 / math.sqrt(query.shape[-1]) if scale is None else scale)
    mask = torch.ones(queries, keys, dtype=torch.bool).tril() if is_causal else attn_mask
    can_chunk = queries >= 2 * CHUNK_QUERIES
    visible = _visible(evaluate, mask, queries, keys) if can_chunk else None
    if not can_chunk or (visible is None and not is_large):
        return _attend(query, key, value, mask)

    height = CHUNK_QUERIES * math.ceil(queries / (CHUNK_QUERIES * MAX_CHUNKS))
    results = []
    for number, chunk in enumerate(torch.split(query, height, dim=-2)):
        rows = slice(number * height, (number + 1) * height)
        columns = slice(None) if visible is None else _span(visible[rows])
        chunk_mask = None if mask is None else mask.expand(*mask.shape[:-2], queries, keys)[..., rows, columns]
        operands = (chunk, key[..., columns, :], value[..., columns, :], chunk_mask)
        if is_large and torch.is_grad_enabled():
            from torch.utils.checkpoint import checkpoint  # its first call imports the compiler, which takes seconds

            results.append(checkpoint(_attend, *operands, use_reentrant=False, preserve_rng_state=False))
        else:
            results.append(_attend(*operands))
    return torch.cat(results, dim=-2)


def _visible(evaluate: Callable[[Tensor], Array | None], mask: Tensor | None, queries: int, keys: int) -> Array | None:
    """Return whether any sample or attention head lets each query see each key, or None if no score is masked."""
    content = None if mask is None else evaluate(mask)
    if content is None:
        return None
    is_seen = content != -math.inf if content.dtype == np.float32 else content != 0
    visible = np.broadcast_to(is_seen.reshape(-1, *is_seen.shape[-2:]).any(axis=0), (queries, keys))
    return None if visible.all() else visible


def _span(visible: Array) -> slice:
    """Return the shortest run of keys that holds all that some query sees. It has one key if there are none."""
    seen = np.flatnonzero(visible.any(axis=0))
    if not len(seen):
        return slice(0, 1)
    return slice(int(seen[0]), int(seen[-1]) + 1)


def _attend(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
    scores = query @ key.mT
    if mask is not None:
        scores = scores + (torch.where(mask, 0.0, -math.inf) if mask.dtype is torch.bool else mask)
    attended: Tensor = _Attention.apply(scores, value)
    return attended


class _Attention(torch.autograd.Function):
    """`softmax(scores) @ value`, with zeros for a query that sees no key.

    As in FlashAttention (Dao 2023, arXiv 2307.08691), the probabilities themselves are never computed. The result is
    normalized instead, and it also yields the sum that the gradient of the softmax needs.
    """

    @staticmethod
    def forward(context: Any, scores: Tensor, value: Tensor) -> Tensor:
        peak = scores.amax(dim=-1, keepdim=True)
        is_blind = peak == -math.inf
        # For a query that sees no key, subtracting the peak would compute -inf - -inf, which is NaN.
        weights = (scores - torch.where(is_blind, 0.0, peak)).exp()
        normalizer = torch.where(is_blind, 0.0, 1 / weights.sum(dim=-1, keepdim=True))
        result = weights @ value * normalizer
        context.save_for_backward(weights, normalizer, value, result)
        return result

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        weights, normalizer, value, result = context.saved_tensors
        normalized = gradient * normalizer
        of_value = weights.mT @ normalized
        mean = (normalized * result).sum(dim=-1, keepdim=True)
        return weights * (normalized @ value.mT - mean), of_value
