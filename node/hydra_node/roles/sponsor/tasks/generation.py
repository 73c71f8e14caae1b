"""Tasks that write text: the next token with a decoder-only model, or a text for a text with an encoder-decoder."""

import os
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from torch import Tensor
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Row, with_role
from hydra_node.roles.sponsor.draft import IGNORE_INDEX, token_loss
from hydra_node.roles.sponsor.options import InvalidRequestError
from hydra_node.roles.sponsor.tasks.base import Batch
from hydra_node.roles.sponsor.tasks.text import TextPreprocessor, text_inputs, token_label_feed

PLAIN_CHAT_TEMPLATE = (
    "{{ bos_token or '' }}{% for message in messages %}{{ message.role | capitalize }}:\n{{ message.content }}"
    "{{ eos_token if message.role == 'assistant' else '\n' }}{% endfor %}"
    "{{ 'Assistant:\n' if add_generation_prompt }}"
)
"""For training a base model, which has no chat template, on conversations."""
_PROBE = "hydra0response"


class LanguageModeling(TextPreprocessor):
    """Tokenizes plain text, prompts with completions, or conversations. Only the responses are targets."""

    def prepare(self) -> list[Feed]:
        pair = [column.name for role in ("prompt", "completion") for column in with_role(self.columns, role)]
        self._inputs = pair or self._select(("text", "messages"))
        feeds = super().prepare()
        chat = any(column.kind == "messages" and column.name in self._inputs for column in self.columns)
        if chat and not self.processor.chat_template:
            self.note("the model has no chat template; using a plain one, which is exported with the model")
            self.processor.chat_template = PLAIN_CHAT_TEMPLATE
        if chat or pair:
            layout = "the chat template" if self.processor.chat_template else "a newline (unless they have whitespace)"
            self.note(f"prompts and responses are joined by {layout}; only responses count toward the loss")
            if self.processor.chat_template:
                self._stop_at_end_of_turn()
        return feeds

    def _stop_at_end_of_turn(self) -> None:
        """Make generation stop at the token that ends a response. In base models, that is often not the EOS token."""
        messages = [{"role": "user", "content": "?"}, {"role": "assistant", "content": _PROBE}]
        _, found, ending = self.processor.apply_chat_template(messages, tokenize=False).rpartition(_PROBE)
        tokens = self.processor(ending, add_special_tokens=False)["input_ids"] if found else []
        added = self.processor.added_tokens_decoder
        markers = [token for token in tokens if token in added and added[token].content.strip()]
        if not markers:
            self.note("the chat template ends a response with no special token, so the model cannot learn to stop")
            return
        generation = self.model.generation_config
        stops = [] if generation.eos_token_id is None else np.ravel(generation.eos_token_id).tolist()
        if not set(markers) & set(stops):
            generation.eos_token_id = [*stops, markers[0]]
            self.note(f"the exported model also stops at {added[markers[0]].content!r}, which ends a response")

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

    def label_feed(self) -> Feed:
        return token_label_feed(len(self.model.get_output_embeddings().weight))

    @staticmethod
    def loss(model: Any, batch: Batch) -> dict[str, Tensor]:
        """Return each sample's loss of predicting `label[i + 1]` from `input[: i + 1]`, summed over its targets."""
        logits = model(**text_inputs(model, batch), use_cache=False).logits
        next_tokens = functional.pad(batch["label"][:, 1:], (0, 1), value=IGNORE_INDEX)
        return token_loss(logits, next_tokens)

    def _plain(self, text: str) -> Iterator[Row]:
        ids = self.processor(text + (self.processor.eos_token or ""))["input_ids"]
        # Windows overlap by one token, so that every token but the first is a target exactly once.
        for start in range(0, len(ids) - 1, self._max_length - 1):
            window = ids[start : start + self._max_length]
            self.targets += len(window) - 1
            yield self._sample(window, window)

    def _conversation(self, messages: list[dict[str, str]]) -> Iterator[Row]:
        def render(count: int, **more: bool) -> str:
            return str(self.processor.apply_chat_template(messages[:count], tokenize=False, **more))

        turns = [index for index, message in enumerate(messages) if index and message["role"] == "assistant"]
        if not turns:
            self.changes["skipped because no assistant message follows a prompt"] += 1
            return
        whole = render(turns[-1] + 1)
        spans = []
        for turn in turns:
            prompt = render(turn, add_generation_prompt=True)
            text = render(turn + 1)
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
        targets = [label for label in labels[1:] if label != IGNORE_INDEX]
        if not targets:
            self.changes[f"skipped because the prompt fills all {self._max_length} tokens (see --max-length)"] += 1
            return
        if len(ids) < len(encoded["input_ids"]):
            self.changes[self._truncated] += 1
        self.targets += len(targets)
        yield self._sample(ids, labels)


def _messages(role: str, values: Sequence[Any]) -> list[dict[str, str]]:
    """Return the conversations among `values`, followed by one message with the texts among them."""
    messages = [message for value in values if isinstance(value, list) for message in value]
    texts = [value for value in values if isinstance(value, str)]
    return messages + ([{"role": role, "content": "\n\n".join(filter(None, texts))}] if texts else [])


class SequenceToSequence(TextPreprocessor):
    """Tokenizes the prompt for the encoder, and the completion for the decoder."""

    def prepare(self) -> list[Feed]:
        self._prompts = with_role(self.columns, "prompt")
        completions = with_role(self.columns, "completion")
        if not self._prompts or not completions or any(each.kind != "text" for each in self._prompts + completions):
            raise InvalidRequestError(
                "an encoder-decoder model needs a source text and a target text",
                remedy="name the columns with --prompt and --completion, or choose a decoder-only --model",
            )
        self._completion = completions[0].name
        self._longest_target = 0
        return super().prepare()

    def encode(self, row: Row) -> Iterator[Row]:
        source = "\n\n".join(row[column.name] for column in self._prompts if row[column.name])
        target = row[self._completion]
        if not source or not target:
            self.changes["skipped because the source or target is empty"] += 1
            return
        ids = self._tokenize(source)["input_ids"]
        labels = self.processor(text_target=target)["input_ids"]
        end = self.processor.eos_token_id
        if end is not None and end not in labels:
            labels.append(end)  # or the model would never stop
        if len(labels) > self._max_length:
            self.changes[f"with a target {self._truncated}"] += 1
            labels = labels[: self._max_length]
        if self.processor.unk_token_id in labels[:-1]:
            self.changes["with characters in the target that this model's vocabulary lacks"] += 1
        self.targets += len(labels)
        self._longest_target = max(self._longest_target, len(labels))
        yield self._sample(ids, labels)

    def label_feed(self) -> Feed:
        return token_label_feed(len(self.model.get_output_embeddings().weight))

    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        # Both sequences arrive padded to one length, but a summary is much shorter than its source.
        labels = batch["label"][:, : self._longest_target].contiguous()
        # Each architecture derives the decoder's input from the labels in its own way.
        logits = model(**text_inputs(model, batch), labels=labels, use_cache=False).logits
        return token_loss(logits, labels)
