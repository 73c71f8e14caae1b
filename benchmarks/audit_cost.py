"""What audits cost, and what cheating earns: `python -m benchmarks.audit_cost [--processes] [--json PATH]`.

Jobs of 300 one-minute steps are simulated at the terms that `job create` chooses on a public chain. A case is named by
its trainers and validators, whose machines are equal unless the name says otherwise.

    overhead    what all validators compute, as a share of what all trainers do
    waiting     the share of the training time in which trainers wait for a certificate
    steering    the probability that nobody replays one false contribution, or one false sum
    profit      a cheat's mean pay less its mean penalty, in penalties, if only the smallest member draws
    exposure    its pay from the step in which it is found onward, in penalties

With --processes, a smaller job runs in real processes on a devnet instead, and is compared with its simulation.
"""

import argparse
import asyncio
import json
import math
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
from sklearn.datasets import load_digits

from benchmarks.support import result
from benchmarks.support.result import Row
from benchmarks.support.virtual_committee import CHEAT, Cheating, Simulation
from examples.demo.cluster import SPONSOR, Cluster, Node
from harness.specs import UNKNOWN_DIGEST
from hydra_node.compute.spec import TrainingSpec, parse
from hydra_node.jobs.planning.plan import DEFAULT_AUDIT_RATE
from hydra_node.protocol.jobs import certification_timing, deterrence, estimate, pricing
from hydra_node.system.supervisor import Event
from hydra_validator.audit.timing import AuditTiming

MODE = result.Mode.PAID
HYDRA = 10**18
MAINNET = 1
REWARD = 10**6 * HYDRA  # with a small reward, the usual stake would be worth more hours, and audits would cost less
PARAMETERS, SAMPLES_PER_S = 1_250_000, 12.0  # like DistilBERT with LoRA on one core
UNEQUAL = [speed * 4 / 15 for speed in (8, 4, 2, 1)]
PROCESS_JOB = ("--model=cnn", "--steps=100", "--batch=2048", "--reward=1000 HYDRA", "--no-early-stopping")


class Case(NamedTuple):
    """A job, with each trainer's speed relative to a validator's."""

    speeds: Sequence[float]
    validators: int
    steps: int = 300


CASES = {
    "8x5": Case([1.0] * 8, 5),
    "32x12": Case([1.0] * 32, 12),
    "8x5, speeds 1:2:4:8": Case(UNEQUAL * 2, 5),
    "32x12, speeds 1:2:4:8": Case(UNEQUAL * 8, 12),
    "8x5, one trainer 20 times as fast": Case([20.0, *[1.0] * 7], 5),
    "8x5, 30 steps": Case([1.0] * 8, 5, steps=30),
    "32x12, 30 steps": Case([1.0] * 32, 12, steps=30),
}


def default_terms(case: Case) -> tuple[AuditTiming, pricing.JobPrice]:
    """Plan a job like `job create --min-trainers N` under the profile `public`. It assumes equal machines."""
    trainers = len(case.speeds)
    spec = TrainingSpec.make(
        dataset="dataset",
        program="program",
        first_gradient=UNKNOWN_DIGEST,
        parameters=PARAMETERS,
        optimizer={"name": "adamw", "lr": 1e-4},
        seed=0,
        steps=case.steps,
        global_batch=round(60 * SAMPLES_PER_S * trainers),
        min_trainers=trainers,
        audit_rate=DEFAULT_AUDIT_RATE,
    )
    market = pricing.MarketLimits(MAINNET, case.validators, HYDRA, 40 * HYDRA, 100 * HYDRA, highest_stake=10**5 * HYDRA)
    price = pricing.price(spec, SAMPLES_PER_S, market, REWARD)
    window = max(3600, estimate.TIME_MARGIN * estimate.audit_window(spec, SAMPLES_PER_S))
    return AuditTiming(
        spec, price.terms, certification_timing.committee_timing(MAINNET), 2 * 86_400, window, SAMPLES_PER_S
    ), price


def honest_jobs(name: str, case: Case, runs: int) -> list[Row]:
    timing, price = default_terms(case)
    jobs = [Simulation(timing, case.speeds, case.validators, seed).run() for seed in range(runs)]

    def unseen(job: Simulation, peer: str | None) -> float:
        seen = {each.step for member in job.members for each in member.replayed if each.peer in {peer, None}}
        return 1 - len(seen) / case.steps

    stake_hours = price.terms.stake / (price.terms.rate_per_sample * SAMPLES_PER_S * 3600)
    figures = {
        ("overhead", "share"): [job.overhead for job in jobs],
        ("waiting", "share"): [job.waited / job.trained_at for job in jobs],
        ("planned overhead", "share"): [price.overhead],
        ("fee", "share of the pay"): [price.fee / price.pay],
        ("stake", "hours of pay"): [stake_hours],
        ("replays after the last step", "s"): [job.now - job.trained_at for job in jobs],
        ("steering by a contribution", "probability"): [unseen(job, CHEAT) for job in jobs],
        ("steering by a sum", "probability"): [unseen(job, None) for job in jobs],
    }
    return [result.row(name, "hydra", metric, unit, values) for (metric, unit), values in figures.items()]


def cheated_jobs(name: str, case: Case, cheating: Cheating, runs: int) -> list[Row]:
    timing, price = default_terms(case)
    penalty = float(deterrence.penalty(price.terms.stake))
    profits, exposures = [], []
    for seed in range(runs):
        job = Simulation(timing, case.speeds, case.validators, seed, cheating).run()
        profits.append(job.cheats_pay() / penalty - (job.found is not None))
        if job.found is not None:
            exposures.append(job.cheats_pay(job.found) / penalty)
    figures = {
        "profit": [statistics.fmean(profits)],
        "standard error of the profit": [statistics.stdev(profits) / math.sqrt(runs)],
        "exposure": exposures,
    }
    contender = f"a cheat that {cheating.value}"
    return [result.row(name, contender, metric, "penalties", values) for metric, values in figures.items()]


async def in_processes(folder: Path, runs: int) -> list[Row]:
    """Run a job with two trainers and two validators, and simulate it at the same terms."""
    trainers, validators = [Node("ann"), Node("ben")], [Node("first"), Node("second")]
    digits = load_digits()
    np.savez(folder / "digits.npz", X=(digits.images / 16).astype("f4"), y=digits.target)
    replays: list[Event] = []

    def listen(_name: str, event: Event) -> None:
        if event["event"] == "replayed":
            replays.append(event)

    async with Cluster.start(folder, trainers, validators, listen) as cluster:
        await cluster.open_job(f"--data={folder / 'digits.npz'}", *PROCESS_JOB)
        await cluster.event("ann", "step")
        before = [_cpu_seconds(cluster, nodes) for nodes in (trainers, validators)]
        await cluster.event("ann", "trained")
        training = _cpu_seconds(cluster, trainers) - before[0]
        validating = _cpu_seconds(cluster, validators) - before[1]
        terms = cluster.client.training.terms((await cluster.finish()).job)
        plan = await cluster.event(SPONSOR, "plan")

    spec = parse(json.dumps(plan["spec"]).encode())
    limits = plan["duration_seconds"], plan["window_seconds"]
    timing = AuditTiming(spec, terms, certification_timing.DEVNET_TIMING, *limits, plan["samples_per_s"])
    jobs = [Simulation(timing, [1.0, 1.0], len(validators), seed).run() for seed in range(runs)]
    samples = spec.steps * spec.global_batch
    figures = {
        ("simulated", "replayed samples"): [job.replayed_samples / samples for job in jobs],
        ("processes", "replayed samples"): [sum(each["samples"] for each in replays) / samples],
        ("simulated", "overhead"): [job.overhead for job in jobs],
        ("processes", "overhead"): [sum(each["seconds"] for each in replays) / training],
        ("processes", "overhead with polling and signatures"): [validating / training],
    }
    rows = [result.row("2x2", contender, metric, "share", values) for (contender, metric), values in figures.items()]
    return [*rows, result.row("2x2", "processes", "a trainer's step", "CPU s", [training / len(trainers) / spec.steps])]


def _cpu_seconds(cluster: Cluster, nodes: Sequence[Node]) -> float:
    roots = [psutil.Process(cluster[node.name].process.pid) for node in nodes]
    return sum(sum(each.cpu_times()[:4]) for root in roots for each in (root, *root.children(recursive=True)))


def _printed(rows: list[Row]) -> list[Row]:
    for row in rows:
        spread = f" ({row['min']:.3f} to {row['max']:.3f})" if row["n"] > 1 else ""
        print(f"{row['case']}; {row['contender']}; {row['metric']}: {row['median']:.3f}{spread} {row['unit']}")
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5, help="of each honest job; ten times as many have a cheat")
    parser.add_argument("--processes", action="store_true", help="compare the simulation with a real job")
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    MODE.announce()
    rows = []
    if arguments.processes:
        with tempfile.TemporaryDirectory() as folder:
            rows = _printed(asyncio.run(in_processes(Path(folder), 10 * arguments.runs)))
    else:
        for name, case in CASES.items():
            rows += _printed(honest_jobs(name, case, arguments.runs))
            for cheating in (Cheating.SKIPS, Cheating.RACES):
                rows += _printed(cheated_jobs(name, case, cheating, 10 * arguments.runs))
    result.write(arguments.json, "audit_cost", rows, mode=MODE)


if __name__ == "__main__":
    main()
