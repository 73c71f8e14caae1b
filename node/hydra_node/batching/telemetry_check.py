"""Whether the times that workers report add up."""

import numpy as np

from hydra_node.batching.water_filling import Floats, Truths, Whole
from hydra_node.batching.worker_index import Columns

_UNEXPLAINED = 0.25


class TelemetryCheck(Columns):
    """Everybody's computing, overhead and waiting together last from one step to the next.

    So who says that it was quick, and did not wait for the others either, was not quick.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.factor: Floats = np.ones(shape)
        """How many times longer each computed in the step before than it said."""
        self._told = np.full(shape, np.nan)
        self._compute = np.full(shape, np.nan)

    def check(self, samples: Whole, compute: Floats, overhead: Floats, wait: Floats) -> Truths:
        """Takes reports, whose `wait` is that of the step before; returns who is caught and was not the last time."""
        told = self._told + wait
        cycle = median(told)
        missing = cycle - told
        untrue = (missing > _UNEXPLAINED * cycle) & (self._compute > 0)
        exposed: Truths = untrue & (self.factor == 1.0)
        self.factor = np.where(untrue, 1.0 + missing / np.where(untrue, self._compute, 1.0), 1.0)
        self._compute = np.where(samples > 0, compute, 0.0)
        self._told = self._compute + overhead
        return exposed


def median(values: Floats) -> float:
    """The upper median of what is known, NaN if nothing is."""
    return float(np.sort(values)[np.count_nonzero(~np.isnan(values)) // 2])
