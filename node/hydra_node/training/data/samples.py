"""Collections of samples, in memory or read on demand."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from hydra_node.errors import HydraError
from hydra_node.training.config.model_config import vocabulary
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.sampler import Indices, Sampler, Words

IGNORE_INDEX = -100
"""The label of a token that does not count toward the loss."""
_RANDOM_READ_COST = 50  # relative to reading a row in order


class InvalidSamplesError(HydraError):
    """The samples do not match the training spec."""


class SampleSource(ABC):
    """An indexable collection of samples."""

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    def take(self, indices: Indices) -> Samples:
        """Return the samples at `indices`, in that order."""

    def batches(self, size: int) -> Iterator[Samples]:
        """Yield all samples in order, at most `size` at a time."""
        for start in range(0, len(self), size):
            yield self.take(np.arange(start, min(start + size, len(self))))

    def read_all(self) -> Samples:
        """Return all samples as one batch."""
        return self.take(np.arange(len(self)))

    def select(self, sampler: Sampler, ranges: Iterable[tuple[int, int]]) -> SampleSource:
        """Return a view of the samples at the given sampler positions, with their RNG keys."""
        parts = [(sampler.indices(start, stop), sampler.keys(start, stop)) for start, stop in ranges]
        indices = np.concatenate([np.zeros(0, np.int64), *(part[0] for part in parts)])
        keys = np.concatenate([np.zeros(0, np.uint64), *(part[1] for part in parts)])
        if not len(indices):
            return replace(self.take(indices), keys=keys)
        return LazySamples(len(indices), lambda chosen: replace(self.take(indices[chosen]), keys=keys[chosen]))

    def draw(self, sampler: Sampler, ranges: Iterable[tuple[int, int]]) -> Samples:
        """Like `select`, but read the samples at once."""
        return self.select(sampler, ranges).read_all()

    def draw_first(self, spec: TrainingSpec, count: int) -> Samples:
        """Return the first `count` samples that the job trains on."""
        return self.draw(Sampler(spec.seed, len(self)), [(0, count)])

    def scan(self, spec: TrainingSpec) -> Iterator[Samples]:
        """Collate every sample of this dataset that a job trains on, so that an invalid one raises before it starts."""
        count, size = spec.steps * spec.global_batch, max(1, min(4096, (1 << 22) // math.prod(spec.shape)))
        if count * _RANDOM_READ_COST >= len(self):
            return self.batches(size)
        train, _ = self.split(spec)
        order = Sampler(spec.seed, len(train))
        return (train.draw(order, [(start, min(start + size, count))]) for start in range(0, count, size))

    def head(self, count: int) -> SampleSource:
        """Return a view of the first `count` samples, or of all if there are fewer."""
        return LazySamples(min(count, len(self)), self.take)

    def split(self, spec: TrainingSpec) -> tuple[SampleSource, SampleSource]:
        """Return views of the (training, validation) split, determined by the spec's seed."""
        count = int(len(self) * spec.validation_split)
        if not count:
            return self, self.head(0)
        order = Sampler((spec.seed + 1) % 2**63, len(self))
        return (
            LazySamples(len(self) - count, lambda indices: self.take(order.permute(indices + count))),
            LazySamples(count, lambda indices: self.take(order.permute(indices))),
        )


@dataclass(frozen=True, slots=True)
class Samples(SampleSource):
    """A collated batch: `features` (N, ...), int64 `labels` (N, ...) and, after `draw`, RNG `keys` (N,)."""

    features: npt.NDArray[Any]
    labels: npt.NDArray[np.int64]
    keys: Words | None = None

    def __len__(self) -> int:
        return len(self.labels)

    def read_all(self) -> Samples:
        return self

    def take(self, indices: Indices) -> Samples:
        return Samples(self.features[indices], self.labels[indices], None if self.keys is None else self.keys[indices])


@dataclass(frozen=True, slots=True)
class LazySamples(SampleSource):
    """`size` samples that `read` loads on demand, at least one at a time."""

    size: int
    read: Callable[[Indices], Samples]

    def __len__(self) -> int:
        return self.size

    def take(self, indices: Indices) -> Samples:
        return self.read(indices) if len(indices) else self.read(np.zeros(1, np.int64)).take(indices)


def check_feature_count(spec: TrainingSpec, shape: tuple[int, ...]) -> None:
    """Raise InvalidSamplesError unless a sample of `shape` can be reshaped for the spec's model."""
    if np.prod(shape) != np.prod(spec.shape):
        raise InvalidSamplesError(
            f"the dataset has {int(np.prod(shape))} features per sample",
            expected=f"{int(np.prod(spec.shape))} for the spec's shape {list(spec.shape)}",
            remedy="correct shape, or choose another dataset",
        )


def for_spec(
    spec: TrainingSpec, features: npt.NDArray[np.floating] | npt.NDArray[np.integer], labels: npt.NDArray[np.integer]
) -> Samples:
    """Reshape, scale and validate raw arrays for the spec's model."""
    count = len(labels)
    if count == 0 or len(features) != count:
        raise InvalidSamplesError(f"got {len(features)} samples and {count} labels", expected="equal, nonzero counts")
    check_feature_count(spec, features.shape[1:])
    scaled = np.asarray(features, dtype=np.float32).reshape(count, *spec.shape) * np.float32(spec.scale)
    if not np.isfinite(scaled).all():
        raise InvalidSamplesError("features contain NaN or infinite values")
    tokens = vocabulary(spec.model, spec.classes)
    if tokens and ((scaled < 0).any() or (scaled >= tokens).any() or (scaled != np.floor(scaled)).any()):
        raise InvalidSamplesError("features are not valid token IDs", expected=f"integers from 0 to {tokens - 1}")
    if labels.min() < 0 or labels.max() >= spec.classes:
        raise InvalidSamplesError(
            f"the dataset's labels range from {labels.min()} to {labels.max()}",
            expected=f"0 to {spec.classes - 1} for the spec's {spec.classes} classes",
            remedy="correct classes, or choose another dataset",
        )
    return Samples(scaled, np.asarray(labels, dtype=np.int64))
