"""Equal work for equal machines.

Trainers are paid per sample, and a plan that minimizes the step time turns every measurement error into a difference in
pay. Two rules therefore correct each proposal, whatever the policy estimates:

1. A worker gets at least as many samples as another one, unless the measurements show that it is slower.
2. A worker that has had fewer samples catches up as soon as it is no longer slower, as in deficit round robin
   (Shreedhar and Varghese, 1996).

Arrays about pairs have the shape (..., workers, workers). Entry (i, j) describes worker i in relation to worker j.
"""

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, WorkerIndexed
from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.water_filling import round_sizes, scale_sizes

MAX_IDLE_STEPS = 3

_SHORT_RUN = 4  # steps, of which a slower worker is slower in each
_LONG_RUN = 16  # steps, of which it is slower in most
_LOW_QUANTILE = 0.3
# Tolerances add up along a chain of nearly equal workers, and a larger swarm has longer chains.
_SWARM_SIZES = (8, 16)
_MIN_TOLERANCES = (0.15, 0.04)  # of the other worker's time, at those sizes
_STANDARD_ERRORS = 4.0
_MAX_NOISE_TOLERANCE = 0.5  # of the other worker's compute time
_PRIOR_ERROR = 0.1  # in the first step, before the noise has been measured
_SCHEDULING_SECONDS = 0.1  # under heavy noise, equal machines can differ by this much for many steps
_HEAVY_NOISE = (0.05, 0.1)  # standard errors, from none of that allowance to all of it
_MIN_MEASUREMENTS = 4  # until then, a worker gets a sample in every step

_AVERAGING_ROUNDS = 3
_SIMILAR = 1.4  # ratio of two workers' costs per sample
_DIFFERENT = 2.0
_REPAYMENT_RATE = 0.5  # of the deficit, per step
_MAX_REPAYMENTS = (1.0, 0.05)  # of the smaller batch, at `_SWARM_SIZES`: everyone waits for a worker that catches up
_MAX_DEFICIT = 10.0  # of the two workers' mean batch
_DEFICIT_DECAY = 0.995


def take_turns(sizes: IntArray, present: BoolArray, idle_steps: IntArray) -> IntArray:
    """Return `sizes` with a sample for each worker that has been idle for `MAX_IDLE_STEPS` steps.

    An idle worker earns nothing and produces no measurement, so a wrong estimate of it would never be corrected.
    The samples come from the largest batches. If there are too few, the workers that have waited longest go first.

    Args:
        sizes: The local batch sizes that a policy proposes, with shape (..., workers).
        present: Mask of the available workers.
        idle_steps: The steps since each worker last had samples.
    """
    sizes = sizes.copy()
    overdue = present & (sizes == 0) & (idle_steps >= MAX_IDLE_STEPS)
    for *swarm, worker in np.argwhere(overdue):
        batches = sizes[*swarm]
        waited = idle_steps[*swarm]
        can_give = (batches > 1) | ((batches == 1) & (waited < waited[worker]))
        if can_give.any():
            # Of equal batches, that of the worker that has waited least. Otherwise a turn could be lost again.
            donor = np.lexsort((-waited, batches, can_give))[-1]
            batches[donor] -= 1
            batches[worker] += 1
    return sizes


class Fairness(WorkerIndexed):
    """Tracks how many samples each worker is behind each other one, and applies the two rules."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._deficit = np.zeros((*shape, shape[-1]))

    def equalize(self, sizes: IntArray, present: BoolArray, costs: CostEstimator, periodic: BoolArray) -> IntArray:
        """Return `sizes` with samples moved to the workers that are entitled to them.

        Args:
            sizes: The local batch sizes that the policy proposes.
            present: Mask of the available workers.
            costs: The measurements so far.
            periodic: Mask of the workers that have slowed down at regular intervals. They count as slower.
        """
        total = int(sizes.sum(axis=-1).max())
        targets = sizes.astype(np.float64)
        batch = _pair_mean(targets)
        slower = _is_slower(costs, batch) | periodic[..., None]
        entitled = _both(present) & ~slower & (batch <= costs.limit[..., None])

        for _ in range(_AVERAGING_ROUNDS):
            targets += _transfer(np.maximum(_shortfall(targets), 0.0), entitled)

        self._deficit[_are_different(costs)] = 0.0
        repayment = np.clip(_REPAYMENT_RATE * self._deficit, 0.0, _max_repayment(costs, targets))
        targets += _transfer(repayment, entitled)

        least = np.where(present & (costs.measurements < _MIN_MEASUREMENTS), 1.0, 0.0)
        targets = np.maximum(targets, least)
        return round_sizes(total, scale_sizes(total, targets, np.maximum(costs.limit, sizes)))

    def record(self, sizes: IntArray, present: BoolArray) -> None:
        """Add the final batch sizes of one step to the deficits."""
        assigned = sizes.astype(np.float64)
        deficit = _DEFICIT_DECAY * self._deficit + _shortfall(assigned)
        bound = _MAX_DEFICIT * np.maximum(_pair_mean(assigned), 1.0)
        self._deficit = np.where(_both(present), np.clip(deficit, -bound, bound), 0.0)

    def _reindex(self, indices: IntArray, fresh: WorkerIndexed) -> None:
        # A newcomer's index, -1, selects the row and the column of zeros.
        self._deficit = np.pad(self._deficit, (0, 1))[np.ix_(indices, indices)]


def _is_slower(costs: CostEstimator, batch: FloatArray) -> BoolArray:
    """Return whether each worker computes or communicates more slowly than each other one, beyond the noise.

    Two workers are compared at their mean `batch`, and the result must hold whatever the fixed cost is.
    """
    least_cost, least_overhead = costs.quantiles(0.0, _SHORT_RUN)
    usual_cost, usual_overhead = costs.quantiles(0.5, _SHORT_RUN)
    lasting_cost, _ = costs.quantiles(_LOW_QUANTILE, _LONG_RUN)
    excess_cost = np.maximum(_excess(least_cost, usual_cost), _excess(lasting_cost, lasting_cost))
    excess_seconds = np.maximum(excess_cost * batch, _excess(least_overhead, usual_overhead))

    other_compute = usual_cost[..., None, :] * batch
    other_seconds = other_compute + usual_overhead[..., None, :]
    measured_error = costs.error[..., None]
    error = np.maximum(measured_error, _PRIOR_ERROR / max(costs.steps, 1))
    noise = np.minimum(_STANDARD_ERRORS * error, _MAX_NOISE_TOLERANCE) * other_compute
    heavy_noise = np.interp(measured_error, _HEAVY_NOISE, (0.0, 1.0))
    scheduling = heavy_noise * np.minimum(_SCHEDULING_SECONDS, 2 * other_seconds)
    min_tolerance = np.interp(batch.shape[-1], _SWARM_SIZES, _MIN_TOLERANCES)
    tolerance = np.max([min_tolerance * other_seconds, noise, scheduling], axis=0)
    slower: BoolArray = (excess_seconds > tolerance).all(axis=0)
    return slower


def _are_different(costs: CostEstimator) -> BoolArray:
    """Return whether two workers have long been so far apart that they owe each other nothing."""
    lasting_cost, _ = costs.quantiles(_LOW_QUANTILE, _LONG_RUN)
    far_apart = (_ratio(lasting_cost) > _DIFFERENT).all(axis=0)
    return far_apart & _both(costs.measurements >= _LONG_RUN)


def _max_repayment(costs: CostEstimator, sizes: FloatArray) -> FloatArray:
    """Return the most that a pair repays in one step: up to the smaller batch if they are similar, else one sample.

    A worker may merely not be proved slower yet, and a batch above an equal share could then delay everyone.
    """
    log_cost, _, _ = costs.expected()
    similar = (_ratio(np.exp(log_cost)) < _SIMILAR) & _both(costs.measurements >= _MIN_MEASUREMENTS)
    smaller_batch = np.minimum(sizes[..., :, None], sizes[..., None, :])
    fraction = np.interp(sizes.shape[-1], _SWARM_SIZES, _MAX_REPAYMENTS)
    return np.where(similar, fraction * smaller_batch, 0.0).clip(min=1.0)


def _transfer(claims: FloatArray, entitled: BoolArray) -> FloatArray:
    """Return each worker's gain in samples when the `entitled` ones among the pairwise `claims` are met.

    Metropolis weights scale the claims. They conserve the total, and give the mean within a group of equal workers.
    """
    linked = entitled & ((claims > 0) | entitled.swapaxes(-1, -2))
    degree = (linked | linked.swapaxes(-1, -2)).sum(axis=-1).clip(min=1)
    moved = np.where(entitled, claims, 0.0) / np.maximum(degree[..., :, None], degree[..., None, :])
    gain: FloatArray = moved.sum(axis=-1) - moved.sum(axis=-2)
    return gain


def _both(present: BoolArray) -> BoolArray:
    return present[..., :, None] & present[..., None, :]


def _pair_mean(sizes: FloatArray) -> FloatArray:
    return (sizes[..., :, None] + sizes[..., None, :]) / 2


def _shortfall(sizes: FloatArray) -> FloatArray:
    """Return how many samples each worker has fewer than each other one."""
    return sizes[..., None, :] - sizes[..., :, None]


def _excess(own: FloatArray, other: FloatArray) -> FloatArray:
    return own[..., :, None] - other[..., None, :]


def _ratio(costs: FloatArray) -> FloatArray:
    """Return the larger cost of each pair over the smaller."""
    ratio = costs[..., :, None] / costs[..., None, :]
    larger: FloatArray = np.maximum(ratio, 1 / ratio)
    return larger
