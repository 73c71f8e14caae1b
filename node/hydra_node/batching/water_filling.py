"""Water-filling: the local batch sizes with which all workers finish at the same time.

A worker takes `overhead + per_sample * samples` seconds. The overheads are the uneven floor of a basin, the samples
are poured in, and the water level is the step time. All arrays can be broadcast to the shape (..., workers).
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from hydra_node.batching.arrays import FloatArray, IntArray

_BISECTIONS = 18  # enough to find the level within 0.02 %, even if the costs span twenty orders of magnitude


@dataclass(frozen=True, slots=True)
class GlobalBatch:
    """The number of samples in one training step across all workers, and how many a worker computes at once.

    Attributes:
        total: The samples of all workers in one step.
        micro_batch: The samples that a worker computes at once. A partly filled micro-batch takes as long as a full
            one, so with micro-batches of 8, a split of 17 and 15 takes half as long again as one of 16 and 16.
    """

    total: int
    micro_batch: int = 1

    def padded(self, sizes: IntArray) -> IntArray:
        """Round local batch `sizes` up to whole micro-batches, which gives the samples that each really costs."""
        micro_batches: IntArray = (sizes + self.micro_batch - 1) // self.micro_batch
        return micro_batches * self.micro_batch

    def affordable(self, budget: FloatArray) -> FloatArray:
        """Round `budget`, the number of samples that each worker has time for, down to a multiple of `micro_batch`."""
        micro_batches: FloatArray = np.floor(budget / self.micro_batch)
        return micro_batches * self.micro_batch


def water_fill(
    batch: GlobalBatch,
    overhead: FloatArray,
    per_sample: FloatArray,
    *,
    least: FloatArray,
    most: FloatArray,
    slack: FloatArray | float = 0.0,
) -> IntArray:
    """Split a global batch among workers of unequal speed, so that the last of them finishes as soon as possible.

    Args:
        batch: The samples to divide.
        overhead: The seconds that a worker needs for any batch but an empty one.
        per_sample: The seconds that a worker needs for each sample.
        least: The smallest allowed sizes: whole numbers whose sum is at most the global batch.
        most: The largest allowed sizes: whole numbers whose sum is at least the global batch.
        slack: The fraction by which a worker may finish late so that micro-batches are filled more evenly.

    Returns:
        Each worker's number of samples, of shape `(..., workers)`.
    """
    floor = overhead - np.where(most > 0, overhead, np.inf).min(axis=-1, keepdims=True)
    everything = batch.total + batch.micro_batch
    empty = per_sample.min(axis=-1, keepdims=True) / 2
    full = 2 * (floor + per_sample * everything).max(axis=-1, keepdims=True)

    def in_micro_batches(level: FloatArray) -> FloatArray:
        return np.minimum(np.maximum(batch.affordable((level - floor) / per_sample), least), most)

    # First decide how many micro-batches each worker may compute. They usually have room for more than the batch.
    room = most
    if batch.micro_batch > 1:
        _, level = _find_level(in_micro_batches, batch.total, empty, full)
        room = in_micro_batches(level * (1 + slack))

    def in_samples(level: FloatArray) -> FloatArray:
        sizes: FloatArray = np.minimum(np.maximum(np.floor((level - floor) / per_sample), least), room)
        return sizes

    low, high = _find_level(in_samples, batch.total, empty, full)
    sizes = in_samples(low)
    # The last samples would finish at the same time on several workers. The first of those take them.
    tied = in_samples(high) - sizes
    missing = batch.total - sizes.sum(axis=-1, keepdims=True)
    taken_before = tied.cumsum(axis=-1) - tied
    sizes += (missing - taken_before).clip(0, tied)
    return sizes.astype(np.int64)


def _find_level(
    sizes_at: Callable[[FloatArray], FloatArray], total: int, low: FloatArray, high: FloatArray
) -> tuple[FloatArray, FloatArray]:
    """Narrow the interval that holds the lowest level at which the sizes sum to `total`."""
    for _ in range(_BISECTIONS):
        # The interval can span many orders of magnitude, so it is halved on a logarithmic scale.
        middle = np.sqrt(low * high)
        enough = np.einsum("...w->...", sizes_at(middle))[..., None] >= total  # faster than `sum` over few workers
        low = np.where(enough, low, middle)
        high = np.where(enough, middle, high)
    return low, high
