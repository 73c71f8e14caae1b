"""The `rl` batch policy: a small network decides which costs water-filling should assume, and which workers rest.

Water-filling is optimal for known costs, but estimates are noisy, a step waits for its unluckiest worker, and every
error becomes a difference in pay. `scripts/train_batch_policy.py` rewards the network for short steps and for equal pay
among equal machines. If all of its weights are zero, the policy is water-filling on the estimator's forecast.
"""

import functools
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from importlib import resources
from typing import Any

import numpy as np
from safetensors.numpy import load

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, impute, lower_median, swarm_mean
from hydra_node.batching.estimator import at_equal_share
from hydra_node.batching.policy import PAY_DECAY, BatchBounds, BatchPolicy
from hydra_node.batching.water_filling import water_fill

Weights = Mapping[str, Any]

_MAX_INPUT = 4.0  # reports are untrusted, so the network sees nothing beyond the range in which it was trained
_MAX_COST_CHANGE = 5.0
_MAX_SLACK = 0.5
_SMALL_SHARE = 0.75  # of an equal share
_MAX_GROWTH = 3.0  # of a small batch, beyond what its worker has shown that it can compute in time
_SPEEDUP = 0.2  # the drop of a log cost, from one step to the next, that permits this growth
_FIRST_NOISE = 0.1  # assumed until a worker has been measured twice
_SIMILAR = 0.25  # the relative difference in time within which two workers look alike
_TIME_SLICE = 0.03  # seconds; a shorter step measures the operating system's scheduler more than the machine


class PolicyAction(IntEnum):
    """The outputs of the batch policy's network for each worker.

    The values index the first axis of an array of actions.
    """

    COST = 0  # added to its log cost
    MARGIN = 1  # added to its overhead, in units of the swarm's compute time
    SLACK = 2  # see `water_fill`
    REST = 3  # if positive, an erratic worker gets only its turns


@dataclass(frozen=True, slots=True)
class Observation:
    """What the learned batch policy knows about the workers before a step: its neural network's input, and their costs.

    Attributes:
        bounds: The allowed local batch sizes.
        log_cost: The forecast of the logarithm of each worker's seconds per sample.
        overhead: Each worker's expected seconds that do not depend on its batch size.
        compute: The seconds that the swarm needs for the batch without overheads, with the shape (..., 1).
        erratic: Mask of the workers whose overhead has varied by more seconds than their help shortens a step.
        features: The network's input, with the shape (..., workers, features).
        cost_options: Candidate corrections to each worker's `log_cost`, of which the network outputs a weighted sum,
            with the shape (..., workers, options).
        margin_options: Likewise, candidates for the extra time that is added to each worker's `overhead` to be safe.
    """

    bounds: BatchBounds
    log_cost: FloatArray
    overhead: FloatArray
    compute: FloatArray
    erratic: BoolArray
    features: FloatArray
    cost_options: FloatArray
    margin_options: FloatArray

    def inputs(self) -> tuple[FloatArray, ...]:
        """Return the arrays to pass to `policy_network` after its weights."""
        return self.features, self.cost_options, self.margin_options, self.bounds.present.astype(np.float64)

    def sizes(self, actions: FloatArray) -> IntArray:
        """Return the batch sizes with which all workers finish together, given their costs as corrected by `actions`.

        `actions` is the output of the policy's neural network, of shape `(len(PolicyAction), ..., workers)`.
        """
        bounds = self.bounds
        most = np.where(self.erratic & (actions[PolicyAction.REST] > 0), bounds.least, bounds.most)
        others_suffice = most.sum(axis=-1, keepdims=True) >= bounds.batch.total
        return water_fill(
            bounds.batch,
            self.overhead + self.compute * actions[PolicyAction.MARGIN],
            np.exp(self.log_cost + actions[PolicyAction.COST].clip(-_MAX_COST_CHANGE, _MAX_COST_CHANGE)),
            least=bounds.least,
            most=np.where(others_suffice, most, bounds.most),
            slack=actions[PolicyAction.SLACK].clip(0.0, _MAX_SLACK),
        )


@functools.cache
def pretrained_weights() -> Weights:
    """Return the weights of the batch policy's network that ship with the package. They are loaded only once."""
    data = resources.files("hydra_node.batching").joinpath("weights.safetensors").read_bytes()
    return {name: value.astype(np.float64) for name, value in load(data).items()}


def policy_network(weights: Weights, features: Any, cost_options: Any, margin_options: Any, present: Any) -> list[Any]:
    """Run the batch policy's neural network, and return one array of shape `(..., workers)` for each `PolicyAction`.

    Workers share all weights and interact through the mean of the first layer (Zaheer et al., Deep Sets, 2017). The
    function accepts NumPy arrays and torch tensors, so that training and inference run the same code. `Observation`
    explains the inputs.
    """
    own = (features @ weights["own"] + weights["own_bias"]).clip(0.0)
    swarm = (present / present.sum(-1)[..., None])[..., None, :] @ own
    hidden = (own @ weights["mixed"] + (swarm @ weights["swarm"] + weights["mixed_bias"])).clip(0.0)
    return [
        (hidden @ weights["cost"] * cost_options).sum(-1),
        (hidden @ weights["margin"] * margin_options).sum(-1),
        hidden @ weights["slack"] + weights["slack_bias"],
        hidden @ weights["rest"] + weights["rest_bias"],
    ]


class LearnedPolicy(BatchPolicy):
    """The `rl` batch policy: water-filling on costs that a network, trained by reinforcement learning, corrects.

    `weights` are the network's, and default to the pretrained ones.
    """

    def __init__(self, shape: tuple[int, ...], weights: Weights | None = None) -> None:
        super().__init__(shape)
        self._weights = weights
        self._lead = np.zeros(shape)  # like `surplus`, but over the workers that look alike

    def choose(self, bounds: BatchBounds) -> IntArray:
        """Return each worker's batch size for one step.

        The policy's neural network first adjusts the measured costs of each worker. Water-filling then divides the
        samples so that, at those costs, all workers finish together.
        """
        observation, alike = self._observation(bounds)
        sizes = observation.sizes(self.act(observation))

        usual = _mean_over(alike, sizes)
        self._lead = PAY_DECAY * self._lead + (sizes - usual) / np.maximum(usual, 1.0)
        return sizes

    def act(self, observation: Observation) -> FloatArray:
        """Run the network on an observation, and return its outputs of shape `(len(PolicyAction), ..., workers)`."""
        return np.stack(policy_network(self._weights or pretrained_weights(), *observation.inputs()))

    def _slow_start(self, bounds: BatchBounds, plain: IntArray, compute: FloatArray) -> BatchBounds:
        """Keep a worker that has only had small batches near what it has shown it can do in `compute` seconds.

        The network may suspect that such a worker only looks slow. If it is wrong, everyone waits. But a fixed
        cost does make a small batch look slow, and a strict limit would keep that batch small for good. So a batch may
        grow beyond the limit for as long as the worker's time per sample keeps falling. The limit is never below
        `plain`, the water-filling share, which is larger if other workers lack the memory or have slow links.
        """
        batch = bounds.batch
        largest = np.fmax.reduce(self.costs.fractions.values) * batch.total
        in_time = compute / np.exp(np.fmin(self.costs.log_cost, self.costs.log_costs.latest))
        latest, previous = self.costs.log_costs.values[:2]
        budget = np.where(latest < previous - _SPEEDUP, _MAX_GROWTH * in_time, in_time)
        share = batch.total / bounds.present.sum(axis=-1, keepdims=True)
        is_small = np.maximum(in_time, largest) < _SMALL_SHARE * share
        limit = np.maximum(batch.affordable(budget), plain).clip(1, bounds.most)
        return replace(bounds, most=np.where(is_small, limit, bounds.most))

    def _observation(self, bounds: BatchBounds) -> tuple[Observation, FloatArray]:
        """Return the observation, and which workers look alike.

        All inputs are ratios, so that one network serves steps of milliseconds and of minutes. Constant factors only
        bring them to a similar scale.
        """
        costs, batch, present = self.costs, bounds.batch, bounds.present
        workers = present.sum(axis=-1, keepdims=True)
        share = batch.total / workers
        log_cost = impute(costs.forecast)
        overhead = costs.overhead()
        compute = share / swarm_mean(np.exp(-log_cost), present)
        seconds = compute + swarm_mean(overhead, present)

        # Workers are compared by what their measurements would have been with an equal share.
        fixed, fixed_error = costs.fixed_cost.part(1 / workers)
        shares = costs.fractions.values * workers
        comparable = at_equal_share(costs.log_costs.values, shares, fixed)
        usual_cost = impute(lower_median(comparable, axis=0)[0])
        best_cost = impute(np.fmin.reduce(comparable))
        largest_fixed = np.minimum(fixed + 2 * fixed_error, 1.0)
        possible_cost = np.fmin.reduce(at_equal_share(costs.log_costs.values[:3], shares[:3], largest_fixed))
        # Large batches say the most about the swarm's machines.
        largest_share = np.fmax.reduce(shares, initial=1e-3)
        typical_cost = swarm_mean(largest_share * usual_cost, present) / swarm_mean(largest_share, present)
        alike = _alike(usual_cost, overhead / seconds, present)

        def centered(values: FloatArray) -> FloatArray:
            return values - swarm_mean(values, present)

        other_costs = [
            costs.log_cost,
            costs.log_costs.latest,
            lower_median(comparable[:5], axis=0)[0],
            usual_cost.clip(log_cost - 2 * costs.noise, log_cost + 2 * costs.noise),
            usual_cost,
            best_cost,
            costs.cycle.prediction,
            _mean_over(alike, usual_cost),
            typical_cost,
            np.minimum(np.maximum(typical_cost, possible_cost), log_cost),
        ]
        other_overheads = [
            costs.overheads.latest + impute(costs.sends.latest),
            impute(costs.overheads.median()) + impute(costs.sends.median()),
            _mean_over(alike, overhead),
            swarm_mean(overhead, present),
        ]
        delays = (costs.overheads, costs.sends)
        jitter = sum(each.jitter(seconds) for each in delays)
        worst_overhead = sum(np.fmax.reduce(each.values, initial=0.0) for each in delays)
        cost_changes = [other - log_cost for other in other_costs]
        margins = [(other - overhead) / compute for other in other_overheads] + [3 * jitter / compute]
        pay = [np.arcsinh(centered(self.surplus)), np.arcsinh(self._lead)]

        # Periodic load is too rare in training for the network to learn that no other estimate beats its forecast.
        allowed_changes = [np.where(costs.is_periodic(), 0.0, change) for change in cost_changes]

        features = [
            # Speed, and how far to trust it.
            *(3 * change for change in cost_changes),
            3 * centered(usual_cost),
            3 * centered(best_cost),
            3 * (possible_cost - typical_cost),
            *(3 * (comparable[:3] - usual_cost)),
            *(2 * np.log(shares[:2])),
            2 * np.log(largest_share),
            3 * fixed,
            5 * fixed_error,
            8 * costs.noise,
            30 * costs.cycle.advantage,
            3 / (1 + costs.log_costs.count),
            # Overhead and link.
            *(3 * margin for margin in margins),
            5 * centered(overhead) / seconds,
            (worst_overhead - overhead) / seconds,
            np.log(seconds / compute),
            3 / (1 + costs.sends.count),
            # Pay and bounds.
            *pay,
            np.log1p(self.turns.idle_steps),
            bounds.least,
            bounds.most < batch.total,
            # The job.
            4 / workers,
            3 / share,
            2 * (batch.micro_batch - 1) / share,
            3 * (batch.padded(np.ceil(share).astype(np.int64)) / share - 1),
            10 / (1 + (seconds / _TIME_SLICE) ** 2),
        ]
        # A single pause must not cost a worker its pay for as long as it is remembered.
        variation = np.maximum(sum(each.second_largest() for each in delays) - overhead, 0.0)
        erratic = variation > _seconds_saved(log_cost, overhead, compute, present)
        noise = np.nan_to_num(lower_median(costs.noise), nan=_FIRST_NOISE)
        doubt = np.where(erratic, 1.0, noise + variation / compute)
        plain = water_fill(batch, overhead, np.exp(log_cost), least=bounds.least, most=bounds.most)
        bounds = self._slow_start(bounds, plain, compute - centered(overhead).clip(min=0.0))
        observation = Observation(
            _protect_small_shares(bounds, plain, doubt),
            log_cost,
            overhead,
            compute,
            erratic=erratic,
            features=np.arcsinh(_columns(features)).clip(-_MAX_INPUT, _MAX_INPUT),
            cost_options=_columns([*allowed_changes, *(each / 10 for each in pay), 0.3]).clip(-_MAX_INPUT, _MAX_INPUT),
            margin_options=_columns([*margins, 0.3]).clip(-_MAX_INPUT, _MAX_INPUT),
        )
        return observation, alike


def _protect_small_shares(bounds: BatchBounds, plain: IntArray, doubt: FloatArray) -> BatchBounds:
    """Let the network cut a slow worker's water-filling share, `plain`, only by the fraction `doubt`.

    Dropping such a worker costs the swarm too little for the reward to notice, but a large swarm has many of them.
    """
    is_small = plain < _SMALL_SHARE * swarm_mean(plain, bounds.present)
    return replace(bounds, least=np.maximum(bounds.least, is_small * np.floor(plain * (1 - doubt))))


def _seconds_saved(log_cost: FloatArray, overhead: FloatArray, compute: FloatArray, present: BoolArray) -> FloatArray:
    """Return roughly how much longer a step would take without each worker."""
    speed = present * np.exp(-log_cost)
    part = speed / speed.sum(axis=-1, keepdims=True)
    level = compute + (part * overhead).sum(axis=-1, keepdims=True)
    saved: FloatArray = part * (level - overhead)
    return saved


def _alike(log_cost: FloatArray, overhead: FloatArray, present: BoolArray) -> FloatArray:
    """Return weights (..., workers, workers) that are largest for similar workers and sum to one in each row."""
    distance = sum((each[..., :, None] - each[..., None, :]) ** 2 for each in (log_cost, overhead))
    weights: FloatArray = present[..., None, :] / (1 + (distance / _SIMILAR**2) ** 2)
    weights /= weights.sum(axis=-1, keepdims=True)
    return weights


def _mean_over(alike: FloatArray, values: FloatArray | IntArray) -> FloatArray:
    return (alike @ values[..., None])[..., 0]


def _columns(values: list[Any]) -> FloatArray:
    """Stack values along a new last axis, with zero for what has not been measured."""
    stacked = np.stack(np.broadcast_arrays(*values))
    return np.moveaxis(np.where(np.isnan(stacked), 0.0, stacked), 0, -1)
