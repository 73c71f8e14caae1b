"""Consistency checks on the timings that workers report."""

import math

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, WorkerIndexed

_UNEXPLAINED = 0.25  # of the step time
_MIN_CAP = 1.1
_CAP_GROWTH = 1.05


class TelemetryCheck(WorkerIndexed):
    """Checks reports against the step time of the first worker, which is the leader and trusts its own clock.

    Attributes:
        factor: Each worker's inferred over its reported compute time in the previous step.
        cap: The largest local batch that the reports justify, in equal shares.
        largest: The largest local batch of the latest plan, in equal shares. The planner sets it.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.factor: FloatArray = np.ones(shape)
        self.cap = math.inf
        self.largest = 1.0
        self._reported = np.full(shape, np.nan)
        self._compute = np.full(shape, np.nan)
        self._communication = math.inf
        self._late = False

    def check(self, compute: FloatArray, overhead: FloatArray, wait: FloatArray, send: FloatArray) -> BoolArray:
        """Return a mask of the workers newly caught misreporting: compute + overhead + wait must be the step time.

        `wait` and `send` refer to the previous step, and `wait` includes `send`. An idle worker's `compute` is zero.
        """
        reported = self._reported + wait
        self._update_cap(float(reported[0]), float(np.fmax.reduce(self._reported + np.nan_to_num(send))))
        # Neither a majority that inflates its waits nor a pause of the leader alone may incriminate a worker.
        cycle = np.fmin(reported[0], median(reported))
        missing = cycle - reported
        # A small batch hides little of the step, so a worker that has been caught is measured against its own report.
        unchanged = (self.factor > 1.0) & (missing > self._compute)
        inconsistent = ((missing > _UNEXPLAINED * cycle) | unchanged) & (self._compute > 0)
        flagged: BoolArray = inconsistent & (self.factor == 1.0)
        self.factor = np.where(inconsistent, 1.0 + missing / np.where(inconsistent, self._compute, 1.0), 1.0)
        self._compute = compute
        self._reported = compute + overhead
        return flagged

    def _update_cap(self, cycle: float, slowest: float) -> None:
        """Lower the cap if two steps in a row took much longer than the slowest report and communication explain.

        A worker that also falsifies its wait cannot be identified, but it gains only by holding a large batch.
        """
        if math.isnan(cycle):
            return
        self._communication = min(self._communication, max(cycle - slowest, 0.0))
        explained = slowest + self._communication
        late = cycle - explained > _UNEXPLAINED * cycle
        if late and self._late:
            self.cap = max(_MIN_CAP, self.largest * explained / cycle)
            # The network may have become slower instead, so measure it again.
            self._communication = math.inf
        else:
            self.cap *= _CAP_GROWTH
        self._late = late


def median(values: FloatArray) -> float:
    """Return the upper median of the non-NaN values, or NaN if there are none."""
    return float(np.sort(values)[np.count_nonzero(~np.isnan(values)) // 2])
