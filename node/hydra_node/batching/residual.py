"""The learned policy: a small network corrects water-filling, for as long as that makes the steps shorter."""

import functools
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import resources
from typing import Any

import numpy as np
from safetensors.numpy import load

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray
from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.hedge import Forecast, Hedge
from hydra_node.batching.policy import WaterFill
from hydra_node.batching.water_filling import ABSENT, round_sizes, scale_sizes, water_fill_fractional

# The policy network's input: the water-filling baseline and per-worker features.


FEATURES = 17
MIN_SIZE = 0.5  # a fractional batch below this rounds to zero

_MARGIN = 0.1  # on a log batch size, beyond the analytic plans


@dataclass(frozen=True, slots=True)
class Observation:
    """The network's input and the bounds on its output, as arrays of shape (..., workers).

    Attributes:
        total: Global batch size.
        present: Mask of the available workers.
        limit: Largest allowed local batch.
        baseline: Water-filling batch sizes for the current costs.
        low: Smallest allowed log correction.
        high: Largest allowed log correction.
        excludable: Whether the worker's overhead varies by more than the others need for its samples.
        features: Input of shape (..., workers, FEATURES).
    """

    total: int
    present: BoolArray
    limit: FloatArray
    baseline: FloatArray
    low: FloatArray
    high: FloatArray
    excludable: BoolArray
    features: FloatArray


def build_observation(
    total: int, present: BoolArray, costs: CostEstimator, forecast: Forecast, hedge: Hedge
) -> Observation:
    """Build the observation for a step that splits `total` samples among the workers `present`."""
    steady, mean, recent = costs.expected()
    overhead = np.where(present, mean, ABSENT)
    now = np.exp(steady)
    baseline = water_fill_fractional(total, overhead, now, costs.limit)

    expected, trust = forecast.next(steady)
    then = np.exp(expected)
    ahead = water_fill_fractional(total, overhead, then, costs.limit)
    hedged = hedge.plan(total, present, overheads=recent, mean=mean, per_sample=then, limit=costs.limit)

    count = present.sum(axis=-1, keepdims=True)
    seconds = (baseline * now + mean).max(axis=-1, keepdims=True, where=baseline > 0, initial=1e-9)
    plans = _log_ratio(hedged.sizes, baseline), _log_ratio(ahead, baseline)
    delay = recent.max(axis=-2) - mean
    features = np.stack(
        [
            *plans,
            hedged.excluded.astype(np.float64),
            20 * hedged.gain / seconds,
            5 * hedged.lateness,
            expected - steady,
            trust,
            costs.innovation,
            mean / seconds,
            2 * hedge.margin / seconds,
            recent.std(axis=-2) / seconds,
            delay / seconds,
            np.log((baseline + MIN_SIZE) * count / total),
            (baseline >= costs.limit).astype(np.float64),
            (baseline <= 0).astype(np.float64),
            np.broadcast_to(np.log(count / 8), baseline.shape),
            np.broadcast_to(5 * costs.error, baseline.shape),
        ],
        axis=-1,
    )
    return Observation(
        total=total,
        present=present,
        limit=costs.limit,
        baseline=baseline,
        low=np.min(plans, axis=0, initial=0.0) - _MARGIN,
        high=np.max(plans, axis=0, initial=0.0) + _MARGIN,
        excludable=delay > baseline / (present / now).sum(axis=-1, keepdims=True),
        features=np.where(present[..., None], features.clip(-4.0, 4.0), 0.0),
    )


def _log_ratio(sizes: FloatArray, baseline: FloatArray) -> FloatArray:
    return np.log((sizes + MIN_SIZE) / (baseline + MIN_SIZE))


# The learned policy: a small network corrects water-filling, for as long as that makes the steps shorter.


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
