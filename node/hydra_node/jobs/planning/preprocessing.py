"""Tokenization and image resizing, done once by the sponsor.

Trainers and auditors read the resulting integers, so their gradients do not depend on the versions of tokenizers and
image codecs or on chat templates that print the date, and invalid rows are found before anything is escrowed.
"""

import json
import os
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import tokenizers
import transformers
from PIL import Image

from hydra_node.datasets import images
from hydra_node.datasets.columns import Column, Row, abbreviate, with_role
from hydra_node.jobs.planning import base_model, tasks
from hydra_node.jobs.planning.losses import IGNORE_INDEX
from hydra_node.jobs.planning.options import InvalidRequestError, Note, TrainingOptions
from hydra_node.jobs.planning.packaging import Loss
from hydra_node.jobs.planning.recipe import Task
from hydra_node.jobs.pretrained import library_errors
from hydra_node.training.data.feeds import Feed

DEFAULT_MAX_LENGTH = 1024
PLAIN_CHAT_TEMPLATE = (
    "{{ bos_token or '' }}{% for message in messages %}{{ message.role | capitalize }}:\n{{ message.content }}"
    "{{ eos_token if message.role == 'assistant' else '\n' }}{% endfor %}"
    "{{ 'Assistant:\n' if add_generation_prompt }}"
)
"""For training a base model, which has no chat template, on conversations."""
_PROBE = "hydra0response"


class Preprocessor(ABC):
    """Converts source rows to the rows that a task trains on.

    Attributes:
        processor: The tokenizer or image processor, to be saved with the model.
        columns: The output columns.
        loss: The task's loss on a batch of output rows.
        lengths: The number of samples of each length so far; empty for images.
        changes: The number of rows that were truncated or skipped, by description.
    """

    processor: Any
    columns: list[Column]
    loss: Loss

    def __init__(
        self, folder: Path, model: Any, source: Sequence[Column], options: TrainingOptions, note: Note
    ) -> None:
        self.changes: Counter[str] = Counter()
        self.lengths: Counter[int] = Counter()
        self._model = model
        self._source = source
        self._note = note
        with library_errors(f"load the tokenizer or image processor in {folder}"):
            self._load(folder, options)

    @abstractmethod
    def encode(self, row: Row) -> Iterator[Row]:
        """Yield the samples of one source row."""

    @abstractmethod
    def feeds(self) -> list[Feed]:
        """Return the output columns as graph inputs, with the range of values that the model accepts."""

    def targets_per_sample(self) -> float:
        """Return the mean number of labels or predicted tokens in the samples encoded so far."""
        return 1.0

    @abstractmethod
    def _load(self, folder: Path, options: TrainingOptions) -> None: ...

    def _select(self, kinds: tuple[str, ...], limit: int = 1) -> list[str]:
        """Return the names of the input columns of the given kinds, and report the others as ignored."""
        inputs = with_role(self._source, "input")
        names = [column.name for column in inputs if column.kind in kinds]
        if not 1 <= len(names) <= limit:
            raise InvalidRequestError(
                f"the data has {len(names)} {kinds[0]} inputs among {abbreviate([c.name for c in self._source])}",
                expected="one" if limit == 1 else "one or a pair",
                remedy=f"name the column with --{kinds[0]}; for tables and arrays, use --model mlp",
            )
        if others := [column.name for column in inputs if column.name not in names]:
            self._note(f"columns that this model does not read: {abbreviate(others)}")
        return names

    def _label_column(self) -> Column:
        config = self._model.config
        # A model may use one name for several classes, so the names stay in its config.
        return Column("label", "category", "label", names=tuple(map(str, range(config.num_labels))))

    def _label_feed(self) -> Feed:
        return Feed(name="label", dtype="int32", minimum=0, maximum=self._model.config.num_labels - 1)

    def _label(self, row: Row) -> int:
        [column] = with_role(self._source, "label")
        return int(self._model.config.label2id[column.names[_value(row, column.name)]])


class _TextPreprocessor(Preprocessor):
    def _load(self, folder: Path, options: TrainingOptions) -> None:
        config = self._model.config
        for file in (folder / "tokenizer_config.json", folder / "special_tokens_map.json"):
            if file.exists():
                _refuse_outside_files(file, json.loads(file.read_bytes()))
        self.processor = tokenizer = self._load_tokenizer(folder)
        if tokenizer.pad_token is None:
            tokenizer.pad_token = tokenizer.eos_token
        limit = min(tokenizer.model_max_length, max(0, getattr(config, "max_position_embeddings", 0)) or 1 << 24)
        self._max_length = options.max_length or min(limit, DEFAULT_MAX_LENGTH)
        if self._max_length > limit:
            raise InvalidRequestError(f"--max-length {self._max_length} is too long", expected=f"at most {limit}")
        self._truncated = f"truncated to {self._max_length} tokens (see --max-length)"

    def _load_tokenizer(self, folder: Path) -> Any:
        has_tokenizer = any(path.name.startswith(("tokenizer", "vocab")) for path in folder.iterdir())
        if base_model.is_untrained(folder) and not has_tokenizer:
            self._note("the model has no tokenizer; using one token per byte, which needs a vocab_size of 257")
            return _byte_tokenizer()
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        if len(tokenizer) <= len(tokenizer.all_special_ids):
            raise InvalidRequestError(f"{folder} has no tokenizer", remedy="add it with tokenizer.save_pretrained()")
        return tokenizer

    def _input_feed(self) -> Feed:
        vocabulary = self._model.get_input_embeddings().num_embeddings
        return Feed(name="input", dtype="int32", minimum=0, maximum=vocabulary - 1, padding=tasks.PADDING)

    def _input(self, ids: Sequence[int]) -> Any:
        largest, embeddings = max(ids), self._model.get_input_embeddings().num_embeddings
        if largest >= embeddings:
            raise InvalidRequestError(
                f"the tokenizer gives {self.processor.convert_ids_to_tokens(largest)!r} the ID {largest}",
                expected=f"0 to {embeddings - 1}, for which the model has embeddings",
                remedy="save the model again after model.resize_token_embeddings(len(tokenizer))",
            )
        self.lengths[len(ids)] += 1
        return np.array(ids, np.int32)


class TextClassificationPreprocessor(_TextPreprocessor):
    """Tokenizes a text or a pair of texts."""

    def _load(self, folder: Path, options: TrainingOptions) -> None:
        self._inputs = self._select(("text",), limit=2)
        super()._load(folder, options)
        if self.processor.pad_token is None:
            raise InvalidRequestError(
                f"the tokenizer in {folder} has no padding or end-of-sequence token",
                remedy="set tokenizer.pad_token and save it again",
            )
        # Decoders classify the last token before the padding.
        self._model.config.pad_token_id = self.processor.pad_token_id
        self._segments = 1 + max(self.processor(*["a"] * len(self._inputs)).get("token_type_ids", [0]))
        self.columns = [Column("input", "tokens"), self._label_column()]
        self.loss = tasks.text_classification_loss
        if self._segments > 1:
            self.columns.append(Column("segment", "tokens"))

    def encode(self, row: Row) -> Iterator[Row]:
        texts = [row[name] or "" for name in self._inputs]
        encoded = self.processor(*texts)
        if not any(texts) or not encoded["input_ids"]:
            self.changes["skipped because the text is empty"] += 1
            return
        if len(encoded["input_ids"]) > self._max_length:
            self.changes[self._truncated] += 1
            encoded = self.processor(*texts, truncation=True, max_length=self._max_length)
        segment = {"segment": np.array(encoded["token_type_ids"], np.int32)} if self._segments > 1 else {}
        yield {"input": self._input(encoded["input_ids"]), "label": self._label(row), **segment}

    def feeds(self) -> list[Feed]:
        feeds = [self._input_feed(), self._label_feed()]
        if self._segments > 1:
            segments = getattr(self._model.config, "type_vocab_size", 0) or self._segments
            feeds.append(Feed(name="segment", dtype="int32", minimum=0, maximum=segments - 1, padding=0))
        return feeds


class LanguageModelingPreprocessor(_TextPreprocessor):
    """Tokenizes plain text, prompts with completions, or conversations. Only the responses are targets."""

    def _load(self, folder: Path, options: TrainingOptions) -> None:
        pair = [column.name for role in ("prompt", "completion") for column in with_role(self._source, role)]
        self._inputs = pair or self._select(("text", "messages"))
        super()._load(folder, options)
        self._targets = 0
        self.loss = tasks.language_modeling_loss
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
        largest = len(self._model.get_output_embeddings().weight) - 1
        label = Feed(name="label", dtype="int32", minimum=IGNORE_INDEX, maximum=largest, padding=IGNORE_INDEX)
        return [self._input_feed(), label]

    def targets_per_sample(self) -> float:
        return round(self._targets / self.lengths.total(), 2)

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


class ImagePreprocessor(Preprocessor):
    """Resizes and crops images as the model's processor does. The loss applies its normalization."""

    def _load(self, folder: Path, options: TrainingOptions) -> None:
        [self._input] = self._select(("image",))
        load = transformers.AutoImageProcessor.from_pretrained
        self.processor = load(folder, trust_remote_code=False, backend="pil")
        probe = Image.radial_gradient("L").convert("RGB")
        if options.image_size:
            factor, fields = options.image_size / self._pixels(probe).shape[-1], self.processor.to_dict()
            sizes = {
                name: {side: round(pixels * factor) for side, pixels in dict(fields[name]).items() if pixels}
                for name in ("size", "crop_size")
                if fields.get(name)
            }
            self.processor = load(folder, trust_remote_code=False, backend="pil", **sizes)
        pixels = self._pixels(probe)
        self._shape = pixels.shape
        # Processors normalize in various ways, but all are affine in each channel.
        normalized = np.asarray(self.processor(probe)["pixel_values"][0], np.float64)
        fits = [np.polyfit(after.ravel(), before.ravel(), 1) for after, before in zip(normalized, pixels, strict=True)]
        std, mean = np.round(fits, 4).T.tolist()
        self.loss = tasks.ImageClassificationLoss(tuple(mean), tuple(std))
        self.columns = [Column("input", "array", shape=self._shape, dtype="uint8"), self._label_column()]
        _, height, width = self._shape
        self._note(f"images are resized and cropped to {width} x {height} pixels (see --image-size)")

    def encode(self, row: Row) -> Iterator[Row]:
        yield {"input": self._pixels(images.decode(_value(row, self._input))), "label": self._label(row)}

    def feeds(self) -> list[Feed]:
        return [Feed(name="input", dtype="float32", shape=self._shape), self._label_feed()]

    def _pixels(self, image: Image.Image) -> Any:
        pixels = self.processor(image, do_rescale=False, do_normalize=False)["pixel_values"][0]
        return np.rint(np.asarray(pixels, np.float32)).clip(0, 255).astype(np.uint8)


PREPROCESSORS: dict[Task, type[Preprocessor]] = {
    Task.CAUSAL_LM: LanguageModelingPreprocessor,
    Task.TEXT_CLASSIFICATION: TextClassificationPreprocessor,
    Task.IMAGE_CLASSIFICATION: ImagePreprocessor,
}


def _byte_tokenizer() -> Any:
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE({letter: n for n, letter in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>")  # noqa: S106


def _refuse_outside_files(config: Path, value: Any) -> None:
    """Tokenizers open paths given in many of their settings, and the job would publish the contents as a vocabulary."""
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            _refuse_outside_files(config, each)
    elif isinstance(value, str):
        # Unlike Path.is_file, this accepts strings that are too long for a path.
        for path in filter(os.path.isfile, (Path(value), config.parent / value)):
            if not path.parent.samefile(config.parent):
                raise InvalidRequestError(
                    f"{config} refers to {value!r}, a file outside the model's folder",
                    remedy="remove that setting, or choose another model",
                )


def _messages(role: str, values: Sequence[Any]) -> list[dict[str, str]]:
    """Return the conversations among `values`, followed by one message with the texts among them."""
    messages = [message for value in values if isinstance(value, list) for message in value]
    texts = [value for value in values if isinstance(value, str)]
    return messages + ([{"role": role, "content": "\n\n".join(filter(None, texts))}] if texts else [])


def _value(row: Row, column: str) -> Any:
    if row[column] is None:
        raise InvalidRequestError(f"column {column!r} has no value")
    return row[column]
