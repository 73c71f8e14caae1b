"""Consistency check on the timings that workers report."""

import numpy as np

from hydra_node.batching.water_filling import BoolArray, FloatArray, IntArray
from hydra_node.batching.worker_index import WorkerIndexed

_UNEXPLAINED = 0.25


class TelemetryCheck(WorkerIndexed):
    """Detects underreported compute time: compute + overhead + wait must equal the step time for every worker."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.factor: FloatArray = np.ones(shape)  # inferred / reported compute time in the previous step
        self._reported = np.full(shape, np.nan)
        self._compute = np.full(shape, np.nan)

    def check(self, samples: IntArray, compute: FloatArray, overhead: FloatArray, wait: FloatArray) -> BoolArray:
        """Return a mask of the workers newly caught misreporting. `wait` refers to the previous step."""
        reported = self._reported + wait
        cycle = median(reported)
        missing = cycle - reported
        inconsistent = (missing > _UNEXPLAINED * cycle) & (self._compute > 0)
        flagged: BoolArray = inconsistent & (self.factor == 1.0)
        self.factor = np.where(inconsistent, 1.0 + missing / np.where(inconsistent, self._compute, 1.0), 1.0)
        self._compute = np.where(samples > 0, compute, 0.0)
        self._reported = self._compute + overhead
        return flagged


def median(values: FloatArray) -> float:
    """Return the upper median of the non-NaN values, or NaN if there are none."""
    return float(np.sort(values)[np.count_nonzero(~np.isnan(values)) // 2])
