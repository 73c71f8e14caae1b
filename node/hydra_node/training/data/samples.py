"""Labelled samples in memory, checked against what the job expects."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

import numpy as np
import numpy.typing as npt

from hydra_node.errors import HydraError
from hydra_node.training.config.model_config import vocabulary
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.sampler import Indices, Sampler, Words


class InvalidSamplesError(HydraError):
    """The samples are not the ones that the training spec describes."""


@dataclass(frozen=True, slots=True)
class Samples:
    """`features` float32 of (count, *shape), `labels` int64 of (count,); `keys`, if drawn, as of `Sampler.keys`."""

    features: npt.NDArray[np.float32]
    labels: npt.NDArray[np.int64]
    keys: Words | None = None

    def __len__(self) -> int:
        return len(self.labels)

    def take(self, indices: Indices) -> Self:
        """The samples at `indices`, in that order."""
        keys = None if self.keys is None else self.keys[indices]
        return type(self)(self.features[indices], self.labels[indices], keys)

    def drawn(self, order: Sampler, ranges: Iterable[tuple[int, int]]) -> Self:
        """The samples at these positions of `order`, with their keys: what a step trains on."""
        parts = [(order.indices(start, stop), order.keys(start, stop)) for start, stop in ranges]
        indices = np.concatenate([np.zeros(0, np.int64), *(part[0] for part in parts)])
        keys = np.concatenate([np.zeros(0, np.uint64), *(part[1] for part in parts)])
        return type(self)(self.features[indices], self.labels[indices], keys)

    def drawn_first(self, spec: TrainingSpec, count: int) -> Self:
        """The first `count` samples that the job trains on."""
        return self.drawn(Sampler(spec.seed, len(self)), [(0, count)])

    def split(self, spec: TrainingSpec) -> tuple[Self, Self]:
        """What is trained on and what is held out, drawn by the spec's seed alike for everybody."""
        count = int(len(self) * spec.held_out)
        if not count:
            return self, self.take(np.zeros(0, np.int64))
        shuffled = Sampler((spec.seed + 1) % 2**63, len(self)).indices(0, len(self))
        return self.take(np.sort(shuffled[count:])), self.take(np.sort(shuffled[:count]))


def for_spec(
    spec: TrainingSpec, features: npt.NDArray[np.floating] | npt.NDArray[np.integer], labels: npt.NDArray[np.integer]
) -> Samples:
    """Shapes, scales and checks raw arrays for the spec's model."""
    count = len(labels)
    if count == 0 or len(features) != count:
        raise InvalidSamplesError(
            f"{len(features)} features and {count} labels", expected="as many labels as features, at least one"
        )
    per_sample = int(np.prod(features.shape[1:]))
    if per_sample != int(np.prod(spec.shape)):
        raise InvalidSamplesError(
            f"a sample of the dataset has {per_sample} numbers",
            expected=f"{int(np.prod(spec.shape))}, as the spec's shape {list(spec.shape)} has",
            remedy="correct shape, or choose another dataset",
        )
    scaled = np.asarray(features, dtype=np.float32).reshape(count, *spec.shape) * np.float32(spec.scale)
    if not np.isfinite(scaled).all():
        raise InvalidSamplesError("the features hold numbers that are not finite")
    tokens = vocabulary(spec.model, spec.classes)
    if tokens and ((scaled < 0).any() or (scaled >= tokens).any() or (scaled != np.floor(scaled)).any()):
        raise InvalidSamplesError("the features are no tokens", expected=f"whole numbers from 0 to {tokens - 1}")
    if labels.min() < 0 or labels.max() >= spec.classes:
        raise InvalidSamplesError(
            f"the dataset's labels run from {labels.min()} to {labels.max()}",
            expected=f"0 to {spec.classes - 1}, as the spec's classes are {spec.classes}",
            remedy="correct classes, or choose another dataset",
        )
    return Samples(scaled, np.asarray(labels, dtype=np.int64))
