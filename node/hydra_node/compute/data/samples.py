"""Collections of training samples, either as arrays in memory or read on demand, and a job's validation split."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from hydra_node.compute.data.sampler import Indices, Sampler, Words
from hydra_node.compute.spec import EngineSpec
from hydra_node.errors import HydraError

_RANDOM_READ_COST = 50  # relative to reading a row in order
_SCAN_BATCH = 256


class InvalidSamplesError(HydraError):
    """Rows of a job's dataset do not have the columns, types, shapes or ranges that the job's model reads."""


def split_order(seed: int, size: int) -> Sampler:
    """Return the permutation of a dataset's `size` samples that defines a job's validation split, given the job's seed.

    The validation samples are those at the first positions of the permutation.
    """
    return Sampler((seed + 1) % 2**63, size)


class SampleSource(ABC):
    """A collection of training samples that can be read by index, such as a job's dataset or one of its splits."""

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

    def draw(self, sampler: Sampler, ranges: Iterable[tuple[int, int]]) -> Samples:
        """Return, as one batch, the samples that a job trains on at some positions of its shuffled order.

        Args:
            sampler: Maps each position to the index of a sample in this source.
            ranges: The positions, as half-open (start, stop) pairs.

        Returns:
            The samples, with `keys` set to the seed of each sample's random numbers, such as its dropout masks.
        """
        parts = [(sampler.indices(start, stop), sampler.keys(start, stop)) for start, stop in ranges]
        indices = np.concatenate([np.zeros(0, np.int64), *(part[0] for part in parts)])
        keys = np.concatenate([np.zeros(0, np.uint64), *(part[1] for part in parts)])
        return replace(self.take(indices), keys=keys)

    def draw_first(self, spec: EngineSpec, count: int) -> Samples:
        """Return the first `count` samples in the order in which the job with this `spec` trains on this source."""
        return self.draw(Sampler(spec.seed, len(self)), [(0, count)])

    def scan(self, spec: EngineSpec) -> Iterator[Samples]:
        """Yield batches that cover every sample a job will train on, so that an invalid sample raises before it starts.

        A job that trains on only a small part of the dataset reads just that part. Any other reads all samples in
        order.
        """
        count = spec.steps * spec.global_batch
        # Rows are stored in shards, so reading many at random takes longer than reading all of them in order.
        if count * _RANDOM_READ_COST >= len(self):
            return self.batches(_SCAN_BATCH)
        train, _ = self.split(spec)
        order = Sampler(spec.seed, len(train))
        starts = range(0, count, _SCAN_BATCH)
        return (train.draw(order, [(start, min(start + _SCAN_BATCH, count))]) for start in starts)

    def first(self, count: int) -> SampleSource:
        """Return a view of the first `count` samples, or of all if there are fewer."""
        return LazySamples(min(count, len(self)), self.take)

    def split(self, spec: EngineSpec) -> tuple[SampleSource, SampleSource]:
        """Return the job's training samples and its validation samples, as views of this source.

        The split follows from the spec's `seed` and `validation_split`.
        """
        count = int(len(self) * spec.validation_split)
        if not count:
            return self, self.first(0)
        order = split_order(spec.seed, len(self))
        train = LazySamples(len(self) - count, lambda indices: self.take(order.permute(indices + count)))
        validation = LazySamples(count, lambda indices: self.take(order.permute(indices)))
        return train, validation


@dataclass(frozen=True, slots=True)
class Samples(SampleSource):
    """A batch of N samples in memory, stacked into one array for each input of the model.

    Attributes:
        tensors: At least one float32 or int32 array of shape (N, ...), by the name of its column. Sequences of variable
            length are padded on the right.
        keys: The key of each sample's random numbers, of shape (N,). Only `draw` sets it.
        lengths: The length of each sample's longest sequence, of shape (N,). None if no input has a variable length.
    """

    tensors: Mapping[str, npt.NDArray[Any]]
    keys: Words | None = None
    lengths: Indices | None = None

    def __len__(self) -> int:
        return len(next(iter(self.tensors.values())))

    def lengths_or_zeros(self) -> Indices:
        """Return the sequence length of each sample, of shape (N,).

        They are zeros if no input has a variable length.
        """
        if self.lengths is None:
            return np.zeros(len(self), np.int64)
        return self.lengths

    def take(self, indices: Indices) -> Samples:
        tensors = {name: tensor[indices] for name, tensor in self.tensors.items()}
        keys = None if self.keys is None else self.keys[indices]
        lengths = None if self.lengths is None else self.lengths[indices]
        return Samples(tensors, keys, lengths)


@dataclass(frozen=True, slots=True)
class LazySamples(SampleSource):
    """A source of `size` samples that stay on disk until the function `read` is called with some of their indices.

    `read` always receives at least one index.
    """

    size: int
    read: Callable[[Indices], Samples]

    def __len__(self) -> int:
        return self.size

    def take(self, indices: Indices) -> Samples:
        if len(indices):
            return self.read(indices)
        return self.read(np.zeros(1, np.int64)).take(indices)  # an empty batch still needs the shapes
