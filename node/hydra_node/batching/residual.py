"""The residual RL policy: water-filling plus a learned correction."""

import functools
from importlib import resources

import numpy as np
from safetensors.numpy import load

from hydra_node.batching import policy_network
from hydra_node.batching.fallback import Fallback
from hydra_node.batching.features import MIN_SIZE, Observation, build_observation
from hydra_node.batching.forecast import Forecast
from hydra_node.batching.hedge import Hedge
from hydra_node.batching.policy import WaterFill
from hydra_node.batching.water_filling import BoolArray, FloatArray, IntArray, round_sizes, scale_sizes

# Noise and pauses can look periodic for a few steps.
_PERIODIC_TRUST = 0.9
_PERIODIC_MEASUREMENTS = 30


@functools.cache
def pretrained_weights() -> policy_network.Weights:
    """Load the packaged weights, trained by `scripts/train_batch_policy.py` and used for every swarm."""
    data = resources.files("hydra_node.batching").joinpath("weights.safetensors").read_bytes()
    return {name: value.astype(np.float64) for name, value in load(data).items()}


class Residual(WaterFill):
    """The learned policy, with a fallback to water-filling. `weights` defaults to the pretrained ones."""

    def __init__(self, shape: tuple[int, ...], weights: policy_network.Weights | None = None) -> None:
        super().__init__(shape)
        self.fallback = Fallback(shape[:-1])
        self._weights = pretrained_weights() if weights is None else weights
        self._forecast = Forecast(shape)
        self._hedge = Hedge(shape)

    def observe(self, samples: IntArray, compute: FloatArray, overhead: FloatArray, send: FloatArray) -> None:
        expected = self.costs.log_cost
        super().observe(samples, compute, overhead, send)
        worked = (samples > 0) & (compute > 0)
        self._forecast.observe(self.costs.measured, expected, worked)
        log_cost, mean, _ = self.costs.expected()
        per_sample = np.where(worked, compute / np.maximum(samples, 1), np.exp(log_cost))
        self.fallback.update(per_sample, np.where(overhead >= 0, overhead + np.nan_to_num(send), mean))

    def periodic(self) -> BoolArray:
        _, trust = self._forecast.next(self.costs.expected()[0])
        return (trust > _PERIODIC_TRUST) & (self.costs.measurements >= _PERIODIC_MEASUREMENTS)

    def observation(self, total: int, present: BoolArray) -> Observation:
        """Return the network's input for the next step. This also updates the hedging margins."""
        return build_observation(total, present, self.costs, self._forecast, self._hedge)

    def propose(self, total: int, present: BoolArray) -> IntArray:
        observation = self.observation(total, present)
        learned = apply_corrections(
            observation, *policy_network.corrections(self._weights, observation.features, present.astype(np.float64))
        )
        return self.fallback.choose(round_sizes(total, learned), round_sizes(total, observation.baseline))


def apply_corrections(observation: Observation, change: FloatArray, exclude: FloatArray) -> FloatArray:
    """Apply the network's output to the baseline and return fractional batch sizes (..., workers)."""
    change = change.clip(observation.low, observation.high)
    excluded = observation.excludable & (exclude > policy_network.EXCLUDE_THRESHOLD)
    targets = np.maximum((observation.baseline + MIN_SIZE) * np.exp(change) - MIN_SIZE, 0.0)
    kept = np.where(observation.present & ~excluded, targets, 0.0)
    # Use the baseline if the network excluded every worker.
    any_active = kept.sum(axis=-1, keepdims=True) >= 1.0
    return scale_sizes(observation.total, np.where(any_active, kept, observation.baseline), observation.limit)
