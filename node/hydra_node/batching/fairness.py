"""Equal work for equal machines.

Trainers are paid per sample, and a plan that minimizes the step time turns every measurement error into a difference in
pay. Two workers are therefore treated as equal unless their predicted times for the same batch differ significantly.
Equal workers share their samples evenly, and the one that has had fewer catches up, as in deficit round robin
(Shreedhar and Varghese, 1996).
"""

import numpy as np

from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.water_filling import BoolArray, FloatArray, IntArray, round_sizes, scale_sizes
from hydra_node.batching.worker_index import WorkerIndexed

_SIGNIFICANCE = 3.0  # standard errors
_PRIOR_ERROR = 0.3  # of a log cost after one step, when the noise is unknown
_MAX_ERROR = 0.13  # twice the cost is always significant
_MEDIAN_ERROR = 2.5  # of the median of n costs, times sqrt(n), relative to the error of the current estimate
_MIN_TOLERANCE, _MIN_LONG_RUN_TOLERANCE = 0.03, 0.1  # of the two workers' mean time
_MAX_TOLERANCE = 0.55
_SCHEDULING_SECONDS = 0.1  # under heavy noise, equal machines can differ by this much, or threefold, for many steps
_MAX_REPAYMENT = 0.5  # of the two workers' mean batch
_BOOST_ERRORS = (0.05, 0.1)  # from no boost to a doubled batch
_DECAY = 0.97


class Fairness(WorkerIndexed):
    """Evens out the batches of equal workers. `surplus` is each worker's recent samples above an equal share."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.surplus = np.zeros(shape)

    def equalize(self, sizes: IntArray, present: BoolArray, costs: CostEstimator, log_cost: FloatArray) -> IntArray:
        """Return `sizes` with samples moved between equal workers, and record the result as assigned.

        Args:
            sizes: The local batch sizes that minimize the step time.
            present: Mask of the available workers.
            costs: The estimates that `sizes` is based on.
            log_cost: Predicted log seconds per sample in this step.
        """
        total, error = int(sizes.sum(axis=-1).max()), costs.error
        targets = sizes.astype(np.float64)
        batch = _pair_mean(targets)
        equal, tolerance = _compare(batch, costs, np.exp(log_cost), error)
        room = np.where(present, costs.limit, -1.0)
        equal &= batch <= np.minimum(room[..., :, None], room[..., None, :])

        repayment = np.minimum(tolerance, _MAX_REPAYMENT * batch)
        flow = _excess(targets) + np.clip(_excess(self.surplus), -repayment, repayment)
        # Metropolis weights conserve the total, and give the mean within a group of equal workers.
        degree = equal.sum(axis=-1)
        weight = equal / np.maximum(np.maximum(degree[..., :, None], degree[..., None, :]), 1)
        targets = np.maximum(targets - (weight * flow).sum(axis=-1), 0.0)

        # Very noisy times are mostly scheduling delays, which do not shrink with the batch. A small batch then makes
        # its worker look slow, and only a larger one can show that it is not.
        targets += np.clip(-self.surplus, 0.0, np.interp(error, _BOOST_ERRORS, (0.0, 1.0)) * targets)

        fair = round_sizes(total, scale_sizes(total, targets, np.maximum(costs.limit, sizes)))
        self.surplus = _DECAY * self.surplus + np.where(present, fair - total / present.sum(axis=-1, keepdims=True), 0)
        return fair


def _compare(
    batch: FloatArray, costs: CostEstimator, per_sample: FloatArray, error: FloatArray
) -> tuple[BoolArray, FloatArray]:
    """Return whether each pair of workers is equally fast on `batch`, and the tolerance of that test in samples."""
    _, overhead, recent = costs.expected()
    steps = recent.shape[-2]
    compute = _pair_mean(per_sample) * batch
    seconds = _pair_mean(overhead) + compute
    variance = (np.clip(error, _PRIOR_ERROR / steps, _MAX_ERROR)[..., None] * compute) ** 2
    variance += _pair_mean(recent.var(axis=-2)) / steps
    tolerance = np.clip(_SIGNIFICANCE * np.sqrt(2 * variance), _MIN_TOLERANCE * seconds, _MAX_TOLERANCE * seconds)
    long_run_tolerance = np.maximum(tolerance * _MEDIAN_ERROR / np.sqrt(steps), _MIN_LONG_RUN_TOLERANCE * seconds)
    scheduling = np.minimum(_SCHEDULING_SECONDS, seconds) * np.interp(error, _BOOST_ERRORS, (0.0, 1.0))[..., None]
    tolerance, long_run_tolerance = np.maximum(tolerance, scheduling), np.maximum(long_run_tolerance, scheduling)
    now, long_run = (np.abs(_excess(overhead) + _excess(cost) * batch) for cost in (per_sample, costs.long_run()))
    return (now <= tolerance) & (long_run <= long_run_tolerance), tolerance / _pair_mean(per_sample)


def _pair_mean(values: FloatArray) -> FloatArray:
    return (values[..., :, None] + values[..., None, :]) / 2


def _excess(values: FloatArray) -> FloatArray:
    """Return each worker's value minus each other worker's, with shape (..., workers, workers)."""
    return values[..., :, None] - values[..., None, :]
