"""A pre-norm transformer for language modeling (Vaswani et al. 2017, Radford et al. 2019)."""

import math

import torch
from torch import nn
from torch.nn import functional

from hydra_node.training.config.model_config import GptSpec
from hydra_node.training.models.dropout import Dropout

EMBEDDING_SCALE = 0.1


class Gpt(nn.Module):
    """Causal language model: (N, length) token IDs -> (N, length, classes) next-token logits."""

    def __init__(self, spec: GptSpec, length: int, classes: int) -> None:
        super().__init__()
        self.body = Backbone(spec, classes, length)
        self.head = nn.Linear(spec.width, classes)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(self.body(tokens.long()))
        return logits


class Backbone(nn.Module):
    """Token and position embeddings, transformer blocks and a final layer norm."""

    def __init__(self, spec: GptSpec, vocabulary: int, length: int) -> None:
        super().__init__()
        self.tokens = _embedding(vocabulary, spec.width)
        self.places = _embedding(length, spec.width)
        self.blocks = nn.ModuleList(
            Block(spec.width, spec.heads, spec.layers, spec.dropout) for _ in range(spec.layers)
        )
        self.norm = nn.LayerNorm(spec.width)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Map (N, length) to (N, length, width)."""
        values = self.tokens(tokens) + self.places.weight[: tokens.shape[1]]
        for block in self.blocks:
            values = block(values)
        result: torch.Tensor = self.norm(values)
        return result


class Block(nn.Module):
    """Residual self-attention followed by a residual MLP with 4x expansion, on (N, length, width) inputs."""

    def __init__(self, width: int, heads: int, layers: int, dropout: float) -> None:
        super().__init__()
        self.heads = heads
        self.norms = nn.ModuleList([nn.LayerNorm(width), nn.LayerNorm(width)])
        self.queries = nn.Linear(width, 3 * width)
        self.attended = _residual(nn.Linear(width, width), layers)
        self.wide = nn.Linear(width, 4 * width)
        self.narrow = _residual(nn.Linear(4 * width, width), layers)
        self.dropout = nn.ModuleList([Dropout(dropout), Dropout(dropout)])

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        samples, length, width = values.shape
        qkv = self.queries(self.norms[0](values)).view(samples, length, 3, self.heads, width // self.heads)
        query, key, value = qkv.permute(2, 0, 3, 1, 4)
        attention = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        values = values + self.dropout[0](self.attended(attention.transpose(1, 2).reshape(samples, length, width)))
        wide = functional.gelu(self.wide(self.norms[1](values)), approximate="tanh")
        result: torch.Tensor = values + self.dropout[1](self.narrow(wide))
        return result


def _embedding(count: int, width: int) -> nn.Embedding:
    embedding = nn.Embedding(count, width)
    embedding.start_scale = EMBEDDING_SCALE  # type: ignore[assignment]  # read by factory.build
    return embedding


def _residual(linear: nn.Linear, layers: int) -> nn.Linear:
    """Scale down the initialization of a residual projection, since the branches add up with depth."""
    linear.start_scale = 1 / math.sqrt(2 * layers)  # type: ignore[assignment]  # read by factory.build
    return linear
