"""Direct preference optimization (DPO): a language model learns which of two answers people prefer.

The loss of a pair is `-log sigmoid(beta * (margin - reference margin))`, where a margin is the log-probability of the
chosen answer minus that of the rejected one (Rafailov et al. 2023, arXiv 2305.18290). The *reference* is the model
without its adapters. It is part of the traced graph, so trainers compute it and validators check it.

The reference margin is rounded to an integer. A machine then keeps it on disk, as it does the result of any frozen
layers, and runs the reference only the first time that it meets a pair.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import ChatMessage, Row, with_role
from hydra_node.datasets.preferences import has_pairs
from hydra_node.models import phones
from hydra_node.models.huggingface.base_model import DEFAULT_LORA_RANK
from hydra_node.models.huggingface.tasks import omissions
from hydra_node.models.huggingface.tasks.chat import (
    Conversation,
    Dialogue,
    MaskedTokens,
    common_length,
    response_indices,
    to_dialogue,
)
from hydra_node.models.huggingface.tasks.language_modeling import LanguageModeling
from hydra_node.models.huggingface.tasks.pair_packing import ANSWER_FEED, PairBatch, can_share_prompt, pack
from hydra_node.models.huggingface.tasks.preprocessor import Batch
from hydra_node.models.huggingface.tasks.reference_model import with_and_without_adapters
from hydra_node.models.huggingface.tasks.text import capacity_of
from hydra_node.models.options import InvalidRequestError, TrainingOptions

DEFAULT_BETA = 0.1
_STEPS_PER_NAT = 1 << 14  # about as fine as a float32 sum of some hundred nats
_MAX_NATS = 1 << 16


class PreferenceLearning(LanguageModeling):
    """The task of making the chosen answer of each pair likelier than the rejected one, relative to the start."""

    DEFAULT_MICRO_BATCH = 1  # a machine keeps the reference's result only for a micro-batch of one sample

    def prepare(self) -> list[Feed]:
        """Load the tokenizer, and describe the fields of a sample, which `pair_packing` explains."""
        if not has_pairs(self.columns):
            raise InvalidRequestError(
                "the data has no preference pairs",
                expected="a prompt with a chosen and a rejected answer",
                remedy="name their columns with --prompt, --chosen and --rejected, or omit --task",
            )
        feeds = super().prepare()
        self._beta = self.options.beta or DEFAULT_BETA
        self._shares_prompt = can_share_prompt(self.model.config, self._max_length)
        self.note(f"training by DPO with beta {self._beta:g}; the reference is the model from which the job starts")
        if not self.processor.chat_template:
            self.note(
                "WARNING: the model has no chat template; if it has not learned to answer, train a chat job first"
            )
        if not self._shares_prompt:
            self.note("this model reads a pair's prompt once for each answer, which takes about twice the time")
        return [*feeds, ANSWER_FEED]

    def encode(self, row: Row) -> Iterator[Row]:
        """Yield the sample of one pair, unless the model cannot tell its answers apart within the limit of tokens."""
        [rejected_column] = with_role(self.columns, "rejected")
        [chosen_column] = with_role(self.columns, "completion")
        dialogues = [
            to_dialogue(self.columns, each) for each in (row, row | {chosen_column.name: row[rejected_column.name]})
        ]
        if not all(_responses(each) for each in dialogues):
            self.changes["skipped because the prompt or an answer is empty"] += 1
            return
        omitted: list[str] = []
        chosen, rejected = (self._tokenize_answer(each, omitted) for each in dialogues)
        self._count_omissions(omitted)
        shared = common_length(chosen.ids, rejected.ids)
        if not 0 < shared < min(len(chosen.ids), len(rejected.ids)):
            self.changes["skipped because the model reads both answers alike"] += 1
            return
        # Both answers together must also fit the model's positions.
        limit = min(self._max_length, (capacity_of(self.processor) + shared) // 2)
        if shared >= limit:
            self.changes[f"skipped because the prompt fills all {self._max_length} tokens (see --max-length)"] += 1
            return
        if max(len(chosen.ids), len(rejected.ids)) > limit:
            self.changes[self._truncated] += 1
        sample = pack(*(MaskedTokens(each.ids[:limit], each.is_target[:limit]) for each in (chosen, rejected)))
        self._check_vocabulary([*sample["input"], *sample["label"]])
        yield sample | {"prompt_tokens": float(min(shared, chosen.is_target.index(True)))}

    def special_targets(self) -> tuple[int, ...]:
        """Return no tokens. Their rows would change the reference too, and a chat job has trained them."""
        return ()

    def pairs(self, model: Any, batch: Batch, slots: int | None) -> PairBatch:
        """Return samples with at most `slots` targets in the form in which `model` computes their likelihoods."""
        return PairBatch(model, batch, slots, shares_prompt=self._shares_prompt)

    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        """Return each pair's loss, and whether the model ranks it as people did. A model at its start gets a half."""
        pairs = self.pairs(model, batch, self.slots.count(batch["label"].shape[1]) if self.slots else None)
        margin, unrounded = with_and_without_adapters(model, lambda each: torch.sub(*pairs.log_likelihoods(each)))
        reference = _rounded(unrounded)
        gain = _rounded(margin.detach()) - reference
        return {
            "loss": functional.softplus(self._beta * (reference / _STEPS_PER_NAT - margin)),
            "correct": ((gain > 0).float() + (gain >= 0).float()) / 2,
        }

    def _needs_template(self) -> bool:
        return False  # the reference would be asked in a form that it has never seen

    def _tokenize_answer(self, dialogue: Dialogue, omitted: list[str]) -> MaskedTokens:
        """Tokenize a prompt with one answer, and add whatever the model neither reads nor learns to `omitted`."""
        messages: list[ChatMessage] = [*dialogue.prompt, *dialogue.completion]
        if not self.processor.chat_template:
            if dialogue.tools or len(messages) > 2 or any(len(each) > 2 for each in messages):
                omitted.append("whose roles, tools and reasoning are left out, since the model has no chat template")
            return self._tokenize_line(dialogue)
        omitted += omissions.of_order(messages, len(dialogue.prompt))
        answered = messages[: _responses(dialogue)[-1] + 1]
        conversation = Conversation(self.processor, answered, len(dialogue.prompt), dialogue.tools)
        conversation.check_tools()
        omitted += omissions.of_template(conversation)
        *rewritten, whole = conversation.encode()
        if not any(whole.is_target):
            raise InvalidRequestError("the model's chat template marks no token as part of the response")
        if rewritten:
            omitted.append("with an answer of several messages, of which the template lets only the last be learned")
        return whole


def with_adapters(options: TrainingOptions, *, has_weights: bool) -> TrainingOptions:
    """Return the options of a job on pairs, which always trains LoRA adapters.

    Raises:
        InvalidRequestError: The job would train all weights, or the model has none, which leaves no reference.
    """
    if not has_weights:
        raise InvalidRequestError("DPO needs a model that has been trained", remedy="train a chat job first")
    if options.lora == 0:
        raise InvalidRequestError("DPO compares the model with its frozen weights", remedy="omit --lora 0")
    if options.lora or options.head_only:
        return options
    return replace(options, lora=min(DEFAULT_LORA_RANK, phones.LORA_RANK) if options.browsers else DEFAULT_LORA_RANK)


def _responses(dialogue: Dialogue) -> list[int]:
    return response_indices([*dialogue.prompt, *dialogue.completion], len(dialogue.prompt))


def _rounded(nats: Tensor) -> Tensor:
    return (nats.clamp(-_MAX_NATS, _MAX_NATS) * _STEPS_PER_NAT).round().long()
