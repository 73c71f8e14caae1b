"""Pretrained transformers that map items to integer embeddings or losses, with the same result on every validator.

An item's result depends on nothing but the item: not on the machine, nor on the other items in its batch. The models
therefore run in exact arithmetic, with the kernels that training uses.
"""

import abc
import json
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import safetensors.torch
import tokenizers
import torch
import transformers
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor, nn
from torch.nn.functional import gelu

from hydra_node.compute import pretrained
from hydra_node.compute.exact import backends, execution, self_test, tracing
from hydra_node.compute.exact.graph import Array, Shape
from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.exact.tracing import Batch
from hydra_node.compute.pretrained import translate_library_errors
from hydra_node.errors import UnsupportedModelError
from hydra_node.protocol.campaigns.policy import FLUENCY_TOKENS, MAX_TOKENS, SPEECH_FRAMES

EMBEDDING_NORM = 512
"""The L2 norm to which each embedding vector is scaled before its components are rounded to int8."""
IMAGE_SIDE = 112
"""The width and height, in pixels, at which a DINOv2 encoder reads images. Other encoders use their configured size."""
LOG_UNIT = 256
"""The integer units per nat to which a loss is rounded."""
BUCKETS = (16, 32, 48, 64, 96, 128, 192, MAX_TOKENS)
"""The lengths, in tokens, to which a scoring model's input is padded: it gets the shortest one that holds it.

Each length needs a traced graph of its own, so there are few. Changing the lengths changes the scores of items.
"""
SPEECH_BUCKETS = (100, 200, SPEECH_FRAMES)
"""The lengths, in spectrogram frames, to which a recording is padded: it gets the shortest one that holds it."""
BATCH_TOKENS = 256
"""The number of tokens, with padding, that a scoring model reads in one batch. It affects speed, but no result."""
_MAX_LOG_UNITS = 2**20
_MEL_BANDS = 80
_SILENCE = -60  # decibels below a recording's peak
_DECIBELS_PER_UNIT, _PEAK = 40, 1.25  # Whisper's scale, and the peak of a recording at an ordinary volume on it


Forward = Callable[[Any, Batch], Tensor]
"""Maps a module and a batch to a result that has one row for each sample."""


class ExactModule:
    """Runs a torch module's forward pass so that it gives bit-identical results on every machine. Thread-safe.

    Each new shape of a batch is traced into a graph, which takes up to seconds, so callers should use few shapes.
    Batches run one at a time, each on as many threads as torch would use.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._lock = threading.Lock()
        self._traces: dict[tuple[Shape, ...], tracing.Traced] = {}
        self._executor: execution.Executor | None = None

    def run(self, forward: Forward, batch: Mapping[str, Array]) -> Array:
        """Compute `forward(module, batch)` in exact arithmetic, for a `batch` of named float32 or int32 arrays.

        Every call must pass the same `forward`, because its graph is cached by the shapes alone.

        Raises:
            UnsupportedModelError: The module cannot be traced for this batch.
            SelfTestError: This machine does not compute what the others do.
        """
        inputs = {f"batch/{name}": array for name, array in batch.items()}
        shapes = tuple(array.shape for array in batch.values())
        with self._lock:
            if self._executor is None:
                self._executor = self._create_executor()
            if shapes not in self._traces:
                self._traces[shapes] = self._trace(forward, batch)
            graph, constants = self._traces[shapes]
            return self._executor.run(graph, inputs | constants)["result"]

    def _create_executor(self) -> execution.Executor:
        self_test.check()
        trainable, frozen = tracing.state_arrays(self._module)
        return backends.executor(trainable | frozen, threads=torch.get_num_threads())

    def _trace(self, forward: Forward, batch: Mapping[str, Array]) -> tracing.Traced:
        def outputs(module: nn.Module, inputs: Batch) -> dict[str, Tensor]:
            return {"result": forward(module, inputs)}

        example = {name: torch.tensor(array) for name, array in batch.items()}
        with translate_library_errors("run the model"):
            return tracing.trace_forward(self._module, outputs, example)


class ScoringModel(abc.ABC):
    """The base class of the pretrained models that score data, with identical results on every machine. Thread-safe.

    Args:
        files: The contents of the model's files by name, such as "config.json" and "model.safetensors".

    Raises:
        UnsupportedModelError: The files are incomplete or do not fit this kind of model.
    """

    mapping = "MODEL_MAPPING"
    part = ""  # the submodule that runs, or all of the model

    def __init__(self, files: Mapping[str, bytes]) -> None:
        with translate_library_errors("load the model"):
            self.config = pretrained.parse_config(files["config.json"])
            tensors = safetensors.torch.load(files["model.safetensors"])
            model_class = getattr(transformers, self.mapping)[type(self.config)]
            size = sum(each.numel() for each in tensors.values())
            # Constructors compute tables, such as rotary frequencies, that are not in the files.
            with seeded(0):
                module = pretrained.build_model(model_class, self.config, tensors, 2 * size, unused="pooler.")
            self._read_settings(files)
        self._runner = ExactModule(module.get_submodule(self.part).eval())

    def time_item(self, text_bytes: int) -> float:
        """Measure the CPU seconds that this model needs for the largest item, whose text has `text_bytes` bytes.

        A validator does this before it accepts a campaign, since the size of a model's files does not bound its time.
        """
        self._run_largest(text_bytes)  # also traces the graph and quantizes the weights
        # This thread takes part in the whole run, and its clock leaves out the time of other processes.
        started = time.thread_time()
        items = self._run_largest(text_bytes)
        return (time.thread_time() - started) / items

    @abc.abstractmethod
    def _read_settings(self, files: Mapping[str, bytes]) -> None:
        """Read how items become the model's input."""

    @abc.abstractmethod
    def _forward(self, module: Any, batch: Batch) -> Tensor:
        """Compute a row for each sample. This is traced, so it runs in exact arithmetic."""

    @abc.abstractmethod
    def _run_largest(self, text_bytes: int) -> float:
        """Run a batch of the most expensive inputs, and return for how many items it would suffice."""


class TextModel(ScoringModel):
    """The base class of the scoring models that read text, which it tokenizes and pads into batches.

    A batch holds "tokens" of shape (n, length), and a "mask" that is 0 for padding.
    """

    def tokenize(self, text: str) -> list[int]:
        """Return the IDs of a text's tokens, without special ones."""
        return list(self._tokenizer.encode(text, add_special_tokens=False).ids)

    def _read_settings(self, files: Mapping[str, bytes]) -> None:
        if "tokenizer.json" not in files:
            raise UnsupportedModelError("the model has no tokenizer.json", remedy="choose a model for texts")
        self._tokenizer = tokenizers.Tokenizer.from_buffer(files["tokenizer.json"])
        self._tokenizer.no_padding()
        self._tokenizer.no_truncation()
        if self._tokenizer.get_vocab_size() > self.config.vocab_size:
            raise UnsupportedModelError("the tokenizer has more tokens than the model")

    def _map(self, sequences: Sequence[Sequence[int]]) -> list[Array]:
        """Return the row that `_forward` computes for each sequence of token IDs."""
        # Padding changes the last bits of a result, so its length must not depend on the other sequences.
        by_bucket = defaultdict(list)
        for index, sequence in enumerate(sequences):
            by_bucket[_bucket(len(sequence))].append(index)
        results: dict[int, Array] = {}
        for length, indices in by_bucket.items():
            size = _batch_size(length)
            for start in range(0, len(indices), size):
                members = indices[start : start + size]
                rows = self._runner.run(self._forward, _pad([sequences[index] for index in members], size, length))
                results.update(zip(members, rows[: len(members)], strict=True))
        return [results[index] for index in range(len(sequences))]

    def _run_batch_of(self, length: int) -> int:
        """Run one batch of sequences of `length` tokens, and return its size."""
        self._map([[0] * length])
        return _batch_size(_bucket(length))


class TextEmbedder(TextModel):
    """Embeds texts as int8 vectors, by averaging a transformer's token states (Reimers and Gurevych 2019)."""

    def embed(self, texts: Sequence[str]) -> NDArray[np.int8]:
        """Return the embeddings (n, width) of the texts' first `MAX_TOKENS` tokens."""
        sequences = [self._tokenizer.encode(text).ids or [0] for text in texts]
        return _to_int8(np.stack(self._map(sequences)))

    def _read_settings(self, files: Mapping[str, bytes]) -> None:
        super()._read_settings(files)
        self._tokenizer.enable_truncation(MAX_TOKENS)

    def _forward(self, module: Any, batch: Batch) -> Tensor:
        states = module(input_ids=batch["tokens"], attention_mask=batch["mask"]).last_hidden_state
        return _normalize((states * batch["mask"][..., None]).sum(1))

    def _run_largest(self, text_bytes: int) -> float:
        return self._run_batch_of(min(MAX_TOKENS, text_bytes + 2))


class ImageEmbedder(ScoringModel):
    """Embeds images as int8 vectors, using the class token of a pretrained vision transformer."""

    def embed(self, images: Sequence[Image.Image]) -> NDArray[np.int8]:
        """Return the embeddings (n, width) of the images."""
        parts = []
        for start in range(0, len(images), self._batch_size):
            members = images[start : start + self._batch_size]
            pixels = np.zeros((self._batch_size, self._side, self._side, 3), np.float32)
            for row, image in enumerate(members):
                # Pillow resizes 8-bit images in fixed-point arithmetic.
                pixels[row] = np.asarray(image.convert("RGB").resize((self._side, self._side)))
            rows = self._runner.run(self._forward, {"pixels": (pixels - self._mean) / self._deviation})
            parts.append(_to_int8(rows[: len(members)]))
        return np.concatenate(parts)

    def _read_settings(self, files: Mapping[str, bytes]) -> None:
        if "preprocessor_config.json" not in files:
            raise UnsupportedModelError("the model has no image preprocessor", remedy="choose a model for images")
        settings = json.loads(files["preprocessor_config.json"])
        self._mean = 255 * np.array(settings.get("image_mean", [0.5] * 3), np.float32).reshape(3)
        self._deviation = 255 * np.array(settings.get("image_std", [0.5] * 3), np.float32).reshape(3)
        self._side = IMAGE_SIDE if self.config.model_type == "dinov2" else int(self.config.image_size)
        patches = (self._side // self.config.patch_size) ** 2
        self._batch_size = _batch_size(patches)

    def _forward(self, module: Any, batch: Batch) -> Tensor:
        states = module(pixel_values=batch["pixels"].permute(0, 3, 1, 2)).last_hidden_state
        return _normalize(states[:, 0])

    def _run_largest(self, text_bytes: int) -> float:
        self.embed([Image.new("RGB", (1, 1))])
        return self._batch_size


class SpeechEmbedder(ScoringModel):
    """Embeds recordings as int8 vectors, by averaging the states of Whisper's encoder (Radford et al. 2023).

    The encoder runs on about a clip's own length, instead of Whisper's usual 30 seconds.
    """

    part = "encoder"

    def embed(self, spectrograms: Sequence[NDArray[np.float64]]) -> NDArray[np.int8]:
        """Return the embeddings of `n` recordings, as an array of shape (n, width).

        Args:
            spectrograms: The mel spectrogram of each recording, of shape (frames, 80) with 1 to `SPEECH_FRAMES` frames,
                in decibels relative to its peak.
        """
        return _to_int8(np.concatenate([self._embed_one(each) for each in spectrograms]))

    def _embed_one(self, decibels: NDArray[np.float64]) -> Array:
        frames = len(decibels)
        length = next(bucket for bucket in SPEECH_BUCKETS if frames <= bucket)
        padded = np.full((1, _MEL_BANDS, length), _SILENCE, np.float32)
        padded[0, :, :frames] = np.maximum(decibels.T, _SILENCE)
        mask = np.array([np.arange(0, length, 2) < frames], np.int32)  # two frames make a state
        return self._runner.run(self._forward, {"mel": padded / _DECIBELS_PER_UNIT + _PEAK, "mask": mask})

    def _read_settings(self, files: Mapping[str, bytes]) -> None:
        if self.config.model_type != "whisper" or self.config.num_mel_bins != _MEL_BANDS:
            raise UnsupportedModelError(
                "the model cannot encode speech",
                expected=f"Whisper with {_MEL_BANDS} mel bands",
                remedy="leave out --encoder",
            )

    def _forward(self, module: Any, batch: Batch) -> Tensor:
        # The module's own `forward` insists on 30 seconds.
        states = gelu(module.conv2(gelu(module.conv1(batch["mel"])))).permute(0, 2, 1)
        states = states + module.embed_positions(torch.arange(states.shape[1]))
        for layer in module.layers:
            states = layer(states, None)
        return _normalize((module.layer_norm(states) * batch["mask"][..., None]).sum(1))

    def _run_largest(self, text_bytes: int) -> float:
        self._embed_one(np.zeros((SPEECH_FRAMES, _MEL_BANDS)))
        return 1


EMBEDDERS: dict[str, type[TextEmbedder | ImageEmbedder | SpeechEmbedder]] = {
    "text": TextEmbedder,
    "image": ImageEmbedder,
    "audio": SpeechEmbedder,
}
"""The kind of encoder for each modality that has one."""


class LanguageModel(TextModel):
    """A pretrained causal language model, whose loss tells fluent sentences from words in an arbitrary order."""

    mapping = "MODEL_FOR_CAUSAL_LM_MAPPING"

    def losses(self, sequences: Sequence[Sequence[int]]) -> list[NDArray[np.int64]]:
        """Return the negative log-likelihood of each token of each sequence, as integers with `LOG_UNIT` units per nat.

        A sequence has 1 to `MAX_TOKENS` token IDs.
        """
        rows = self._map(sequences)
        return [_to_log_units(row[: len(sequence)]) for row, sequence in zip(rows, sequences, strict=True)]

    def _forward(self, module: Any, batch: Batch) -> Tensor:
        tokens = batch["tokens"]
        first = torch.full((len(tokens), 1), module.config.bos_token_id or 0)
        context = torch.cat([first, tokens[:, :-1]], 1)
        logits: Tensor = module(input_ids=context, attention_mask=batch["mask"], use_cache=False).logits
        return logits.logsumexp(2) - logits.gather(2, tokens[..., None])[..., 0]

    def _run_largest(self, text_bytes: int) -> float:
        return self._run_batch_of(FLUENCY_TOKENS) / 2  # each text is read forward and backward


def _bucket(length: int) -> int:
    for bucket in BUCKETS:
        if length <= bucket:
            return bucket
    raise UnsupportedModelError(f"the model would read {length} tokens at once", expected=f"at most {BUCKETS[-1]}")


def _batch_size(length: int) -> int:
    return max(1, BATCH_TOKENS // length)


def _pad(sequences: Sequence[Sequence[int]], size: int, length: int) -> dict[str, Array]:
    """Return a batch of the shape (size, length), in which the rows after `sequences` are all padding."""
    tokens = np.zeros((size, length), np.int32)
    mask = np.zeros((size, length), np.int32)
    for row, sequence in enumerate(sequences):
        tokens[row, : len(sequence)] = sequence
        mask[row, : len(sequence)] = 1
    return {"tokens": tokens, "mask": mask}


def _normalize(rows: Tensor) -> Tensor:
    return rows * (EMBEDDING_NORM / (rows * rows).sum(-1, keepdim=True).sqrt())


def _to_int8(rows: Array) -> NDArray[np.int8]:
    return np.asarray(np.rint(np.nan_to_num(rows)).clip(-127, 127), np.int8)


def _to_log_units(nats: Array) -> NDArray[np.int64]:
    units = np.nan_to_num(nats * LOG_UNIT).clip(-_MAX_LOG_UNITS, _MAX_LOG_UNITS)
    return np.asarray(np.rint(units), np.int64)
