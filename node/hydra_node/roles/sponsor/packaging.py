"""Turn a module and its loss into a program: the folder of graphs and weights that trainers run."""

import math
import random
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.engine.manifest import NO_SEQUENCES
from hydra_node.compute.engine.program import SCORES, Counts, Graphs, write_program
from hydra_node.compute.exact import tracing
from hydra_node.compute.exact.graph import Array
from hydra_node.compute.exact.preservation import preserved
from hydra_node.compute.exact.weights import Frozen
from hydra_node.errors import UnsupportedModelError
from hydra_node.roles.sponsor.memory_plan import Budget, MemoryPlan, MemoryPlanner

MAX_BUCKETS = 6  # each costs two traces, and every trainer downloads and validates their graphs
BUCKET_STEP = 8
MIN_BUCKET_SAVING = 0.03  # of all padded tokens
TYPICAL_TOKENS = 512  # in a micro-batch of typical samples: larger ones are no faster on a CPU
MAX_TOKENS = 2048  # in a micro-batch of the longest samples, which determines a trainer's memory
MAX_DEFAULT_MICRO_BATCH = 16
LARGE_SAMPLE_VALUES = 10_000  # such as a photo
LARGE_SAMPLE_MICRO_BATCH = 8
# Rough fixed costs of a micro-batch, in tokens: reading all weights, and quantizing and updating them if they train.
READING_TOKENS, UPDATING_TOKENS = 16, 100
SIMULATED_SAMPLES = 4096
MIN_HALVING_SAVING = 0.1


class TracedProgram(NamedTuple):
    """A program that has not been written yet. The fields are the arguments of `write_program`."""

    feeds: Sequence[Feed]
    micro_batch: int
    graphs: Mapping[int, Graphs]
    trainable: Mapping[str, Array]
    frozen: Mapping[str, Frozen]
    hidden: Sequence[str]

    def fastest_plan(self, budget: Budget) -> MemoryPlan:
        """Return the fastest plan that fits a budget. Raises InvalidRequestError if there is none."""
        parameters = sum(tensor.size for tensor in self.trainable.values())
        return MemoryPlanner(self.graphs, self.frozen).fastest(parameters, budget)

    def write(self, folder: Path, plan: MemoryPlan, targets_per_sample: float = 1.0) -> Counts:
        """Write the program into an existing folder, and return the sizes that the job's spec must state."""
        return write_program(
            folder,
            feeds=self.feeds,
            micro_batch=self.micro_batch,
            graphs=plan.graphs,
            trainable=self.trainable,
            frozen=self.frozen,
            encodings=plan.encodings,
            cache_weights=plan.cache_weights,
            hidden=self.hidden,
            targets_per_sample=targets_per_sample,
        )


def package(
    folder: Path,
    module: nn.Module,
    loss: tracing.Loss,
    feeds: Sequence[Feed],
    *,
    micro_batch: int,
    buckets: Sequence[int] = (NO_SEQUENCES,),
) -> Counts:
    """Write the fastest program of a module into an existing folder, whatever its memory. See `trace`."""
    traced = trace(module, loss, feeds, micro_batch=micro_batch, buckets=buckets)
    return traced.write(folder, traced.fastest_plan(Budget()))


def trace(
    module: nn.Module,
    loss: tracing.Loss,
    feeds: Sequence[Feed],
    *,
    micro_batch: int,
    buckets: Sequence[int] = (NO_SEQUENCES,),
) -> TracedProgram:
    """Trace a module's gradient, in its current mode, and its evaluation, in eval mode, for each bucket.

    Args:
        module: The model with its initial weights. Parameters that do not require grad stay frozen.
        loss: Receives the module and a mapping from each feed's name to an int64 or float32 tensor.
        feeds: The dataset columns that `loss` reads.
        micro_batch: The batch size of every graph.
        buckets: The lengths to which sequences are padded; see `choose_buckets`.

    Raises:
        UnsupportedOperatorError: The model uses an operator that exact arithmetic lacks, or branches on a value.
        UnsupportedModelError: The module has nothing to train.
    """
    trainable, frozen = tracing.state(module)
    if not trainable:
        raise UnsupportedModelError("the model has no parameter that requires grad", remedy="unfreeze some layers")

    def scores(model: nn.Module, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
        result = loss(model, batch)
        if isinstance(result, Tensor):
            return {"loss": result}
        return {name: result[name] for name in SCORES if name in result}

    graphs = {}
    for bucket in buckets:
        batch = _placeholder_batch(feeds, micro_batch, bucket)
        gradient = tracing.trace_gradient(module, loss, batch)
        with preserved(module):
            module.eval()
            evaluation = tracing.trace_forward(module, scores, batch)
        graphs[bucket] = Graphs(gradient.graph, evaluation.graph)
        frozen |= gradient.constants | evaluation.constants
    return TracedProgram(feeds, micro_batch, graphs, trainable, frozen, _hidden_weights(module))


def choose_buckets(lengths: Counter[int]) -> tuple[int, ...]:
    """Choose a few lengths to pad sequences to, adding each time the one that saves the most padding.

    Args:
        lengths: The number of samples of each length; empty if the data has no sequences.

    Returns:
        At most MAX_BUCKETS lengths in ascending order, of which the last is that of the longest sample.
    """
    if not lengths:
        return (NO_SEQUENCES,)
    longest = max(lengths)
    rounded = Counter[int]()
    for length, count in lengths.items():
        rounded[min(longest, BUCKET_STEP * math.ceil(length / BUCKET_STEP))] += count

    def padded_tokens(buckets: Sequence[int]) -> int:
        return sum(count * min(each for each in buckets if each >= length) for length, count in rounded.items())

    chosen = [longest]
    while len(chosen) < MAX_BUCKETS:
        best = min(sorted(rounded), key=lambda candidate: padded_tokens([*chosen, candidate]))
        if padded_tokens([*chosen, best]) > (1 - MIN_BUCKET_SAVING) * padded_tokens(chosen):
            break
        chosen.append(best)
    return tuple(sorted(chosen))


def choose_micro_batch(feeds: Sequence[Feed], lengths: Counter[int], share: float) -> int:
    """Choose a power of two of samples that a CPU computes efficiently and that fits an ordinary machine.

    A partly filled micro-batch costs as much as a full one, so a trainer's share holds at least two.

    Args:
        feeds: The inputs of one sample.
        lengths: As for `choose_buckets`.
        share: The samples of one trainer in one optimizer step.
    """
    limits = [MAX_DEFAULT_MICRO_BATCH, share / 2]
    if lengths:
        mean_length = sum(length * count for length, count in lengths.items()) / lengths.total()
        limits += [TYPICAL_TOKENS / mean_length, MAX_TOKENS / max(lengths)]
    if sum(math.prod(feed.shape) for feed in feeds) >= LARGE_SAMPLE_VALUES:
        limits.append(LARGE_SAMPLE_MICRO_BATCH)
    limit = max(1, int(min(limits)))
    return 1 << (limit.bit_length() - 1)


def micro_batch_lengths(lengths: Counter[int], share: float, micro_batch: int) -> Counter[int]:
    """Simulate trainers that sort their `share` of a step, and count the micro-batches by their longest sample.

    These are the lengths that buckets should fit. The longest of all `lengths` is always among them.
    """
    if not lengths:
        return Counter()
    values = sorted(lengths)
    drawn = random.Random(0).choices(values, [lengths[value] for value in values], k=SIMULATED_SAMPLES)
    size = math.ceil(share)
    longest = Counter([values[-1]])
    for first in range(0, len(drawn), size):
        local_batch = sorted(drawn[first : first + size])
        for start in range(0, len(local_batch), micro_batch):
            longest[max(local_batch[start : start + micro_batch])] += 1
    return longest


def shrink_for_padding(largest: int, lengths: Counter[int], share: float, trainable_fraction: float) -> int:
    """Halve a micro-batch for as long as that saves more padding than it adds fixed costs.

    Args:
        largest: The result of `choose_micro_batch`.
        lengths: As for `choose_buckets`.
        share: The samples of one trainer in one optimizer step.
        trainable_fraction: Of the model's parameters.
    """
    fixed_tokens = READING_TOKENS + UPDATING_TOKENS * trainable_fraction

    def cost(micro_batch: int) -> float:
        longest = micro_batch_lengths(lengths, share, micro_batch)
        return sum(count * (micro_batch * length + fixed_tokens) for length, count in longest.items())

    chosen = largest
    while chosen > 1 and cost(chosen // 2) < (1 - MIN_HALVING_SAVING) * cost(chosen):
        chosen //= 2
    return chosen


def _placeholder_batch(feeds: Sequence[Feed], size: int, bucket: int) -> dict[str, Tensor]:
    """Tracing reads only shapes and types."""
    types = {"int32": torch.int64, "float32": torch.float32}
    return {feed.name: torch.zeros((size, *feed.sample_shape(bucket)), dtype=types[feed.dtype]) for feed in feeds}


def _hidden_weights(module: nn.Module) -> list[str]:
    """Return the matrices that Muon suits: all but embeddings and those of the first and the last layer."""
    embeddings = {layer.weight for layer in module.modules() if isinstance(layer, nn.Embedding)}
    matrices = [(name, each) for name, each in module.named_parameters() if each.dim() >= 2]
    return [f"state/{name}" for name, each in matrices[1:-1] if each.requires_grad and each not in embeddings]
