"""A paid, audited fine-tuning job against plain transformers at equal samples.

    python -m benchmarks.finetune --model MODEL --data PATH [--json OUT] [--minutes 15] [options of job create]

The job runs through the command line on a private devnet: three honest trainers, of which one is killed and restarted,
a cheating trainer and two validators, with mixed instruction sets and thread counts. The cheat flips one bit of each
gradient, and each validator replays half of the steps. This measures detection, and not the damage that other
attacks could do.

`plain` starts from the same weights and trains on the same rows in each step. `start`, `plain` and `hydra` (the
exported folder) are evaluated by the same code on the same held-out rows. `paid_fraction` is the payment on chain over
the price of the samples in certified steps; for `hydra`, it and `slashed` cover the honest participants. `distance`
is the L2 distance between the weights of `hydra` and `plain`, relative to how far `plain` moved.

Results are written as they arrive; logs and the model stay in a `.files` folder beside them. Exits with status 1 if a
check fails. The size of the job follows from a speed measurement, so the machine should be otherwise idle.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from rich.console import Console

from benchmarks.support import result
from benchmarks.support.plain_finetune import PlainModel
from hydra_node import allocator
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.console import session
from hydra_node.demo import finetune_job, workspace
from hydra_node.demo.cluster import SPONSOR, Cluster, Node, Outcome
from hydra_node.demo.finetune_job import JobData
from hydra_node.demo.screen import Screen
from hydra_node.errors import HydraError

KILLED = Node("killed")
CHEAT = Node("cheat", ("--adversary", "bit-flip@0"))
HONEST = (Node("trainer-a", ("--threads", "2")), Node("trainer-b", env={"NUMBA_CPU_NAME": "generic"}), KILLED)
VALIDATORS = (Node("validator-a"), Node("validator-b"))
WORK_SHARE = 0.65  # of the total time; the rest is startup and settlement
PASSES = 5  # over each sample: the job, the baseline, audits, evaluation, and the slowdown from shared cores
AUDIT_RATE = 0.5  # the job has few steps, and the cheat must be caught in the first of them
STALL_SECONDS = 600  # the default assumes that every participant has a machine of its own
RESTART_SECONDS = 120
UNITS = {"loss": "nats", "slashed": "HYDRA", "paid": "HYDRA", "time": "s"}


class Report:
    """Figures and checks, saved after every addition."""

    def __init__(self, path: Path, **details: Any) -> None:
        self.path, self.details = path, details
        self.rows: list[result.Row] = []
        self.checks: dict[str, bool] = {}
        self.screen = Screen(Console(stderr=True, force_terminal=False))
        self.note = self.screen.stage

    def add(self, contender: str, **figures: float) -> None:
        self.rows += [result.row("finetune", contender, k, UNITS.get(k, ""), [v]) for k, v in figures.items()]
        self.save()

    def save(self) -> None:
        packages = ("torch", "transformers", "peft")
        result.write(self.path, "finetune", self.rows, packages, checks=self.checks, **self.details)


async def run_job(folder: Path, options: Sequence[str], minutes: float, report: Report) -> JobData:
    async with Cluster.start(folder, [*HONEST, CHEAT], VALIDATORS, report.screen.event, cleanup=True) as cluster:
        cluster.stall_seconds = max(cluster.stall_seconds, 60 * minutes)
        schedule, options = await finetune_job.fit_job(cluster, options, 60 * minutes * WORK_SHARE, PASSES)
        report.note(str(schedule))
        if SPONSOR in cluster.participants:
            # A job on little data would end before the killed trainer is back.
            speed = (await cluster.event(SPONSOR, "plan"))["samples_per_s"] * (len(HONEST) - 1)
            limit = f"--cpu-limit={min(1, max(0.05, schedule.steps * schedule.batch / speed / RESTART_SECONDS)):.2f}"
            cluster.trainers = [replace(node, arguments=(*node.arguments, limit)) for node in cluster.trainers]
        started = time.monotonic()
        await cluster.open_job(f"--audit-rate={AUDIT_RATE}", f"--stall-seconds={STALL_SECONDS}", *options)

        def has_worked_without_cheat() -> bool:
            step = cluster[KILLED.name].last("step")
            return step is not None and step["attempt"] > 1 and step["loss"] is not None

        await cluster.until(has_worked_without_cheat, "a contribution after the cheat's expulsion")
        report.note("killing and restarting a trainer")
        killed_at = time.time_ns()
        await cluster.kill_and_restart(KILLED.name)
        outcome = await cluster.finish()
        report.details["peak_memory_bytes"] = cluster.peak_memory
        report.add("hydra", time=time.monotonic() - started)
        add_payments(outcome, cluster.peer(KILLED.name), killed_at, report)
        return await finetune_job.export(cluster, outcome)


def add_payments(outcome: Outcome, killed: str, killed_at: int, report: Report) -> None:
    cheat, honest = outcome.accounts[CHEAT.name], [outcome.accounts[node.name] for node in HONEST]
    slashed = sum(outcome.accounts[node.name].slashed for node in (*HONEST, *VALIDATORS))
    incarnations = [
        step.incarnations[step.members.index(killed)]
        for step in outcome.steps
        if killed in step.contributors and step.ranges.get(killed)
    ]
    # An incarnation is the time in nanoseconds at which a member began to take part in an attempt.
    returned = sum(each > killed_at for each in incarnations)
    report.details["accounts"] = {name: asdict(account) for name, account in outcome.accounts.items()}
    report.checks |= {
        "honest work is paid in full": all(each.paid == each.owed > 0 for each in honest),
        "no honest stake is slashed": not slashed,
        "the killed trainer contributes again": returned > 0,
        "the cheat is slashed": cheat.slashed > 0,
    }
    paid = sum(each.paid for each in honest) / sum(each.owed for each in honest)
    samples = sum(each.samples for each in outcome.accounts.values())
    report.add(
        "hydra", paid_fraction=paid, slashed=slashed / HYDRA_TOKEN.unit, samples=samples, steps_after_restart=returned
    )
    report.add(
        "cheat",
        caught=int(cheat.slashed > 0),
        slashed=cheat.slashed / HYDRA_TOKEN.unit,
        paid=cheat.paid / HYDRA_TOKEN.unit,
    )


def compare(folder: Path, data: JobData, report: Report) -> None:
    report.details |= {"spec": data.spec.model_dump(mode="json"), "held_out": len(data.held_out)}
    report.note("evaluating the exported and the initial model")
    exported = PlainModel(folder / "model", data)
    report.add("hydra", **(hydra := exported.evaluate()))
    model = PlainModel(folder / "initial", data)
    report.add("start", **(start := model.evaluate()))
    initial, started = model.weights(), time.monotonic()
    model.train(report.note)
    report.add("plain", time=time.monotonic() - started, samples=sum(map(len, data.batches)))
    report.add("plain", **(plain := model.evaluate()))
    final = model.weights()
    report.add("hydra", distance=float(final.dist(exported.weights()) / final.dist(initial)))
    if "accuracy" not in plain:
        report.checks["within 1% of plain"] = abs(hydra["loss"] / plain["loss"] - 1) <= 0.01
        report.checks["5% better than the start"] = hydra["loss"] <= 0.95 * start["loss"]
    else:
        report.checks["within 1 point of plain"] = abs(hydra["accuracy"] - plain["accuracy"]) <= 0.01
        report.checks["5 points better than the start"] = hydra["accuracy"] >= start["accuracy"] + 0.05


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--model", required=True, help="hub name or folder")
    parser.add_argument("--data", required=True, help="as for job create")
    parser.add_argument("--json", type=Path, default=Path("build/bench-finetune.json"), help="result file")
    parser.add_argument("--minutes", type=float, default=15, help="approximate duration, including the baseline")
    arguments, given = parser.parse_known_args()
    allocator.retain_freed_memory()
    report = Report(arguments.json, model=arguments.model, data=Path(arguments.data).name)
    with workspace.locked(arguments.json) as folder:
        report.checks["completed"] = False
        report.save()
        _, options = finetune_job.model_options(arguments.model, given, report.note, full=True)
        data = session.run(run_job(folder, ["--data", arguments.data, *options], arguments.minutes, report))
        compare(folder, data, report)
        report.checks["completed"] = True
        report.save()
    for row in sorted(report.rows, key=lambda row: row["metric"]):
        print(f"{row['metric']:<20} {row['contender']:<6} {row['median']:>10.5g} {row['unit']}")
    for name, passed in report.checks.items():
        print(f"{'passed' if passed else 'FAILED'}: {name}")
    return 0 if all(report.checks.values()) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except HydraError as error:
        sys.exit(f"finetune: {error}")
