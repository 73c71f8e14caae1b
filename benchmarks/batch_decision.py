"""Latency of batch planning: `python -m benchmarks.batch_decision [--workers N] [--json PATH]`.

In each decision the leader turns the members' telemetry into the next step's local batch sizes. The measurement is
thread CPU time, so it excludes background load and the network latency of the telemetry.
"""

import argparse
import time
from pathlib import Path

import numpy as np

from benchmarks.support import result
from hydra_node.batching.planner import POLICIES, BatchPlanner
from hydra_node.batching.telemetry import Telemetry

WARMUP_STEPS = 20


def decide(policy: str, workers: int, steps: int) -> list[float]:
    """Return the seconds per decision for a swarm with heterogeneous speeds and latencies."""
    rng = np.random.default_rng(1)
    members = [f"member {place}" for place in range(workers)]
    per_sample = 0.002 * rng.lognormal(0, 0.8, workers)
    planner = BatchPlanner(policy)
    reports: dict[str, Telemetry] = {}
    seconds = []
    for _ in range(WARMUP_STEPS + steps):
        began = time.thread_time()
        plan = planner.plan(64 * workers, members, reports)
        seconds.append(time.thread_time() - began)
        noise, overhead = rng.lognormal(0, 0.03, workers), 0.08 * rng.lognormal(0, 0.1, workers)
        for place, member in enumerate(members):
            share = plan.sizes[member]
            reports[member] = Telemetry(share, share * per_sample[place] * noise[place], overhead[place], 0.0)
    return seconds[WARMUP_STEPS:]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, default=64)
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    found = {policy: decide(policy, options.workers, options.steps) for policy in POLICIES}
    case = f"{options.workers} members"
    print(f"{case:12}{'median':>9}{'p99':>9}{'max':>9}  ms per decision")
    rows = []
    for policy, seconds in found.items():
        rows.append(result.row(case, policy, "decision", "s", seconds))
        rows[-1]["p99"] = float(np.percentile(seconds, 99))
        print(f"{policy:12}" + "".join(f"{rows[-1][key] * 1000:9.2f}" for key in ("median", "p99", "max")))
    result.write(options.json, "batch_decision", rows, ("numpy",))


if __name__ == "__main__":
    main()
