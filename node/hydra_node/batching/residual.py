"""The learned policy: a small network corrects water-filling, for as long as that makes the steps shorter."""

import functools
from collections.abc import Mapping
from importlib import resources
from typing import Any

import numpy as np
from safetensors.numpy import load

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray
from hydra_node.batching.features import MIN_SIZE, Observation, build_observation
from hydra_node.batching.forecast import Forecast
from hydra_node.batching.hedge import Hedge
from hydra_node.batching.policy import WaterFill
from hydra_node.batching.water_filling import round_sizes, scale_sizes

MAX_CORRECTION = 2.0  # bound on the change to a log batch size
EXCLUDE_THRESHOLD = 0.5  # a worker whose exclusion score exceeds this gets no samples
Weights = Mapping[str, Any]

_FALLBACK_STEPS = 50  # horizon of the moving average
_MAX_REGRET = 0.01
_MIN_SECONDS = 1e-9
_MAX_LOG_RATIO = 0.5
# Noise and pauses can look periodic for a few steps.
_PERIODIC_TRUST = 0.9
_PERIODIC_MEASUREMENTS = 30


@functools.cache
def pretrained_weights() -> Weights:
    """Load the packaged weights, trained by `scripts/train_batch_policy.py` and used for every swarm."""
    data = resources.files("hydra_node.batching").joinpath("weights.safetensors").read_bytes()
    return {name: value.astype(np.float64) for name, value in load(data).items()}


def corrections(weights: Weights, features: Any, present: Any) -> tuple[Any, Any]:
    """Return each worker's log batch size correction and exclusion score.

    `features` has shape (..., workers, FEATURES); `present` is a 0/1 mask (..., workers) of the same dtype. Workers
    share all weights and interact through mean pooling of the first layer (Zaheer et al., Deep Sets, 2017).
    It accepts NumPy arrays and torch tensors, so that training and inference run the same code.
    """
    present = present[..., None]
    own = (features @ weights["own"] + weights["own_bias"]).clip(0.0) * present
    others = own.sum(-2)[..., None, :] / present.sum(-2)[..., None, :]
    mixed = (own @ weights["mixed"] + others @ weights["others"] + weights["mixed_bias"]).clip(0.0)
    out = mixed @ weights["out"] + features @ weights["direct"] + weights["out_bias"]
    return out[..., 0].clip(-MAX_CORRECTION, MAX_CORRECTION), out[..., 1]


class Fallback:
    """Compares the learned plan with water-filling, per swarm.

    Measured costs also give the counterfactual step time of the unused plan, so a disabled policy can recover.
    """

    def __init__(self, swarms: tuple[int, ...]) -> None:
        self.regret: FloatArray = np.zeros(swarms)  # moving average of log(learned step time / baseline step time)
        self.active: BoolArray = np.zeros(swarms, dtype=bool)
        self._plans: tuple[IntArray, IntArray] | None = None

    def choose(self, learned: IntArray, baseline: IntArray) -> IntArray:
        self._plans = learned, baseline
        return np.where(self.active[..., None], baseline, learned)

    def update(self, per_sample: FloatArray, overhead: FloatArray) -> None:
        """Score both plans on the measured cost per sample and overhead, in seconds."""
        if self._plans is None:
            return
        learned, baseline = (
            np.maximum(np.where(plan > 0, overhead + per_sample * plan, 0.0).max(axis=-1), _MIN_SECONDS)
            for plan in self._plans
        )
        # Clip to limit the influence of a single outlier.
        ratio = np.clip(np.log(learned / baseline), -_MAX_LOG_RATIO, _MAX_LOG_RATIO)
        self.regret = self.regret + (ratio - self.regret) / _FALLBACK_STEPS
        self.active = self.regret > np.where(self.active, 0.0, _MAX_REGRET)


class Residual(WaterFill):
    """The learned policy, with a fallback to water-filling. `weights` defaults to the pretrained ones."""

    def __init__(self, shape: tuple[int, ...], weights: Weights | None = None) -> None:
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
            observation, *corrections(self._weights, observation.features, present.astype(np.float64))
        )
        return self.fallback.choose(round_sizes(total, learned), round_sizes(total, observation.baseline))


def apply_corrections(observation: Observation, change: FloatArray, exclude: FloatArray) -> FloatArray:
    """Apply the network's output to the baseline and return fractional batch sizes (..., workers)."""
    change = change.clip(observation.low, observation.high)
    excluded = observation.excludable & (exclude > EXCLUDE_THRESHOLD)
    targets = np.maximum((observation.baseline + MIN_SIZE) * np.exp(change) - MIN_SIZE, 0.0)
    kept = np.where(observation.present & ~excluded, targets, 0.0)
    # Use the baseline if the network excluded every worker.
    any_active = kept.sum(axis=-1, keepdims=True) >= 1.0
    return scale_sizes(observation.total, np.where(any_active, kept, observation.baseline), observation.limit)
