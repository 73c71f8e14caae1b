"""In-memory labeled samples, validated against a training spec."""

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
    """The samples do not match the training spec."""


@dataclass(frozen=True, slots=True)
class Samples:
    """Float32 `features` (N, *shape), int64 `labels` (N,) and, after `draw`, RNG `keys` (N,) from `Sampler.keys`."""

    features: npt.NDArray[np.float32]
    labels: npt.NDArray[np.int64]
    keys: Words | None = None

    def __len__(self) -> int:
        return len(self.labels)

    def take(self, indices: Indices) -> Self:
        keys = None if self.keys is None else self.keys[indices]
        return type(self)(self.features[indices], self.labels[indices], keys)

    def draw(self, sampler: Sampler, ranges: Iterable[tuple[int, int]]) -> Self:
        """Return the samples at the given sampler positions, with their RNG keys."""
        parts = [(sampler.indices(start, stop), sampler.keys(start, stop)) for start, stop in ranges]
        indices = np.concatenate([np.zeros(0, np.int64), *(part[0] for part in parts)])
        keys = np.concatenate([np.zeros(0, np.uint64), *(part[1] for part in parts)])
        return type(self)(self.features[indices], self.labels[indices], keys)

    def draw_first(self, spec: TrainingSpec, count: int) -> Self:
        """Return the first `count` samples that the job trains on."""
        return self.draw(Sampler(spec.seed, len(self)), [(0, count)])

    def split(self, spec: TrainingSpec) -> tuple[Self, Self]:
        """Return the (training, validation) split, determined by the spec's seed."""
        count = int(len(self) * spec.validation_split)
        if not count:
            return self, self.take(np.zeros(0, np.int64))
        shuffled = Sampler((spec.seed + 1) % 2**63, len(self)).indices(0, len(self))
        return self.take(np.sort(shuffled[count:])), self.take(np.sort(shuffled[:count]))


def for_spec(
    spec: TrainingSpec, features: npt.NDArray[np.floating] | npt.NDArray[np.integer], labels: npt.NDArray[np.integer]
) -> Samples:
    """Reshape, scale and validate raw arrays for the spec's model."""
    count = len(labels)
    if count == 0 or len(features) != count:
        raise InvalidSamplesError(f"got {len(features)} samples and {count} labels", expected="equal, nonzero counts")
    per_sample = int(np.prod(features.shape[1:]))
    if per_sample != int(np.prod(spec.shape)):
        raise InvalidSamplesError(
            f"the dataset has {per_sample} features per sample",
            expected=f"{int(np.prod(spec.shape))} for the spec's shape {list(spec.shape)}",
            remedy="correct shape, or choose another dataset",
        )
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
