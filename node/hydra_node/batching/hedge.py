"""Straggler hedging: local batch sizes that minimize the mean step time over recently observed overheads.

A step ends with its slowest worker, so a worker with high overhead variance should get fewer samples, or none. The
expected step time is minimal when each worker finishes last with probability proportional to its speed (the derivative
with respect to a batch size is the cost per sample times that probability). Each worker gets a safety margin on top of
its mean overhead, and each plan moves the margins one step toward that optimum.

Each lag k is an expert that predicts the value of k steps ago. Experts are weighted by recent regret (exponentially
weighted forecasters: Cesa-Bianchi and Lugosi, Prediction, Learning, and Games, 2006, chapter 2). An additional steady
expert predicts no change and is preferred unless another is clearly better.
"""

from dataclasses import dataclass

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, WorkerIndexed
from hydra_node.batching.water_filling import ABSENT, water_fill_fractional

_STEP_SIZE = 0.1


@dataclass(frozen=True, slots=True)
class HedgedPlan:
    """Per worker: the fractional batch size, whether to exclude it, the seconds saved by excluding it (`gain`), and
    its excess probability of finishing last (`lateness`)."""

    sizes: FloatArray
    excluded: BoolArray
    gain: FloatArray
    lateness: FloatArray


class Hedge(WorkerIndexed):
    """Per-worker safety margins, in seconds."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.margin = np.zeros(shape)

    def plan(
        self,
        total: int,
        present: BoolArray,
        *,
        overheads: FloatArray,
        mean: FloatArray,
        per_sample: FloatArray,
        limit: FloatArray,
    ) -> HedgedPlan:
        """Split `total` given recent overheads (..., steps, workers) and the current cost per sample."""
        speed = 1.0 / per_sample
        sizes = water_fill_fractional(total, np.where(present, mean + self.margin, ABSENT), per_sample, limit)
        times = _Times(overheads, sizes, per_sample)
        free = np.where((sizes > 0) & (sizes < limit), speed, 0.0)
        total_speed = free.sum(axis=-1, keepdims=True)
        lateness = times.is_last - free / np.where(total_speed > 0, total_speed, 1.0)
        # A step larger than the variation of the overheads would only make the sizes oscillate.
        step = np.minimum(_STEP_SIZE * times.mean, overheads.std(axis=-2).max(axis=-1, keepdims=True))
        self.margin = np.where(sizes > 0, self.margin + step * lateness, self.margin)
        # Only differences matter. A common offset would hand all samples to a newcomer, whose margin is zero.
        self.margin -= self.margin.mean(axis=-1, keepdims=True)

        first = times.gain_without(sizes, free)
        excluded = ~present | _best(first)
        sizes = water_fill_fractional(total, np.where(excluded, ABSENT, mean + self.margin), per_sample, limit)
        free = np.where((sizes > 0) & (sizes < limit), speed, 0.0)
        excluded |= _best(_Times(overheads, sizes, per_sample).gain_without(sizes, free))
        sizes = water_fill_fractional(total, np.where(excluded, ABSENT, mean + self.margin), per_sample, limit)
        return HedgedPlan(sizes, excluded & present, first, lateness)


def _best(gain: FloatArray) -> BoolArray:
    """Return a mask of the worker whose exclusion saves the most time, if any does."""
    best: BoolArray = (gain > 0) & (gain == gain.max(axis=-1, keepdims=True))
    return best


class _Times:
    """Counterfactual durations of the recent steps under given batch sizes."""

    def __init__(self, overheads: FloatArray, sizes: FloatArray, per_sample: FloatArray) -> None:
        self._times = np.where((sizes > 0)[..., None, :], overheads + (per_sample * sizes)[..., None, :], 0.0)
        self._slowest = self._times.max(axis=-1, keepdims=True)
        self._last = self._times == self._slowest
        self._steps = overheads.shape[-2]
        self.is_last = self._last.sum(axis=-2) / self._steps
        self.mean = self._slowest.sum(axis=-2) / self._steps

    def gain_without(self, sizes: FloatArray, free: FloatArray) -> FloatArray:
        """Return the mean seconds saved per step by excluding each worker and redistributing its samples.

        `free` is the throughput of the workers with spare capacity, in samples per second.
        """
        second = np.where(self._last, 0.0, self._times).max(axis=-1, keepdims=True)
        alone = self._last & (self._last.sum(axis=-1, keepdims=True) == 1)
        waited = (alone * (self._slowest - second)).sum(axis=-2) / self._steps
        others = free.sum(axis=-1, keepdims=True) - free
        possible = (sizes > 0) & (others > 1e-9)
        return np.where(possible, waited - sizes / np.where(possible, others, 1.0), 0.0)


# One-step forecast of the cost per sample under periodic load.


LAGS = 40  # longest detectable period, in steps

_DECAY = 0.96
_PRIOR_COUNT = 3.0
_TEMPERATURE = 0.006
_STEADY_BONUS = 0.03


class Forecast(WorkerIndexed):
    """A forecaster of each worker's log cost per sample.

    An expert's regret is its mean squared error minus that of the steady expert in the same steps, so that a lag that
    has hardly been tested does not win merely because the costs are noisy.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._past = np.full((*shape[:-1], LAGS, shape[-1]), np.nan)
        self._regret = np.zeros(self._past.shape)
        self._count = np.full(self._past.shape, _PRIOR_COUNT)
        self._steps = 0

    def observe(self, measured: FloatArray, steady: FloatArray, worked: BoolArray) -> None:
        """Update the experts from the latest measurement and the steady expert's prediction of it."""
        regret = (measured[..., None, :] - self._by_lag()) ** 2 - ((measured - steady) ** 2)[..., None, :]
        counted = worked[..., None, :] & ~np.isnan(regret)
        self._count = np.where(counted, _DECAY * self._count + 1.0, self._count)
        self._regret = np.where(counted, self._regret + (regret - self._regret) / self._count, self._regret)
        self._past[..., self._steps % LAGS, :] = measured
        self._steps += 1

    def next(self, steady: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return the forecast for the next step and the total weight (0 to 1) of the periodic experts."""
        past = self._by_lag()
        unknown = np.isnan(past)
        regret = np.where(unknown, np.inf, self._regret + _STEADY_BONUS)
        least = regret.min(axis=-2, initial=0.0)
        weights = np.exp((least[..., None, :] - regret) / _TEMPERATURE)
        steady_weight = np.exp(least / _TEMPERATURE)
        repeating_weight = weights.sum(axis=-2)
        total = repeating_weight + steady_weight
        # The highest cost counts only as much as the second highest: a single outlier is no periodic load.
        ceiling = np.sort(np.where(unknown, -np.inf, past), axis=-2)[..., -2, :]
        capped = np.minimum(past, np.maximum(ceiling, steady)[..., None, :])
        repeated = (weights * np.where(unknown, 0.0, capped)).sum(axis=-2)
        return (repeated + steady_weight * steady) / total, repeating_weight / total

    def _by_lag(self) -> FloatArray:
        """Return past measurements ordered by lag from the next step: 1, 2, ..."""
        return self._past[..., (self._steps - 1 - np.arange(LAGS)) % LAGS, :]
