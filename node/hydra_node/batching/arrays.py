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
        self._reindex(indices, type(self)((*self.shape[:-1], 1)))

    def _reindex(self, indices: IntArray, fresh: "WorkerIndexed") -> None:
        for name, value in vars(self).items():
            if isinstance(value, WorkerIndexed):
                value._reindex(indices, getattr(fresh, name))
            elif isinstance(value, np.ndarray):
                setattr(self, name, np.concatenate([value, getattr(fresh, name)], axis=-1)[..., indices])
        self.shape = (*self.shape[:-1], len(indices))


def quantile(values: FloatArray, fraction: float) -> FloatArray:
    """Return the lower quantile of the non-NaN values along the second last axis, which is kept."""
    last = np.maximum((~np.isnan(values)).sum(axis=-2, keepdims=True) - 1, 0)
    return np.take_along_axis(np.sort(values, axis=-2), (fraction * last).astype(np.int64), axis=-2)
