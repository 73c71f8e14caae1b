"""Job time and pay of four real trainers under each batch policy: `python -m benchmarks.batch_processes [--json PATH]`.

Four processes on this machine train with the real All-Reduce, each throttled to a fraction of a core. All runs use the
same processes. `job_time` includes the first step, in which nothing is known about the machines. `pay_spread` is the
most samples credited to a trainer over the fewest, minus one.

`--record PATH` instead writes the telemetry of identical trainers with equal shares: the noise of the simulator.
"""

import argparse
import asyncio
import hashlib
import itertools
import json
import os
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.datasets import load_digits

from benchmarks.support import result
from harness.specs import UNKNOWN_DIGEST
from hydra_node.allreduce.core.policy import TRUSTED_PEERS
from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import Contribution
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.batching.planner import POLICIES
from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.manifest import NO_SEQUENCES, Bucket
from hydra_node.compute.engine.model import FlatModel, Gradient, Model
from hydra_node.compute.engine.program import Counts, load_program
from hydra_node.compute.engine.throttle import Throttle
from hydra_node.compute.engine.workload import StepReport, TrainingWorkload, WorkerOptions
from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.spec import TrainingSpec
from hydra_node.models import builtin, packaging
from hydra_node.models.memory_plan import Budget
from hydra_node.models.recipe import SmallModel
from hydra_node.p2p.host import Host
from hydra_node.system import allocator

MODE = result.Mode.UNPAID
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
FEEDS = (Feed(name="input", dtype="float32", shape=(8, 8)), Feed(name="label", dtype="int32"))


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

    def spec(self, seed: int, counts: Counts) -> TrainingSpec:
        return TrainingSpec.make(
            dataset="none",
            program="none",
            first_gradient=UNKNOWN_DIGEST,
            optimizer={"name": "adamw", "lr": 3e-3, "schedule": "linear"},
            global_batch=self.global_batch,
            steps=self.steps,
            audit_rate=0,
            shares=self.policy,
            seed=seed,
            **counts._asdict(),
        )


class RecordingWorkload(TrainingWorkload):
    """Keeps the compute time and overhead of each contribution, in seconds."""

    timings: tuple[tuple[float, float], ...] = ()

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        work = await super().contribute(step, ranges)
        self.timings += ((work.telemetry.compute_seconds, work.telemetry.overhead_seconds),)
        return work


class ContendedWorkload(RecordingWorkload):
    """Simulates background load that takes two thirds of the CPU for four of every sixteen steps."""

    def gradient(self, model: Model, samples: Samples, step: int) -> Gradient:
        throttle = Throttle.start(self._options.cpu_limit / 3, model.cpu_seconds)
        computed = super().gradient(model, samples, step)
        if step % 16 < 4:
            time.sleep(throttle.pause_seconds(is_last=True))
        return computed


def write_network(folder: Path) -> tuple[list[Path], Counts]:
    """Write the program of the demo's network into a new folder, and return its files and sizes."""
    with seeded(0):
        module = builtin.build(SmallModel.CNN, (8, 8), classes=10)
    folder.mkdir(parents=True)
    traced = packaging.trace(module, builtin.network_loss, FEEDS, [Bucket.of(NO_SEQUENCES, MICRO_BATCH)])
    counts = traced.write(folder, traced.fastest_plan(Budget()))
    return list(folder.iterdir()), counts


async def train(place: int, folder: str, bootstrap: str, runs: list[dict[str, Any]]) -> None:
    """Run one member through all runs, printing a line of JSON for each."""
    digits = load_digits()
    samples = Samples({"input": (digits.images / 16).astype(np.float32), "label": digits.target.astype(np.int32)})
    files, counts = write_network(Path(folder, "program"))
    async with Host.start(Path(folder), bootstrap=[bootstrap]) as host:
        for number, run in enumerate(Run(**fields) for fields in runs):
            spec = run.spec(number, counts)
            reports: list[StepReport] = []
            contended = run.case == "periodic" and place == TRAINERS - 1
            build = ContendedWorkload if contended else RecordingWorkload
            throttle = WorkerOptions(CASES[run.case][place])
            program = load_program(spec, files)
            workload = build(FlatModel.of(program), samples, host.peer_id, options=throttle, observer=reports.append)
            with workload:
                swarm = hashlib.sha256(f"run {number}".encode()).digest()
                members = CollectiveOptions(
                    min_members=TRAINERS, clip_slack=spec.clip, min_timeout=60.0, failure_timeout=60.0
                )
                await Collective(host.node, host.identity, swarm, workload, members, policy=TRUSTED_PEERS).run(
                    spec.steps
                )
            outcome = {
                # The first report also covers finding the peers, so the first step counts with its slowest member.
                "first": sum(workload.timings[0]),
                "later": sum(report.seconds for report in reports[1:]),
                "credited": reports[-1].credited,
                "timings": workload.timings,
            }
            print(json.dumps(outcome), flush=True)


async def measure(runs: list[Run]) -> list[list[dict[str, Any]]]:
    """Return each member's outcome of each run."""
    members: list[asyncio.subprocess.Process] = []
    outcomes = []
    with tempfile.TemporaryDirectory() as folder:
        async with Host.start(Path(folder, "first")) as host:
            try:
                for place in range(TRAINERS):
                    options = [place, f"{folder}/{place}", str(host.address), [asdict(run) for run in runs]]
                    command = [sys.executable, "-m", "benchmarks.batch_processes", "--member", json.dumps(options)]
                    # The limits are fractions of one core. More threads would exceed them and contend.
                    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
                    members.append(
                        await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, env=environment)
                    )
                for run in runs:
                    lines = [json.loads(await member.stdout.readline()) for member in members if member.stdout]
                    credited = [line["credited"] for line in lines]
                    print(f"{run}: {job_time(lines):.1f} s, credited {credited}", file=sys.stderr)
                    outcomes.append(lines)
            finally:
                for member in members:
                    if member.returncode is None:
                        member.kill()
                    await member.wait()
    return outcomes


def job_time(members: list[dict[str, Any]]) -> float:
    return float(max(member["first"] for member in members) + members[0]["later"])


def pay_spread(members: list[dict[str, Any]]) -> float:
    credited = [member["credited"] for member in members]
    return float(max(credited) / min(credited) - 1)


def record(path: Path, steps: int) -> None:
    """Write each trainer's compute times and overheads in units of 0.1 ms, one line per run."""
    runs = [Run(case, "equal", steps) for case in IDENTICAL for _ in range(RECORDINGS)]
    lines = []
    for index, (run, members) in enumerate(zip(runs, asyncio.run(measure(runs)), strict=True)):
        timings = [[[max(1, round(1e4 * step[part])) for step in one["timings"]] for one in members] for part in (0, 1)]
        trace = {"samples": run.global_batch // TRAINERS, "compute": timings[0], "overhead": timings[1]}
        lines.append(f'"{run.case} {index % RECORDINGS + 1}":{json.dumps(trace, separators=(",", ":"))}')
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def compare(runs: list[Run], rounds: int) -> list[result.Row]:
    """Return the job times, the speedups over equal shares in the same round, and identical trainers' pay spread."""
    outcomes = asyncio.run(measure(runs * rounds))
    found = {run: outcomes[index :: len(runs)] for index, run in enumerate(runs)}
    rows = []
    for run, repeats in found.items():
        times = [job_time(members) for members in repeats]
        rows.append(result.row(run.case, run.policy, "job_time", "s", times))
        if run.policy == "equal":
            continue
        if equal := found.get(Run(run.case, "equal", run.steps)):
            speedups = [job_time(members) / seconds for members, seconds in zip(equal, times, strict=True)]
            rows.append(result.row(run.case, run.policy, "speedup", "", speedups))
        if run.case in IDENTICAL:
            rows.append(
                result.row(run.case, run.policy, "pay_spread", "", [pay_spread(members) for members in repeats])
            )
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=[*IDENTICAL, "1:2:4:8"])
    parser.add_argument("--policies", nargs="+", choices=list(POLICIES), default=["equal", "rl"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    parser.add_argument("--record", type=Path, help="write the timing noise of identical trainers to this file")
    parser.add_argument("--member", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.member is not None:
        allocator.retain_freed_memory()
        asyncio.run(train(*options.member))
        return
    MODE.announce()
    if options.record is not None:
        record(options.record, options.steps)
    else:
        chosen = itertools.product(options.cases, options.policies)
        rows = compare([Run(*run, options.steps) for run in chosen], options.rounds)
        print(f"{'case':24}{'policy':12}{'metric':12}{'min':>9}{'median':>9}{'max':>9}")
        for row in rows:
            figures = "".join(f"{row[key]:9.3f}" for key in ("min", "median", "max"))
            print(f"{row['case']:24}{row['contender']:12}{row['metric']:12}{figures}")
        result.write(options.json, "batch_processes", rows, ("torch",), steps=options.steps, mode=MODE)


if __name__ == "__main__":
    main()
