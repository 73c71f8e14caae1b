"""Train the batch policy network: `python scripts/train_batch_policy.py --seed 1 --out weights.safetensors`.

Policy gradient in a simulator with known costs. Each round rolls out the current policy in every scenario and stores
the observations with several cost samples each. The network is then trained on the rollouts of all rounds. Step time is
differentiable in the batch sizes, so their gradient is pathwise. Excluding a worker is discrete and uses REINFORCE
with a leave-one-out baseline (Kool, van Hoof and Welling, Buy 4 REINFORCE samples, get a baseline for free, 2019).

The learning curve (mean step time relative to the oracle, per round and scenario) is written next to the weights.
Takes about a minute on one core.
"""

import argparse
import datetime
import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.numpy import save_file

from harness.virtual_cluster import CLIFF, SCENARIOS, Cluster
from hydra_node.batching.arrays import FloatArray
from hydra_node.batching.residual import EXCLUDE_THRESHOLD, FEATURES, MIN_SIZE, Residual, apply_corrections, corrections
from hydra_node.batching.water_filling import round_sizes

HIDDEN = 32
SHAPES = {
    "own": (FEATURES, HIDDEN),
    "own_bias": (HIDDEN,),
    "mixed": (HIDDEN, HIDDEN),
    "others": (HIDDEN, HIDDEN),
    "mixed_bias": (HIDDEN,),
    "out": (HIDDEN, 2),
    "direct": (FEATURES, 2),
    "out_bias": (2,),
}

FIRST_SEED = 2**32
"""Training uses cluster seeds from this value up; lower seeds are reserved for evaluation."""

STEPS = 400
SUBSAMPLE = 5
"""Train on every fifth step, because consecutive steps are highly correlated."""
EARLY_STEPS = 20
"""Train on each of these first steps too, because a job with local steps may have no others."""
COST_SAMPLES = 4
ACTION_SAMPLES = 4
LOGIT_SCALE = 4.0
ENTROPY_COEF = 0.003
BOUND_COEF = 0.1
LEARNING_RATE = 3e-3

ROUNDS = ((8, 6, 20), (4, 4, 5), (2, 4, 5), (16, 3, 5), (32, 2, 10), (8, 6, 20))
"""(workers, episodes per scenario, epochs) of each round, starting with medium-sized clusters."""


@dataclass(frozen=True, slots=True)
class Rollouts:
    """Training data of shape (steps, workers, ...); costs have an extra leading axis of noise samples."""

    total: int
    features: torch.Tensor
    baseline: torch.Tensor
    low: torch.Tensor
    high: torch.Tensor
    excludable: torch.Tensor
    limit: torch.Tensor
    present: torch.Tensor
    overhead: torch.Tensor
    per_sample: torch.Tensor
    memory: torch.Tensor
    best: torch.Tensor


def collect(
    weights: Mapping[str, Any], workers: int, episodes: int, rng: np.random.Generator
) -> tuple[Rollouts, dict[str, float]]:
    """Roll out a policy; return the data and the mean step time relative to the oracle, per scenario."""
    total = 64 * workers
    scenarios = [scenario for scenario in SCENARIOS.values() for _ in range(episodes)]
    cluster = Cluster(scenarios, rng.integers(FIRST_SEED, 2**62, len(scenarios)).tolist(), workers, total)
    policy = Residual((len(scenarios), workers), weights)
    kept: list[tuple[FloatArray, ...]] = []
    spent, oracle = np.zeros(len(scenarios)), np.zeros(len(scenarios))
    for step in range(STEPS):
        costs = cluster.costs
        best = costs.best_seconds(total)
        observation = policy.observation(total, costs.present)
        change, exclude = corrections(weights, observation.features, costs.present.astype(np.float64))
        if 0 < step < EARLY_STEPS or step % SUBSAMPLE == 1:
            draws = [costs, *(cluster.resample_costs(rng) for _ in range(COST_SAMPLES - 1))]
            kept.append(
                (
                    observation.features,
                    observation.baseline,
                    observation.low,
                    observation.high,
                    observation.excludable.astype(np.float64),
                    observation.limit,
                    costs.present.astype(np.float64),
                    np.stack([drawn.overhead for drawn in draws]),
                    np.stack([drawn.per_sample for drawn in draws]),
                    costs.limit,
                    best[:, None],
                )
            )
        sizes = policy.assign(round_sizes(total, apply_corrections(observation, change, exclude)), costs.present)
        seconds, seen = cluster.step(sizes)
        policy.observe(sizes, seen.compute, seen.overhead, seen.send)
        if step >= 20:
            spent, oracle = spent + seconds, oracle + best
    axes = (0, 0, 0, 0, 0, 0, 0, 1, 1, 0, 0)
    parts = [
        torch.from_numpy(np.concatenate([step[index] for step in kept], axis=axis).astype(np.float32))
        for index, axis in enumerate(axes)
    ]
    ratios = (spent / oracle).reshape(len(SCENARIOS), episodes).mean(axis=1)
    return Rollouts(total, *parts), dict(zip(SCENARIOS, ratios.round(4).tolist(), strict=True))


def loss(weights: Mapping[str, torch.Tensor], steps: Rollouts, chosen: torch.Tensor) -> torch.Tensor:
    """Return the minibatch's mean step time relative to the oracle, with the policy gradient attached."""
    present, baseline = steps.present[chosen], steps.baseline[chosen]
    change, exclude = corrections(weights, steps.features[chosen], present)
    excludable = steps.excludable[chosen] * present
    bounded = change.clip(steps.low[chosen], steps.high[chosen])
    targets = ((baseline + MIN_SIZE) * bounded.exp() - MIN_SIZE).clip(0.0) * present
    exclusion = torch.distributions.Bernoulli(logits=LOGIT_SCALE * (exclude - EXCLUDE_THRESHOLD))
    excluded = exclusion.sample((ACTION_SAMPLES,))
    kept = targets * (1.0 - excluded * excludable)
    kept = torch.where(kept.sum(-1, keepdim=True) >= 1.0, kept, targets)
    sizes = steps.total * kept / kept.sum(-1, keepdim=True).clip(1e-3)
    for _ in range(2):
        sizes = apply_limits(steps.limit[chosen], sizes)
    overhead, per_sample = steps.overhead[:, None, chosen], steps.per_sample[:, None, chosen]
    slower = torch.where(sizes > steps.memory[chosen] + 0.5, CLIFF, 1.0)
    times = torch.where(sizes > MIN_SIZE, overhead + per_sample * sizes * slower, 0.0)
    cost = (times.amax(-1) / steps.best[chosen, 0]).mean(0)
    others = (cost.sum(0) - cost) / (ACTION_SAMPLES - 1)
    reinforce = ((cost - others).detach() * (exclusion.log_prob(excluded) * excludable).sum(-1)).mean()
    # Without an entropy bonus, the policy collapses early to never excluding a worker.
    entropy = (exclusion.entropy() * excludable).sum(-1).mean()
    # A clipped correction has no gradient of its own.
    outside = BOUND_COEF * ((change - bounded) ** 2 * present).mean()
    return cost.mean() + outside + (reinforce - reinforce.detach()) - ENTROPY_COEF * (entropy - entropy.detach())


def apply_limits(limit: torch.Tensor, sizes: torch.Tensor) -> torch.Tensor:
    """Redistribute samples above a worker's limit to workers with spare capacity, if any."""
    over = (sizes - limit).clip(0.0)
    room = torch.where(sizes < limit, sizes, 0.0)
    together = room.sum(-1, keepdim=True)
    moved = sizes - over + over.sum(-1, keepdim=True) * room / together.clip(1.0)
    return torch.where(together > 1.0, moved, sizes)


def train(weights: Mapping[str, torch.Tensor], data: Sequence[Rollouts], epochs: int) -> float:
    """Train on all rollouts and return the mean cost of the last epoch."""
    optimizer = torch.optim.Adam(weights.values(), lr=LEARNING_RATE)
    minibatch_sizes = [1024 * 8 // steps.baseline.shape[1] for steps in data]
    count = epochs * sum(len(steps.baseline) // size for steps, size in zip(data, minibatch_sizes, strict=True))
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, LEARNING_RATE, total_steps=count + 1)
    costs: list[float] = []
    for _ in range(epochs):
        minibatches = [
            (steps, minibatch)
            for steps, size in zip(data, minibatch_sizes, strict=True)
            for minibatch in torch.randperm(len(steps.baseline)).split(size)
            if len(minibatch) == size
        ]
        costs = []
        for index in torch.randperm(len(minibatches)).tolist():
            optimizer.zero_grad()
            cost = loss(weights, *minibatches[index])
            cost.backward()
            torch.nn.utils.clip_grad_norm_(weights.values(), 1.0)
            optimizer.step()
            schedule.step()
            costs.append(float(cost.detach()))
    return float(np.mean(costs))


def init_weights() -> dict[str, torch.Tensor]:
    """Initialize hidden layers randomly and output layers to zero, so that the initial policy is water-filling."""
    weights = {name: torch.zeros(shape) for name, shape in SHAPES.items()}
    for name in ("own", "mixed", "others"):
        weights[name] = torch.randn(SHAPES[name]) / SHAPES[name][0] ** 0.5
    return {name: value.requires_grad_() for name, value in weights.items()}


def as_arrays(weights: Mapping[str, torch.Tensor]) -> dict[str, np.ndarray]:
    return {name: value.detach().numpy().copy() for name, value in weights.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(options.seed)
    rng = np.random.default_rng([options.seed, FIRST_SEED])
    weights = init_weights()
    data: list[Rollouts] = []
    curve = []
    began = time.monotonic()
    for workers, episodes, epochs in (*ROUNDS, (8, 8, 0)):
        steps, ratios = collect(as_arrays(weights), workers, episodes, rng)
        curve.append({"seconds": round(time.monotonic() - began), "workers": workers, "ratio_to_oracle": ratios})
        print(json.dumps(curve[-1]), flush=True)
        data.append(steps)
        if epochs:
            print("cost", round(train(weights, data, epochs), 4), "at", round(time.monotonic() - began), flush=True)
            save_file(as_arrays(weights), options.out)
    date = datetime.datetime.now(datetime.UTC).date().isoformat()
    report = {"seed": options.seed, "date": date, "curve": curve}
    options.out.with_suffix(".json").write_text(json.dumps(report, indent=1) + "\n")


if __name__ == "__main__":
    main()
