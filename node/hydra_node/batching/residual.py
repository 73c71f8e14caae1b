"""Water-filling shares, corrected by a network that learned what plain water-filling cannot know."""

import functools
from importlib import resources

import numpy as np
from safetensors.numpy import load

from hydra_node.batching import network
from hydra_node.batching.fallback import Guard
from hydra_node.batching.features import SMALLEST, Outlook, look_ahead
from hydra_node.batching.forecast import Forecast
from hydra_node.batching.hedge import Hedge
from hydra_node.batching.network import Weights
from hydra_node.batching.policy import SharePolicy
from hydra_node.batching.water_filling import Floats, Truths, Whole, scaled_shares, whole_shares


@functools.cache
def shipped_weights() -> Weights:
    """The weights that come with the package, the same for every swarm; `scripts/learn_shares.py` made them."""
    data = resources.files("hydra_node.batching").joinpath("weights.safetensors").read_bytes()
    return {name: value.astype(np.float64) for name, value in load(data).items()}


class Residual(SharePolicy):
    """The learned policy under its guard."""

    def __init__(self, shape: tuple[int, ...], weights: Weights | None = None) -> None:
        super().__init__(shape)
        self.guard = Guard(shape[:-1])
        self._weights = shipped_weights() if weights is None else weights
        self._forecast = Forecast(shape)
        self._hedge = Hedge(shape)

    def observe(self, samples: Whole, compute_seconds: Floats, overhead_seconds: Floats) -> None:
        """Takes what the workers measured in a step; NaN where one measured nothing."""
        expected = self.costs.log_cost
        super().observe(samples, compute_seconds, overhead_seconds)
        worked = (samples > 0) & (compute_seconds > 0)
        self._forecast.observe(self.costs.measured, expected, worked)
        log_cost, overhead, _ = self.costs.expected()
        per_sample = np.where(worked, compute_seconds / np.maximum(samples, 1), np.exp(log_cost))
        self.guard.judge(per_sample, np.where(overhead_seconds >= 0, overhead_seconds, overhead))

    def outlook(self, total: int, present: Truths) -> Outlook:
        """What the network is told before the next step."""
        return look_ahead(total, present, self.costs, self._forecast, self._hedge)

    def plan(self, total: int, present: Truths) -> Whole:
        """The corrected shares, or plain water-filling while the guard holds that to be better."""
        outlook = self.outlook(total, present)
        learned = corrected(outlook, *network.corrections(self._weights, outlook.features, present.astype(np.float64)))
        return self.guard.choose(whole_shares(total, learned), whole_shares(total, outlook.level))


def corrected(outlook: Outlook, change: Floats, leave_out: Floats) -> Floats:
    """Fractional shares (..., workers): those of the outlook with the network's corrections."""
    wishes = np.maximum((outlook.level + SMALLEST) * np.exp(change) - SMALLEST, 0.0)
    kept = np.where(outlook.present & (leave_out <= network.LEAVE_OUT), wishes, 0.0)
    # Somebody has to work.
    anybody = kept.sum(axis=-1, keepdims=True) >= 1.0
    return scaled_shares(outlook.total, np.where(anybody, kept, outlook.level), outlook.limit)
