"""What a sample will cost in the next step, when its cost comes and goes at regular times.

Each lag is an expert that says: as so many steps ago. Experts are weighted by how well they did lately (exponentially
weighted forecasters: Cesa-Bianchi and Lugosi, Prediction, Learning, and Games, 2006, chapter 2); one more expert says
that nothing changes, and is believed unless another is clearly better.
"""

import numpy as np

from hydra_node.batching.water_filling import Floats, Truths
from hydra_node.batching.worker_index import Columns

LAGS = 40
"""The longest period in steps that is recognised."""

_FORGETTING = 0.96
_PRIOR_COUNT = 3.0
_PRIOR_LOSS = 0.1
_TEMPERATURE = 0.006
_STEADINESS = 0.03


class Forecast(Columns):
    """Forecasts of the logarithm of each worker's cost; arrays end in the workers' axis."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._past = np.full((*shape[:-1], LAGS, shape[-1]), np.nan)
        self._repeating = _Losses((*shape[:-1], LAGS, shape[-1]))
        self._steady = _Losses(shape)
        self._steps = 0

    def observe(self, measured: Floats, steady: Floats, worked: Truths) -> None:
        """Takes the newest measurement, and what the steady expert had said of it."""
        self._repeating.add(measured[..., None, :] - self._by_lag(), worked[..., None, :])
        self._steady.add(measured - steady, worked)
        self._past[..., self._steps % LAGS, :] = measured
        self._steps += 1

    def next(self, steady: Floats) -> tuple[Floats, Floats]:
        """The forecast for the next step, and the weight (0 to 1) of the experts who expect a repetition."""
        past = self._by_lag()
        unknown = np.isnan(past)
        losses = np.where(unknown, np.inf, self._repeating.mean())
        steady_loss = self._steady.mean() - _STEADINESS
        least = np.minimum(losses.min(axis=-2), steady_loss)
        weights = np.exp((least[..., None, :] - losses) / _TEMPERATURE)
        steady_weight = np.exp((least - steady_loss) / _TEMPERATURE)
        repeating_weight = weights.sum(axis=-2)
        total = repeating_weight + steady_weight
        repeated = (weights * np.where(unknown, 0.0, past)).sum(axis=-2)
        return (repeated + steady_weight * steady) / total, repeating_weight / total

    def _by_lag(self) -> Floats:
        """The past measurements in the order of their lag from the step that comes: 1, 2, ..."""
        return self._past[..., (self._steps - 1 - np.arange(LAGS)) % LAGS, :]


class _Losses(Columns):
    """Mean squared errors of experts, the newest counting most."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._sum = np.full(shape, _PRIOR_COUNT * _PRIOR_LOSS)
        self._count = np.full(shape, _PRIOR_COUNT)

    def add(self, error: Floats, counted: Truths) -> None:
        """Counts an error where there is one."""
        counted = counted & ~np.isnan(error)
        self._sum = np.where(counted, _FORGETTING * self._sum + np.where(counted, error, 0.0) ** 2, self._sum)
        self._count = np.where(counted, _FORGETTING * self._count + 1.0, self._count)

    def mean(self) -> Floats:
        """The experts' losses; the prior's where nothing was counted."""
        mean: Floats = self._sum / self._count
        return mean
