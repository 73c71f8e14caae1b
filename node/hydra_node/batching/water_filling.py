"""Water-filling: the local batch sizes with which all workers finish at the same time.

A worker takes `overhead + per_sample * samples` seconds. The overheads are the uneven floor of a basin, the samples
are poured in, and the water level is the step time. All arrays have the shape (..., workers).
"""

from collections.abc import Callable

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray

ABSENT = 1e9  # sentinel overhead, in seconds, of a worker that must get no samples


def water_fill(total: int, overhead: FloatArray, per_sample: FloatArray, limit: FloatArray) -> IntArray:
    """Return whole batch sizes that sum to `total` and minimize the seconds of the slowest active worker.

    The limits hold if `total` fits within them. From just below the fractional solution, each remaining sample goes to
    the worker that would finish it first, which is optimal (Ibaraki and Katoh, Resource Allocation Problems, 1988).
    """
    present = overhead < ABSENT
    limit = np.floor(limit)
    fits = limit.sum(axis=-1, keepdims=True, where=present) >= total
    limit = np.where(fits, limit, np.inf)
    fractional = water_fill_fractional(total, overhead, per_sample, limit)
    sizes: IntArray = np.maximum(fractional.astype(np.int64) - 1, 0)
    while (missing := total - sizes.sum(axis=-1, keepdims=True)).max() > 0:
        finish = np.where(present & (sizes < limit), overhead + per_sample * (sizes + 1), np.inf)
        is_first = np.arange(sizes.shape[-1]) == finish.argmin(axis=-1, keepdims=True)
        sizes[is_first & (missing > 0)] += 1
    return sizes


def water_fill_fractional(total: float, overhead: FloatArray, per_sample: FloatArray, limit: FloatArray) -> FloatArray:
    """Return fractional water-filling batch sizes.

    With workers sorted by overhead, the water level is the minimum over all prefixes: adding a worker helps exactly
    when its overhead is below the level.
    """

    def allocate(remaining: FloatArray, free: BoolArray) -> FloatArray:
        offset = np.where(free, overhead, ABSENT)
        order = np.argsort(offset, axis=-1)
        speed = 1.0 / np.take_along_axis(per_sample, order, axis=-1)
        lost = np.cumsum(np.take_along_axis(offset, order, axis=-1) * speed, axis=-1)
        level = ((remaining + lost) / np.cumsum(speed, axis=-1)).min(axis=-1, keepdims=True)
        sizes: FloatArray = np.maximum(level - offset, 0.0) / per_sample
        return sizes

    return _apply_limits(limit, total, allocate, overhead < ABSENT)


def scale_sizes(total: float, targets: FloatArray, limit: FloatArray) -> FloatArray:
    """Return sizes proportional to `targets` (..., workers), within the limits if `total` fits."""

    def allocate(remaining: FloatArray, free: BoolArray) -> FloatArray:
        wanted = np.where(free, targets, 0.0)
        together = wanted.sum(axis=-1, keepdims=True)
        return wanted * (remaining / np.where(together > 0, together, 1.0))

    return _apply_limits(limit, total, allocate, targets > 0)


def _apply_limits(
    limit: FloatArray, total: float, allocate: Callable[[FloatArray, BoolArray], FloatArray], active: BoolArray
) -> FloatArray:
    """Clamp workers to their limits and redistribute the excess, which can only increase the other sizes."""
    remaining = np.full((*active.shape[:-1], 1), float(total))
    sizes = allocate(remaining, active)
    full = np.zeros_like(active)
    while True:
        over = (sizes > limit) & ~full
        # The last unclamped workers take the remainder even if it exceeds their limits.
        over &= (active & ~full & ~over).any(axis=-1, keepdims=True)
        if not over.any():
            return sizes
        full |= over
        remaining = np.maximum(total - np.where(full, limit, 0.0).sum(axis=-1, keepdims=True), 0.0)
        sizes = np.where(full, limit, allocate(remaining, active & ~full))


def round_sizes(total: int, sizes: FloatArray) -> IntArray:
    """Round `sizes` (..., workers) to sum to `total` by the largest remainder method; sizes below 0.5 become 0."""
    sizes = np.where(sizes < np.minimum(0.5, sizes.max(axis=-1, keepdims=True)), 0.0, sizes)
    sizes = sizes * (total / sizes.sum(axis=-1, keepdims=True))
    floor = np.floor(sizes)
    order = np.argsort(floor - sizes, axis=-1, kind="stable")
    rank = np.argsort(order, axis=-1)
    rounded: IntArray = (floor + (rank < total - floor.sum(axis=-1, keepdims=True))).astype(np.int64)
    return rounded
