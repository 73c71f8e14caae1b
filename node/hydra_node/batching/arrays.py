"""Arrays with one entry per worker, in which NaN marks a missing measurement."""

import numpy as np
import numpy.typing as npt

FloatArray = npt.NDArray[np.float64]
IntArray = npt.NDArray[np.int64]
BoolArray = npt.NDArray[np.bool_]


class WorkerIndexed:
    """State that follows changes of membership: its arrays, also nested ones, have workers on the last axis."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        self.shape = shape

    def reindex(self, indices: IntArray) -> None:
        """Reorder the workers: `indices` holds each worker's previous index, or -1 for a new worker."""
        fresh = type(self)((*self.shape[:-1], 1))
        for name, value in vars(self).items():
            if isinstance(value, WorkerIndexed):
                value.reindex(indices)
            elif isinstance(value, np.ndarray):
                setattr(self, name, np.concatenate([value, getattr(fresh, name)], axis=-1)[..., indices])
        self.shape = (*self.shape[:-1], len(indices))

    def forget(self, workers: BoolArray) -> None:
        """Treat the workers in this mask as new ones."""
        if not workers.any():
            return
        fresh = type(self)((1,))
        for name, value in vars(self).items():
            if isinstance(value, WorkerIndexed):
                value.forget(workers)
            elif isinstance(value, np.ndarray):
                value[..., workers] = getattr(fresh, name)


def lower_median(values: FloatArray, axis: int = -1) -> FloatArray:
    """Return the lower median of the non-NaN values along an axis, which is kept."""
    last = np.maximum((~np.isnan(values)).sum(axis=axis, keepdims=True) - 1, 0)
    return np.take_along_axis(np.sort(values, axis=axis), last // 2, axis=axis)


def swarm_mean(values: FloatArray | IntArray, workers: BoolArray) -> FloatArray:
    """Return the mean over the workers in a mask, or zero if there are none, with the shape (..., 1)."""
    count = workers.sum(axis=-1, keepdims=True)
    mean: FloatArray = np.where(workers, values, 0.0).sum(axis=-1, keepdims=True) / np.maximum(count, 1)
    return mean


def impute(values: FloatArray) -> FloatArray:
    """Replace each NaN with the median of the other workers, or with zero if none has been measured."""
    return np.where(np.isnan(values), np.nan_to_num(lower_median(values)), values)


def rank(values: FloatArray | IntArray) -> IntArray:
    """Return each worker's position in the ascending order of `values`."""
    return np.argsort(np.argsort(values, axis=-1, kind="stable"), axis=-1)
