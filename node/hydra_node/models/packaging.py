"""Trace a torch module and its loss into a program, the folder of graphs and weights that trainers run."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.engine.manifest import Bucket
from hydra_node.compute.engine.program import SCORES, Counts, Graphs, write_program
from hydra_node.compute.exact import tracing
from hydra_node.compute.exact.graph import Array
from hydra_node.compute.exact.preservation import preserve_module
from hydra_node.compute.exact.weights import Frozen
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.memory_plan import Budget, MemoryPlan, candidate_plans, first_fitting_plan


class TracedProgram(NamedTuple):
    """A traced model that is still in memory. Choose a `fastest_plan` for it, and then `write` it to a folder.

    Attributes:
        feeds: The dataset columns that the graphs read.
        buckets: The shapes of the micro-batches.
        graphs: The graphs for the gradient and for evaluation, by the padded length of their micro-batches.
        trainable: The initial values of the trainable parameters, by name.
        frozen: The frozen weights and the graphs' constants, by name.
    """

    feeds: Sequence[Feed]
    buckets: Sequence[Bucket]
    graphs: Mapping[int, Graphs]
    trainable: Mapping[str, Array]
    frozen: Mapping[str, Frozen]

    def fastest_plan(self, budget: Budget) -> MemoryPlan:
        """Return the fastest way to run the program in a memory `budget`, or raise InvalidRequestError."""
        parameters = sum(tensor.size for tensor in self.trainable.values())
        return first_fitting_plan(candidate_plans(self.graphs, self.frozen), parameters, budget)

    def write(
        self, folder: Path, plan: MemoryPlan, targets_per_sample: float = 1.0, lengths: Sequence[int] = ()
    ) -> Counts:
        """Write the program's files into an existing folder, and return the sizes that the job's spec must state.

        Args:
            folder: The destination.
            plan: The result of `fastest_plan`.
            targets_per_sample: The constant by which each sample's loss is divided; see `Draft`.
            lengths: The length of each of the job's samples, if they have sequences.
        """
        return write_program(
            folder,
            feeds=self.feeds,
            buckets=self.buckets,
            graphs=plan.graphs,
            trainable=self.trainable,
            frozen=self.frozen,
            encodings=plan.encodings,
            cache_weights=plan.cache_weights,
            targets_per_sample=targets_per_sample,
            lengths=lengths,
        )


def trace(module: nn.Module, loss: tracing.Loss, feeds: Sequence[Feed], buckets: Sequence[Bucket]) -> TracedProgram:
    """Record the computation graphs of a module's gradient and of its evaluation, for each shape of micro-batch.

    The gradient is traced in the module's current mode, and the evaluation in eval mode.

    Args:
        module: The model with its initial weights. Parameters that do not require grad stay frozen.
        loss: Receives the module and a mapping from each feed's name to an int64 or float32 tensor.
        feeds: The dataset columns that `loss` reads.
        buckets: The shapes of micro-batches, in ascending order of length; see `buckets.choose_buckets`.

    Raises:
        UnsupportedOperatorError: The model uses an operator that exact arithmetic lacks, or branches on a value.
        UnsupportedModelError: The module has nothing to train.
    """
    trainable, frozen = tracing.state_arrays(module)
    if not trainable:
        raise UnsupportedModelError("the model has no parameter that requires grad", remedy="unfreeze some layers")
    graphs = {}
    for bucket in buckets:
        batch = _placeholder_batch(feeds, bucket.rows, bucket.length)
        gradient, evaluation = _trace_bucket(module, loss, batch)
        graphs[bucket.length] = Graphs(gradient.graph, evaluation.graph)
        frozen |= gradient.constants | evaluation.constants
    return TracedProgram(feeds, buckets, graphs, trainable, frozen)


def _trace_bucket(module: nn.Module, loss: tracing.Loss, batch: tracing.Batch) -> tuple[tracing.Traced, tracing.Traced]:
    """Return the gradient and the evaluation. A module that trains in eval mode needs only one recording for both."""
    if not any(layer.training for layer in module.modules()):
        return tracing.trace_gradient_and_scores(module, loss, batch, SCORES)

    def scores(model: nn.Module, inputs: tracing.Batch) -> dict[str, Tensor]:
        return tracing.named_scores(loss(model, inputs), SCORES)

    gradient = tracing.trace_gradient(module, loss, batch)
    with preserve_module(module):
        module.eval()
        return gradient, tracing.trace_forward(module, scores, batch)


def _placeholder_batch(feeds: Sequence[Feed], rows: int, length: int) -> dict[str, Tensor]:
    """Return a batch of zeros. Tracing reads only the shapes and the types of its inputs."""
    types = {"int32": torch.int64, "float32": torch.float32}
    return {feed.name: torch.zeros((rows, *feed.sample_shape(length)), dtype=types[feed.dtype]) for feed in feeds}
