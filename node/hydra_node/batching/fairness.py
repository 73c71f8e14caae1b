"""Equal work for equal machines.

Trainers are paid per sample, and a plan that minimizes the step time turns every measurement error into a difference in
pay. Any two workers are therefore treated as equal, whatever the policy estimates, until one is shown to be slower.
That verdict expires. Equal workers share their samples evenly, and the one that has had fewer catches up, as in deficit
round robin (Shreedhar and Varghese, 1996).
"""

from typing import Any

import numpy as np
import numpy.typing as npt

from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.water_filling import BoolArray, FloatArray, IntArray, round_sizes, scale_sizes
from hydra_node.batching.worker_index import WorkerIndexed

_PRIOR_NOISE = 0.25  # of a log time ratio in the first step, before the noise has been measured
_MIN_NOISE = 0.03
_MIN_TOLERANCE, _MAX_TOLERANCE = 0.1, 0.35  # bounds on the log time ratio that does not count as evidence
_SCHEDULING_SECONDS = 0.1  # under heavy noise, equal machines can differ by this much for many steps
_HEAVY_NOISE = (0.13, 0.26)  # from none of that allowance to all of it
_VERDICT = 0.9  # the suspicion that ends a presumption of equality; a step adds at most 1
_TRUSTED, _LONG_TRUSTED = -2.6, -8.6  # the least suspicions, from which a verdict takes four and ten steps
_FIRST_VERDICT_STEPS = 2  # each further verdict on a pair stands four times as long
_MAX_VERDICT_STEPS = 6.0  # divided by the noise
_CONFIRMED_VERDICT_STEPS = (16, 64)  # the first verdict on a pair, and a repeated one, as under periodic load
_AVERAGING_ROUNDS = 3
_MAX_GROWTH = 0.25  # of an equal share, per step
_MAX_REPAYMENT = 1.0  # of the two workers' mean batch


class Fairness(WorkerIndexed):
    """Tracks which workers are slower than which, and evens out the batches of all other pairs.

    The state has shape (..., workers, workers), and entry (i, j) is about worker i being slower than worker j. It is a
    cumulative sum test (Page, Continuous Inspection Schemes, 1954) of the workers' times in the same steps.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        pairs = (*shape, shape[-1])
        self._suspicion = np.zeros(pairs)
        self._duration = np.zeros(pairs)
        self._steps_left = np.zeros(pairs)
        self._steps = 0
        self._kept = np.zeros(shape)  # the part of its last batch that each worker keeps in any case

    def observe(self, samples: IntArray, compute: FloatArray, costs: CostEstimator) -> None:
        """Weigh the evidence of one step's batch sizes and compute times, which `costs` has already observed."""
        self._steps += 1
        noise = np.maximum(costs.noise, max(_PRIOR_NOISE / self._steps, _MIN_NOISE))[..., None]
        # A newcomer's small batches are compared cautiously in any case.
        proportional = (costs.is_proportional & (2 * costs.fitted >= samples.mean(axis=-1, keepdims=True)))[..., None]
        lateness, computing = _lateness(samples, compute, costs, proportional)
        evidence = _evidence(samples, lateness, noise * computing)

        # Unless estimates can be trusted at any batch size, a batch shrinks only as much as its worker was late.
        excess = np.nan_to_num(lateness)
        self._kept = np.where(proportional[..., 0], 0.0, np.exp(-excess.max(axis=-1, initial=0.0)))

        # Only then can a worker with a smaller batch be confirmed to be slower. Other verdicts run out.
        confirmed = proportional & (self._steps_left > 0) & ((evidence == 1) | np.isnan(lateness))
        # A larger overhead, such as that of a slow link, shows at any batch size and keeps a verdict standing.
        own_overhead, other_overhead = _pairs(costs.least_overhead())
        burdened = own_overhead - other_overhead > _MAX_TOLERANCE * (other_overhead + compute[..., None, :])
        renewed = np.where(self._duration <= _FIRST_VERDICT_STEPS, *_CONFIRMED_VERDICT_STEPS)
        self._steps_left = np.where(confirmed, renewed, np.maximum(self._steps_left - ~burdened, 0))
        # The first reports lack the send time, so they earn no trust.
        least = np.where(proportional, _TRUSTED, _LONG_TRUSTED) if self._steps > 1 else 0.0
        suspicion = np.where(self._steps_left > 0, 0.0, np.maximum(self._suspicion + evidence, least))

        slower = suspicion > _VERDICT
        # The noisier the times, the likelier a verdict is wrong.
        longer = np.clip(4 * self._duration, _FIRST_VERDICT_STEPS, _MAX_VERDICT_STEPS / noise)
        self._duration = np.select([slower, suspicion <= _LONG_TRUSTED], [longer, 0.0], self._duration)
        self._steps_left = np.where(slower, self._duration, self._steps_left)
        self._suspicion = np.where(slower, 0.0, suspicion)

    def equalize(
        self, sizes: IntArray, present: BoolArray, *, limit: FloatArray, previous: IntArray, surplus: FloatArray
    ) -> IntArray:
        """Return `sizes` with samples moved between the workers that count as equal.

        Args:
            sizes: The local batch sizes that the policy proposes.
            present: Mask of the available workers.
            limit: Each worker's largest allowed batch.
            previous: The batch sizes of the previous step.
            surplus: Each worker's recent samples above an equal share.
        """
        total = int(sizes.sum(axis=-1).max())
        mean_batch = np.add(*_pairs(sizes)) / 2
        eligible = present[..., None] & (self._steps_left == 0) & (mean_batch <= limit[..., None])
        equal = eligible & eligible.swapaxes(-1, -2)

        # Metropolis weights conserve the total, and give the mean within a group of equal workers.
        weight = equal / np.maximum(np.maximum(*_pairs(equal.sum(axis=-1))), 1)
        targets = sizes.astype(np.float64)
        for _ in range(_AVERAGING_ROUNDS):
            targets -= (weight * np.subtract(*_pairs(targets))).sum(axis=-1)

        trusted = np.maximum(self._suspicion, self._suspicion.swapaxes(-1, -2)) < 0
        most = np.maximum(trusted * _MAX_REPAYMENT * np.add(*_pairs(targets)) / 2, 1.0)
        repayment = np.clip(np.subtract(*_pairs(surplus)), -most, most)
        targets = np.maximum(targets - (weight * repayment).sum(axis=-1), 0.0)

        share = total / present.sum(axis=-1, keepdims=True)
        targets = np.maximum(targets, present * self._kept * np.minimum(previous, share))
        # A worker may really be slow, and all would wait for it. Its batch grows gradually, until it is late.
        grown = previous + np.ceil(np.minimum(np.maximum(previous, 1), _MAX_GROWTH * share))
        return round_sizes(total, scale_sizes(total, targets, np.maximum(np.minimum(grown, limit), sizes)))

    def _reindex(self, indices: IntArray, fresh: WorkerIndexed) -> None:
        known = np.flatnonzero(indices >= 0)
        for name in ("_suspicion", "_duration", "_steps_left"):
            old = getattr(self, name)
            new = np.zeros((*self.shape[:-1], len(indices), len(indices)))
            new[..., known[:, None], known] = old[..., indices[known, None], indices[known]]
            setattr(self, name, new)
        self._kept = np.zeros((*self.shape[:-1], len(indices)))
        self.shape = self._kept.shape


def _lateness(
    samples: IntArray, compute: FloatArray, costs: CostEstimator, proportional: BoolArray
) -> tuple[FloatArray, FloatArray]:
    """Return how much longer each worker would take for each other one's batch, as a log ratio; NaN if either was idle.

    An unknown part of a compute time does not shrink with the batch, so a small batch looks slow per sample. Unless the
    times are known to be `proportional`, a worker is therefore assumed to finish any larger batch in the same time.
    The second result is the part of the other worker's time that it spent computing.
    """
    own_samples, other_samples = _pairs(np.maximum(samples, 1))
    own_compute, other_compute = _pairs(np.where((samples > 0) & (compute > 0), compute, np.nan))
    own_overhead, other_overhead = _pairs(costs.least_overhead())
    ratio = other_samples / own_samples
    own_seconds = own_overhead + own_compute * np.where(proportional, ratio, np.minimum(ratio, 1.0))
    other_seconds = other_overhead + other_compute
    heavy_noise = np.interp(costs.noise, _HEAVY_NOISE, (0.0, 1.0))[..., None]
    scheduling = heavy_noise * np.minimum(_SCHEDULING_SECONDS, 2 * other_seconds)
    return np.log(own_seconds / (other_seconds + scheduling)), other_compute / other_seconds


def _evidence(samples: IntArray, lateness: FloatArray, deviation: FloatArray) -> FloatArray:
    """Return how strongly a `lateness` with the given standard deviation shows a worker to be slower, from -1 to 1."""
    tolerance = np.clip(2 * deviation, _MIN_TOLERANCE, _MAX_TOLERANCE)
    evidence = np.nan_to_num((lateness - tolerance) / np.maximum(deviation, _MIN_NOISE))
    # Being on time with less than three quarters of the other's batch shows nothing.
    own_samples, other_samples = _pairs(samples)
    return np.clip(evidence, np.where(own_samples + 1 < 0.75 * other_samples, 0.0, -1.0), 1.0)


def _pairs(values: npt.NDArray[Any]) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
    """Return the value of the first and of the second worker of each pair, to broadcast to (..., workers, workers)."""
    return values[..., :, None], values[..., None, :]
