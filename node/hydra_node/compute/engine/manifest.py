"""`program.json`: what a program's graphs read and compute, and the names of its files."""

import math
from typing import Annotated, Self

from pydantic import Field, model_validator

from hydra_node.compute.data.feeds import Dimension, Feed, Name
from hydra_node.compute.spec import FrozenConfig

MANIFEST_FILE = "program.json"
TRAINABLE_PREFIX = "trainable-"
FROZEN_PREFIX = "frozen-"

MAX_MICRO_BATCH = 1024
MAX_BUCKETS = 32
NO_SEQUENCES = 0
"""The only bucket of a program whose feeds all have a fixed shape."""


class Parameter(FrozenConfig):
    """A trainable tensor. A graph reads it as `state/<name>` and computes `gradient/<name>`.

    `hidden` marks the weight of a hidden layer, whose update Muon orthogonalizes.
    """

    name: Name
    shape: tuple[Dimension, ...] = Field(max_length=8)
    hidden: bool = False

    @model_validator(mode="after")
    def _check_hidden(self) -> Self:
        if self.hidden and len(self.shape) < 2:
            raise ValueError(f"the hidden weight {self.name!r} is not a matrix")
        return self

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)


class ProgramManifest(FrozenConfig):
    """The interface of a program's graphs.

    Attributes:
        parameters: The trainable tensors, in the order of the flat vector.
        feeds: The dataset columns that the graphs read.
        micro_batch: Samples that a graph processes at once. It affects the bits of a gradient, so the job fixes it.
        buckets: The lengths to which sequences are padded, in ascending order. Each has its own pair of graphs.
        targets_per_sample: The constant that divides each sample's loss, such as the mean number of predicted tokens.
    """

    parameters: tuple[Parameter, ...] = Field(min_length=1, max_length=1 << 16)
    feeds: tuple[Feed, ...] = Field(min_length=1, max_length=64)
    micro_batch: int = Field(ge=1, le=MAX_MICRO_BATCH)
    buckets: tuple[Annotated[int, Field(ge=0, le=1 << 20)], ...] = Field(min_length=1, max_length=MAX_BUCKETS)
    targets_per_sample: float = Field(default=1.0, ge=1.0, le=1 << 24)

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        for group in (self.parameters, self.feeds):
            if len({each.name for each in group}) < len(group):
                raise ValueError("two parameters or two feeds have the same name")
        if list(self.buckets) != sorted(set(self.buckets)):
            raise ValueError("the buckets are not in ascending order")
        if not any(feed.is_sequence for feed in self.feeds) and self.buckets != (NO_SEQUENCES,):
            raise ValueError(f"without sequences, the only bucket is {NO_SEQUENCES}")
        return self

    @property
    def sample_bytes(self) -> int:
        """The size of the longest sample after collation."""
        return 4 * sum(math.prod(feed.sample_shape(self.buckets[-1])) for feed in self.feeds)


def gradient_file(bucket: int) -> str:
    """Return the name of the file with a bucket's gradient graph."""
    return f"gradient-{bucket}.json"


def evaluation_file(bucket: int) -> str:
    """Return the name of the file with a bucket's evaluation graph."""
    return f"evaluation-{bucket}.json"
