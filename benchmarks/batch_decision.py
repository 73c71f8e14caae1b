"""How long the leader takes to share a batch: `python -m benchmarks.batch_decision [--workers N] [--json PATH]`.

Each decision takes in every member's report of the step before and gives the shares of the next one. Time is that of
the deciding thread, which does not count when other programs run. It does not show how long the reports travel.
"""

import argparse
import time
from pathlib import Path

import numpy as np

from benchmarks import result
from hydra_node.batching.planner import POLICIES, SharePlanner
from hydra_node.batching.telemetry import Telemetry

NOT_COUNTED = 20


def decide(policy: str, workers: int, steps: int) -> list[float]:
    """Seconds of each decision for a swarm whose members differ in speed and latency."""
    luck = np.random.default_rng(1)
    members = [f"member {place}" for place in range(workers)]
    per_sample = 0.002 * luck.lognormal(0, 0.8, workers)
    planner = SharePlanner(policy)
    reports: dict[str, Telemetry] = {}
    seconds = []
    for _ in range(NOT_COUNTED + steps):
        began = time.thread_time()
        plan = planner.plan(64 * workers, members, reports)
        seconds.append(time.thread_time() - began)
        noise, overhead = luck.lognormal(0, 0.03, workers), 0.08 * luck.lognormal(0, 0.1, workers)
        for place, member in enumerate(members):
            share = plan.shares[member]
            reports[member] = Telemetry(share, share * per_sample[place] * noise[place], overhead[place], 0.0)
    return seconds[NOT_COUNTED:]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, default=64)
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--json", type=Path, help="write the report here")
    options = parser.parse_args()
    found = {policy: decide(policy, options.workers, options.steps) for policy in POLICIES}
    case = f"{options.workers} members"
    print(f"{case:12}{'median':>9}{'p99':>9}{'max':>9}  ms a decision")
    rows = []
    for policy, seconds in found.items():
        rows.append(result.row(case, policy, "decision", "s", seconds))
        rows[-1]["p99"] = float(np.percentile(seconds, 99))
        print(f"{policy:12}" + "".join(f"{rows[-1][key] * 1000:9.2f}" for key in ("median", "p99", "max")))
    result.write(options.json, "batch_decision", rows, ("numpy",))


if __name__ == "__main__":
    main()
