"""Compute a language model's loss only for the tokens that count, and for a few hundred of them at a time.

Logits have a value for each token and each entry of the vocabulary: 620 MB for 1,024 tokens of Qwen, and the loss needs
three such tensors at once. If they are computed in chunks, recomputation can keep all but one chunk out of memory.
"""

import contextlib
import copy
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from hydra_node.models.draft import IGNORE_INDEX, token_loss

CHUNK_TOKENS = 256
"""The tokens in a chunk. With fewer, quantizing the output layer again for each chunk would take noticeable time."""
MAX_WHOLE_LOGITS = 1 << 24
MAX_TARGET_SHARE = 0.9
"""The share of a text's tokens that count toward the loss above which picking them out would save no time."""


def next_token_loss(model: Any, tokens: Tensor, targets: Tensor, slots: int | None = None) -> dict[str, Tensor]:
    """Return the `token_loss` of a causal language model.

    Padding must follow each text. No token attends to later ones, so the model then needs no mask. That leaves its
    causal mask independent of the data, which lets a trace skip the masked half of the attention.

    Args:
        model: A transformers model, possibly with adapters.
        tokens: The input IDs (B, length).
        targets: The token that follows each of them, or IGNORE_INDEX (B, length).
        slots: The most targets that a text has, for which alone logits are computed. None for all tokens.
    """
    vocabulary = len(model.get_output_embeddings().weight)
    chunk_tokens = CHUNK_TOKENS
    has_prompts = slots is not None and slots <= MAX_TARGET_SHARE * tokens.shape[1]
    positions, wanted = _find_targets(targets, slots) if slots and has_prompts else (None, targets)
    if wanted.numel() * vocabulary <= MAX_WHOLE_LOGITS:
        chunk_tokens = wanted.numel()
    if not has_prompts and wanted.numel() <= chunk_tokens:
        return token_loss(model(input_ids=tokens, use_cache=False).logits, targets)

    # Architectures scale or cap their logits in their own ways. So the model itself is called for each chunk, with a
    # decoder that runs only once and then hands out its result piece by piece.
    decoder = model.get_decoder()
    run_decoder = decoder.forward
    outputs: list[Any] = []
    chunks: list[Tensor] = []

    def next_chunk(*args: Any, **kwargs: Any) -> Any:
        if not outputs:
            whole = run_decoder(*args, **kwargs)
            if not hasattr(whole, "last_hidden_state"):  # `get_decoder` found the output layer, or the model
                return whole
            outputs.append(whole)
            hidden = whole.last_hidden_state.flatten(0, 1)
            chunks.extend(torch.split(hidden if positions is None else hidden.index_select(0, positions), chunk_tokens))
        output = copy.copy(outputs[0])
        output.last_hidden_state = chunks.pop(0).unsqueeze(0)
        return output

    scores = []
    with _replacing_forward(decoder, next_chunk):
        for chunk_targets in torch.split(wanted.reshape(-1, 1), chunk_tokens):
            logits = model(input_ids=tokens, use_cache=False).logits
            if not outputs:  # this architecture calls no decoder as a whole
                return token_loss(logits, targets)
            scores.append(token_loss(logits.transpose(0, 1), chunk_targets))  # each token as a sample
    return {name: torch.cat([each[name] for each in scores]).view_as(wanted).sum(dim=1) for name in scores[0]}


def _find_targets(targets: Tensor, slots: int) -> tuple[Tensor, Tensor]:
    """Return the flat positions (B * slots,) of each text's first targets, and those targets (B, slots).

    A slot that a text does not need gets its last position, and IGNORE_INDEX.
    """
    rows, length = targets.shape
    counted = (targets != IGNORE_INDEX).cumsum(dim=1)
    numbers = torch.arange(slots)
    # The target with the number n lies after all positions up to which there are at most n targets.
    columns = (counted[:, None, :] <= numbers[:, None]).sum(dim=2).clamp(max=length - 1)
    found = torch.where(numbers < counted[:, -1:], targets.gather(1, columns), IGNORE_INDEX)
    return (columns + length * torch.arange(rows)[:, None]).flatten(), found


@contextlib.contextmanager
def _replacing_forward(module: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    attributes = vars(module)
    previous = attributes.get("forward")  # usually the class's own method, which is no entry here
    attributes["forward"] = forward
    try:
        yield
    finally:
        del attributes["forward"]
        if previous is not None:
            attributes["forward"] = previous
