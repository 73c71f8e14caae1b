"""A program's manifest, `program.json`, and how a trainer's samples are split into micro-batches.

A *program* is the folder with a job's traced graphs and initial weights. Its manifest lists the tensors, the dataset
columns and the micro-batch shapes (*buckets*) that the graphs use. With the manifest alone, a process can arrange
parameters and samples without parsing any graph, which it leaves to a sandbox.
"""

import math
from abc import ABC, abstractmethod
from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, NamedTuple, Self

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from hydra_node.compute.data.feeds import Dimension, Feed, Name
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.exact.graph import MAX_NAME_LENGTH, Array, DType, TensorType
from hydra_node.compute.exact.weights import Encoding
from hydra_node.compute.spec import EngineSpec
from hydra_node.system.schema import Document

if TYPE_CHECKING:
    from hydra_node.compute.optim.optimizers import Vector

MANIFEST_FILE = "program.json"
TRAINABLE_PREFIX = "trainable-"
FROZEN_PREFIX = "frozen-"

MAX_MICRO_BATCH = 1024
MAX_BUCKETS = 32
MAX_LISTED_SAMPLES = 1 << 20
NO_SEQUENCES = 0
"""The sequence length that identifies a job's only micro-batch shape (`Bucket`) if all its inputs have fixed shapes."""


class Parameter(Document, frozen=True, kw_only=True):
    """The name and shape of one trainable tensor of a job's model.

    A graph reads the tensor as `state/<name>`, and outputs its gradient as `gradient/<name>`.
    """

    name: Name
    shape: Annotated[tuple[Dimension, ...], Meta(max_length=8)]

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)


class FrozenTensor(Document, frozen=True, kw_only=True):
    """The description of one tensor that training never changes, such as a weight of a base model under LoRA.

    A graph reads the tensor as the input `name`. `encoding` says how a float tensor is stored. An integer tensor always
    takes 32 bits for each element.
    """

    name: Annotated[str, Meta(min_length=1, max_length=MAX_NAME_LENGTH)]
    dtype: DType
    shape: Annotated[tuple[Dimension, ...], Meta(max_length=8)]
    encoding: Encoding = Encoding.FLOAT32

    def _validate(self) -> None:
        if self.dtype is DType.INT and self.encoding is not Encoding.FLOAT32:
            raise ValueError(f"the integers of {self.name!r} cannot be stored as {self.encoding}")

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def type(self) -> TensorType:
        """The tensor's type as a graph input."""
        return TensorType(self.dtype, self.shape)


class Bucket(Document, frozen=True, kw_only=True):
    """One of the fixed shapes in which a job computes its micro-batches. Each bucket has its own pair of graphs.

    Attributes:
        length: The length to which sequences are padded. It also identifies the bucket.
        rows: The number of samples that the bucket's graphs process at once.
        cost: The sponsor's estimate of the time of one micro-batch, in any unit. It only influences which buckets
            `split_into_micro_batches` chooses.
    """

    length: Annotated[int, Meta(ge=0, le=1 << 20)]
    rows: Annotated[int, Meta(ge=1, le=MAX_MICRO_BATCH)]
    cost: Annotated[int, Meta(ge=1, le=1 << 31)]

    @classmethod
    def of(cls, length: int, rows: int) -> Self:
        """Return a micro-batch shape of `rows` sequences of `length` tokens, whose cost is its number of tokens.

        A `length` of 0 stands for samples without sequences, which cost one unit each.
        """
        return cls(length=length, rows=rows, cost=rows * max(1, length))


def split_into_micro_batches(buckets: Sequence[Bucket], lengths: NDArray[np.integer]) -> Iterator[tuple[Bucket, slice]]:
    """Split samples of different lengths into the micro-batches with the least total cost, by dynamic programming.

    The bits of a gradient depend on the result, so this rule is part of the protocol (docs/reference/training.md).

    Args:
        buckets: The available shapes of micro-batches, in ascending order of length.
        lengths: The samples' lengths, in ascending order. The last bucket must hold the longest.

    Yields:
        The bucket of each micro-batch and the slice of `lengths` that it holds, from the shortest samples on.
    """
    fitting = np.searchsorted(lengths, [bucket.length for bucket in buckets], side="right").tolist()
    cheapest = array("q", [0]) * (len(lengths) + 1)  # the cost of all samples from each position on

    def best_micro_batch(start: int) -> tuple[int, int, int]:
        """Return the cost from `start` on, and the index of the first bucket and where its samples stop."""
        options = []
        for index, bucket in enumerate(buckets):
            stop = min(start + bucket.rows, fitting[index])  # leaving a row empty never makes the rest cheaper
            if stop > start:
                options.append((bucket.cost + cheapest[stop], index, stop))
        return min(options)

    for start in reversed(range(len(lengths))):
        cheapest[start], _, _ = best_micro_batch(start)
    start = 0
    while start < len(lengths):
        _, index, stop = best_micro_batch(start)
        yield buckets[index], slice(start, stop)
        start = stop


class ProgramManifest(Document, frozen=True, kw_only=True):
    """The contents of `program.json`: the tensors, dataset columns and micro-batch shapes that a job's graphs use.

    Attributes:
        parameters: The trainable tensors, in the order of the flat parameter vector.
        frozen: The tensors that are not trained, in the order in which they are stored.
        cache_weights: Whether executors keep frozen weights in quantized form, which takes memory and saves time.
        feeds: The dataset columns that the graphs read.
        buckets: The shapes of micro-batches, in ascending order of length.
        targets_per_sample: The constant that divides each sample's loss, such as the mean number of predicted tokens.
        sample_buckets: For each sample of the dataset, the index of the shortest bucket that holds it. It may be empty,
            and only helps to give trainers equal amounts of work. See `SampleCosts`.
    """

    parameters: Annotated[tuple[Parameter, ...], Meta(min_length=1, max_length=1 << 16)]
    frozen: Annotated[tuple[FrozenTensor, ...], Meta(max_length=1 << 16)] = ()
    cache_weights: bool = True
    feeds: Annotated[tuple[Feed, ...], Meta(min_length=1, max_length=64)]
    buckets: Annotated[tuple[Bucket, ...], Meta(min_length=1, max_length=MAX_BUCKETS)]
    targets_per_sample: Annotated[float, Meta(ge=1.0, le=1 << 24)] = 1.0
    sample_buckets: Annotated[bytes, Meta(max_length=MAX_LISTED_SAMPLES)] = b""

    def _validate(self) -> None:
        for group in (self.parameters, self.frozen, self.feeds):
            if len({each.name for each in group}) < len(group):
                raise ValueError("two parameters, frozen tensors or feeds have the same name")
        lengths = [bucket.length for bucket in self.buckets]
        if lengths != sorted(set(lengths)):
            raise ValueError("the buckets are not in ascending order")
        if max(self.sample_buckets, default=0) >= len(self.buckets):
            raise ValueError("a sample is listed with a bucket that does not exist")
        if not any(feed.is_sequence for feed in self.feeds) and lengths != [NO_SEQUENCES]:
            raise ValueError(f"without sequences, the only bucket has the length {NO_SEQUENCES}")

    @property
    def encodings(self) -> dict[str, Encoding]:
        """How each frozen tensor is stored, by name."""
        return {tensor.name: tensor.encoding for tensor in self.frozen}

    @property
    def max_length(self) -> int:
        """The most elements that a sequence may have."""
        return self.buckets[-1].length

    @property
    def micro_batch(self) -> int:
        """The most samples that a micro-batch holds."""
        return max(bucket.rows for bucket in self.buckets)

    @property
    def granularity(self) -> int:
        """The number of samples of which a trainer's batch should be a multiple, so that no micro-batch needs padding
        rows.

        It is the number of samples in a micro-batch of the longest sequences. If the job has several micro-batch
        shapes, this is only an approximation, since shorter samples may go into micro-batches of other sizes.
        """
        return self.buckets[-1].rows

    @property
    def sample_bytes(self) -> int:
        """The bytes that the arrays of one sample take in memory if its sequences have the maximum length."""
        return sample_bytes(self.feeds, self.max_length)


def sample_bytes(feeds: Iterable[Feed], length: int) -> int:
    """Return the bytes that the input arrays of one sample take in memory, if its sequences have `length` elements."""
    return 4 * sum(math.prod(feed.sample_shape(length)) for feed in feeds)


def list_sample_buckets(buckets: Sequence[Bucket], lengths: Sequence[int]) -> bytes:
    """Return one byte for each sample of a dataset: the index of the shortest micro-batch shape that holds the sample.

    The result is a manifest's `sample_buckets`, from which trainers estimate each sample's cost. It is empty if there
    is only one bucket, if there are too many samples, or if even the longest samples share micro-batches, so that a
    sample's cost depends on its neighbors.
    """
    if len(buckets) == 1 or buckets[-1].rows > 1 or len(lengths) > MAX_LISTED_SAMPLES:
        return b""
    return np.searchsorted([bucket.length for bucket in buckets], lengths).astype(np.uint8).tobytes()


def gradient_file(bucket: int) -> str:
    """Return the name of the file in a job's program that holds the gradient graph for sequences of length `bucket`."""
    return f"gradient-{bucket}.json"


def evaluation_file(bucket: int) -> str:
    """Return the name of the file in a job's program with the evaluation graph for sequences of length `bucket`."""
    return f"evaluation-{bucket}.json"


class MicroBatch(NamedTuple):
    """The padded input arrays for one forward and backward pass, which covers part of a trainer's samples for a step.

    Attributes:
        bucket: The length to which its sequences are padded, which selects the graph to run.
        inputs: "batch/<name>" for each dataset column, the loss "weight" and the dropout "key", each with one entry for
            each row of the micro-batch.
        samples: The number of leading rows that hold real samples. The others are padding, with a weight of zero.
    """

    bucket: int
    inputs: dict[str, Array]
    samples: int


@dataclass(frozen=True, slots=True)
class ProgramLayout(ABC):
    """A job's spec and manifest, with which a process arranges parameters and samples without parsing the job's graphs.

    The subclass `Program` also holds the graphs. Other subclasses leave these untrusted graphs in a sandbox.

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
        """Return the multiply-adds in the gradient of one micro-batch whose sequences have the length `bucket`."""

    @abstractmethod
    def frozen_share(self) -> float:
        """Return the part of a gradient's operations that a cache of the frozen layers' results saves. It may be 0."""

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of each trainable parameter, in the order of the flat vector."""
        return {parameter.name: parameter.shape for parameter in self.manifest.parameters}

    def unflatten(self, vector: Vector, prefix: str = "") -> dict[str, Vector]:
        """Split a flat vector, such as the parameters or a gradient, into one shaped view for each trainable tensor.

        Each view's key is `prefix` followed by the tensor's name.
        """
        from hydra_node.compute.optim.optimizers import unflatten  # imports Numba

        return unflatten(vector, self.shapes(), prefix)

    def buckets_of(self, samples: Samples) -> list[Bucket]:
        """Return the shape (bucket) of each micro-batch into which `micro_batches` would split these samples."""
        lengths = np.sort(samples.lengths_or_zeros())
        return [bucket for bucket, _ in split_into_micro_batches(self.manifest.buckets, lengths)]

    def micro_batches(self, samples: Samples) -> Iterator[MicroBatch]:
        """Split a trainer's samples into padded micro-batches, in the order in which their gradients must be added.

        The samples are sorted by length, and assigned to buckets by `split_into_micro_batches`. Each sample's weight is
        chosen so that the sum over all micro-batches is the mean loss per target.
        """
        lengths = samples.lengths_or_zeros()
        order = np.argsort(lengths, kind="stable")
        for bucket, part in split_into_micro_batches(self.manifest.buckets, lengths[order]):
            chosen = order[part]
            # Unused rows repeat a real sample. Zeros could make the model compute NaN, which a weight of zero would not
            # remove.
            slots = np.full(bucket.rows, chosen[0])
            slots[: len(chosen)] = chosen
            weights = np.zeros(bucket.rows, np.float32)
            weights[: len(chosen)] = 1 / (len(samples) * self.manifest.targets_per_sample)
            inputs = self._inputs(samples.take(slots), bucket.length)
            yield MicroBatch(bucket.length, inputs | {"weight": weights}, len(chosen))

    def first_micro_batch(self, samples: Samples) -> Samples:
        """Return the `samples` that `micro_batches` puts into its first micro-batch, which are the shortest."""
        lengths = samples.lengths_or_zeros()
        order = np.argsort(lengths, kind="stable")
        _, part = next(split_into_micro_batches(self.manifest.buckets, lengths[order]))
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
