"""Let a language model answer many chats, in batches, on a GPU if the user's setting `device` allows one.

The model reads each chat as a job would have shown it, and stops at the token with which a job ends a response.
This uses torch's ordinary arithmetic, since nobody has to repeat an answer to the bit.
"""

import itertools
import logging
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Self

import numpy as np
import psutil
import torch

from hydra_node.compute.exact.seeding import LOCK
from hydra_node.compute.pretrained import translate_library_errors
from hydra_node.datasets.columns import ChatMessage, Column
from hydra_node.datasets.languages import instruction
from hydra_node.errors import InvalidOptionError, UnsupportedModelError
from hydra_node.events import report_stage, with_progress
from hydra_node.models.exported.chatting import Chatbot
from hydra_node.models.huggingface import base_model, mapped_weights
from hydra_node.models.huggingface.tasks.chat import Dialogue
from hydra_node.models.huggingface.tasks.language_modeling import LanguageModeling
from hydra_node.models.huggingface.tasks.text import capacity_of
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import RECIPE_FILE, Task, decode_recipe, is_language_model
from hydra_node.system.sandbox import device_names

DEFAULT_MAX_TOKENS = 256
_BATCH_CHATS = {"cpu": 32, "cuda": 128}
_BATCH_TOKENS = {"cpu": 1 << 14, "cuda": 1 << 16}  # of prompts and answers, which bounds the cache of attention
_SPARE_MEMORY = 1.25  # the memory that must be free, relative to the weights
_REASONING = re.compile(r"\A.*?</think>", re.DOTALL)
_PAIR = (Column("prompt", "text", "prompt"), Column("completion", "text", "completion"))

Chat = str | Sequence[ChatMessage] | Dialogue
"""What a model answers: a user's text, a list of messages, or the prompt and the tools of a dataset's row."""

_log = logging.getLogger(__name__)


class Answer(NamedTuple):
    """What a language model has written in reply to one chat.

    Attributes:
        text: The answer, without special tokens, a reasoning model's `<think>` block, or spaces around it.
        tokens: The number of tokens that the model has written. It is 0 only if the chat is too long for the model.
        is_complete: Whether the model has ended the answer itself, and was not cut off at a limit.
    """

    text: str
    tokens: int
    is_complete: bool


def generate_answers(
    model: str | Path,
    chats: Sequence[Chat],
    *,
    max_tokens: int = DEFAULT_MAX_TOKENS,
    temperature: float = 0.0,
    seed: int = 0,
    stage: str = "writing answers",
) -> list[Answer]:
    """Return a language model's answer to each of the `chats`, in their order. Blocking.

    Args:
        model: The folder of an export or of any transformers model, or a name on the Hugging Face Hub.
        chats: Texts, or lists of messages. To sample several answers to a chat, repeat it.
        max_tokens: The most tokens in an answer.
        temperature: 0 takes the most likely token each time. Above that, tokens are sampled, with no top-k or top-p.
        seed: Determines the samples, for the same chats on the same machine.
        stage: What the reports of progress call this work.

    Raises:
        InvalidOptionError: `max_tokens` or `temperature` is out of range.
        UnsupportedModelError: The model cannot be found or run, or is no language model.
    """
    if max_tokens < 1 or not 0 <= temperature < float("inf"):
        raise InvalidOptionError(
            f"cannot write {max_tokens} tokens at temperature {temperature}",
            expected="at least 1 token, and a temperature of 0 or more",
        )
    return Writer.load(model).answer_all(chats, max_tokens, temperature=temperature, seed=seed, stage=stage)


@dataclass(frozen=True)
class Writer:
    """A loaded language `model` with its `tokenizer`. Its `chatbot` formats a chat, and can answer a single one."""

    model: Any
    tokenizer: Any
    chatbot: Chatbot

    @classmethod
    def load(cls, source: str | Path) -> Self:
        """Load a folder or a published model. Raises UnsupportedModelError unless it is a language model."""
        folder, _ = base_model.locate(str(source), _log.debug)
        file = folder / RECIPE_FILE
        recipe = decode_recipe(file.read_bytes()) if file.is_file() else None
        if recipe and not is_language_model(recipe):
            raise UnsupportedModelError(f"{source} is no language model", remedy="choose a model that writes text")
        model = base_model.load(folder, Task.CAUSAL_LM, labels=(), seed=0, note=_log.debug).eval()
        task = LanguageModeling(model, folder, _PAIR, TrainingOptions(), _log.debug)
        with translate_library_errors("load the tokenizer"):
            task.prepare()  # which finds the tokens that end a response, and drops penalties and the like
        style = (recipe.prompt_format, instruction(recipe.columns)) if is_language_model(recipe) else None
        model = _to_best_device(model)
        return cls(model, task.processor, Chatbot(model, task.processor, *style or (task.prompt_format, "")))

    def answer_all(
        self, chats: Sequence[Chat], max_tokens: int, *, temperature: float = 0.0, seed: int = 0, stage: str
    ) -> list[Answer]:
        """Return the answer to each of the `chats`. `generate_answers` describes the arguments."""
        report_stage(f"{stage}: 0 of {len(chats):,} rows")  # the first batch can take a minute
        with translate_library_errors("write the answers"):
            prompts = [self._encode(chat) for chat in chats]
            written = dict(with_progress(self.answer(prompts, max_tokens, temperature, seed), len(chats), stage))
        return [written[index] for index in range(len(chats))]

    def _encode(self, chat: Chat) -> list[int]:
        ids = self.chatbot.encode(chat.prompt, chat.tools) if isinstance(chat, Dialogue) else self.chatbot.encode(chat)
        return list(ids[0].tolist())

    def answer(
        self, prompts: Sequence[list[int]], max_tokens: int, temperature: float, seed: int
    ) -> Iterator[tuple[int, Answer]]:
        """Yield the index of each of the encoded `prompts` with its answer, starting with the longest prompts."""
        capacity = capacity_of(self.tokenizer)
        kind = self.model.device.type

        def room(index: int) -> int:
            return max(0, min(max_tokens, capacity - len(prompts[index]))) if prompts[index] else 0

        # Prompts of similar length need little padding.
        longest_first = sorted(range(len(prompts)), key=lambda index: -len(prompts[index]))
        for limit, alike in itertools.groupby(longest_first, room):
            waiting = list(alike)
            if not limit:
                yield from ((index, Answer("", 0, is_complete=False)) for index in waiting)
                continue
            most_chats = _BATCH_CHATS[kind]
            while waiting:
                batch = waiting[: min(most_chats, _BATCH_TOKENS[kind] // (len(prompts[waiting[0]]) + limit)) or 1]
                try:
                    answers = self._write([prompts[index] for index in batch], limit, temperature, seed + batch[0])
                except torch.OutOfMemoryError:
                    if len(batch) == 1:
                        raise
                    most_chats = len(batch) // 2
                    continue
                yield from zip(batch, answers, strict=True)
                del waiting[: len(batch)]

    def _write(self, prompts: Sequence[list[int]], limit: int, temperature: float, seed: int) -> list[Answer]:
        device = self.model.device
        ends = self.model.generation_config.eos_token_id
        stops = [] if ends is None else np.ravel(ends).tolist()
        padding = stops[0] if stops else 0
        length = max(map(len, prompts))
        ids = torch.tensor([[padding] * (length - len(each)) + each for each in prompts], device=device)
        mask = torch.tensor([[0] * (length - len(each)) + [1] * len(each) for each in prompts], device=device)
        choice: dict[str, Any] = {"do_sample": temperature > 0, "num_beams": 1, "max_new_tokens": limit}
        if temperature:
            choice |= {"temperature": float(temperature), "top_k": 0, "top_p": 1.0, "min_p": 0.0}
        with LOCK, torch.random.fork_rng(devices=[device] if device.type == "cuda" else []):
            torch.manual_seed(seed)
            written = self.model.generate(input_ids=ids, attention_mask=mask, pad_token_id=padding, **choice)
        return [self._decode(tokens, stops) for tokens in written[:, length:].tolist()]

    def _decode(self, tokens: list[int], stops: Sequence[int]) -> Answer:
        kept = list(itertools.takewhile(lambda token: token not in stops, tokens))
        is_complete = len(kept) < len(tokens)
        text = self.tokenizer.decode(kept, skip_special_tokens=True, clean_up_tokenization_spaces=False)
        return Answer(_REASONING.sub("", text).strip(), len(kept) + is_complete, is_complete)


def allowed_cards() -> list[int]:
    """Return the numbers of the NVIDIA cards that torch can use, as far as the user's setting `device` allows them."""
    device = device_names.own_device.get()()
    named = [int(name.removeprefix("cuda:")) for name in device_names.split(device) if name.startswith("cuda:")]
    if not (named or device == device_names.AUTO) or not torch.cuda.is_available():
        return []
    return [card for card in range(torch.cuda.device_count()) if card in named or not named]


def _to_best_device(model: Any) -> Any:
    """Move a model to the allowed card with the most free memory if it fits there, and give its weights one type."""
    stored = model.get_input_embeddings().weight.dtype
    needed = _SPARE_MEMORY * model.num_parameters()
    try:
        free = {card: torch.cuda.mem_get_info(card)[0] for card in allowed_cards()}
        if free and max(free.values()) >= needed * stored.itemsize:
            return _convert(model, stored).to(f"cuda:{max(free, key=free.__getitem__)}")
        if free:
            _log.warning("the model does not fit the GPU's free memory, so the CPU writes the answers")
    except RuntimeError as error:
        _log.warning("the GPU has failed, so the CPU writes the answers: %s", error)
    # Most CPUs are several times slower in 16 bits, and streamed weights are widened again for each token.
    if psutil.virtual_memory().available >= needed * torch.float32.itemsize:
        return _convert(model.cpu(), torch.float32)
    if mapped_weights.is_mapped(model.get_input_embeddings().weight):
        return mapped_weights.stream(model)
    return _convert(model.cpu(), stored)


def _convert(model: Any, dtype: torch.dtype) -> Any:
    for parameter in model.parameters():  # `model.to` would also round buffers, such as rotary frequencies
        parameter.data = parameter.data.to(dtype)
    return model
