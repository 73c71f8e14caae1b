"""Fine-tuning of transformers models on a dataset that the sponsor has tokenized or resized."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from hydra_node.allocator import bounded_allocations
from hydra_node.datasets.columns import Column, Row
from hydra_node.training.config.model_config import PretrainedSpec, TaskName
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import IGNORE_INDEX, InvalidSamplesError, Samples
from hydra_node.training.models import pretrained
from hydra_node.training.tasks.base import (
    InvalidWeightsError,
    Loss,
    ModelFile,
    Task,
    cross_entropy,
    next_token_loss,
    trainable_parameters,
)

PADDING = -1
"""Marks padding in collated token IDs, since a model's own padding token may also occur in the text."""
_PROCESSOR_FILES = ("tokenizer", "special_tokens", "added_tokens", "vocab", "merges", "chat_template", "preprocessor")


class PretrainedTask(Task):
    """Base class of the tasks on transformers models. Dropout is off and BatchNorm statistics are frozen."""

    def __init__(self, spec: TrainingSpec, files: Iterable[ModelFile] = ()) -> None:
        super().__init__(spec, files)
        assert isinstance(spec.model, PretrainedSpec)
        self.settings = spec.model

    def set_training(self, module: nn.Module) -> None:
        module.eval()

    def export(self, module: Any, folder: Path) -> None:
        (module.merge_and_unload() if self.settings.lora else module).save_pretrained(folder)
        for weights in folder.glob("*.safetensors"):  # safetensors ignores the umask
            weights.chmod((folder / "config.json").stat().st_mode)
        for name, file in self.files.items():
            wanted = name.startswith((*_PROCESSOR_FILES, "generation_config")) or name.endswith(".model")
            if wanted and name == Path(name).name and name.endswith((".json", ".txt", ".jinja", ".model")):
                (folder / name).write_bytes(file.read_bytes())

    @bounded_allocations()
    def _build(self) -> nn.Module:
        settings = self.settings
        if "config.json" not in self.files:
            raise InvalidWeightsError("the initial weights have no config.json")
        config = pretrained.parse_config(self.files["config.json"].read_bytes())
        model_class = pretrained.architecture(settings.task, config)
        module = pretrained.build(model_class, config, self._state_dict(), settings.size + settings.frozen)
        module = pretrained.select_trainable(module, settings.lora, settings.head_only, self.spec.seed)
        size = sum(parameter.numel() for parameter in trainable_parameters(module).values())
        if size != settings.size:
            raise InvalidWeightsError(f"the model has {size:,} trainable parameters", expected=f"{settings.size:,}")
        return module

    def _labels(self, columns: Sequence[Column], rows: Sequence[Row]) -> NDArray[np.int64]:
        labels = np.array(_values(columns, rows, "label", "category"), np.int64)
        _check_range("labels", labels, self.spec.classes)
        return labels


class _TextTask(PretrainedTask):
    """Features have shape (N, 2, length): token IDs and segment IDs, padded on the right.

    Some models depend on the padded length, such as those with dynamic RoPE scaling. Samples are therefore bucketed by
    length, so that each is padded alike on every machine, whichever micro-batch it is in.
    """

    def micro_batches(self, samples: Samples, size: int) -> Iterable[Samples]:
        buckets = np.array([self._bucket(length) for length in (samples.features[:, 0] != PADDING).sum(axis=1)])
        for bucket in np.unique(buckets):
            yield from samples.take(np.flatnonzero(buckets == bucket)).batches(size)

    def pad(self, batch: Samples) -> Samples:
        length = self._bucket(int((batch.features[:, 0] != PADDING).sum(axis=1).max()))
        labels = _resize(batch.labels, length, IGNORE_INDEX) if batch.labels.ndim > 1 else batch.labels
        return replace(batch, features=_resize(batch.features, length, PADDING), labels=labels)

    def _bucket(self, length: int) -> int:
        """Round a length up to a multiple of 16 or, for long samples, by at most an eighth."""
        unit = max(16, 1 << int(length).bit_length() >> 4)
        return min(self.spec.shape[0], math.ceil(length / unit) * unit)

    def largest(self, samples: Samples) -> Samples:
        # The largest IDs also show, before anything is staked, that the model accepts all that `collate` does.
        count, length = len(samples), self.spec.shape[0]
        features = np.empty((count, 2, length), np.int64)
        features[:, 0], features[:, 1] = self.settings.vocabulary - 1, self.settings.segments - 1
        labels = np.full((count, length)[: samples.labels.ndim], self.spec.classes - 1)
        return replace(samples, features=features, labels=labels)

    def _features(self, columns: Sequence[Column], rows: Sequence[Row]) -> NDArray[np.int64]:
        tokens = _values(columns, rows, "input", "tokens")
        _check_range("token IDs", np.concatenate(tokens), self.settings.vocabulary)
        if not all(1 <= len(each) <= self.spec.shape[0] for each in tokens):
            raise InvalidSamplesError("a sample is empty or too long", expected=f"1 to {self.spec.shape[0]} tokens")
        ids = _pad(tokens, rows, PADDING)
        if self.settings.segments == 1:
            return np.stack([ids, np.zeros_like(ids)], axis=1)
        segments = _pad(_values(columns, rows, "segment", "tokens"), rows, 0)
        _check_range("segment IDs", segments, self.settings.segments)
        return np.stack([ids, segments], axis=1)

    def _logits(self, module: Any, features: torch.Tensor, **more: Any) -> torch.Tensor:
        ids, segments = features.unbind(1)
        if self.settings.segments > 1:
            more["token_type_ids"] = segments.clamp(min=0)
        mask = ids != PADDING
        ids = ids.where(mask, getattr(module.config, "pad_token_id", None) or 0)
        return pretrained.forward(module, input_ids=ids, attention_mask=mask.long(), **more)


class CausalLanguageModeling(_TextTask):
    """Next-token prediction. Labels have shape (N, length), with IGNORE_INDEX at prompt tokens and padding."""

    @property
    def targets_per_sample(self) -> float:
        return self.settings.targets_per_sample

    def collate(self, columns: Sequence[Column], rows: Sequence[Row]) -> Samples:
        features = self._features(columns, rows)
        labels = _pad(_values(columns, rows, "label", "tokens"), rows, IGNORE_INDEX)
        _check_range("target token IDs", labels[labels != IGNORE_INDEX], self.spec.classes)
        return Samples(features, labels)

    def loss(self, module: nn.Module, features: torch.Tensor, labels: torch.Tensor) -> Loss:
        return next_token_loss(self._logits(module, features, use_cache=False), labels)


class TextClassification(_TextTask):
    """Single-label classification of a text or a pair of texts."""

    def collate(self, columns: Sequence[Column], rows: Sequence[Row]) -> Samples:
        return Samples(self._features(columns, rows), self._labels(columns, rows))

    def loss(self, module: nn.Module, features: torch.Tensor, labels: torch.Tensor) -> Loss:
        return cross_entropy(self._logits(module, features), labels)


class ImageClassification(PretrainedTask):
    """Single-label image classification. Features are normalized pixels of shape (N, 3, height, width)."""

    def largest(self, samples: Samples) -> Samples:
        return replace(samples, labels=np.full(len(samples), self.spec.classes - 1))

    def collate(self, columns: Sequence[Column], rows: Sequence[Row]) -> Samples:
        pixels = np.stack(_values(columns, rows, "input", "array"))
        if pixels.shape[1:] != self.spec.shape or pixels.dtype != np.uint8:
            raise InvalidSamplesError(
                f"the images are {pixels.dtype}{list(pixels.shape[1:])}", expected=f"uint8{list(self.spec.shape)}"
            )
        mean, std = np.array([self.settings.pixel_mean, self.settings.pixel_std], np.float32)[:, :, None, None]
        return Samples((pixels - mean) / std, self._labels(columns, rows))

    def loss(self, module: nn.Module, features: torch.Tensor, labels: torch.Tensor) -> Loss:
        return cross_entropy(pretrained.forward(module, pixel_values=features), labels)


TASKS: dict[TaskName, type[PretrainedTask]] = {
    "causal-lm": CausalLanguageModeling,
    "text-classification": TextClassification,
    "image-classification": ImageClassification,
}


def _values(columns: Sequence[Column], rows: Sequence[Row], name: str, kind: str) -> list[Any]:
    values = [row.get(name) for row in rows]
    if (name, kind) not in {(column.name, column.kind) for column in columns} or any(each is None for each in values):
        raise InvalidSamplesError(
            f"the dataset has no complete {kind} column {name!r}",
            expected="a dataset preprocessed by: hydra-node job create --model MODEL --data DATA",
        )
    return values


def _pad(sequences: Sequence[NDArray[Any]], rows: Sequence[Row], value: int) -> NDArray[np.int64]:
    """Stack per-token values into shape (N, longest input)."""
    lengths = np.array([len(row["input"]) for row in rows])
    if [len(each) for each in sequences] != lengths.tolist():
        raise InvalidSamplesError("a per-token column differs in length from its input")
    padded = np.full((len(rows), lengths.max()), value, np.int64)
    padded[np.arange(lengths.max()) < lengths[:, None]] = np.concatenate(sequences)
    return padded


def _resize(tokens: NDArray[np.int64], length: int, value: int) -> NDArray[np.int64]:
    """Cut the last dimension to `length`, or pad it with `value`."""
    resized = np.full((*tokens.shape[:-1], length), value, tokens.dtype)
    resized[..., : tokens.shape[-1]] = tokens[..., :length]
    return resized


def _check_range(what: str, values: NDArray[Any], count: int) -> None:
    if values.size and not 0 <= values.min() <= values.max() < count:
        raise InvalidSamplesError(f"{what} range from {values.min()} to {values.max()}", expected=f"0 to {count - 1}")
