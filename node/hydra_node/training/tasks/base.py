"""The interface between the training engine and a kind of model."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import nn
from torch.nn import functional

from hydra_node.datasets.columns import Column, Row
from hydra_node.errors import HydraError
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import IGNORE_INDEX, Samples


class InvalidWeightsError(HydraError):
    """A job's initial weights are malformed, unsafe to load, or do not match its spec."""


class ModelFile(Protocol):
    """A file of a model folder: a `Path`, or a file in the block store."""

    @property
    def name(self) -> str: ...
    def read_bytes(self) -> bytes: ...


class Loss(NamedTuple):
    """The cross-entropy in nats summed over `targets` labels or tokens, of which `correct` are predicted correctly."""

    total: torch.Tensor
    correct: torch.Tensor
    targets: torch.Tensor


class Task(ABC):
    """The model-specific part of a job, shared by trainers, auditors and the single-process baseline.

    The loss of a sample must depend only on the parameters and on that sample, so that the gradient of a step does not
    depend on how it is divided among trainers and micro-batches.

    Args:
        spec: The job's spec.
        files: The contents of the folder `spec.weights`, if any.
    """

    def __init__(self, spec: TrainingSpec, files: Iterable[ModelFile] = ()) -> None:
        self.spec = spec
        self.files = {file.name: file for file in files}
        self._shapes: dict[str, torch.Size] = {}

    def build(self) -> nn.Module:
        """Return a new float32 CPU module with the job's initial weights. Frozen parameters do not require grad.

        Raises:
            InvalidWeightsError: The files do not match the spec.
            InvalidPluginError: The model's plug-in is missing or does not match the spec.
        """
        module = self._build()
        self._shapes = {name: parameter.shape for name, parameter in trainable_parameters(module).items()}
        return module

    def shapes(self) -> dict[str, torch.Size]:
        """Return the shape of each trainable parameter, in the order of the flat vector."""
        if not self._shapes:
            self.build()
        return self._shapes

    @property
    def targets_per_sample(self) -> float:
        """The constant that divides each sample's loss, so that every token of a job has the same weight."""
        return 1.0

    def set_training(self, module: nn.Module) -> None:
        """Put `module` into the mode in which gradients are computed."""
        module.train()

    def largest(self, samples: Samples) -> Samples:
        """Return a batch like `samples` whose samples need as much memory as any of this job."""
        return samples

    def micro_batches(self, samples: Samples, size: int) -> Iterable[Samples]:
        """Partition `samples` into batches of at most `size`."""
        return samples.batches(size)

    def pad(self, batch: Samples) -> Samples:
        """Return a micro-batch in the shape that `loss` takes."""
        return batch

    @abstractmethod
    def collate(self, columns: Sequence[Column], rows: Sequence[Row]) -> Samples:
        """Convert rows of the job's dataset to a batch. Raises InvalidSamplesError if they do not match the spec."""

    @abstractmethod
    def loss(self, module: nn.Module, features: torch.Tensor, labels: torch.Tensor) -> Loss:
        """Run the forward pass on the output of `pad`. Browsers need it to be traceable: no branch on values."""

    @abstractmethod
    def export(self, module: nn.Module, folder: Path) -> None:
        """Save a trained module, including its frozen parameters, into `folder`. May modify the module."""

    @abstractmethod
    def _build(self) -> nn.Module: ...

    def _state_dict(self) -> dict[str, torch.Tensor]:
        shards = (file for name, file in sorted(self.files.items()) if name.endswith(".safetensors"))
        try:
            return {name: tensor for shard in shards for name, tensor in load(shard.read_bytes()).items()}
        except (SafetensorError, KeyError) as error:
            raise InvalidWeightsError(f"the initial weights are not valid safetensors: {error}") from error


def trainable_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters that require grad, by name. Tied parameters appear once."""
    return {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}


def cross_entropy(logits: torch.Tensor, labels: torch.Tensor) -> Loss:
    """Return the loss of `logits` (..., classes) for `labels` (...), skipping labels equal to IGNORE_INDEX."""
    # Compute the loss in at least float32: bf16 is too imprecise.
    logits, labels = logits.flatten(0, -2).to(torch.promote_types(logits.dtype, torch.float32)), labels.flatten()
    total = functional.cross_entropy(logits, labels, reduction="sum", ignore_index=IGNORE_INDEX)
    return Loss(total, (logits.argmax(1) == labels).sum(), (labels != IGNORE_INDEX).sum())


def next_token_loss(logits: torch.Tensor, tokens: torch.Tensor) -> Loss:
    """Return the loss of predicting `tokens[:, i + 1]` from `logits[:, i]`."""
    return cross_entropy(logits, functional.pad(tokens[:, 1:], (0, 1), value=IGNORE_INDEX))
