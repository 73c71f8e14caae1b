"""One-step forecast of the cost per sample under periodic load.

Each lag k is an expert that predicts the value of k steps ago. Experts are weighted by recent regret (exponentially
weighted forecasters: Cesa-Bianchi and Lugosi, Prediction, Learning, and Games, 2006, chapter 2). An additional steady
expert predicts no change and is preferred unless another is clearly better.
"""

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, WorkerIndexed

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
