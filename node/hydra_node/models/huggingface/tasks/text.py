"""The tokenizer and the model inputs that all tasks on texts share."""

import json
import os
from pathlib import Path
from typing import Any

import tokenizers
import transformers
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Row
from hydra_node.models.draft import IGNORE_INDEX
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.tasks.preprocessor import Batch, Preprocessor
from hydra_node.models.options import InvalidRequestError, Note

DEFAULT_MAX_LENGTH = 1024
_NO_LIMIT = 1 << 24
_CAPACITY_SETTING = "base_model_max_length"
"""An export's `model_max_length` is its job's limit. This setting says how far a later job may raise it."""
PADDING = -1
"""Marks padding among token IDs, since a model's own padding token may also occur in the text."""
# These choose among the model's likely texts. Any other setting may forbid or penalize a trained response.
_KEPT = ("bos_token_id", "eos_token_id", "pad_token_id", "num_beams", "do_sample", "use_cache")
_KEPT_FOR_SAMPLING = ("temperature", "top_k", "top_p", "min_p")
_NOT_REPORTED = {"transformers_version", "max_length", "max_new_tokens", "output_attentions", "output_hidden_states"}


class TextPreprocessor(Preprocessor):
    """The base class of the tasks on texts. It loads the tokenizer, and limits the number of tokens in a sample."""

    def prepare(self) -> list[Feed]:
        """Load the tokenizer, limit the length of a sample, and describe the sample's fields "input" and "label"."""
        self.processor = tokenizer = self._load_tokenizer()
        if tokenizer.pad_token is None:
            tokenizer.pad_token = tokenizer.eos_token
        self._limit_length()
        self._truncated = f"truncated to {self._max_length} tokens (see --max-length)"
        self._vocabulary = self.model.get_input_embeddings().num_embeddings
        tokens = Feed(name="input", dtype="int32", minimum=0, maximum=self._vocabulary - 1, padding=PADDING)
        return [tokens, self.label_feed()]

    def _limit_length(self) -> None:
        """Choose the most tokens in a sample, and record that in the settings that are exported."""
        tokenizer = self.processor
        is_export = _CAPACITY_SETTING in tokenizer.init_kwargs
        stated = tokenizer.init_kwargs.get(_CAPACITY_SETTING, tokenizer.model_max_length)
        capacity = int(min(stated, _longest_text(self.model.config.get_text_config())))
        default = int(tokenizer.model_max_length) if is_export else DEFAULT_MAX_LENGTH
        self._max_length = self.options.max_length or min(capacity, default)
        if self._max_length > capacity:
            raise InvalidRequestError(
                f"--max-length {self._max_length} is too long for this {self.model.config.model_type} model",
                expected=f"at most {capacity}",
            )
        tokenizer.model_max_length = self._max_length
        tokenizer.init_kwargs[_CAPACITY_SETTING] = capacity
        if self.model.can_generate():
            configure_generation(self.model, tokenizer, capacity, self.note)

    def _load_tokenizer(self) -> Any:
        folder = self.folder
        for file in (folder / "tokenizer_config.json", folder / "special_tokens_map.json"):
            if file.exists():
                _refuse_outside_files(file, json.loads(file.read_bytes()))
        has_tokenizer = any(path.name.startswith(("tokenizer", "vocab")) for path in folder.iterdir())
        if base_model.is_untrained(folder) and not has_tokenizer:
            self.note("the model has no tokenizer; using one token per byte, which needs a vocab_size of 257")
            return _byte_tokenizer()
        tokenizer = load_tokenizer(folder)
        if len(tokenizer) <= len(tokenizer.all_special_ids):
            raise InvalidRequestError(f"{folder} has no tokenizer", remedy="add it with tokenizer.save_pretrained()")
        return tokenizer

    def _tokenize(self, *texts: str) -> Any:
        """Tokenize a text or a pair, and count it if it has to be truncated."""
        encoded = self.processor(*texts)
        if len(encoded["input_ids"]) <= self._max_length:
            return encoded
        self.changes[self._truncated] += 1
        return self.processor(*texts, truncation=True, max_length=self._max_length)

    def _sample(self, ids: list[int], label: Any) -> Row:
        self._check_vocabulary(ids)
        return {"input": ids, "label": label}

    def _check_vocabulary(self, ids: list[int]) -> None:
        largest = max(ids)
        if largest >= self._vocabulary:
            raise InvalidRequestError(
                f"the tokenizer gives {self.processor.convert_ids_to_tokens(largest)!r} the ID {largest}",
                expected=f"0 to {self._vocabulary - 1}, for which the model has embeddings",
                remedy="save the model again after model.resize_token_embeddings(len(tokenizer))",
            )


def load_tokenizer(folder: Path) -> Any:
    """Load the tokenizer in a folder, without any remote code."""
    return transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)


def capacity_of(tokenizer: Any) -> int:
    """Return the most tokens that a model can read, given the tokenizer that its task has prepared."""
    return int(tokenizer.init_kwargs[_CAPACITY_SETTING])


def _longest_text(config: Any) -> int:
    """Return the most tokens that a model can be trained on at once."""
    limit = getattr(config, "max_position_embeddings", None) or 0
    return min(limit, _NO_LIMIT) if limit > 0 else _NO_LIMIT


def token_label_feed(classes: int) -> Feed:
    """Return the type and the range of a sample's field "label", for a task that predicts tokens.

    The field is a sequence. Each element is a token ID below `classes`, or IGNORE_INDEX where the loss skips a token.
    """
    return Feed(name="label", dtype="int32", minimum=IGNORE_INDEX, maximum=classes - 1, padding=IGNORE_INDEX)


def text_inputs(model: Any, batch: Batch) -> dict[str, Tensor]:
    """Return the keyword arguments, such as `input_ids` and `attention_mask`, that pass a batch of texts to a model."""
    is_token = batch["input"] != PADDING
    padding_token = getattr(model.config.get_text_config(), "pad_token_id", None) or 0
    inputs = {"input_ids": batch["input"].where(is_token, padding_token), "attention_mask": is_token.long()}
    if "segment" in batch:
        inputs["token_type_ids"] = batch["segment"]
    return inputs


def _byte_tokenizer() -> Any:
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE({letter: n for n, letter in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>")  # noqa: S106


def _refuse_outside_files(config: Path, value: Any) -> None:
    """Raise InvalidRequestError if a tokenizer's settings name a file outside the model's folder.

    Tokenizers open the paths in many of their settings, and the job would publish the contents as a vocabulary.
    """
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


def configure_generation(model: Any, tokenizer: Any, capacity: int, note: Note) -> None:
    """Replace a language model's `generation_config` by one under which it can write what it was trained to write.

    A base model's settings suit its former task. With a `min_length` of 56, for example, it would follow a perfectly
    learned title with nonsense. Training ignores these settings, so no score would reveal that.

    Args:
        model: The transformers model.
        tokenizer: The job's tokenizer, with its length limit as `model_max_length`.
        capacity: The most tokens that the model can read.
        note: Receives the names of the settings that are dropped.
    """
    inherited = model.generation_config.to_diff_dict()
    kept = _KEPT + _KEPT_FOR_SAMPLING if inherited.get("do_sample") else _KEPT
    settings = {name: inherited[name] for name in kept if name in inherited}
    if 2 * tokenizer.model_max_length <= capacity:
        settings["max_new_tokens"] = tokenizer.model_max_length
    else:  # a prompt and that many new tokens could run out of positions
        settings["max_length"] = capacity
    model.generation_config = transformers.GenerationConfig(**settings)

    dropped = sorted(name for name in inherited.keys() - settings.keys() - _NOT_REPORTED if not name.startswith("_"))
    if dropped:
        note(f"the export drops generation settings of the base model's former task: {', '.join(dropped)}")
