"""One-step forecast of the cost per sample under periodic load.

Each lag k is an expert that predicts the value of k steps ago. Experts are weighted by recent loss (exponentially
weighted forecasters: Cesa-Bianchi and Lugosi, Prediction, Learning, and Games, 2006, chapter 2). An additional steady
expert predicts no change and is preferred unless another is clearly better.
"""

import numpy as np

from hydra_node.batching.water_filling import BoolArray, FloatArray
from hydra_node.batching.worker_index import WorkerIndexed

LAGS = 40  # longest detectable period, in steps

_DECAY = 0.96
_PRIOR_COUNT = 3.0
_PRIOR_LOSS = 0.1
_TEMPERATURE = 0.006
_STEADY_BONUS = 0.03


class Forecast(WorkerIndexed):
    """A forecaster of each worker's log cost per sample."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._past = np.full((*shape[:-1], LAGS, shape[-1]), np.nan)
        self._repeating = _Losses((*shape[:-1], LAGS, shape[-1]))
        self._steady = _Losses(shape)
        self._steps = 0

    def observe(self, measured: FloatArray, steady: FloatArray, worked: BoolArray) -> None:
        """Update the experts from the latest measurement and the steady expert's prediction of it."""
        self._repeating.add(measured[..., None, :] - self._by_lag(), worked[..., None, :])
        self._steady.add(measured - steady, worked)
        self._past[..., self._steps % LAGS, :] = measured
        self._steps += 1

    def next(self, steady: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return the forecast for the next step and the total weight (0 to 1) of the periodic experts."""
        past = self._by_lag()
        unknown = np.isnan(past)
        losses = np.where(unknown, np.inf, self._repeating.mean())
        steady_loss = self._steady.mean() - _STEADY_BONUS
        min_loss = np.minimum(losses.min(axis=-2), steady_loss)
        weights = np.exp((min_loss[..., None, :] - losses) / _TEMPERATURE)
        steady_weight = np.exp((min_loss - steady_loss) / _TEMPERATURE)
        repeating_weight = weights.sum(axis=-2)
        total = repeating_weight + steady_weight
        repeated = (weights * np.where(unknown, 0.0, past)).sum(axis=-2)
        return (repeated + steady_weight * steady) / total, repeating_weight / total

    def _by_lag(self) -> FloatArray:
        """Return past measurements ordered by lag from the next step: 1, 2, ..."""
        return self._past[..., (self._steps - 1 - np.arange(LAGS)) % LAGS, :]


class _Losses(WorkerIndexed):
    """Exponentially weighted mean squared errors of the experts, initialized with a prior."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._sum = np.full(shape, _PRIOR_COUNT * _PRIOR_LOSS)
        self._count = np.full(shape, _PRIOR_COUNT)

    def add(self, error: FloatArray, counted: BoolArray) -> None:
        counted = counted & ~np.isnan(error)
        self._sum = np.where(counted, _DECAY * self._sum + np.where(counted, error, 0.0) ** 2, self._sum)
        self._count = np.where(counted, _DECAY * self._count + 1.0, self._count)

    def mean(self) -> FloatArray:
        mean: FloatArray = self._sum / self._count
        return mean
