"""`program.json`: what a program's graphs read and compute, and the names of its files."""

import math
from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from hydra_node.compute.data.feeds import Dimension, Feed, Name
from hydra_node.compute.exact.graph import MAX_NAME_LENGTH, DType, TensorType
from hydra_node.compute.exact.weights import Encoding
from hydra_node.system.schema import Document

MANIFEST_FILE = "program.json"
TRAINABLE_PREFIX = "trainable-"
FROZEN_PREFIX = "frozen-"

MAX_MICRO_BATCH = 1024
MAX_BUCKETS = 32
NO_SEQUENCES = 0
"""The only bucket of a program whose feeds all have a fixed shape."""


class Parameter(Document, frozen=True, kw_only=True):
    """A trainable tensor. A graph reads it as `state/<name>` and computes `gradient/<name>`.

    `hidden` marks the weight of a hidden layer, whose update Muon orthogonalizes.
    """

    name: Name
    shape: Annotated[tuple[Dimension, ...], Meta(max_length=8)]
    hidden: bool = False

    def _validate(self) -> None:
        if self.hidden and len(self.shape) < 2:
            raise ValueError(f"the hidden weight {self.name!r} is not a matrix")

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)


class FrozenTensor(Document, frozen=True, kw_only=True):
    """A tensor that never changes, such as a weight of a base model. A graph reads it as `name`.

    `encoding` says how a float tensor is stored. An int tensor always takes 32 bits for each element.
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
        """How a graph sees it."""
        return TensorType(self.dtype, self.shape)


class ProgramManifest(Document, frozen=True, kw_only=True):
    """The interface of a program's graphs.

    Attributes:
        parameters: The trainable tensors, in the order of the flat vector.
        frozen: The other tensors, in the order in which they are stored.
        cache_weights: Whether executors keep frozen weights in quantized form, which takes memory and saves time.
        feeds: The dataset columns that the graphs read.
        micro_batch: Samples that a graph processes at once. It affects the bits of a gradient, so the job fixes it.
        buckets: The lengths to which sequences are padded, in ascending order. Each has its own pair of graphs.
        targets_per_sample: The constant that divides each sample's loss, such as the mean number of predicted tokens.
    """

    parameters: Annotated[tuple[Parameter, ...], Meta(min_length=1, max_length=1 << 16)]
    frozen: Annotated[tuple[FrozenTensor, ...], Meta(max_length=1 << 16)] = ()
    cache_weights: bool = True
    feeds: Annotated[tuple[Feed, ...], Meta(min_length=1, max_length=64)]
    micro_batch: Annotated[int, Meta(ge=1, le=MAX_MICRO_BATCH)]
    buckets: Annotated[tuple[Annotated[int, Meta(ge=0, le=1 << 20)], ...], Meta(min_length=1, max_length=MAX_BUCKETS)]
    targets_per_sample: Annotated[float, Meta(ge=1.0, le=1 << 24)] = 1.0

    def _validate(self) -> None:
        for group in (self.parameters, self.frozen, self.feeds):
            if len({each.name for each in group}) < len(group):
                raise ValueError("two parameters, frozen tensors or feeds have the same name")
        if list(self.buckets) != sorted(set(self.buckets)):
            raise ValueError("the buckets are not in ascending order")
        if not any(feed.is_sequence for feed in self.feeds) and self.buckets != (NO_SEQUENCES,):
            raise ValueError(f"without sequences, the only bucket is {NO_SEQUENCES}")

    @property
    def encodings(self) -> dict[str, Encoding]:
        """The encoding of each frozen tensor, by name."""
        return {tensor.name: tensor.encoding for tensor in self.frozen}

    @property
    def sample_bytes(self) -> int:
        """The size of the longest sample after collation."""
        return sample_bytes(self.feeds, self.buckets[-1])


def sample_bytes(feeds: Iterable[Feed], length: int) -> int:
    """Return the size of a sample after collation, if its sequences have `length` elements."""
    return 4 * sum(math.prod(feed.sample_shape(length)) for feed in feeds)


def gradient_file(bucket: int) -> str:
    """Return the name of the file with a bucket's gradient graph."""
    return f"gradient-{bucket}.json"


def evaluation_file(bucket: int) -> str:
    """Return the name of the file with a bucket's evaluation graph."""
    return f"evaluation-{bucket}.json"
