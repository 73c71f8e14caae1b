"""Language modeling: a decoder-only model learns the next token of texts, completions or conversations.

The loss is computed only for the tokens that count, and for a few hundred of them at a time.
Logits have a value for each token and each entry of the vocabulary: 620 MB for 1,024 tokens of Qwen, and the loss needs
three such tensors at once. If they are computed in chunks, recomputation can keep all but one chunk out of memory.
"""

import contextlib
import copy
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import ChatMessage, Row, with_role
from hydra_node.models.draft import IGNORE_INDEX, token_loss
from hydra_node.models.huggingface.tasks import omissions
from hydra_node.models.huggingface.tasks.chat import (
    PLAIN_CHAT_TEMPLATE,
    PROBE,
    Conversation,
    Dialogue,
    MaskedTokens,
    response_indices,
    to_dialogue,
)
from hydra_node.models.huggingface.tasks.preprocessor import Batch
from hydra_node.models.huggingface.tasks.target_slots import TargetSlots
from hydra_node.models.huggingface.tasks.text import TextPreprocessor, text_inputs, token_label_feed
from hydra_node.models.options import InvalidRequestError
from hydra_node.models.recipe import MAX_TRAINED_TOKENS, PromptFormat

CHUNK_TOKENS = 256
"""The number of tokens whose logits are computed at once, if those of a whole micro-batch would take too much memory.

The output layer is quantized again for each such chunk, so smaller chunks would take noticeably more time.
"""
MAX_WHOLE_LOGITS = 1 << 24
_MAX_REPORTED_CHANGES = 30  # a chat may call each speaker by name
MAX_TARGET_SHARE = 0.9
"""If at most this fraction of the tokens count toward the loss, logits are computed only for those tokens.

Above it, selecting them would cost as much time as it saves, so logits are computed for all tokens.
"""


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
    positions, wanted = select_targets(targets, slots)
    if positions is None and _chunk_tokens(model, wanted.numel()) == wanted.numel():
        return token_loss(model(input_ids=tokens, use_cache=False).logits, targets)
    scores = score_positions(model, {"input_ids": tokens}, positions, wanted)
    return {name: each.sum(dim=1) for name, each in scores.items()}


def select_targets(targets: Tensor, slots: int | None) -> tuple[Tensor | None, Tensor]:
    """Return the flat positions (B * slots,) for which logits are needed, and their targets (B, slots).

    If that would be nearly all positions, or `slots` is None, the result is None and all `targets` (B, length).
    """
    if slots and slots <= MAX_TARGET_SHARE * targets.shape[1]:
        return _find_targets(targets, slots)
    return None, targets


def score_positions(model: Any, inputs: Batch, positions: Tensor | None, wanted: Tensor) -> dict[str, Tensor]:
    """Run a causal language model, and return the `token_loss` of each single one of the `wanted` tokens.

    Args:
        model: A transformers model, possibly with adapters.
        inputs: Its keyword arguments, such as `input_ids`.
        positions: The flat position among the inputs at which each token is predicted. None for all in turn.
        wanted: Token IDs or IGNORE_INDEX. Each result has the same shape.
    """
    chunk_tokens = _chunk_tokens(model, wanted.numel())

    def select(values: Tensor) -> Tensor:
        flat = values.flatten(0, 1)
        return flat if positions is None else flat.index_select(0, positions)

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
            chunks.extend(torch.split(select(whole.last_hidden_state), chunk_tokens))
        output = copy.copy(outputs[0])
        output.last_hidden_state = chunks.pop(0).unsqueeze(0)
        return output

    scores = []
    with replacing_forward(decoder, next_chunk):
        for chunk_targets in torch.split(wanted.reshape(-1, 1), chunk_tokens):
            logits = model(**inputs, use_cache=False).logits
            if not outputs:  # this architecture calls no decoder as a whole
                scores = [token_loss(select(logits).unsqueeze(1), wanted.reshape(-1, 1))]
                break
            scores.append(token_loss(logits.transpose(0, 1), chunk_targets))  # each token as a sample
    return {name: torch.cat([each[name] for each in scores]).view_as(wanted) for name in scores[0]}


def _chunk_tokens(model: Any, tokens: int) -> int:
    """Return for how many of so many `tokens` the logits are computed at once."""
    is_small = tokens * len(model.get_output_embeddings().weight) <= MAX_WHOLE_LOGITS
    return tokens if is_small else min(tokens, CHUNK_TOKENS)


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
def replacing_forward(module: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    """Make a module call another `forward` function inside the block."""
    attributes = vars(module)
    previous = attributes.get("forward")  # usually the class's own method, which is no entry here
    attributes["forward"] = forward
    try:
        yield
    finally:
        del attributes["forward"]
        if previous is not None:
            attributes["forward"] = previous


def language_loss(model: Any, batch: Batch, slots: TargetSlots | None = None) -> dict[str, Tensor]:
    """Return a causal language model's next-token cross-entropy for each sample, summed over its target tokens.

    Args:
        model: A transformers model, possibly with adapters.
        batch: The token IDs under "input", and under "label" the same IDs, or IGNORE_INDEX where they do not count.
        slots: Limits the tokens for which logits are computed. By default, they are computed for all.
    """
    next_tokens = functional.pad(batch["label"][:, 1:], (0, 1), value=IGNORE_INDEX)
    count = slots.count(next_tokens.shape[1]) if slots else None
    return next_token_loss(model, text_inputs(model, batch)["input_ids"], next_tokens, count)


class LanguageModeling(TextPreprocessor):
    """The task of predicting the next token of plain texts, of completions to prompts, or of chat responses.

    Prompts and the user's messages are read, but do not count toward the loss.
    """

    def prepare(self) -> list[Feed]:
        """Load the tokenizer, choose how prompts and responses are joined, and describe the fields of a sample.

        This also sets the tokens at which the exported model stops generating, so that it writes only one response.
        """
        used = [column for column in self.columns if column.role != "unused"]
        needs_template = self._needs_template()
        self._is_plain_text = not (needs_template or with_role(used, "completion"))
        if self._is_plain_text:
            [self._text] = self._select(("text",))
        feeds = super().prepare()
        output_weights = self.model.get_output_embeddings().weight.numel()
        self.slot_cost = output_weights / self.model.num_parameters(exclude_embeddings=True)
        added = self.processor.added_tokens_decoder
        self._markers = {token: each.content for token, each in added.items() if each.content.strip()}
        self._marker_targets = Counter[int]()
        self._has_tool_calls = False
        if needs_template and not self.processor.chat_template:
            self.note("the model has no chat template; using a plain one, which is exported with the model")
            self.processor.chat_template = PLAIN_CHAT_TEMPLATE
        if not self._is_plain_text:
            layout = "the chat template" if self.processor.chat_template else "a newline (unless they have whitespace)"
            self.note(f"prompts and responses are joined by {layout}; only responses count toward the loss")
            self.prompt_format = PromptFormat.CHAT if self.processor.chat_template else PromptFormat.LINE
        if self.processor.chat_template and not self._is_plain_text:
            self._stop_at_end_of_turn()
        elif self.processor.eos_token_id is not None:
            self._stop_at(self.processor.eos_token_id)
        return feeds

    def encode(self, row: Row) -> Iterator[Row]:
        """Yield the tokenized samples of one row. A long plain text gives several, and an empty response none."""
        dialogue = to_dialogue(self.columns, row)
        if self._is_plain_text and row[self._text]:
            yield from self._plain(row[self._text])
        elif not dialogue.completion:
            self.changes["skipped because the text or response is empty"] += 1
        elif self.processor.chat_template:
            yield from self._conversation(dialogue)
        else:
            yield from self._masked(self._tokenize_line(dialogue))

    def special_targets(self) -> tuple[int, ...]:
        return tuple(sorted(token for token, _ in self._marker_targets.most_common(MAX_TRAINED_TOKENS)))

    def label_feed(self) -> Feed:
        return token_label_feed(len(self.model.get_output_embeddings().weight))

    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        return language_loss(model, batch, self.slots)

    def _needs_template(self) -> bool:
        """Return whether a model without a chat template gets a plain one."""
        used = [column for column in self.columns if column.role != "unused"]
        return any(column.kind == "messages" or column.role == "tools" for column in used)

    def _stop_at_end_of_turn(self) -> None:
        """Make generation stop at the token that ends a response. In base models, that is often not the EOS token."""
        # The start of a response is found by comparing it with `PROBE`, so it must begin otherwise.
        messages = [ChatMessage(role="user", content="?"), ChatMessage(role="assistant", content=f"a{PROBE}")]
        probe = Conversation(self.processor, messages)
        _, found, ending = probe.text().rpartition(PROBE)
        tokens = self.processor(ending, add_special_tokens=False)["input_ids"] if found else []
        [encoded] = probe.encode()
        targets = set(itertools.compress(encoded.ids, encoded.is_target))
        markers = [token for token in tokens if token in self._markers and token in targets]
        if markers:
            self._stop_at(markers[0])
        else:
            self.note("WARNING: the chat template's responses end with no special token, so the model may never stop")

    def _stop_after_tool_calls(self, conversation: Conversation) -> None:
        """Make generation stop at the token that ends a call of a tool, which in some templates is one of its own."""
        calls = [index for index, message in enumerate(conversation.messages) if "tool_calls" in message]
        if not calls or self._has_tool_calls:
            return
        self._has_tool_calls = True
        text = conversation.first(calls[0] + 1).text().rstrip()
        last = self.processor(text, add_special_tokens=False)["input_ids"][-1]
        if last in self._markers and self.processor.added_tokens_decoder[last].special:
            self._stop_at(last)

    def _stop_at(self, token: int) -> None:
        generation = self.model.generation_config
        stops = [] if generation.eos_token_id is None else np.ravel(generation.eos_token_id).tolist()
        if token not in stops:
            generation.eos_token_id = [*stops, token]
            self.note(f"the exported model also stops at {self.processor.decode([token])!r}, which ends a response")

    def _tokenize_line(self, dialogue: Dialogue) -> MaskedTokens:
        """Tokenize a prompt and its response for a model without a chat template."""
        prompt, response = dialogue.as_texts()
        prompt += "" if prompt[-1:].isspace() or response[:1].isspace() else "\n"
        return self._tokenize_document(prompt, response)

    def _tokenize_document(self, prompt: str, response: str) -> MaskedTokens:
        """Tokenize a text without a template. It gets the BOS and EOS tokens that it does not spell out itself."""
        text = prompt + response
        end = self.processor.eos_token or ""
        if not text.rstrip().endswith(end):
            text += end
        encoded = self.processor(text, return_special_tokens_mask=True, return_offsets_mapping=bool(prompt))
        # The mask marks what the tokenizer has added. Whatever it appends would follow the EOS token.
        written = [index for index, is_added in enumerate(encoded["special_tokens_mask"]) if not is_added]
        if not written:
            return MaskedTokens([], [])
        ids = [encoded["input_ids"][index] for index in written]
        is_target = [not prompt or encoded["offset_mapping"][index][1] > len(prompt) for index in written]
        opening = encoded["input_ids"][: written[0]]
        if opening and text.lstrip().startswith(self.processor.decode(opening)):
            opening = []
        return MaskedTokens(opening + ids, [False] * len(opening) + is_target)

    def _plain(self, text: str) -> Iterator[Row]:
        """Yield the samples of a running text, which is cut into chunks of the maximum length."""
        ids = self._tokenize_document("", text).ids
        # Chunks overlap by one token, so that every token but the first is a target exactly once.
        for start in range(0, len(ids) - 1, self._max_length - 1):
            chunk = ids[start : start + self._max_length]
            self._count_targets(chunk[1:])
            yield self._sample(chunk, chunk)

    def _conversation(self, dialogue: Dialogue) -> Iterator[Row]:
        messages = [*dialogue.prompt, *dialogue.completion]
        prompt_length = len(dialogue.prompt)
        turns = response_indices(messages, prompt_length)
        self._count_omissions(omissions.of_order(messages, prompt_length))
        if not turns:
            self.changes["skipped because no assistant message follows a prompt"] += 1
            return
        conversation = Conversation(self.processor, messages[: turns[-1] + 1], prompt_length, dialogue.tools)
        conversation.check_tools()
        self._count_omissions(omissions.of_template(conversation))
        self._stop_after_tool_calls(conversation)
        for tokens in conversation.encode():
            if not any(tokens.is_target):
                raise InvalidRequestError("the model's chat template marks no token as part of the response")
            yield from self._masked(tokens)

    def _count_omissions(self, found: Iterable[str]) -> None:
        has_room = len(self.changes) < _MAX_REPORTED_CHANGES
        further = "with further roles or parts that are not learned"
        self.changes.update(dict.fromkeys((each if has_room or each in self.changes else further for each in found), 1))

    def _masked(self, tokens: MaskedTokens) -> Iterator[Row]:
        """Yield the sample of a sequence, unless truncation leaves it no target."""
        ids = tokens.ids[: self._max_length]
        labels = [token if is_target else IGNORE_INDEX for token, is_target in zip(ids, tokens.is_target, strict=False)]
        targets = [label for label in labels[1:] if label != IGNORE_INDEX]
        if not targets:
            self.changes[f"skipped because the prompt fills all {self._max_length} tokens (see --max-length)"] += 1
            return
        if len(ids) < len(tokens.ids):
            self.changes[self._truncated] += 1
        self._count_targets(targets)
        yield self._sample(ids, labels)

    def _count_targets(self, targets: list[int]) -> None:
        self.targets += len(targets)
        self._marker_targets.update(token for token in targets if token in self._markers)
