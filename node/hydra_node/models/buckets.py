"""Choose the shapes in which a job computes its micro-batches, by simulating its trainers' local batches.

A traced graph has a fixed shape, so a job traces a few shapes, called *buckets*. Each has a number of rows and a padded
length. Padding costs as much time as text. More buckets waste less on padding, but each must be traced, and every
machine downloads and validates its graphs. Buckets with more rows are harder to fill, but each micro-batch has a fixed
overhead. `choose_buckets` weighs these costs against each other.
"""

import math
from collections import Counter
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from torch import nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.engine.manifest import MAX_MICRO_BATCH, NO_SEQUENCES, Bucket
from hydra_node.models.memory_plan import JOB_SHARE

FEW_BUCKETS, MANY_BUCKETS = 6, 16
TRACED_TENSORS = 4200  # parameter tensors times buckets, which take some tens of seconds to trace
UNROLLED_TENSORS = 8400  # likewise, which take as long to unroll, load and plan
SMALL_MODEL_PARAMETERS = 1_000_000  # below which tracing takes longer than any padding that it could save
MIN_BUCKET_SAVING, AMPLE_BUCKET_SAVING = 0.005, 0.05  # of a trainer's time
PREPARING_PARAMETER_TOKENS = 2e8
"""The time that one more micro-batch shape adds to a job's start, for each parameter tensor of the model.

The unit is the time to train one parameter on one token, so that this delay can be compared with the training time.
"""
MIN_LENGTH = 8  # a convolution or a pooling layer may need a few elements
SIMULATED_SAMPLES = 4096
MAX_SIMULATED_SHARE = 128  # larger local batches fill the same shapes

# The overhead of a micro-batch, in the time of so many tokens.
READING_TOKENS = 8  # for reading all weights
UPDATING_TOKENS = 100  # if all weights train, for quantizing them and adding up their gradients
QUANTIZING_TOKENS = 32  # for quantizing the frozen weights again, if they are not cached
CACHED_WEIGHT_BYTES = 6  # of a frozen weight in 16 bits, with its quantized forms

# Unless the sponsor limits the rows, tokens are limited. More would take memory, and hardly save time.
MAX_TOKENS = 512
MAX_TOKENS_PER_OVERHEAD = 8

# Samples of a fixed shape.
MAX_DEFAULT_ROWS = 16
LARGE_SAMPLE_VALUES = 10_000  # such as a photo
LARGE_SAMPLE_ROWS = 8
VALUES_PER_TOKEN = 3 * 14 * 14  # a patch of a photo
AMPLE_TOKENS_PER_OVERHEAD = 16


def overhead_tokens(module: nn.Module, machine_bytes: float) -> int:
    """Estimate the fixed cost of one micro-batch, as the number of tokens that take equally long to compute.

    The fixed cost is that of reading and quantizing the weights and of adding up their gradients.

    Args:
        module: The model. Parameters that do not require grad are frozen.
        machine_bytes: The memory of the smallest machine, which decides whether frozen weights can stay quantized.
    """
    total = sum(each.numel() for each in module.parameters())
    frozen = sum(each.numel() for each in module.parameters() if not each.requires_grad)
    tokens = READING_TOKENS + UPDATING_TOKENS * (total - frozen) // max(1, total)
    if CACHED_WEIGHT_BYTES * frozen > JOB_SHARE * machine_bytes:
        tokens += QUANTIZING_TOKENS
    return tokens


def max_bucket_count(module: nn.Module, *, is_unrolled: bool = False) -> int:
    """Return how many micro-batch shapes may be traced for a model. A model with many tensors gets fewer.

    Each shape is traced separately, and the time and the size of a trace grow with the model's number of tensors.
    `is_unrolled` says that only a few of its equal layers are traced, which leaves the work of loading each graph.
    """
    sizes = [each.numel() for each in module.parameters()]
    if sum(sizes) < SMALL_MODEL_PARAMETERS:
        return FEW_BUCKETS
    return max(FEW_BUCKETS, min(MANY_BUCKETS, (UNROLLED_TENSORS if is_unrolled else TRACED_TENSORS) // len(sizes)))


def min_bucket_saving(module: nn.Module, lengths: Counter[int], samples: float, *, is_unrolled: bool = False) -> float:
    """Return the fraction of the training time that one more micro-batch shape must save to be worth tracing.

    Each shape delays the job's first step, so a short job requires a larger saving than a long one.

    Args:
        module: The model.
        lengths: The number of samples of each length, in tokens. It must not be empty.
        samples: The number of samples that one trainer computes in the whole job.
        is_unrolled: See `max_bucket_count`.
    """
    sizes = [each.numel() for each in module.parameters()]
    if sum(sizes) < SMALL_MODEL_PARAMETERS:
        return MIN_BUCKET_SAVING  # its few buckets delay nothing noticeably
    mean_length = sum(length * count for length, count in lengths.items()) / lengths.total()
    training = sum(sizes) * max(1, mean_length) * samples
    preparing = PREPARING_PARAMETER_TOKENS * len(sizes) * (TRACED_TENSORS / UNROLLED_TENSORS if is_unrolled else 1)
    return min(AMPLE_BUCKET_SAVING, max(MIN_BUCKET_SAVING, preparing / training))


def max_useful_rows(feeds: Sequence[Feed], overhead: int) -> int:
    """Return the number of fixed-shape samples, such as photos, beyond which a larger micro-batch is no faster.

    With that many, the fixed cost of a micro-batch hardly counts. More samples would only push a layer's activations
    out of the processor's cache, and leave fewer micro-batches to share among threads.

    Args:
        feeds: The inputs of one sample.
        overhead: The result of `overhead_tokens`.
    """
    tokens = sum(math.prod(feed.shape) for feed in feeds) / VALUES_PER_TOKEN
    return math.ceil(AMPLE_TOKENS_PER_OVERHEAD * overhead / tokens)


def fixed_shape_bucket(
    feeds: Sequence[Feed], share: float, rows: int | None = None, row_limit: int = MAX_MICRO_BATCH
) -> Bucket:
    """Return the micro-batch shape for a job whose samples all have one shape, such as photos or the rows of a table.

    Args:
        feeds: The inputs of one sample.
        share: The number of samples that one trainer computes in one optimizer step.
        rows: The number of samples in a micro-batch, if the sponsor has chosen it. The default is a power of two and at
            most half of `share`, because a partly filled micro-batch costs as much as a full one.
        row_limit: A further upper limit on the default.
    """
    if rows is None:
        is_large = sum(math.prod(feed.shape) for feed in feeds) >= LARGE_SAMPLE_VALUES
        limit = min(share / 2, row_limit, LARGE_SAMPLE_ROWS if is_large else MAX_DEFAULT_ROWS)
        rows = 1 << (max(1, int(limit)).bit_length() - 1)
    return Bucket.of(NO_SEQUENCES, rows)


def choose_buckets(
    lengths: Counter[int],
    share: float,
    *,
    overhead: int,
    max_buckets: int,
    min_saving: float = MIN_BUCKET_SAVING,
    max_rows: int | None = None,
    row_limit: int = MAX_MICRO_BATCH,
) -> list[Bucket]:
    """Choose the micro-batch shapes (padded length and rows) in which samples of varying length train fastest.

    The cost of a choice is measured on simulated local batches. The search is greedy: it adds the shape that saves the
    most, and then chooses each earlier one again.

    Args:
        lengths: The number of samples of each length, in tokens. It must not be empty.
        share: The number of samples that one trainer computes in one optimizer step, with the fewest trainers.
        overhead: The result of `overhead_tokens`.
        max_buckets: The result of `max_bucket_count`.
        min_saving: The result of `min_bucket_saving`.
        max_rows: The most samples in a micro-batch. By default, its tokens are limited instead.
        row_limit: A further limit on the samples in a micro-batch, if `max_rows` is not given.

    Returns:
        The shapes in ascending order of length. The last one holds the longest sample.
    """
    batches = _local_batches(lengths, share)
    candidates = _candidates(lengths, min(batches.shape[1], max_rows or row_limit), overhead, max_rows)
    longest = max(lengths)

    def with_best_addition(others: Sequence[Bucket]) -> tuple[list[Bucket], float]:
        taken = {bucket.length for bucket in others}
        allowed = [each for each in candidates if each.length not in taken]
        # Every sample must fit some bucket, so the longest length is always chosen first.
        if longest not in taken:
            allowed = [each for each in allowed if each.length == longest]
        if not allowed:
            return list(others), math.inf
        costs = _costs(batches, others, allowed)
        return [*others, allowed[costs.argmin()]], costs.min()

    chosen, cost = with_best_addition([])
    while len(chosen) < max_buckets:
        trial, trial_cost = with_best_addition(chosen)
        for _ in range(len(trial)):
            trial, trial_cost = with_best_addition(trial[1:])  # replaces the oldest choice
        if trial_cost > (1 - min_saving) * cost:
            break
        chosen, cost = trial, trial_cost
    return sorted(chosen, key=lambda bucket: bucket.length)


def _local_batches(lengths: Counter[int], share: float) -> Indices:
    """Return the sorted lengths of local batches, of shape (batches, largest size). Smaller ones start with zeros.

    A third of the samples each go to equal trainers, to twice as many, and to trainers of unequal speed.
    """
    # The seed is fixed, so that equal requests give the same program and the same CID.
    random = np.random.default_rng(0)
    share = min(max(1, share), MAX_SIMULATED_SHARE)
    rounds = math.ceil(SIMULATED_SAMPLES / (3 * share))
    unequal = share * random.uniform(0.5, 1.5, rounds)
    sizes = np.ceil([*[share] * rounds, *[share / 2] * (2 * rounds), *unequal]).astype(np.int64)

    values, counts = np.array(sorted(lengths.items())).T
    batches: Indices = random.choice(values, (len(sizes), sizes.max()), p=counts / counts.sum())
    batches[np.arange(sizes.max()) >= sizes[:, None]] = 0
    batches.sort()
    return batches


def _candidates(lengths: Counter[int], largest_batch: int, overhead: int, max_rows: int | None) -> list[Bucket]:
    """Return the shapes among which the search chooses. Lengths and rows are rounded, to keep the search small."""
    longest = max(lengths)
    max_tokens = max(MAX_TOKENS, MAX_TOKENS_PER_OVERHEAD * overhead)
    candidates = []
    for length in sorted({min(longest, _round_up(max(MIN_LENGTH, each), step=4, digits=4)) for each in lengths}):
        limit = min(max_rows or max(1, max_tokens // length), largest_batch, MAX_MICRO_BATCH)
        for rows in sorted({min(limit, _round_up(each, step=1, digits=3)) for each in range(1, limit + 1)}):
            candidates.append(Bucket(length=length, rows=rows, cost=rows * length + overhead))
    return candidates


def _round_up(number: int, *, step: int, digits: int) -> int:
    """Round up to a multiple of `step`, a power of two, that has at most that many significant binary digits."""
    step = max(step, 1 << max(0, number.bit_length() - digits))
    return step * math.ceil(number / step)


def _costs(batches: Indices, chosen: Sequence[Bucket], candidates: Sequence[Bucket]) -> NDArray[np.float64]:
    """Return the total cost of all batches if each candidate in turn joins the chosen buckets, of shape (candidates,).

    This is the minimum that `manifest.split_into_micro_batches` finds, for all batches and candidates at once.
    """
    count, size = batches.shape
    lengths, rows, costs = np.array([(each.length, each.rows, each.cost) for each in candidates], np.int32).T
    every_candidate = np.arange(len(candidates))
    # cheapest[n, c, b] is the cost of the n shortest samples of batch b with candidate c.
    cheapest = np.zeros((size + 1, len(candidates), count), np.float32)
    for end, longest in enumerate(batches.T, start=1):
        best = cheapest[np.maximum(0, end - rows), every_candidate] + costs[:, None].astype(np.float32)
        best[longest > lengths[:, None]] = np.inf
        for bucket in chosen:
            added = np.where(longest <= bucket.length, bucket.cost, np.inf).astype(np.float32)
            np.minimum(best, cheapest[max(0, end - bucket.rows)] + added, out=best)
        best[:, longest == 0] = 0
        cheapest[end] = best
    totals: NDArray[np.float64] = cheapest[size].sum(axis=1, dtype=np.float64)
    return totals
