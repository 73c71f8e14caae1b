"""Per-worker state that survives membership changes."""

import numpy as np
import numpy.typing as npt


class WorkerIndexed:
    """Base class for state whose array attributes have workers on the last axis. Instances may be nested."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        self.shape = shape

    def reindex(self, indices: npt.NDArray[np.int64]) -> None:
        """Reorder the workers: `indices` holds each worker's previous index, or -1 for a new worker."""
        self._reindex(indices, type(self)((*self.shape[:-1], 1)))

    def _reindex(self, indices: npt.NDArray[np.int64], fresh: "WorkerIndexed") -> None:
        for name, value in vars(self).items():
            if isinstance(value, WorkerIndexed):
                value._reindex(indices, getattr(fresh, name))
            elif isinstance(value, np.ndarray):
                setattr(self, name, np.concatenate([value, getattr(fresh, name)], axis=-1)[..., indices])
        self.shape = (*self.shape[:-1], len(indices))
