"""Job time and pay of four real trainers under each batch policy: `python -m benchmarks.batch_processes [--json PATH]`.

Each run is a paid job on a private devnet, from its plan to its settlement, with one validator and four trainers that
are throttled to fractions of a core. `job_time` lasts from the start of the first step, in which nothing is known about
the machines, until every trainer has applied the last. It includes any wait for the validator. `pay_spread` is the
highest payment to a trainer over the lowest, minus one. Logs stay in a `.files` folder beside the results.

`--record PATH` instead writes the telemetry of identical trainers with equal shares: the noise of the simulator.
"""

import argparse
import asyncio
import itertools
import json
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from sklearn.datasets import load_digits

from benchmarks.support import result
from examples.demo import workspace
from examples.demo.cluster import Cluster, Node
from hydra_node.batching.planner import POLICIES
from hydra_node.system.supervisor import Event

MODE = result.Mode.PAID
TRAINERS = 4
CASES = {
    "identical": (0.25, 0.25, 0.25, 0.25),
    "small": (1.0, 1.0, 1.0, 1.0),  # identical too, with steps so short that scheduling delays dominate
    "1:2:4:8": (0.05, 0.1, 0.2, 0.4),
    "periodic": (0.4, 0.2, 0.15, 0.4),  # the last is three times slower for four of every sixteen steps
}
IDENTICAL = ("identical", "small")
RECORDINGS = 2  # of each identical case
MICRO_BATCH = 8
DURATION_SECONDS = 3600  # the default is planned for trainers with a whole core


@dataclass(frozen=True)
class Run:
    """One job of `steps` steps."""

    case: str
    policy: str
    steps: int

    @property
    def global_batch(self) -> int:
        """Large enough to be compute-bound, except in the case `small`."""
        return 128 if self.case == "small" else 2048

    def trainers(self) -> list[Node]:
        arguments = [[f"--cpu-limit={limit}"] for limit in CASES[self.case]]
        if self.case == "periodic":
            arguments[-1].append("--contended")
        return [Node(f"trainer-{place + 1}", tuple(each)) for place, each in enumerate(arguments)]


class Measurement(NamedTuple):
    """A settled job: its `job_time` in seconds, and each trainer's `paid` wei and `telemetry` by step."""

    job_time: float
    paid: list[int]
    telemetry: list[list[Event]]

    @property
    def pay_spread(self) -> float:
        return max(self.paid) / min(self.paid) - 1


class TimedCluster(Cluster):
    """A cluster whose trainers run `benchmarks.support.timed_trainer`."""

    async def start_trainers(self, stake: str) -> None:
        for node in self.trainers:
            await self.spawn(node, "benchmarks.support.timed_trainer", "--stake", stake)


async def run_job(folder: Path, run: Run, seed: int) -> Measurement:
    """Train the demo's network on scikit-learn's digits, with all files in the empty `folder`."""
    digits = load_digits()
    data = folder / "digits.npz"
    np.savez(data, X=(digits.images / 16).astype(np.float32), y=digits.target)
    trainers = run.trainers()
    started_at: list[float] = []
    finished_at: list[float] = []

    def observe(_name: str, event: Event) -> None:
        if event["event"] == "step" and event["compute"]:
            started_at.append(event["compute"]["started"])
        elif event["event"] == "trained":
            finished_at.append(time.time())

    async with TimedCluster.start(folder, trainers, [Node("validator")], observe, cleanup=True) as cluster:
        await cluster.open_job(
            *("--model=cnn", f"--data={data}", f"--min-trainers={TRAINERS}", f"--seed={seed}"),
            reward="100 HYDRA",  # with more, the default stake would exceed what the validator accepts
            batch=run.global_batch,
            steps=run.steps,
            micro_batch=MICRO_BATCH,
            validation_split=0,
            duration=DURATION_SECONDS,
            spec={"shares": run.policy},
        )
        outcome = await cluster.finish()
    paid = [outcome.accounts[node.name].paid for node in trainers]
    telemetry = [[each for each in cluster[node.name].events if each["event"] == "telemetry"] for node in trainers]
    job_time = max(finished_at) - min(started_at)
    samples = [outcome.accounts[node.name].samples for node in trainers]
    print(f"{run}: {job_time:.1f} s, certified samples {samples}", file=sys.stderr)
    return Measurement(job_time, paid, telemetry)


def measure(root: Path, runs: list[Run]) -> list[Measurement]:
    """Run the jobs one after another, each in its own folder within `root`."""
    measurements = []
    for number, run in enumerate(runs):
        folder = root / f"run-{number}"
        folder.mkdir()
        measurements.append(asyncio.run(run_job(folder, run, seed=number)))
    return measurements


def record(root: Path, path: Path, steps: int) -> None:
    """Write each trainer's compute times and overheads in units of 0.1 ms, one line per run."""
    runs = [Run(case, "equal", steps) for case in IDENTICAL for _ in range(RECORDINGS)]
    lines = []
    for index, (run, measured) in enumerate(zip(runs, measure(root, runs), strict=True)):
        trace: dict[str, object] = {"samples": run.global_batch // TRAINERS}
        for part in ("compute", "overhead"):
            trace[part] = [[max(1, round(1e4 * step[part])) for step in trainer] for trainer in measured.telemetry]
        lines.append(f'"{run.case} {index % RECORDINGS + 1}":{json.dumps(trace, separators=(",", ":"))}')
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def compare(root: Path, runs: list[Run], rounds: int) -> list[result.Row]:
    """Return the job times, the speedups over equal shares in the same round, and identical trainers' pay spread."""
    outcomes = measure(root, runs * rounds)
    found = {run: outcomes[index :: len(runs)] for index, run in enumerate(runs)}
    rows = []
    for run, repeats in found.items():
        times = [each.job_time for each in repeats]
        rows.append(result.row(run.case, run.policy, "job_time", "s", times))
        if run.policy == "equal":
            continue
        if equal := found.get(Run(run.case, "equal", run.steps)):
            speedups = [each.job_time / seconds for each, seconds in zip(equal, times, strict=True)]
            rows.append(result.row(run.case, run.policy, "speedup", "", speedups))
        if run.case in IDENTICAL:
            rows.append(result.row(run.case, run.policy, "pay_spread", "", [each.pay_spread for each in repeats]))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=[*IDENTICAL, "1:2:4:8"])
    parser.add_argument("--policies", nargs="+", choices=list(POLICIES), default=["equal", "rl"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--json", type=Path, default=Path("build/bench-batch_processes.json"), help="result file")
    parser.add_argument("--record", type=Path, help="write the timing noise of identical trainers to this file")
    options = parser.parse_args()
    MODE.announce()
    with workspace.locked(options.json) as root:
        if options.record is not None:
            record(root, options.record, options.steps)
            return
        chosen = itertools.product(options.cases, options.policies)
        rows = compare(root, [Run(*run, options.steps) for run in chosen], options.rounds)
    print(f"{'case':24}{'policy':12}{'metric':12}{'min':>9}{'median':>9}{'max':>9}")
    for row in rows:
        figures = "".join(f"{row[key]:9.3f}" for key in ("min", "median", "max"))
        print(f"{row['case']:24}{row['contender']:12}{row['metric']:12}{figures}")
    result.write(options.json, "batch_processes", rows, steps=options.steps, mode=MODE)


if __name__ == "__main__":
    main()
