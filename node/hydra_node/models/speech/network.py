"""The speech model that a job trains: the lower layers of w2v-BERT, some of them with LoRA, and a small CTC head.

The head has the form of transformers' adapter layers without their attention, so that transformers loads the export.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.models.speech.conformer import run_layers

HEAD_WIDTH, HEAD_LAYERS, HEAD_KERNEL = 128, 3, 5
LOST_FRAMES = HEAD_LAYERS * (HEAD_KERNEL - 1)
"""How many frames fewer the head gives than it gets. transformers does not pad an adapter's convolutions."""
FEATURE_LEVELS = 16
"""A sample holds its normalized spectrogram as integers, which are this many times the values."""

_STATE_BLOCK = 64  # channels that share a scale when the frozen layers' result is rounded to 8 bits
_SCALE_LEVELS, _STATE_LEVELS = 256, 127
_MASK_STARTS, _MASK_FRAMES = 0.04, 5  # which hide a fifth of a clip (Park et al. 2019, arXiv 1904.08779)
_DROPOUT = 0.3


class LoraLinear(nn.Module):
    """A frozen linear layer, whose weight gains the trained product `lora_B @ lora_A`."""

    def __init__(self, base: nn.Linear, rank: int) -> None:
        super().__init__()
        self.weight, self.bias = base.weight, base.bias
        bound = base.in_features**-0.5
        self.lora_A = nn.Parameter(torch.empty(rank, base.in_features).uniform_(-bound, bound))
        self.lora_B = nn.Parameter(torch.zeros(base.out_features, rank))

    def forward(self, inputs: Tensor) -> Tensor:
        change = functional.linear(functional.linear(inputs, self.lora_A), self.lora_B)
        return functional.linear(inputs, self.weight, self.bias) + change


class _HeadLayer(nn.Module):
    def __init__(self, width: int, inner: int) -> None:
        super().__init__()
        self.residual_layer_norm = nn.LayerNorm(width)
        self.residual_conv = nn.Linear(HEAD_KERNEL * width, 2 * width)  # as a matrix, which Muon can update
        self.ffn_layer_norm = nn.LayerNorm(width)
        self.ffn = nn.ModuleDict(
            {"intermediate_dense": nn.Linear(width, inner), "output_dense": nn.Linear(inner, width)}
        )

    def forward(self, states: Tensor) -> Tensor:
        states = functional.glu(
            self.residual_conv(torch.cat(_shifts(self.residual_layer_norm(states), HEAD_KERNEL), 2))
        )
        inner = functional.gelu(self.ffn["intermediate_dense"](self.ffn_layer_norm(states)))
        changed: Tensor = states + self.ffn["output_dense"](inner)
        return changed


class _Head(nn.Module):
    def __init__(self, config: Any) -> None:
        super().__init__()
        self.width = config.num_attention_heads * (
            min(HEAD_WIDTH, config.hidden_size // 2) // config.num_attention_heads
        )
        self.proj = nn.Linear(config.hidden_size, self.width)
        self.proj_layer_norm = nn.LayerNorm(self.width)
        inner = min(2 * self.width, config.intermediate_size)
        self.layers = nn.Sequential(*(_HeadLayer(self.width, inner) for _ in range(HEAD_LAYERS)))

    def forward(self, states: Tensor) -> Tensor:
        result: Tensor = self.layers(self.proj_layer_norm(self.proj(states)))
        return result


class CtcNetwork(nn.Module):
    """Maps a clip's spectrogram to the log probabilities of a blank and of each letter in every 20 ms.

    Args:
        encoder: A frozen `Wav2Vec2BertModel`, which is modified.
        letters: The number of letters.
        tuned: The number of the encoder's top layers that get LoRA adapters.
        rank: The rank of those.
    """

    def __init__(self, encoder: Any, letters: int, tuned: int, rank: int) -> None:
        super().__init__()
        self.config = encoder.config
        self.wav2vec2_bert = encoder
        self.frozen = len(encoder.encoder.layers) - tuned
        for owner in list(encoder.encoder.layers[self.frozen :].modules()):
            for name, child in list(owner.named_children()):
                if isinstance(child, nn.Linear):
                    setattr(owner, name, LoraLinear(child, rank))
        self.adapter = _Head(self.config)
        self.lm_head = nn.Linear(self.adapter.width, 1 + letters)

    def forward(self, features: Tensor, frames: Tensor) -> Tensor:
        """Return (B, T - LOST_FRAMES, 1 + letters) for `features` (B, T, 160), of which so many `frames` are sound."""
        layers = list(self.wav2vec2_bert.encoder.layers)
        projection = self.wav2vec2_bert.feature_projection
        is_sound = torch.arange(features.shape[1]) < frames[:, None]
        states = run_layers(layers[: self.frozen], projection.projection(projection.layer_norm(features)), is_sound)
        states = _in_8_bits(torch.where(is_sound[..., None], states, 0.0))
        if self.training:
            starts = torch.rand(len(states), states.shape[1] + _MASK_FRAMES - 1, 1)
            is_hidden = torch.cat(_shifts(starts, _MASK_FRAMES), 2).amin(2, keepdim=True) < _MASK_STARTS
            states = torch.where(is_hidden, states.sum(1, keepdim=True) / frames[:, None, None], states)
        states = functional.dropout(run_layers(layers[self.frozen :], states, is_sound), _DROPOUT, self.training)
        return functional.log_softmax(self.lm_head(self.adapter(states)), dim=2)


def ctc_loss(model: nn.Module, batch: Mapping[str, Tensor], slots: int) -> dict[str, Tensor]:
    """Return each sample's "loss" in nats, and the number of its letters as "targets". None has more than `slots`."""
    labels = batch["label"][:, :slots]
    count = (labels > 0).sum(dim=1)
    log_probs = model(batch["input"] / FEATURE_LEVELS, batch["frames"]).transpose(0, 1)
    loss = functional.ctc_loss(log_probs, labels, batch["frames"] - LOST_FRAMES, count, 0, "none", True)
    return {"loss": loss, "targets": count.float()}


def _shifts(states: Tensor, count: int) -> list[Tensor]:
    """Return `count` views of `states` (B, T, width), each starting a frame later, with T - count + 1 frames."""
    return [states[:, start : states.shape[1] - count + 1 + start] for start in range(count)]


def _in_8_bits(states: Tensor) -> Tensor:
    """Round the frozen layers' result by way of integers, at which `compute.engine.frozen_stage` cuts the graph."""
    blocks = torch.unflatten(states, 2, (-1, min(_STATE_BLOCK, states.shape[2])))
    scale = ((blocks.abs().amax(3, keepdim=True) * _SCALE_LEVELS).long() + 1) / (_SCALE_LEVELS * _STATE_LEVELS)
    return ((blocks / scale).round().long() * scale).flatten(2)
