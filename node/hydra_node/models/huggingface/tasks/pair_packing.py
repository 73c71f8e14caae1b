"""Compute how likely a language model finds two answers to one prompt, while reading the prompt only once.

A sample is one sequence with three parts. Each answer's part begins with the last token that both answers follow, so
every position predicts at most one token. For the prompt `p q r` and the answers `a b` and `x y z`:

    input       p  q  r  a  r  x  y
    label       .  .  a  b  x  y  z
    answer      0  0  1  1  2  2  2
    position    0  1  2  3  2  3  4

With those positions, and a mask that hides the first answer from the second, a transformer computes the same as for
two separate texts. A model that also has a state, a convolution or a short window of attention reads two texts instead.
"""

from enum import IntEnum
from typing import Any

import torch
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Row
from hydra_node.models.draft import IGNORE_INDEX
from hydra_node.models.huggingface.tasks.chat import MaskedTokens, common_length
from hydra_node.models.huggingface.tasks.language_modeling import score_positions, select_targets
from hydra_node.models.huggingface.tasks.preprocessor import Batch
from hydra_node.models.huggingface.tasks.text import text_inputs

SHARING_TYPES = frozenset(
    {
        *("gemma", "gemma3_text", "gpt2", "gpt_neox", "granite", "llama", "mistral", "olmo2", "phi", "phi3"),
        *("qwen2", "qwen3", "smollm3", "starcoder2"),
    }
)
"""The architectures in which tokens meet only in attention. A test compares each with two separate texts."""


class PairPart(IntEnum):
    """The part of a sample to which a position belongs. Padding counts as the prompt."""

    PROMPT = 0
    CHOSEN = 1
    REJECTED = 2


ANSWER_FEED = Feed(name="answer", dtype="int32", minimum=0, maximum=max(PairPart).value, padding=PairPart.PROMPT.value)


def pack(chosen: MaskedTokens, rejected: MaskedTokens) -> Row:
    """Return the sample of two dialogues that begin with the same token, and of which neither is the other's start.

    Any words with which both answers begin count as the prompt, since they cancel out of the comparison.
    """
    shared = common_length(chosen.ids, rejected.ids)
    sample: Row = {"input": chosen.ids[: shared - 1], "label": [IGNORE_INDEX] * (shared - 1)}
    sample["answer"] = [PairPart.PROMPT.value] * (shared - 1)
    for part, (ids, is_target) in ((PairPart.CHOSEN, chosen), (PairPart.REJECTED, rejected)):
        sample["input"] += ids[shared - 1 : -1]
        sample["label"] += [ids[at] if is_target[at] else IGNORE_INDEX for at in range(shared, len(ids))]
        sample["answer"] += [part.value] * (len(ids) - shared)
    return sample


def can_share_prompt(config: Any, max_length: int) -> bool:
    """Return whether a model can read both answers in one sequence, if each has at most `max_length` tokens in all."""
    text_config = config.get_text_config()
    window = getattr(text_config, "sliding_window", None) or max_length
    rotation = str(getattr(text_config, "rope_parameters", ""))
    depends_on_length = "dynamic" in rotation or "longrope" in rotation
    takes_mask = config.model_type in SHARING_TYPES and config._attn_implementation == "sdpa"
    return takes_mask and window >= max_length and not depends_on_length


class PairBatch:
    """A batch of packed pairs, with the inputs and the targets from which a model computes their likelihoods.

    Args:
        model: The transformers model that will read the batch.
        batch: The fields "input", "label" and "answer", each of shape (B, length).
        slots: The most targets that a sample has, for which alone logits are computed. None for all tokens.
        shares_prompt: The result of `can_share_prompt`.
    """

    def __init__(self, model: Any, batch: Batch, slots: int | None, *, shares_prompt: bool) -> None:
        tokens = text_inputs(model, batch)["input_ids"]
        rows, length = tokens.shape
        is_chosen, is_rejected = (batch["answer"] == part.value for part in (PairPart.CHOSEN, PairPart.REJECTED))
        columns = torch.arange(length)
        gap = is_chosen.sum(dim=1, keepdim=True)
        in_own_text = columns - gap * is_rejected
        self._positions, self._wanted = select_targets(batch["label"], slots)
        self._is_rejected = self._selected(is_rejected).view_as(self._wanted)
        if shares_prompt:
            is_hidden = is_rejected[:, :, None] & is_chosen[:, None, :]
            mask = (columns[:, None] >= columns) & ~is_hidden
            self._inputs = {"input_ids": tokens, "position_ids": in_own_text, "attention_mask": mask[:, None]}
        else:
            # The sample serves as the first text, since whatever follows an answer does not change its likelihood.
            is_past_prompt = (batch["answer"] != PairPart.PROMPT.value).cumsum(dim=1) > 0
            without_chosen = tokens.gather(1, (columns + gap * is_past_prompt).clamp(max=length - 1))
            self._inputs = {"input_ids": torch.cat([tokens, without_chosen])}
            self._positions = self._selected(in_own_text + length * (torch.arange(rows)[:, None] + rows * is_rejected))

    def log_likelihoods(self, model: Any) -> tuple[Tensor, Tensor]:
        """Return the log-probabilities (B,) of the chosen and the rejected answers, from where the two differ."""
        each_token = -score_positions(model, self._inputs, self._positions, self._wanted)["loss"]
        return each_token.where(~self._is_rejected, 0).sum(dim=1), each_token.where(self._is_rejected, 0).sum(dim=1)

    def _selected(self, values: Tensor) -> Tensor:
        return values.flatten() if self._positions is None else values.flatten().index_select(0, self._positions)
