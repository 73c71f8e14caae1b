"""The conformer layers of w2v-BERT, in the form that traces to the fastest graph.

transformers' own forward pass looks up a vector for each pair of frames, which takes 600 MB for 30 seconds of sound,
and keeps every attention score for the backward pass. Here, each query is multiplied by the small table of distances
instead, and the backward pass computes the scores again. The channels stay last throughout.

See Gulati et al. 2020 (arXiv 2005.08100) for the layer, and Shaw et al. 2018 (arXiv 1803.02155) for relative keys.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

SCORES_AT_ONCE = 1 << 20
"""About how many attention scores are computed at a time, so that the passes over them stay in the CPU's cache."""

_HIDDEN = -1e30  # the score of padding. It is finite, so that a clip without any sound gives no NaN.


def run_layers(layers: Iterable[Any], states: Tensor, is_sound: Tensor) -> Tensor:
    """Run transformers' `Wav2Vec2BertEncoderLayer` modules without dropout, and return the states after the last.

    The result for the unpadded frames is that of transformers for the unpadded clip. That for padding has no meaning.

    Args:
        layers: Layers with `relative_key` positions. Their linear modules may have adapters.
        states: The input of the first layer, of the shape (clips, frames, width).
        is_sound: Booleans (clips, frames) that mark the unpadded frames, which come first in each clip.
    """
    for layer in layers:
        states = states + _feed_forward(layer.ffn1, layer.ffn1_layer_norm(states)) * 0.5
        states = states + _self_attention(layer.self_attn, layer.self_attn_layer_norm(states), is_sound)
        states = states + _convolution(layer.conv_module, states)
        states = states + _feed_forward(layer.ffn2, layer.ffn2_layer_norm(states)) * 0.5
        states = layer.final_layer_norm(states)
    return states


def _feed_forward(module: Any, states: Tensor) -> Tensor:
    result: Tensor = module.output_dense(module.intermediate_act_fn(module.intermediate_dense(states)))
    return result


def _convolution(module: Any, states: Tensor) -> Tensor:
    """Run the convolution module. It is causal, so the padding after a clip needs no mask."""
    states = module.layer_norm(states)
    content, gate = (functional.linear(states, half) for half in module.pointwise_conv1.weight.squeeze(2).chunk(2))
    history = module.depthwise_conv.kernel_size[0] - 1
    states = module.depthwise_conv(functional.pad(content * gate.sigmoid(), (0, 0, history, 0)).mT).mT
    states = module.activation(module.depthwise_layer_norm(states))
    return functional.linear(states, module.pointwise_conv2.weight.squeeze(2))


def _self_attention(module: Any, states: Tensor, is_sound: Tensor) -> Tensor:
    def heads(projected: Tensor) -> Tensor:
        return torch.unflatten(projected, 2, (module.num_heads, module.head_size)).transpose(1, 2)

    query = heads(module.linear_q(states) * module.scaling)
    key = heads(module.linear_k(states))
    value = heads(module.linear_v(states))
    # A softmax ignores what all its scores share. Without the first row, keys that lie far back need no term.
    table = module.distance_embedding.weight
    by_distance = query @ (table - table[:1]).T
    pairs = _Pairs.of(is_sound, module.left_max_position_embeddings, module.right_max_position_embeddings)
    attended = _Attention.apply(pairs, query, key, value, by_distance)
    result: Tensor = module.linear_out(attended.flatten(2))
    return result


class _Pairs(NamedTuple):
    """What the positions of a query and a key add to their attention score.

    A tensor `by_distance` (clips, heads, frames, left + 1 + right) has each query's term for the keys from `left`
    frames before it to `right` frames after it. Keys beyond those get the first term, which must be zero, or the last.

    Attributes:
        left: The distance beyond which all earlier keys are alike.
        right: The distance beyond which all later keys are alike.
        is_far_back: Whether a key is at least `left` frames before a query, as (queries, keys).
        is_far_ahead: Whether a key is at least `right` frames after a query.
        padding: The term (clips, 1, 1, keys) that hides the padding.
    """

    left: int
    right: int
    is_far_back: Tensor
    is_far_ahead: Tensor
    padding: Tensor

    @classmethod
    def of(cls, is_sound: Tensor, left: int, right: int) -> _Pairs:
        keys = torch.arange(is_sound.shape[1])
        queries = keys[:, None]
        padding = torch.where(is_sound, 0.0, _HIDDEN)[:, None, None]
        return cls(left, right, keys <= queries - left, keys >= queries + right, padding)

    def scores(self, query: Tensor, key: Tensor, by_distance: Tensor) -> Tensor:
        """Return the attention scores (clips, heads, queries, keys)."""
        products = query @ key.mT
        # Reading each row one element earlier than the last puts every term under its key, without a copy.
        rows = by_distance.clone(memory_format=torch.contiguous_format)
        near = rows.as_strided(products.shape, (*rows.stride()[:2], self.left + self.right, 1), self.left)
        terms = torch.where(self.is_far_ahead, rows[..., -1:], torch.where(self.is_far_back, 0.0, near))
        return products + terms + self.padding

    def distance_gradient(self, of_scores: Tensor) -> Tensor:
        """Return the gradient of `by_distance`, given that of the scores."""
        far_ahead = torch.where(self.is_far_ahead, of_scores, 0.0).sum(dim=-1, keepdim=True)
        frames, width = of_scores.shape[-1], self.left + self.right
        flat = functional.pad(of_scores.flatten(2), (self.left, self.right))
        near = flat.as_strided((*of_scores.shape[:3], width), (*flat.stride()[:2], frames + 1, 1))
        keys = torch.arange(frames)[:, None] + torch.arange(-self.left, self.right)
        return torch.cat([torch.where((keys >= 0) & (keys < frames), near, 0.0), far_ahead], dim=-1)


class _Attention(torch.autograd.Function):
    """Attention with relative keys, from tensors (clips, heads, frames, size) to one (clips, frames, heads, size).

    It works on a few heads at a time, and keeps no scores, like FlashAttention (Dao 2023, arXiv 2307.08691).
    """

    @staticmethod
    def forward(context: Any, pairs: _Pairs, *operands: Tensor) -> Tensor:
        query, key, value, by_distance = operands
        results = []
        context.pairs, context.softmaxes = pairs, []
        for heads in _head_groups(query):
            scores = pairs.scores(query[:, heads], key[:, heads], by_distance[:, heads])
            peak = scores.amax(dim=-1, keepdim=True)
            weights = (scores - peak).exp()
            normalizer = weights.sum(dim=-1, keepdim=True).reciprocal()
            results.append((weights @ value[:, heads] * normalizer).transpose(1, 2))
            context.softmaxes.append((peak, normalizer))
        result = torch.cat(results, dim=2)
        context.save_for_backward(query, key, value, by_distance, result)
        return result

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, by_distance, result = context.saved_tensors
        means = (gradient * result).sum(dim=-1, keepdim=True).transpose(1, 2)
        gradient = gradient.transpose(1, 2)
        parts = []
        for heads, (peak, normalizer) in zip(_head_groups(query), context.softmaxes, strict=True):
            queries, keys = query[:, heads], key[:, heads]
            of_weights = gradient[:, heads] @ value[:, heads].mT
            weights = (context.pairs.scores(queries, keys, by_distance[:, heads]) - peak).exp() * normalizer
            of_scores = weights * (of_weights - means[:, heads])
            of_distances = context.pairs.distance_gradient(of_scores)
            parts.append((of_scores @ keys, of_scores.mT @ queries, weights.mT @ gradient[:, heads], of_distances))
        # The heads of a frame are adjacent in memory, as the projections need them.
        joined = (torch.cat([each.transpose(1, 2) for each in groups], dim=2) for groups in zip(*parts, strict=True))
        return None, *(each.transpose(1, 2) for each in joined)


def _head_groups(query: Tensor) -> list[slice]:
    clips, heads, frames, _ = query.shape
    size = max(1, SCORES_AT_ONCE // (clips * frames * frames))
    return [slice(first, first + size) for first in range(0, heads, size)]
