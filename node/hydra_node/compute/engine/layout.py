"""How a program arranges its parameters and its samples. A process can know this without parsing any graph."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.manifest import Bucket, ProgramManifest, cut
from hydra_node.compute.exact.graph import Array
from hydra_node.compute.optim.optimizers import Vector, unflatten
from hydra_node.compute.spec import EngineSpec


class MicroBatch(NamedTuple):
    """The samples of one run of a graph.

    Attributes:
        bucket: The length of its bucket, which selects the graphs.
        inputs: "batch/<name>" for each feed, "weight" and "key", each with one row per slot of the micro-batch.
        samples: The number of leading rows that hold real samples. The others have a weight of zero.
    """

    bucket: int
    inputs: dict[str, Array]
    samples: int


@dataclass(frozen=True, slots=True)
class ProgramLayout(ABC):
    """A program without its graphs. They are in this process if it is a `Program`, and otherwise in a sandbox.

    Attributes:
        spec: The job's spec.
        manifest: The contents of `program.json`.
    """

    spec: EngineSpec
    manifest: ProgramManifest

    @abstractmethod
    def read_parameters(self) -> Vector:
        """Read the initial trainable weights into a new flat vector. Raises HydraError."""

    @abstractmethod
    def gradient_operations(self, bucket: int) -> int:
        """Return the counted operations of one micro-batch, given the length of its bucket."""

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of each trainable parameter, in the order of the flat vector."""
        return {parameter.name: parameter.shape for parameter in self.manifest.parameters}

    def unflatten(self, vector: Vector, prefix: str = "") -> dict[str, Vector]:
        """Return a view of each parameter's part of a flat vector, named `prefix` + the parameter's name."""
        return unflatten(vector, self.shapes(), prefix)

    def buckets_of(self, samples: Samples) -> list[Bucket]:
        """Return the bucket of each of the samples' `micro_batches`."""
        lengths = np.sort(samples.lengths_or_zeros())
        return [bucket for bucket, _ in cut(self.manifest.buckets, lengths)]

    def micro_batches(self, samples: Samples) -> Iterator[MicroBatch]:
        """Cut samples into micro-batches, in the order in which their gradients are added.

        Samples are sorted by length and `cut` into the cheapest buckets. The weights make the sum over all
        micro-batches the mean loss per target.
        """
        lengths = samples.lengths_or_zeros()
        order = np.argsort(lengths, kind="stable")
        for bucket, part in cut(self.manifest.buckets, lengths[order]):
            chosen = order[part]
            slots = np.full(bucket.rows, chosen[0])
            slots[: len(chosen)] = chosen
            weights = np.zeros(bucket.rows, np.float32)
            weights[: len(chosen)] = 1 / (len(samples) * self.manifest.targets_per_sample)
            inputs = self._inputs(samples.take(slots), bucket.length)
            yield MicroBatch(bucket.length, inputs | {"weight": weights}, len(chosen))

    def first_micro_batch(self, samples: Samples) -> Samples:
        """Return the samples that come first in `micro_batches`, whose gradient takes one run of one graph."""
        lengths = samples.lengths_or_zeros()
        order = np.argsort(lengths, kind="stable")
        _, part = next(cut(self.manifest.buckets, lengths[order]))
        return samples.take(order[part])

    def _inputs(self, samples: Samples, length: int) -> dict[str, Array]:
        """Return the samples' keys and tensors, with sequences padded to `length`."""
        inputs: dict[str, Array] = {"key": np.zeros(len(samples), np.int32)}
        if samples.keys is not None:
            inputs["key"] = samples.keys.astype(np.uint32).view(np.int32)
        for feed in self.manifest.feeds:
            tensor = samples.tensors[feed.name]
            if feed.is_sequence:
                tensor = feed.pad(tensor, length)
            inputs[f"batch/{feed.name}"] = np.ascontiguousarray(tensor)
        return inputs
