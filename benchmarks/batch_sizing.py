"""Simulated step time under each batch policy: `python -m benchmarks.batch_sizing [--json PATH]`.

A heterogeneous cluster (`harness.virtual_cluster`) runs 400 steps per scenario and seed, including 20 of
warmup. All contenders see the same machines and random draws, and only the telemetry that real workers report. The
table shows mean step time relative to an oracle that knows each step's costs, and for `rl` the paired ratio to
`waterfill`. Intervals are 95% bootstrap intervals over seeds.

The results hold under the simulator's assumptions. `python -m benchmarks.batch_processes` runs real trainers.
"""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file

from benchmarks.support import result
from harness.virtual_cluster import SCENARIOS, Cluster, Costs
from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray
from hydra_node.batching.hedge import Hedge
from hydra_node.batching.policy import BatchPolicy, Equal, WaterFill
from hydra_node.batching.residual import Residual
from hydra_node.batching.water_filling import ABSENT, round_sizes, water_fill_fractional

STEPS = 400
WARMUP_STEPS = 20
MICRO_BATCH = 8
THROUGHPUT_DECAY = 0.9


class Throughput(BatchPolicy):
    """Local batches proportional to recent throughput, overhead included. Unobserved workers get the mean."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._samples = np.zeros(shape)
        self._seconds = np.zeros(shape)

    def observe(self, samples: IntArray, compute: FloatArray, overhead: FloatArray, send: FloatArray) -> None:
        super().observe(samples, compute, overhead, send)
        seconds = compute + overhead + np.nan_to_num(send)
        worked = (samples > 0) & (seconds > 0)
        self._samples = np.where(worked, THROUGHPUT_DECAY * self._samples + samples, self._samples)
        self._seconds = np.where(worked, THROUGHPUT_DECAY * self._seconds + seconds, self._seconds)

    def propose(self, total: int, present: BoolArray) -> IntArray:
        known = self._seconds > 0
        speed = self._samples / np.where(known, self._seconds, 1.0)
        counts = known.sum(axis=-1, keepdims=True)
        average = np.where(counts > 0, speed.sum(axis=-1, keepdims=True) / np.maximum(counts, 1), 1.0)
        return round_sizes(total, np.where(present, np.where(known, speed, average), 0.0))


class StaticProfile(WaterFill):
    """Water-filling with costs frozen after the first ten steps."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._steps_left = 10

    def observe(self, samples: IntArray, compute: FloatArray, overhead: FloatArray, send: FloatArray) -> None:
        if self._steps_left:
            self._steps_left -= 1
            super().observe(samples, compute, overhead, send)


class RiskMargin(BatchPolicy):
    """Water-filling with one standard deviation on top of each worker's mean overhead."""

    def propose(self, total: int, present: BoolArray) -> IntArray:
        log_cost, mean, newest = self.costs.expected()
        overhead = np.where(present, mean + newest.std(axis=-2), ABSENT)
        return round_sizes(total, water_fill_fractional(total, overhead, np.exp(log_cost), self.costs.limit))


class SampleAverage(BatchPolicy):
    """Sample average approximation over the last 60 overheads. It may leave workers idle."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._hedge = Hedge(shape)

    def propose(self, total: int, present: BoolArray) -> IntArray:
        log_cost, mean, newest = self.costs.expected()
        hedged = self._hedge.plan(
            total, present, overheads=newest, mean=mean, per_sample=np.exp(log_cost), limit=self.costs.limit
        )
        return round_sizes(total, hedged.sizes)


def pulled(costs: Costs, total: int) -> IntArray:
    """Model a zero-cost work queue from which idle workers pull micro-batches. Half of a worker's overhead precedes its
    first micro-batch; the other half follows its last and is not planned for."""
    size = MICRO_BATCH
    begins = np.where(costs.present, costs.overhead / 2, ABSENT)
    return size * round_sizes(
        total // size, water_fill_fractional(total / size, begins, size * costs.per_sample, costs.limit)
    )


POLICIES: dict[str, Callable[[tuple[int, ...]], BatchPolicy]] = {
    "equal": Equal,
    "static": StaticProfile,
    "throughput": Throughput,
    "waterfill": WaterFill,
    "risk": RiskMargin,
    "saa": SampleAverage,
    "rl": Residual,
}
CONTENDERS = ("equal", "static", "throughput", "waterfill", "risk", "saa", "pull", "rl", "oracle")


def run(contender: str, scenarios: list[str], seeds: range, workers: int, batch: int) -> dict[str, FloatArray]:
    """Return the mean step time relative to the oracle, by scenario and seed."""
    cluster = Cluster([SCENARIOS[name] for name in scenarios for _ in seeds], [*seeds] * len(scenarios), workers, batch)
    policy = POLICIES[contender]((len(scenarios) * len(seeds), workers)) if contender in POLICIES else None
    spent = np.zeros(len(scenarios) * len(seeds))
    least = np.zeros_like(spent)
    for step in range(STEPS):
        costs = cluster.costs
        best = costs.best_seconds(batch)
        shares = pulled(costs, batch) if policy is None else policy.plan(batch, costs.present)
        seconds, seen = cluster.step(shares)
        if policy is not None:
            policy.observe(shares, seen.compute, seen.overhead, seen.send)
        if step >= WARMUP_STEPS:
            spent, least = spent + (best if contender == "oracle" else seconds), least + best
    return dict(zip(scenarios, (spent / least).reshape(len(scenarios), len(seeds)), strict=True))


def interval(values: FloatArray) -> tuple[float, float]:
    """Return a 95% bootstrap confidence interval of the mean."""
    means = np.random.default_rng(0).choice(values, (10_000, len(values))).mean(axis=1)
    low, high = np.percentile(means, [2.5, 97.5])
    return float(low), float(high)


def row(case: str, contender: str, metric: str, values: FloatArray) -> dict[str, Any]:
    low, high = interval(values)
    return {
        "case": case,
        "contender": contender,
        "metric": metric,
        "unit": "",
        "min": float(values.min()),
        "median": float(np.median(values)),
        "max": float(values.max()),
        "mean": float(values.mean()),
        "low": low,
        "high": high,
        "n": len(values),
    }


def show(scenarios: list[str], contenders: list[str], ratios: dict[str, dict[str, FloatArray]]) -> None:
    """Print the means, and the paired ratios of `rl` to its baselines."""
    rivals = [rival for rival in ("waterfill", "saa") if rival in contenders and "rl" in contenders]
    print(f"{'scenario':14}" + "".join(f"{name:>11}" for name in contenders) + "".join(f"   rl/{r:16}" for r in rivals))
    for scenario in scenarios:
        line = f"{scenario:14}" + "".join(f"{ratios[name][scenario].mean():11.3f}" for name in contenders)
        for rival in rivals:
            paired = ratios["rl"][scenario] / ratios[rival][scenario]
            low, high = interval(paired)
            line += f"   {paired.mean():.3f} {low:.3f}-{high:.3f}"
        print(line)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--scenarios", nargs="+", choices=list(SCENARIOS), default=list(SCENARIOS))
    parser.add_argument("--policies", nargs="+", choices=CONTENDERS, default=list(CONTENDERS))
    parser.add_argument("--seeds", default="0:20", help="START:STOP; the default seeds were not used in training")
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--batch", type=int, default=0, help="global batch size (default: 64 per worker)")
    parser.add_argument("--weights", type=Path, help="weights of the rl policy (default: the bundled ones)")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    if options.weights is not None:
        weights = load_file(options.weights)
        POLICIES["rl"] = lambda shape: Residual(shape, weights)
    first, last = map(int, options.seeds.split(":"))
    batch = options.batch or 64 * options.workers
    ratios = {
        name: run(name, options.scenarios, range(first, last), options.workers, batch) for name in options.policies
    }
    show(options.scenarios, options.policies, ratios)
    if options.json is not None:
        rows = [row(case, name, "ratio_to_oracle", ratios[name][case]) for case in options.scenarios for name in ratios]
        if "rl" in ratios:
            rows += [
                row(case, "rl", f"ratio_to_{rival}", ratios["rl"][case] / ratios[rival][case])
                for case in options.scenarios
                for rival in ("waterfill", "saa")
                if rival in ratios
            ]
        result.write(options.json, "batch_sizing", rows, ("numpy",), seeds=options.seeds, workers=options.workers)


if __name__ == "__main__":
    main()
