"""Simulated step time under each batch policy: `python -m benchmarks.batch_sizing [--json PATH]`.

A heterogeneous cluster (`harness.virtual_cluster`) runs 400 steps per scenario and seed, including 20 of
warmup. All contenders see the same machines and random draws, and only the telemetry that real workers report. The
table shows mean step time relative to an oracle that knows each step's costs, and for `rl` the paired ratio to
its rivals. Intervals are 95% bootstrap intervals over seeds. `no_network` is `rl` with all weights at zero: it keeps
the estimator, the forecast of periodic load and every rule.

The cases whose names begin with `speech_` or `table_` have the sizes of planned jobs, and no warmup. In those that end
in `_owners`, machines of speeds 1:2:4:8 slow down while their owners use them, and leave and return. Clips differ in
cost, so `equal` gives all trainers the same work. The oracle ignores micro-batches, and may split a clip. Those that
begin with `recognizer_` are the default speech job on an hour of clips, which all contenders send where they are
cached, and which the oracle has cached everywhere.

The results hold under the simulator's assumptions. `python -m benchmarks.batch_processes` runs real trainers.
"""

import argparse
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file

from benchmarks.support import result
from harness.virtual_cluster import SCENARIOS, Cluster, Scenario
from hydra_node.batching.arrays import FloatArray
from hydra_node.batching.learned import LearnedPolicy, Weights, pretrained_weights
from hydra_node.batching.packing import NOBODY, UNITS_PER_SAMPLE, StepSamples
from hydra_node.batching.planner import POLICIES
from hydra_node.batching.policy import BatchPolicy
from hydra_node.batching.water_filling import GlobalBatch

MODE = result.Mode.LOCAL
CONTENDERS = ("equal", "waterfill", "no_network", "rl")
CLIPS = 1024
RIVALS = ("equal", "waterfill", "no_network")


@dataclass(frozen=True, slots=True)
class Size:
    """A simulated job. Its first `warmup` steps are not timed. With `clips`, its samples differ in cost.

    With a `frozen_share`, the job passes over `CLIPS` samples, and a worker saves that part of each that it has had.
    """

    workers: int
    batch: GlobalBatch
    steps: int = 400
    warmup: int = 20
    clips: bool = False
    frozen_share: float = 0.0


HOMES = {
    "owners": replace(SCENARIOS["homes"], doubling=True, burst=0.02, churn=0.01),
    "alike": SCENARIOS["identical_homes"],
}
SPEECH, TABLE = (
    Size(16, GlobalBatch(64), steps=200, warmup=0, clips=True),
    Size(16, GlobalBatch(256, 4), steps=200, warmup=0),
)
RECOGNIZER = Size(16, GlobalBatch(32), steps=200, warmup=0, clips=True, frozen_share=0.3)
JOBS = {
    f"{data}_{trainers}_{name}": (replace(scenario, per_sample=seconds), replace(size, workers=trainers))
    for name, scenario in HOMES.items()
    for data, size, seconds in (("speech", SPEECH, 2.5), ("recognizer", RECOGNIZER, 0.7), ("table", TABLE, 0.5))
    for trainers in (4, 16)
}


def draw_clips(count: int, rng: np.random.Generator) -> StepSamples:
    """Return the clips of one step, which cost from an eighth to eight times the average."""
    costs = rng.gamma(1.5, 1 / 1.5, count).clip(1 / 8, 8)
    return StepSamples(UNITS_PER_SAMPLE * costs, np.full(count, NOBODY))


def make_policy(contender: str, shape: tuple[int, ...], weights: Weights) -> BatchPolicy:
    if contender == "no_network":
        return LearnedPolicy(shape, {name: np.zeros_like(value) for name, value in weights.items()})
    if contender == "rl":
        return LearnedPolicy(shape, weights)
    return POLICIES[contender](shape)


def run(
    contender: str, scenarios: Mapping[str, Scenario], seeds: range, size: Size, weights: Weights
) -> dict[str, FloatArray]:
    """Return the mean step time relative to the oracle, by scenario and seed."""
    if size.frozen_share:
        return {
            name: np.array(
                [run_with_caches(make_policy(contender, (size.workers,), weights), each, seed, size) for seed in seeds]
            )
            for name, each in scenarios.items()
        }
    episodes = [scenario for scenario in scenarios.values() for _ in seeds]
    batch = size.batch
    cluster = Cluster(episodes, [*seeds] * len(scenarios), size.workers, batch.total)
    policy = make_policy(contender, (len(episodes), size.workers), weights)
    spent, least = np.zeros((2, len(episodes)))
    rng = np.random.default_rng(seeds.start)
    for step in range(size.steps):
        costs = cluster.costs
        if size.clips:
            clips = draw_clips(batch.total, rng)
            reported = policy.assign(clips, costs.present).loads
            computed, total = reported / UNITS_PER_SAMPLE, clips.units.sum() / UNITS_PER_SAMPLE
        else:
            reported = batch.padded(policy.plan(batch, costs.present))
            computed, total = reported.astype(np.float64), np.float64(batch.total)
        seconds, seen = cluster.step(computed)
        policy.observe(reported, seen.compute, seen.overhead, seen.send)
        policy.proven.observe(reported, costs.seconds(computed) - costs.send)
        if step >= size.warmup:
            spent += seconds
            least += costs.best_seconds(total)
    return dict(zip(scenarios, (spent / least).reshape(len(scenarios), len(seeds)), strict=True))


def run_with_caches(policy: BatchPolicy, scenario: Scenario, seed: int, size: Size) -> float:
    """Return the mean step time of one job relative to the oracle. Caches cannot be simulated for many jobs at once."""
    total, rng = size.batch.total, np.random.default_rng(seed)
    cluster = Cluster([scenario], [seed], size.workers, total)
    units = UNITS_PER_SAMPLE * rng.gamma(6, 1 / 6, CLIPS)
    order = np.concatenate([rng.permutation(CLIPS) for _ in range(1 + size.steps * total // CLIPS)])
    is_cached = np.zeros((CLIPS, size.workers), bool)
    spent = least = 0.0
    for batch in order[: size.steps * total].reshape(size.steps, total):
        costs = cluster.costs
        by_worker = units[batch, None] / np.where(is_cached[batch], 1, 1 - size.frozen_share)
        owners, loads, _ = policy.assign(StepSamples(units[batch], np.full(total, NOBODY), by_worker), costs.present[0])
        is_cached[batch, owners] = True
        computed = loads[None] / UNITS_PER_SAMPLE
        seconds, seen = cluster.step(computed)
        policy.observe(loads, seen.compute[0], seen.overhead[0], seen.send[0])
        policy.proven.observe(loads, (costs.seconds(computed) - costs.send)[0])
        spent += seconds[0]
        least += costs.best_seconds(units[batch].sum() / UNITS_PER_SAMPLE)[0]
    return spent / least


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
    rivals = [rival for rival in RIVALS if rival in contenders and "rl" in contenders]
    print(f"{'scenario':22}" + "".join(f"{name:>11}" for name in contenders) + "".join(f"   rl/{r:16}" for r in rivals))
    for scenario in scenarios:
        line = f"{scenario:22}" + "".join(f"{ratios[name][scenario].mean():11.3f}" for name in contenders)
        for rival in rivals:
            paired = ratios["rl"][scenario] / ratios[rival][scenario]
            low, high = interval(paired)
            line += f"   {paired.mean():.3f} {low:.3f}-{high:.3f}"
        print(line)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--scenarios", nargs="+", choices=[*SCENARIOS, *JOBS], default=[*SCENARIOS, *JOBS])
    parser.add_argument("--policies", nargs="+", choices=CONTENDERS, default=list(CONTENDERS))
    parser.add_argument(
        "--seeds", default="0:20", help="START:STOP; seeds below 1000 were not used to develop the policy"
    )
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--batch", type=int, default=0, help="global batch size (default: 64 per worker)")
    parser.add_argument("--weights", type=Path, help="weights of the rl policy (default: the bundled ones)")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    weights = load_file(options.weights) if options.weights else pretrained_weights()
    seeds = range(*map(int, options.seeds.split(":")))
    usual_size = Size(options.workers, GlobalBatch(options.batch or 64 * options.workers))
    # Scenarios of one size are simulated together, which is much faster.
    by_size: dict[Size, dict[str, Scenario]] = {}
    for case in options.scenarios:
        scenario, size = JOBS.get(case) or (SCENARIOS[case], usual_size)
        by_size.setdefault(size, {})[case] = scenario
    ratios: dict[str, dict[str, FloatArray]] = {name: {} for name in options.policies}
    for size, scenarios in by_size.items():
        for name in options.policies:
            ratios[name] |= run(name, scenarios, seeds, size, weights)
    show(options.scenarios, options.policies, ratios)
    if options.json is not None:
        rows = [row(case, name, "ratio_to_oracle", ratios[name][case]) for case in options.scenarios for name in ratios]
        if "rl" in ratios:
            rows += [
                row(case, "rl", f"ratio_to_{rival}", ratios["rl"][case] / ratios[rival][case])
                for case in options.scenarios
                for rival in RIVALS
                if rival in ratios
            ]
        result.write(
            options.json, "batch_sizing", rows, ("numpy",), seeds=options.seeds, workers=options.workers, mode=MODE
        )


if __name__ == "__main__":
    main()
