"""Train the rows of a few tokens in an otherwise frozen vocabulary.

A base model has never written its chat template's tokens, so their rows in the output layer resemble those of all other
unused tokens. No adapter below that layer can then make one of them likely, and the model would never end its turn.

peft's `trainable_token_indices` computes the same function, but copies and differentiates the whole matrix for every
batch, which costs a trainer as much memory as training all of it.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

_USUAL_WIDTH = 512


class _ChangedRows(nn.Module):
    """An embedding or an output layer, with a `change` added to the rows `tokens` of its weight."""

    def __init__(self, layer: Any, tokens: Sequence[int], change: nn.Parameter) -> None:
        super().__init__()
        # These two follow peft's names, by which an export tells adapters from the base model.
        self.base_layer = layer
        self.lora_rows = change
        self.tokens = list(tokens)

    @property
    def weight(self) -> Any:
        """The frozen matrix, whose type some models look up."""
        return self.base_layer.weight

    @property
    def change(self) -> Tensor:
        """What is added to the rows, of shape (tokens, width)."""
        # A step of Adam moves a logit in proportion to the width, which in a narrow model is too slow for a short job.
        return self.lora_rows * max(1, _USUAL_WIDTH / self.lora_rows.shape[1])

    def forward(self, inputs: Tensor) -> Any:
        if isinstance(self.base_layer, nn.Embedding):
            change = self._one_hot(inputs) @ self.change * getattr(self.base_layer, "embed_scale", 1)
        else:
            vocabulary = torch.arange(len(self.weight))
            change = inputs @ self.change.T @ self._one_hot(vocabulary).T
        return self.base_layer(inputs) + change

    def _one_hot(self, ids: Tensor) -> Tensor:
        return (ids.unsqueeze(-1) == torch.tensor(self.tokens)).to(self.lora_rows.dtype)


def make_trainable(model: Any, tokens: Sequence[int]) -> None:
    """Make the output layer's rows for some token IDs trainable, in a language model whose other rows stay frozen.

    The model is modified in place. If its input embeddings are tied to the output layer, they change with it.
    """
    output = model.get_output_embeddings()
    embedding = model.get_input_embeddings()
    change = nn.Parameter(torch.zeros(len(tokens), output.weight.shape[1]))
    model.set_output_embeddings(_ChangedRows(output, tokens, change))
    if embedding.weight is output.weight:
        model.set_input_embeddings(_ChangedRows(embedding, tokens, change))
