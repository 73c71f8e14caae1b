"""Keeping what is known of workers while they come and go."""

import numpy as np
import numpy.typing as npt


class Columns:
    """State whose arrays all end in the workers' axis; parts of the same kind may be attributes too."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        self.shape = shape

    def choose(self, places: npt.NDArray[np.int64]) -> None:
        """Reorders the workers: `places` gives the old place of each new one, -1 for one that is not known yet."""
        self._choose(places, type(self)((*self.shape[:-1], 1)))

    def _choose(self, places: npt.NDArray[np.int64], fresh: "Columns") -> None:
        for name, value in vars(self).items():
            if isinstance(value, Columns):
                value._choose(places, getattr(fresh, name))
            elif isinstance(value, np.ndarray):
                setattr(self, name, np.concatenate([value, getattr(fresh, name)], axis=-1)[..., places])
        self.shape = (*self.shape[:-1], len(places))
