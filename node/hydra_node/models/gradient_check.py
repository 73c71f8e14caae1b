"""Before a job is paid for, compare the gradient of its traced program with that of the original module in PyTorch.

Audits prove that trainers ran the program, but not that the program computes what the sponsor meant. Only the sponsor
has the original module, so only the sponsor can check that. `compute.fidelity.comparison` explains the method.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain, zip_longest
from typing import NamedTuple

import numpy as np
import torch

from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import LazySamples, Samples, SampleSource
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.manifest import Bucket, MicroBatch, split_into_micro_batches
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact import tracing
from hydra_node.compute.exact.graph import Array
from hydra_node.compute.fidelity.comparison import (
    Comparison,
    Results,
    WeightedBatch,
    compare_with_torch,
    distance,
    run_unrounded,
)
from hydra_node.compute.fidelity.layer_checks import check_frozen_statistics
from hydra_node.errors import UnsupportedModelError
from hydra_node.events import Notice, Topic
from hydra_node.models.draft import Draft
from hydra_node.models.options import ANOTHER_MODEL, InvalidRequestError
from hydra_node.models.recipe import ModuleRecipe, TransformersRecipe
from hydra_node.system.allocator import release_freed_memory

LARGE_DISTANCE = 0.1
MIN_PARTS_OF_MEDIAN = 3
CANDIDATES = 512  # the first samples of the job, among which the batch is chosen
CANDIDATE_BYTES = 32 << 20
ENOUGH_SAMPLES = 32
REPETITIONS = 100  # which find a branch that is taken in one call of twenty, with a probability of 99%
SEARCHED_STEPS = 8  # of at least CANDIDATES samples, in which a sponsor's own loss may meet a rare sample
MAX_OPERATIONS = 10**11  # of the batch, unless two micro-batches exceed it: a few seconds on one core
MAX_BACKWARD_OPERATIONS = 3 * MAX_OPERATIONS
MAX_PARAMETER_TOKENS = 10**11  # parameters times tokens of a micro-batch, for which torch keeps up to a few GB
MIN_TOKENS = 16
PROBE_TOKENS = 4
VECTORS = 6  # copies of the trainable weights that a comparison holds


class GradientCheck(NamedTuple):
    """The result of a successful comparison between a job's first gradient and the one that PyTorch computes.

    Attributes:
        distance: The L2 distance between the two gradients at the initial weights, relative to the norm of PyTorch's.
            If that is large, it is instead the median of the distances for single micro-batches. It is None in an
            estimate that compares nothing. Weights in 8 or 4 bits are the same on both sides.
        samples: The size of the compared batch.
        micro_batches: The number of micro-batches into which trainers divide that batch.
        frozen_batch_norms: The number of batch normalization layers. Training does not update their statistics.
        reads_padding: Whether the model's results depend on how far a sample is padded, in PyTorch too.
    """

    distance: float | None
    samples: int
    micro_batches: int
    frozen_batch_norms: int
    reads_padding: bool

    def warnings(self) -> list[Notice]:
        """Return warnings for the sponsor if rounding changes the gradient a lot, or if padding changes the outputs."""
        found = []
        if self.distance and self.distance > LARGE_DISTANCE:
            text = (
                f"warning: rounding to 12 bits moves this model's first gradient by {self.distance:.0%}, so it may "
                "learn less than in float32; try a short job first, or choose another model"
            )
            found.append(Notice(text))
        if self.reads_padding:
            text = (
                "warning: this model's outputs depend on how far a text is padded, as they do in PyTorch, "
                "so it may score differently on unpadded texts"
            )
            found.append(Notice(text, Topic.READS_PADDING))
        return found


def check_gradient(drafted: Draft, program: Program, train: SampleSource) -> GradientCheck:
    """Check that a traced program computes the same gradient as the PyTorch module from which it was traced.

    The check uses one batch of training samples. It also requires that dividing the batch into micro-batches, as
    trainers will, does not change the result.

    Args:
        drafted: The original module and loss.
        program: The program that was traced from them.
        train: The training samples.

    Raises:
        UnsupportedModelError: Trainers would compute another function, or batch normalization is untrained.
        InvalidRequestError: The gradient is zero or not finite.
        InsufficientMemoryError: The model does not fit on this machine.
    """
    batch_norms = check_frozen_statistics(drafted.module, [pair.gradient for pair in program.graphs.values()])
    profiler.check_memory(program.spec, None, VECTORS, profiler.working_bytes(program))
    if drafted.estimate and drafted.is_proven:
        return GradientCheck(None, 0, 0, batch_norms, False)
    if isinstance(drafted.recipe, TransformersRecipe) and drafted.recipe.ctc:
        return _measure_rounding(drafted, program, _shortest(program, train), is_padded=True)
    program, train = _affordable_part(drafted, program, train)
    samples = _choose_samples(program, train)
    micro_batches = list(program.micro_batches(samples))
    graphs = [program.graphs[batch.bucket].gradient for batch in micro_batches]
    parts = [_as_part(program, batch, batch.bucket) for batch in micro_batches]

    exact, learns = _exact_gradient(program, samples, train)
    _, module_weights = tracing.state_arrays(drafted.module)
    stored = program.read_frozen()
    release_freed_memory()
    trainable = program.unflatten(program.read_parameters(), "state/")
    with compare_with_torch(drafted.module, drafted.loss, graphs) as comparison:
        if _has_other_weights(program):
            moved = distance(exact, run_unrounded(graphs, parts, trainable, stored))
        elif (moved := comparison.distance(exact, parts)) > LARGE_DISTANCE and len(parts) >= MIN_PARTS_OF_MEDIAN:
            moved = _median_distance(comparison, program, micro_batches, parts)
        if isinstance(drafted.recipe, ModuleRecipe):
            _look_for_rare_faults(comparison, drafted, program, train)
        if isinstance(drafted.recipe, TransformersRecipe) and drafted.recipe.task.traits.model_kind == "CAUSAL_LM":
            _check_causal(comparison, program)
        comparison.check_graphs(graphs, parts, trainable, stored | module_weights)
        # Nothing is divided if each sample is a micro-batch of its own.
        reads_padding = not drafted.reads_padding and _check_splitting(comparison, drafted, program, samples)
    if not learns:  # last, because the comparison may know the cause
        raise InvalidRequestError(
            f"the gradient of the first {CANDIDATES} samples is zero, so the job would learn nothing",
            remedy="check that the loss is differentiable, and check the labels and the initial weights",
        )
    return GradientCheck(moved, len(samples), len(micro_batches), batch_norms, reads_padding)


def short_bucket(drafted: Draft, program: Program) -> Bucket:
    """Return the small shape in which the first layers of a `program` with equal layers are compared with PyTorch."""
    length = min(MIN_TOKENS, program.manifest.max_length)
    return Bucket.of(length, rows=2 if 2 * length <= affordable_tokens(drafted) else 1)


def check_first_layers(drafted: Draft, shallow: Program, train: SampleSource) -> GradientCheck:
    """Do `check_gradient` for a `shallow` program: the first few of a model's equal layers, in the `short_bucket`.

    The draft's module must be shortened to the same layers.
    """
    [bucket] = shallow.manifest.buckets
    samples = _cut(train.draw_first(shallow.spec, min(len(train), 2 * bucket.rows)), shallow, bucket.length)
    return check_gradient(drafted, shallow, samples)


def check_all_layers(drafted: Draft, program: Program, train: SampleSource, shallow: GradientCheck) -> GradientCheck:
    """Complete the `shallow` result of `check_first_layers`, by comparing the whole stored model on one sample.

    That is skipped for weights in 8 or 4 bits, which PyTorch's model does not have.
    """
    profiler.check_memory(program.spec, None, VECTORS, profiler.working_bytes(program))
    if _has_other_weights(program):
        return shallow
    sample = _shortest(program, train)
    if sample.lengths_or_zeros()[0] > affordable_tokens(drafted):
        sample = _cut(sample, program, MIN_TOKENS)
    return _measure_rounding(drafted, program, sample, is_padded=False)._replace(reads_padding=shallow.reads_padding)


def _has_other_weights(program: Program) -> bool:
    return any(encoding.is_lossy for encoding in program.manifest.encodings.values())


def _median_distance(
    comparison: Comparison, program: Program, batches: Sequence[MicroBatch], parts: Sequence[WeightedBatch]
) -> float:
    """Return how far rounding moves the gradient of a typical micro-batch.

    A rare sample lies on a ridge of the loss, where a change of its input that nobody could perceive turns its gradient
    as far in float32. Such a sample says nothing about rounding, but would dominate the distance of a small batch.
    """
    model = FlatModel.of(program, threads=torch.get_num_threads())
    gradients = (program.unflatten(model.micro_gradient(each).vector, "gradient/") for each in batches)
    return statistics.median(comparison.distance(exact, [part]) for exact, part in zip(gradients, parts, strict=True))


def _shortest(program: Program, train: SampleSource) -> Samples:
    return _by_length(train.draw_first(program.spec, min(len(train), ENOUGH_SAMPLES))).take(np.arange(1))


def _measure_rounding(drafted: Draft, program: Program, sample: Samples, *, is_padded: bool) -> GradientCheck:
    """Compare the gradients of one sample only, for a model whose architecture Hydra's own tests compare.

    `is_padded` says whether PyTorch needs the sample in the shape of its micro-batch.
    """
    [batch] = program.micro_batches(sample)
    graph = program.graphs[batch.bucket].gradient
    part = _as_part(program, batch, batch.bucket if is_padded else int(sample.lengths_or_zeros()[0]))
    uncached = replace(program, manifest=program.manifest.replace(cache_weights=False))  # torch holds the weights too
    exact, _ = _exact_gradient(uncached, sample, sample)
    release_freed_memory()
    if _has_other_weights(program):
        trainable = program.unflatten(program.read_parameters(), "state/")
        expected = run_unrounded([graph], [_as_part(program, batch, batch.bucket)], trainable, program.read_frozen())
        return GradientCheck(distance(exact, expected), 1, 1, 0, False)
    with compare_with_torch(drafted.module, drafted.loss, [graph]) as comparison:
        return GradientCheck(comparison.distance(exact, [part.take(slice(1))]), 1, 1, 0, False)


def affordable_tokens(drafted: Draft) -> float:
    """Return the most tokens in a micro-batch that the sponsor's machine can afford to run in PyTorch.

    Before a job starts, its traced gradient is compared with PyTorch's. PyTorch keeps all activations, so a long text
    on a large model would take far more memory than any trainer needs. The job must therefore trace at least one
    micro-batch shape within this limit. The result is infinite for a sponsor's own module, whose samples cannot be
    shortened.
    """
    if isinstance(drafted.recipe, ModuleRecipe):
        return math.inf  # its labels may refer to positions, so its samples cannot be cut
    parameters = sum(each.numel() for each in drafted.module.parameters())
    return max(MIN_TOKENS, MAX_PARAMETER_TOKENS // parameters)


def _affordable_part(drafted: Draft, program: Program, train: SampleSource) -> tuple[Program, SampleSource]:
    """Leave out the buckets that exceed `affordable_tokens`, and cut the samples to fit the others."""
    limit = affordable_tokens(drafted)
    buckets = tuple(each for each in program.manifest.buckets if each.rows * each.length <= limit)
    length = buckets[-1].length
    is_cut = length < program.manifest.max_length
    program = replace(program, manifest=program.manifest.replace(buckets=buckets, sample_buckets=b""))
    if not is_cut:
        return program, train
    return program, LazySamples(len(train), lambda indices: _cut(train.take(indices), program, length))


def _cut(samples: Samples, program: Program, length: int) -> Samples:
    """Return a part of each sample that has at most `length` tokens."""
    assert samples.lengths is not None
    sequences = [feed for feed in program.manifest.feeds if feed.is_sequence]
    # The labels of a conversation look like padding until its first response, so keep the part around that.
    first_values = [np.argmax(samples.tensors[feed.name] != feed.padding, 1) for feed in sequences if not feed.shape]
    starts = np.maximum(np.max(first_values, axis=0) - length // 2, 0)
    tensors = dict(samples.tensors)
    for feed in sequences:
        rows = [row[start:] for row, start in zip(tensors[feed.name], starts, strict=True)]
        tensors[feed.name] = feed.pad(rows, length)
    return Samples(tensors, samples.keys, np.minimum(samples.lengths, length))


def _look_for_rare_faults(comparison: Comparison, drafted: Draft, program: Program, train: SampleSource) -> None:
    """Try a sponsor's own loss on as many calls and samples as are cheap, because a few can miss what matters.

    With 1% of positives, a ranking loss mixes no samples in most small batches, but in nearly every real step.
    """
    size = program.manifest.micro_batch
    affordable = int(MAX_OPERATIONS / _operations(program, 1, program.manifest.max_length))
    first, *_ = program.micro_batches(_by_length(train.draw_first(program.spec, min(size, len(train)))))
    comparison.check_repeatable(_as_part(program, first, first.bucket), min(REPETITIONS, affordable // size))

    whole_step = max(CANDIDATES, program.spec.global_batch)
    total = min(SEARCHED_STEPS * whole_step, affordable, len(train), CANDIDATE_BYTES // program.manifest.sample_bytes)
    if total <= size:
        return
    drawn = train.draw_first(program.spec, total)
    for rows in np.array_split(np.arange(total), math.ceil(total / whole_step)):
        _check_splitting(comparison, drafted, program, _by_length(drawn.take(rows)))


def _by_length(samples: Samples) -> Samples:
    """Return samples in the order in which trainers cut them into micro-batches."""
    if samples.lengths is None:
        return samples
    return samples.take(np.argsort(samples.lengths, kind="stable"))


def _check_causal(comparison: Comparison, program: Program) -> None:
    """Require that what follows a text does not change its loss. The loss of a language model masks no padding."""
    tokens = np.arange(1, 1 + PROBE_TOKENS, dtype=np.int32)[None]
    arrays = {feed.name: tokens for feed in program.manifest.feeds}
    alone, followed = (
        WeightedBatch(_padded(program, arrays, length), np.ones(1, np.float32), np.zeros(1, np.int32))
        for length in (PROBE_TOKENS, 2 * PROBE_TOKENS)
    )
    if comparison.effect_of_splitting(alone, [followed], backward=False):
        raise UnsupportedModelError(
            "the model reads later tokens, so it would copy the next one instead of learning to predict it",
            expected="a model that generates text from left to right",
            remedy=ANOTHER_MODEL,
        )


def _choose_samples(program: Program, train: SampleSource) -> Samples:
    """Return samples in order of length that fill at least two micro-batches, the last one only partly.

    Each bucket has its own graph, so the buckets take turns, from the shortest, for as long as the batch stays cheap.
    """
    size = program.manifest.micro_batch
    affordable = min(CANDIDATES, len(train), CANDIDATE_BYTES // program.manifest.sample_bytes)
    candidates = _by_length(train.draw_first(program.spec, size * max(2, affordable // size)))
    micro_batches = list(split_into_micro_batches(program.manifest.buckets, candidates.lengths_or_zeros()))
    buckets = [bucket.length for bucket, _ in micro_batches]
    rows = [np.arange(part.start, part.stop) for _, part in micro_batches]

    random = np.random.default_rng(0)
    queues = [random.permutation(np.flatnonzero(np.equal(buckets, each))) for each in sorted(set(buckets))]
    turns = [int(number) for turn in zip_longest(*queues) for number in turn if number is not None]
    chosen = turns[: max(3, len(queues), ENOUGH_SAMPLES // size)]
    while len(chosen) > 2:
        count = sum(len(rows[number]) for number in chosen)
        if _operations(program, count, buckets[max(chosen)]) <= MAX_OPERATIONS:
            break
        chosen.pop()

    *full, last = (rows[number] for number in sorted(chosen))
    return candidates.take(np.concatenate([*full, last[len(last) // 2 :]]))


def _operations(program: Program, samples: int, bucket: int) -> float:
    rows = next(each.rows for each in program.manifest.buckets if each.length == bucket)
    return program.graphs[bucket].gradient.operations * samples / rows


def _exact_gradient(program: Program, samples: Samples, train: SampleSource) -> tuple[Results, bool]:
    """Return the gradient as a trainer computes it, and whether it or that of further samples is other than zero."""
    model = FlatModel.of(program, threads=torch.get_num_threads())
    gradient = model.gradient(samples)
    if not math.isfinite(gradient.loss) or not np.isfinite(gradient.vector).all():
        raise InvalidRequestError(
            f"the first loss ({gradient.loss:g}) or its gradient is not finite, so the job would learn nothing",
            remedy="check the initial weights, the loss and the scale of the data",
        )
    # A hinge loss can be zero on one batch by chance.
    order = Sampler(program.spec.seed, len(train))
    size = program.manifest.micro_batch
    further = (train.draw(order, [(start, min(start + size, CANDIDATES))]) for start in range(0, CANDIDATES, size))
    further_vectors = (model.gradient(batch).vector for batch in further)
    learns = any(vector.any() for vector in chain([gradient.vector], further_vectors))
    return program.unflatten(gradient.vector, "gradient/"), learns


def _check_splitting(comparison: Comparison, drafted: Draft, program: Program, samples: Samples) -> bool:
    """Require that the gradients of the micro-batches add up to that of the whole batch.

    Returns:
        Whether they do so only if all are padded equally, which is tolerated in a pretrained model.
    """
    micro_batches = list(program.micro_batches(samples))
    length = 0 if samples.lengths is None else int(samples.lengths.max())
    weights = np.full(len(samples), 1 / (len(samples) * drafted.targets_per_sample), np.float32)
    whole = WeightedBatch(_padded(program, samples.tensors, length), weights, np.zeros(len(samples), np.int32))
    # The backward pass of a large model on the whole batch would take more memory than any trainer needs.
    backward = _operations(program, len(samples), micro_batches[-1].bucket) <= MAX_BACKWARD_OPERATIONS

    parts = [_as_part(program, batch, batch.bucket) for batch in micro_batches]
    difference = comparison.effect_of_splitting(whole, parts, backward=backward)
    if not difference:
        return False
    equally_padded = [_as_part(program, batch, length) for batch in micro_batches]
    if not length or comparison.effect_of_splitting(whole, equally_padded, backward=backward):
        raise UnsupportedModelError(
            f"a sample's loss depends on the other samples of its batch or on their number: {difference} when "
            f"{len(samples)} samples are divided into micro-batches, as trainers will divide them",
            remedy="use no statistics of the batch, and store whatever a sample is compared with, such as its "
            "negatives, in the sample itself",
        )
    # A sponsor can mask its own module, but some published architectures read their padding by design.
    if isinstance(drafted.recipe, ModuleRecipe):
        raise UnsupportedModelError(
            f"a sample's loss depends on how far it is padded: {difference} with the padding that trainers will use",
            remedy="mask the padding in the model and the loss, or pad all samples to one length and omit padding=",
        )
    return True


def _as_part(program: Program, batch: MicroBatch, length: int) -> WeightedBatch:
    arrays = {feed.name: batch.inputs[f"batch/{feed.name}"] for feed in program.manifest.feeds}
    return WeightedBatch(_padded(program, arrays, length), batch.inputs["weight"], batch.inputs["key"])


def _padded(program: Program, arrays: Mapping[str, Array], length: int) -> tracing.Batch:
    sequences = {feed.name: feed.pad(arrays[feed.name], length) for feed in program.manifest.feeds if feed.is_sequence}
    return {name: torch.tensor(array) for name, array in {**arrays, **sequences}.items()}
