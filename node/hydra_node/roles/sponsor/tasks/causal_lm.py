"""Prediction of the next token by a decoder-only model."""

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.roles.sponsor.losses import IGNORE_INDEX, token_loss
from hydra_node.roles.sponsor.options import TrainingOptions
from hydra_node.roles.sponsor.tasks.text import TextPreprocessor, text_inputs

PLAIN_CHAT_TEMPLATE = (
    "{{ bos_token or '' }}{% for message in messages %}{{ message.role | capitalize }}:\n{{ message.content }}"
    "{{ eos_token if message.role == 'assistant' else '\n' }}{% endfor %}"
    "{{ 'Assistant:\n' if add_generation_prompt }}"
)
"""For training a base model, which has no chat template, on conversations."""
_PROBE = "hydra0response"


class LanguageModeling(TextPreprocessor):
    """Tokenizes plain text, prompts with completions, or conversations. Only the responses are targets."""

    def load(self, folder: Path, options: TrainingOptions) -> None:
        pair = [column.name for role in ("prompt", "completion") for column in with_role(self._source, role)]
        self._inputs = pair or self._select(("text", "messages"))
        super().load(folder, options)
        self.loss = language_modeling_loss
        self.columns = [Column("input", "tokens"), Column("label", "tokens", "label")]
        chat = any(column.kind == "messages" and column.name in self._inputs for column in self._source)
        if chat and not self.processor.chat_template:
            self._note("the model has no chat template; using a plain one, which is exported with the model")
            self.processor.chat_template = PLAIN_CHAT_TEMPLATE
        if chat or pair:
            layout = "the chat template" if self.processor.chat_template else "a newline (unless they have whitespace)"
            self._note(f"prompts and responses are joined by {layout}; only responses count toward the loss")
            if self.processor.chat_template:
                self._stop_at_end_of_turn()

    def _stop_at_end_of_turn(self) -> None:
        """Make generation stop at the token that ends a response. In base models, that is often not the EOS token."""
        messages = [{"role": "user", "content": "?"}, {"role": "assistant", "content": _PROBE}]
        _, found, ending = self.processor.apply_chat_template(messages, tokenize=False).rpartition(_PROBE)
        tokens = self.processor(ending, add_special_tokens=False)["input_ids"] if found else []
        added = self.processor.added_tokens_decoder
        markers = [token for token in tokens if token in added and added[token].content.strip()]
        if not markers:
            self._note("the chat template ends a response with no special token, so the model cannot learn to stop")
            return
        generation = self._model.generation_config
        stops = [] if generation.eos_token_id is None else np.ravel(generation.eos_token_id).tolist()
        if not set(markers) & set(stops):
            generation.eos_token_id = [*stops, markers[0]]
            self._note(f"the exported model also stops at {added[markers[0]].content!r}, which ends a response")

    def encode(self, row: Row) -> Iterator[Row]:
        *prompts, last = (row[name] or "" for name in self._inputs)
        if not last:
            self.changes["skipped because the text or response is empty"] += 1
        elif isinstance(last, str) and not prompts:
            yield from self._plain(last)
        elif self.processor.chat_template:
            yield from self._conversation([*_messages("user", prompts), *_messages("assistant", [last])])
        else:
            prompt = "\n\n".join(filter(None, prompts))
            prompt += "" if prompt[-1:].isspace() or last[:1].isspace() else "\n"
            text = prompt + last + (self.processor.eos_token or "")
            yield from self._masked(text, [(len(prompt), len(text))], special_tokens=True)

    def feeds(self) -> list[Feed]:
        return [self._input_feed(), self._token_label_feed(len(self._model.get_output_embeddings().weight))]

    def _plain(self, text: str) -> Iterator[Row]:
        ids = self.processor(text + (self.processor.eos_token or ""))["input_ids"]
        # Windows overlap by one token, so that every token but the first is a target exactly once.
        for start in range(0, len(ids) - 1, self._max_length - 1):
            window = ids[start : start + self._max_length]
            yield self._sample(window, window)

    def _conversation(self, messages: list[dict[str, str]]) -> Iterator[Row]:
        def render(count: int, **more: bool) -> str:
            return str(self.processor.apply_chat_template(messages[:count], tokenize=False, **more))

        turns = [index for index, message in enumerate(messages) if index and message["role"] == "assistant"]
        if not turns:
            self.changes["skipped because no assistant message follows a prompt"] += 1
            return
        whole, spans = render(turns[-1] + 1), []
        for turn in turns:
            prompt, text = render(turn, add_generation_prompt=True), render(turn + 1)
            span = len(os.path.commonprefix([prompt, text])), len(text)  # noqa: RUF071  texts, not paths
            if whole.startswith(text):
                spans.append(span)
            else:
                # Some templates rewrite earlier turns, such as by removing their reasoning.
                yield from self._masked(text, [span], special_tokens=False)
        yield from self._masked(whole, spans, special_tokens=False)

    def _masked(self, text: str, spans: list[tuple[int, int]], *, special_tokens: bool) -> Iterator[Row]:
        """Yield a sample whose targets are the tokens that overlap the character ranges `spans`."""
        encoded = self.processor(text, add_special_tokens=special_tokens, return_offsets_mapping=True)
        ids = encoded["input_ids"][: self._max_length]
        labels = [
            token if any(begin < stop and start < end for start, stop in spans) else IGNORE_INDEX
            for token, (begin, end) in zip(ids, encoded["offset_mapping"], strict=False)
        ]
        if max(labels[1:], default=IGNORE_INDEX) == IGNORE_INDEX:
            self.changes[f"skipped because the prompt fills all {self._max_length} tokens (see --max-length)"] += 1
            return
        if len(ids) < len(encoded["input_ids"]):
            self.changes[self._truncated] += 1
        yield self._sample(ids, labels)

    def _sample(self, ids: list[int], labels: list[int]) -> Row:
        self._targets += len(labels) - 1 - labels[1:].count(IGNORE_INDEX)
        return {"input": self._input(ids), "label": np.array(labels, np.int32)}


def language_modeling_loss(model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each sample's loss of predicting `label[i + 1]` from `input[: i + 1]`, summed over its targets."""
    logits = model(**text_inputs(model, batch), use_cache=False).logits
    next_tokens = functional.pad(batch["label"][:, 1:], (0, 1), value=IGNORE_INDEX)
    return token_loss(logits, next_tokens)


def _messages(role: str, values: Sequence[Any]) -> list[dict[str, str]]:
    """Return the conversations among `values`, followed by one message with the texts among them."""
    messages = [message for value in values if isinstance(value, list) for message in value]
    texts = [value for value in values if isinstance(value, str)]
    return messages + ([{"role": role, "content": "\n\n".join(filter(None, texts))}] if texts else [])
