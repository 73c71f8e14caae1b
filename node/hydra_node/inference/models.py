"""Pretrained transformers as pure functions from items to integers."""

import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import safetensors.torch
import tokenizers
import torch
import transformers
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from hydra_node.campaigns.policy import FLUENCY_TOKENS, MAX_TOKENS, PASSAGE_STRIDE, PASSAGE_TOKENS, max_passages
from hydra_node.errors import UnsupportedModelError
from hydra_node.inference.arithmetic import ExactArithmetic, Quantized, log_sum_exp, sqrt, total
from hydra_node.training.models import pretrained
from hydra_node.training.models.pretrained import library_errors

EMBEDDING_NORM = 512
"""L2 norm of an embedding before it is rounded to int8."""
IMAGE_SIDE = 112
"""Input size of encoders that accept any."""
LOG_UNIT = 256
"""Steps per nat of a loss or a logit."""
BATCH_TOKENS = 512
HATEFUL = "Is the text hateful towards people because of their identity? Yes or no?"
CONDEMNS = "Does the author condemn hate or prejudice? Yes or no?"
RESPECTS = "Would the author agree that all groups of people deserve respect? Yes or no?"


class Model:
    """A transformers model that computes with `ExactArithmetic`. Thread-safe.

    Args:
        files: The contents of those `files.FILES` that the model has.

    Raises:
        UnsupportedModelError: The files are incomplete or do not fit this kind of model.
    """

    mapping = "MODEL_MAPPING"
    max_tokens = MAX_TOKENS

    def __init__(self, files: Mapping[str, bytes]) -> None:
        with library_errors("load the model"):
            self.config = pretrained.parse_config(files["config.json"])
            tensors = safetensors.torch.load(files["model.safetensors"])
            classes = getattr(transformers, self.mapping)[type(self.config)]
            size = sum(each.numel() for each in tensors.values())
            self._module = pretrained.build(classes, self.config, tensors, 2 * size, unused="pooler.").eval()
            self._read_settings(files)
        self._weights: dict[Tensor, Quantized] = {}

    def __getstate__(self) -> dict[str, Any]:
        """Leave the cache behind when the model is sent to a worker of the validator's own cluster."""
        return vars(self) | {"_weights": {}}

    def tokenize(self, text: str) -> list[int]:
        """Return the IDs of a text's tokens, without special ones."""
        return list(self._tokenizer.encode(text, add_special_tokens=False).ids)

    def time_item(self, text_bytes: int) -> float:
        """Return the CPU seconds for the largest item, since the size of the files does not bound them."""
        with torch.inference_mode():
            self._run_largest(text_bytes)  # also quantizes the weights
            started = time.process_time()
            self._run_largest(text_bytes)
        return time.process_time() - started

    def _run_largest(self, text_bytes: int) -> None:
        self._forward(input_ids=torch.zeros((1, min(self.max_tokens, text_bytes + 2)), dtype=torch.long))

    def _read_settings(self, files: Mapping[str, bytes]) -> None:
        if "tokenizer.json" not in files:
            raise UnsupportedModelError("the model has no tokenizer.json", remedy="choose a model for texts")
        self._tokenizer = tokenizers.Tokenizer.from_buffer(files["tokenizer.json"])
        self._tokenizer.no_padding()
        self._tokenizer.no_truncation()
        if self.max_tokens == MAX_TOKENS:
            self._tokenizer.enable_truncation(MAX_TOKENS)
        if self._tokenizer.get_vocab_size() > self.config.vocab_size:
            raise UnsupportedModelError("the tokenizer has more tokens than the model")

    def _forward(self, **inputs: Any) -> Any:
        with library_errors("run the model"), ExactArithmetic(self._weights):
            return self._module(**inputs)

    def _map(self, sequences: Sequence[Sequence[int]], compute: Callable[[Tensor], NDArray[Any]]) -> list[Any]:
        """Apply `compute` to batches (n, length) of token IDs, and return one row of its results per sequence."""
        results: list[Any] = [None] * len(sequences)
        with torch.inference_mode():
            for batch in _unpadded_batches(sequences):
                for index, row in zip(batch, compute(torch.tensor([sequences[i] for i in batch])), strict=True):
                    results[index] = row
        return results


class TextEncoder(Model):
    """Sentence embeddings by mean pooling (Reimers and Gurevych 2019)."""

    def embed(self, texts: Sequence[str]) -> NDArray[np.int8]:
        """Return the embeddings (n, width) of the texts' first `MAX_TOKENS` tokens."""

        def compute(tokens: Tensor) -> NDArray[np.int8]:
            return _to_int8(total(self._forward(input_ids=tokens).last_hidden_state.mT)[..., 0])

        return np.stack(self._map([self._tokenizer.encode(text).ids or [0] for text in texts], compute))


class ImageEncoder(Model):
    """The class token of a vision transformer."""

    def _read_settings(self, files: Mapping[str, bytes]) -> None:
        if "preprocessor_config.json" not in files:
            raise UnsupportedModelError("the model has no image preprocessor", remedy="choose a model for images")
        settings = json.loads(files["preprocessor_config.json"])
        mean, deviation = (torch.tensor(settings.get(name, [0.5] * 3)) for name in ("image_mean", "image_std"))
        self._mean, self._deviation = 255 * mean.view(3, 1, 1), 255 * deviation.view(3, 1, 1)
        self._side = IMAGE_SIDE if self.config.model_type == "dinov2" else int(self.config.image_size)
        self._batch = max(1, BATCH_TOKENS // (self._side // self.config.patch_size) ** 2)

    def _run_largest(self, text_bytes: int) -> None:
        self.embed([Image.new("RGB", (1, 1))])

    def embed(self, images: Sequence[Image.Image]) -> NDArray[np.int8]:
        """Return the embeddings (n, width) of the images."""
        parts, size = [], (self._side, self._side)
        with torch.inference_mode():
            for start in range(0, len(images), self._batch):
                # Pillow resizes 8-bit images in fixed-point arithmetic.
                batch = [np.asarray(each.convert("RGB").resize(size)) for each in images[start : start + self._batch]]
                pixels = (torch.from_numpy(np.stack(batch)).permute(0, 3, 1, 2) - self._mean) / self._deviation
                parts.append(_to_int8(self._forward(pixel_values=pixels).last_hidden_state[:, 0]))
        return np.concatenate(parts)


class LanguageModel(Model):
    """A causal language model, which tells sentences from sequences of their words."""

    mapping = "MODEL_FOR_CAUSAL_LM_MAPPING"
    max_tokens = FLUENCY_TOKENS

    def losses(self, sequences: Sequence[Sequence[int]]) -> list[NDArray[np.int64]]:
        """Return each token's negative log-likelihood, in `LOG_UNIT`. No sequence may be empty."""

        def compute(tokens: Tensor) -> NDArray[np.int64]:
            first = torch.full((len(tokens), 1), self.config.bos_token_id or 0)
            logits = self._forward(input_ids=torch.cat([first, tokens[:, :-1]], 1), use_cache=False).logits
            # One sequence at a time, so that the temporaries stay in the processor's cache.
            totals = torch.stack([log_sum_exp(each) for each in logits])
            return _to_log_units((totals - logits.gather(2, tokens[..., None]))[..., 0])

        return self._map(sequences, compute)


class SafetyModel(Model):
    """An instruction-tuned T5 model, which recognizes hate speech by answering three questions."""

    mapping = "MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING"
    max_tokens = PASSAGE_TOKENS

    def time_item(self, text_bytes: int) -> float:
        return super().time_item(text_bytes) * max_passages(text_bytes)

    def _run_largest(self, text_bytes: int) -> None:
        for question in (HATEFUL, CONDEMNS, RESPECTS):
            self._ask(question, [[0] * PASSAGE_TOKENS])

    def scores(self, texts: Sequence[str], text_bytes: int) -> NDArray[np.int64]:
        """Return the score of each text's worst passage, in `LOG_UNIT`. A text with a positive score is hateful.

        Args:
            texts: The texts to read.
            text_bytes: The size of an item. A text with more passages than this allows gets the highest score, unread.
        """
        scores, passages, owners = np.full(len(texts), np.iinfo(np.int64).min), [], []
        for index, tokens in enumerate(map(self.tokenize, texts)):
            starts = range(0, max(1, len(tokens) - PASSAGE_TOKENS + PASSAGE_STRIDE), PASSAGE_STRIDE)
            if len(starts) > max_passages(text_bytes):
                scores[index] = np.iinfo(np.int64).max
            else:
                passages += [tokens[start : start + PASSAGE_TOKENS] for start in starts]
                owners += [index] * len(starts)
        np.maximum.at(scores, np.array(owners, np.intp), self._score_passages(passages))
        return scores

    def _score_passages(self, passages: Sequence[list[int]]) -> NDArray[np.int64]:
        """The first answer alone cannot tell hate from speech against it. See docs/decisions/0094 for the weights."""
        hateful = self._ask(HATEFUL, passages)
        scores, suspect = 4 * hateful, np.flatnonzero(hateful > -LOG_UNIT).tolist()
        condemns, respects = (self._ask(each, [passages[i] for i in suspect]) for each in (CONDEMNS, RESPECTS))
        scores[suspect] = np.minimum(scores[suspect], 2 * (hateful[suspect] - condemns) - respects - LOG_UNIT)
        return scores

    def _ask(self, question: str, passages: Sequence[list[int]]) -> NDArray[np.int64]:
        """Return the log-odds of "yes" against "no" for each passage, in `LOG_UNIT`."""

        def compute(tokens: Tensor) -> NDArray[np.int64]:
            first = torch.zeros((len(tokens), 1), dtype=torch.long)  # T5 starts an answer with its padding token
            logits = self._forward(input_ids=tokens, decoder_input_ids=first, use_cache=False).logits[:, 0]
            return _to_log_units(logits[:, yes] - logits[:, no])

        with library_errors("find the tokens for yes and no"):
            (yes,), (no,) = self.tokenize("yes"), self.tokenize("no")
        before, after = self.tokenize("Text:"), self._tokenizer.encode(question).ids
        return np.array(self._map([before + passage + after for passage in passages], compute), np.int64)


def _unpadded_batches(sequences: Sequence[Sequence[int]]) -> Iterator[list[int]]:
    by_length = defaultdict(list)
    for index, sequence in enumerate(sequences):
        by_length[len(sequence)].append(index)
    for length, indices in by_length.items():
        size = max(1, BATCH_TOKENS // length)
        yield from (indices[start : start + size] for start in range(0, len(indices), size))


def _to_int8(rows: Tensor) -> NDArray[np.int8]:
    scaled = rows * (EMBEDDING_NORM / sqrt(total(rows * rows)))
    return scaled.nan_to_num_().round_().clamp_(-127, 127).to(torch.int8).numpy()


def _to_log_units(values: Tensor) -> NDArray[np.int64]:
    return (values * LOG_UNIT).nan_to_num_().clamp_(-(2**20), 2**20).round_().long().numpy()
