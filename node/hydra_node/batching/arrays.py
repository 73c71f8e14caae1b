"""Helpers for NumPy arrays whose last axis has one entry per worker, and in which NaN marks a missing measurement."""

import numpy as np
import numpy.typing as npt

FloatArray = npt.NDArray[np.float64]
IntArray = npt.NDArray[np.int64]
BoolArray = npt.NDArray[np.bool_]


class WorkerIndexed:
    """Base class for per-worker state that follows workers as they join and leave.

    All array attributes, also those of nested `WorkerIndexed` attributes, have the workers on their last axis. `shape`
    is `(..., workers)`.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        self.shape = shape

    def reindex(self, indices: IntArray) -> None:
        """Rearrange all per-worker state for a new list of workers.

        `indices` has each one's old index, or -1 if new.
        """
        fresh = type(self)((*self.shape[:-1], 1))
        for name, value in vars(self).items():
            if isinstance(value, WorkerIndexed):
                value.reindex(indices)
            elif isinstance(value, np.ndarray):
                setattr(self, name, np.concatenate([value, getattr(fresh, name)], axis=-1)[..., indices])
        self.shape = (*self.shape[:-1], len(indices))

    def forget(self, workers: BoolArray) -> None:
        """Reset the state of the workers in the boolean mask `workers`, as if they had just joined."""
        if not workers.any():
            return
        fresh = type(self)((1,))
        for name, value in vars(self).items():
            if isinstance(value, WorkerIndexed):
                value.forget(workers)
            elif isinstance(value, np.ndarray):
                value[..., workers] = getattr(fresh, name)


def lower_median(values: FloatArray, axis: int = -1) -> FloatArray:
    """Return the median of the non-NaN values along `axis`, which is kept. Of two middle values, take the lower."""
    last = np.maximum((~np.isnan(values)).sum(axis=axis, keepdims=True) - 1, 0)
    return np.take_along_axis(np.sort(values, axis=axis), last // 2, axis=axis)


def swarm_mean(values: FloatArray | IntArray, workers: BoolArray) -> FloatArray:
    """Return the mean of `values` over the workers in the boolean mask `workers`, or 0 if there are none.

    The result has the shape `(..., 1)`.
    """
    count = workers.sum(axis=-1, keepdims=True)
    mean: FloatArray = np.where(workers, values, 0.0).sum(axis=-1, keepdims=True) / np.maximum(count, 1)
    return mean


def impute(values: FloatArray) -> FloatArray:
    """Replace each worker's NaN in `values` with the median of the other workers, or with zero if all are NaN."""
    return np.where(np.isnan(values), np.nan_to_num(lower_median(values)), values)


def rank(values: FloatArray | IntArray) -> IntArray:
    """Return each worker's position, from 0, when the workers are sorted by `values` in ascending order."""
    return np.argsort(np.argsort(values, axis=-1, kind="stable"), axis=-1)
