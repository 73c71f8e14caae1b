"""Trains the network that corrects batch shares: `python scripts/learn_shares.py --seed 1 --out weights.safetensors`.

Policy gradient in a simulator whose costs are known. A round lets the newest policy work in clusters of every scenario,
and keeps what it saw together with what the step cost, drawn several times. Then the network is improved on the steps
of all rounds: the time of a step has a derivative by the shares, which is followed directly; leaving a worker
out has none, so each step is tried with several random choices, each compared with the mean of the others (REINFORCE
with a leave-one-out baseline: Kool, van Hoof and Welling, Buy 4 REINFORCE samples, get a baseline for free, 2019).

Beside the weights it writes the curve of the training: for each round the mean step time of the policy so far over that
of the best shares, by scenario. About ten minutes on one core.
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

from hydra_node.batching import network
from hydra_node.batching.features import SMALLEST
from hydra_node.batching.residual import Residual, corrected
from hydra_node.batching.water_filling import Floats, whole_shares
from hydra_node.testing.batching.cluster import CLIFF, SCENARIOS, Cluster

FIRST_SEED = 2**32
"""Training draws its clusters from seeds above this one; those below are for measuring."""

STEPS = 400
KEPT = 5
"""Every fifth step is learned from: neighbours are much alike."""
LUCK = 4
TRIES = 4
SHARPNESS = 4.0
CURIOSITY = 0.003
RATE = 3e-3

ROUNDS = ((8, 8, 30), (4, 4, 10), (16, 4, 10), (8, 8, 10), (32, 2, 10), (8, 8, 20))
"""Workers, episodes a scenario, and passes over all steps so far, of each round: from the middle outwards."""


@dataclass(frozen=True, slots=True)
class Steps:
    """Steps to learn from, (steps, workers, ...); costs have one more axis for each draw, at the front."""

    total: int
    features: torch.Tensor
    level: torch.Tensor
    limit: torch.Tensor
    present: torch.Tensor
    overhead: torch.Tensor
    per_sample: torch.Tensor
    memory: torch.Tensor
    best: torch.Tensor


def collect(
    weights: Mapping[str, Any], workers: int, episodes: int, rng: np.random.Generator
) -> tuple[Steps, dict[str, float]]:
    """Lets a policy work; also its mean step time over that of the best shares, by scenario."""
    total = 64 * workers
    scenarios = [scenario for scenario in SCENARIOS.values() for _ in range(episodes)]
    cluster = Cluster(scenarios, rng.integers(FIRST_SEED, 2**62, len(scenarios)).tolist(), workers, total)
    policy = Residual((len(scenarios), workers), weights)
    kept: list[tuple[Floats, ...]] = []
    spent, least = np.zeros(len(scenarios)), np.zeros(len(scenarios))
    for step in range(STEPS):
        costs = cluster.costs
        best = costs.best_seconds(total)
        outlook = policy.outlook(total, costs.present)
        change, leave_out = network.corrections(weights, outlook.features, costs.present.astype(np.float64))
        if step % KEPT == 1:
            luck = [costs, *(cluster.another(rng) for _ in range(LUCK - 1))]
            kept.append(
                (
                    outlook.features,
                    outlook.level,
                    outlook.limit,
                    costs.present.astype(np.float64),
                    np.stack([drawn.overhead for drawn in luck]),
                    np.stack([drawn.per_sample for drawn in luck]),
                    costs.limit,
                    best[:, None],
                )
            )
        shares = whole_shares(total, corrected(outlook, change, leave_out))
        seconds, seen = cluster.work(shares)
        policy.observe(shares, seen.compute_seconds, seen.overhead_seconds)
        if step >= 20:
            spent, least = spent + seconds, least + best
    axes = (0, 0, 0, 0, 1, 1, 0, 0)
    parts = [
        torch.from_numpy(np.concatenate([step[place] for step in kept], axis=axis).astype(np.float32))
        for place, axis in enumerate(axes)
    ]
    ratios = (spent / least).reshape(len(SCENARIOS), episodes).mean(axis=1)
    return Steps(total, *parts), dict(zip(SCENARIOS, ratios.round(4).tolist(), strict=True))


def loss(weights: Mapping[str, torch.Tensor], steps: Steps, chosen: torch.Tensor) -> torch.Tensor:
    """The mean time of the chosen steps over that of the best shares, with a gradient that improves the policy."""
    present, level = steps.present[chosen], steps.level[chosen]
    change, leave_out = network.corrections(weights, steps.features[chosen], present)
    wishes = ((level + SMALLEST) * change.exp() - SMALLEST).clip(0.0) * present
    chance = torch.distributions.Bernoulli(logits=SHARPNESS * (leave_out - network.LEAVE_OUT))
    left_out = chance.sample((TRIES,))
    kept = wishes * (1.0 - left_out)
    kept = torch.where(kept.sum(-1, keepdim=True) >= 1.0, kept, wishes)
    shares = steps.total * kept / kept.sum(-1, keepdim=True).clip(1e-3)
    for _ in range(2):
        shares = moved_under(steps.limit[chosen], shares)
    overhead, per_sample = steps.overhead[:, None, chosen], steps.per_sample[:, None, chosen]
    slower = torch.where(shares > steps.memory[chosen] + 0.5, CLIFF, 1.0)
    times = torch.where(shares > SMALLEST, overhead + per_sample * shares * slower, 0.0)
    cost = (times.amax(-1) / steps.best[chosen, 0]).mean(0)
    others = (cost.sum(0) - cost) / (TRIES - 1)
    reinforce = ((cost - others).detach() * (chance.log_prob(left_out) * present).sum(-1)).mean()
    # Without it every worker would be kept for good before it is known whom to leave out.
    undecided = (chance.entropy() * present).sum(-1).mean()
    return cost.mean() + (reinforce - reinforce.detach()) - CURIOSITY * (undecided - undecided.detach())


def moved_under(limit: torch.Tensor, shares: torch.Tensor) -> torch.Tensor:
    """What is above a limit goes to those below theirs, if there are any."""
    over = (shares - limit).clip(0.0)
    room = torch.where(shares < limit, shares, 0.0)
    together = room.sum(-1, keepdim=True)
    moved = shares - over + over.sum(-1, keepdim=True) * room / together.clip(1.0)
    return torch.where(together > 1.0, moved, shares)


def improve(weights: Mapping[str, torch.Tensor], data: Sequence[Steps], passes: int) -> float:
    """Follows the gradient over all steps so many times; returns the mean cost of the last pass."""
    optimizer = torch.optim.Adam(weights.values(), lr=RATE)
    sizes = [1024 * 8 // steps.level.shape[1] for steps in data]
    count = passes * sum(len(steps.level) // size for steps, size in zip(data, sizes, strict=True))
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, RATE, total_steps=count + 1)
    costs: list[float] = []
    for _ in range(passes):
        pieces = [
            (steps, piece)
            for steps, size in zip(data, sizes, strict=True)
            for piece in torch.randperm(len(steps.level)).split(size)
            if len(piece) == size
        ]
        costs = []
        for place in torch.randperm(len(pieces)).tolist():
            optimizer.zero_grad()
            cost = loss(weights, *pieces[place])
            cost.backward()
            torch.nn.utils.clip_grad_norm_(weights.values(), 1.0)
            optimizer.step()
            schedule.step()
            costs.append(float(cost.detach()))
    return float(np.mean(costs))


def start() -> dict[str, torch.Tensor]:
    """Random inner layers; what leads to the output is zero, so the first policy is water-filling."""
    weights = {name: torch.zeros(shape) for name, shape in network.SHAPES.items()}
    for name in ("own", "mixed", "others"):
        weights[name] = torch.randn(network.SHAPES[name]) / network.SHAPES[name][0] ** 0.5
    return {name: value.requires_grad_() for name, value in weights.items()}


def as_arrays(weights: Mapping[str, torch.Tensor]) -> dict[str, np.ndarray]:
    """A copy of the weights as numpy has them."""
    return {name: value.detach().numpy().copy() for name, value in weights.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(options.seed)
    rng = np.random.default_rng([options.seed, FIRST_SEED])
    weights = start()
    data: list[Steps] = []
    curve = []
    began = time.monotonic()
    for workers, episodes, passes in (*ROUNDS, (8, 8, 0)):
        steps, ratios = collect(as_arrays(weights), workers, episodes, rng)
        curve.append({"seconds": round(time.monotonic() - began), "workers": workers, "ratio_to_oracle": ratios})
        print(json.dumps(curve[-1]), flush=True)
        data.append(steps)
        if passes:
            print("cost", round(improve(weights, data, passes), 4), "at", round(time.monotonic() - began), flush=True)
            save_file(as_arrays(weights), options.out)
    date = datetime.datetime.now(datetime.UTC).date().isoformat()
    report = {"seed": options.seed, "date": date, "curve": curve}
    options.out.with_suffix(".json").write_text(json.dumps(report, indent=1) + "\n")


if __name__ == "__main__":
    main()
