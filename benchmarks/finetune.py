"""A paid, audited fine-tuning job against plain transformers at equal samples.

    python -m benchmarks.finetune --model MODEL --data PATH [--speed | --trainer] [--json OUT] [--minutes N] [OPTIONS]

OPTIONS are those of `job create`, which include `--file` for the keys of a job file.

The job runs through the command line on a private devnet: three honest trainers, of which one is killed and restarted,
a cheating trainer and two validators, with mixed instruction sets and thread counts. The cheat flips one bit of each
gradient, and each validator replays half of the steps. This measures detection, and not the damage that other
attacks could do.

`plain` starts from the same weights and trains on the same rows in each step. `start`, `plain` and `hydra` (the
exported folder) are evaluated by the same code on the same held-out rows. `paid_fraction` is the payment on chain over
the price of the samples in certified steps; for `hydra`, it and `slashed` cover the honest participants. `distance`
is the L2 distance between the weights of `hydra` and `plain`, relative to how far `plain` moved.

With `--speed` there are no faults: two one-core trainers and a validator run a job that takes one core ten minutes.
`seconds` and `cpu_seconds` of `hydra` run from `job create --out` until the model is exported and the trainers are
paid, and cover every process, the chain included.
Those of `plain` cover loading and training the model on one core, but not the imports. Neither includes an evaluation.
`benchmarks.support.uneven_texts` makes data whose lengths vary widely.

With `--trainer` there is no chain. One thread takes ten steps (`--measured-steps`) of a default job, of which only
`--lora`, `--batch`, `--micro-batch` and `--max-length` can be changed. `hydra/2` and `hydra/4` are the sums over two
and four trainers, each of which reads an equal share, computes its gradient and updates the weights. `plain` takes the
whole step. `computed_per_real_token` shows the padding, and `sponsor` the time to trace, check and store the program.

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

import torch
from rich.console import Console

from benchmarks.support import result, trainer_cost
from benchmarks.support.stopwatch import Stopwatch
from examples.demo import program, workspace
from examples.demo.cluster import SPONSOR, Cluster, Node, Outcome
from examples.demo.screen import Screen
from harness import finetune_job
from harness.job_data import JobData, export
from harness.plain_finetune import compare
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.errors import HydraError
from hydra_node.system import allocator
from hydra_node.system.supervisor import Event

MODE = result.Mode.PAID
KILLED = Node("killed")
CHEAT = Node("cheat", attack="bit-flip@0")
HONEST = (Node("trainer-a", ("--threads", "2")), Node("trainer-b", env={"NUMBA_CPU_NAME": "generic"}), KILLED)
VALIDATORS = (Node("validator-a"), Node("validator-b"))
WORK_SHARE = 0.65  # of the total time; the rest is startup and settlement
PASSES = 5  # over each sample: the job, the baseline, audits, evaluation, and the slowdown from shared cores
AUDIT_RATE = 0.5  # the job has few steps, and the cheat must be caught in the first of them
RESTART_SECONDS = 120
UNITS = {"loss": "nats", "slashed": "HYDRA", "paid": "HYDRA"}
MAX_TIME_RATIO = 0.8
MAX_CPU_RATIO = 1.5
MAX_TRAINER_RATIO = 1.1
MAX_SECONDS_BEFORE, MAX_SECONDS_AFTER = 45, 20


class Report:
    """Figures and checks, saved after every addition."""

    def __init__(self, path: Path, **details: Any) -> None:
        self.path, self.details = path, details
        self.rows: list[result.Row] = []
        self.checks: dict[str, bool] = {}
        self.screen = Screen(Console(stderr=True, force_terminal=False))
        self.note = self.screen.stage
        self.stopwatch = Stopwatch()

    def observe(self, name: str, event: Event) -> None:
        self.stopwatch.observe(name, event)
        self.screen.event(name, event)

    def add(self, contender: str, **figures: float) -> None:
        for metric, value in figures.items():
            unit = "s" if "seconds" in metric else UNITS.get(metric, "")
            self.rows.append(result.row("finetune", contender, metric, unit, [value]))
        self.save()

    def save(self) -> None:
        packages = ("torch", "transformers", "peft")
        result.write(self.path, "finetune", self.rows, packages, checks=self.checks, mode=MODE, **self.details)


async def run_job(folder: Path, options: Sequence[str], minutes: float, report: Report) -> JobData:
    async with Cluster.start(folder, [*HONEST, CHEAT], VALIDATORS, report.observe, cleanup=True) as cluster:
        cluster.stall_seconds = max(cluster.stall_seconds, 60 * minutes)
        schedule, options = await finetune_job.fit_job(cluster, options, 60 * minutes * WORK_SHARE, PASSES)
        report.note(str(schedule))
        if SPONSOR in cluster.participants:
            # A job on little data would end before the killed trainer is back.
            speed = (await cluster.event(SPONSOR, "plan"))["samples_per_s"] * (len(HONEST) - 1)
            limit = f"--cpu-limit={min(1, max(0.05, schedule.steps * schedule.batch / speed / RESTART_SECONDS)):.2f}"
            cluster.trainers = [replace(node, arguments=(*node.arguments, limit)) for node in cluster.trainers]
        await cluster.open_job(*options, audit_rate=AUDIT_RATE)

        def has_worked_without_cheat() -> bool:
            step = cluster[KILLED.name].last("step")
            return step is not None and step["launch"] > 1 and step["loss"] is not None

        await cluster.until(has_worked_without_cheat, "a contribution after the cheat's expulsion")
        report.note("killing and restarting a trainer")
        killed_at = time.time_ns()
        await cluster.kill_and_restart(KILLED.name)
        outcome = await cluster.finish()
        report.details["peak_memory_bytes"] = cluster.peak_memory
        add_payments(outcome, cluster.peer(KILLED.name), killed_at, report)
        return await export(cluster, outcome)


async def run_without_faults(folder: Path, options: Sequence[str], minutes: float, report: Report) -> JobData:
    trainers = [Node(name, ("--threads", "1")) for name in ("trainer-a", "trainer-b")]
    async with Cluster.start(folder, trainers, VALIDATORS[:1], report.observe, cleanup=True) as cluster:
        if not any(option.startswith(("--steps", "--epochs")) for option in options):
            await cluster.command("job", "create", *options, "--dry-run")
            plan = await cluster.event(SPONSOR, "plan")
            epochs = 60 * minutes * plan["samples_per_s"] / plan["train_samples"]
            options = [*options, f"--epochs={epochs}"]
        await cluster.open_job(*options, f"--out={folder / 'model'}", early_stopping=False)
        outcome = await cluster.finish()
        accounts = [outcome.accounts[node.name] for node in trainers]
        report.checks["honest work is paid in full"] = all(each.paid == each.owed > 0 for each in accounts)
        return await export(cluster, outcome)


def measure_trainer(folder: Path, model: str, data: str, given: Sequence[str], report: Report) -> None:
    torch.set_num_threads(1)
    trainer_cost.measure(folder, model, data, given, add=report.add, note=report.note)
    ratio = max(row["median"] for row in report.rows if row["metric"] == "cpu_ratio")
    report.checks[f"at most {MAX_TRAINER_RATIO} times the CPU time for each sample"] = ratio <= MAX_TRAINER_RATIO


def measure_job(folder: Path, arguments: argparse.Namespace, given: Sequence[str], report: Report) -> None:
    _, options = finetune_job.model_options(folder, arguments.model, given, report.note, full=not arguments.speed)
    options = ["--data", arguments.data, *options]
    if arguments.speed:
        torch.set_num_threads(1)
        data = program.run(run_without_faults(folder, options, arguments.minutes or 10, report))
    else:
        data = program.run(run_job(folder, options, arguments.minutes or 15, report))
    report.add("hydra", **report.stopwatch.figures())
    report.details |= {"spec": data.spec.to_dict(), "held_out": len(data.held_out)}
    report.checks |= compare(folder, data, report.add, report.note)
    if arguments.speed:
        check_speed(report)


def check_speed(report: Report) -> None:
    hydra = report.stopwatch.figures()
    plain = {row["metric"]: row["median"] for row in report.rows if row["contender"] == "plain"}
    cpu_ratio = hydra["cpu_seconds"] / plain["cpu_seconds"]
    time_ratio = hydra["seconds"] / plain["seconds"]
    report.add("hydra", time_ratio=time_ratio, cpu_ratio=cpu_ratio)
    report.checks |= {
        f"at most {MAX_TIME_RATIO} times the time": time_ratio <= MAX_TIME_RATIO,
        f"at most {MAX_CPU_RATIO} times the CPU time": cpu_ratio <= MAX_CPU_RATIO,
        f"first step within {MAX_SECONDS_BEFORE} s": hydra["seconds_to_first_step"] <= MAX_SECONDS_BEFORE,
        f"pay and export within {MAX_SECONDS_AFTER} s": hydra["seconds_after_last_step"] <= MAX_SECONDS_AFTER,
    }


def add_payments(outcome: Outcome, killed: str, killed_at: int, report: Report) -> None:
    cheat, honest = outcome.accounts[CHEAT.name], [outcome.accounts[node.name] for node in HONEST]
    slashed = sum(outcome.accounts[node.name].slashed for node in (*HONEST, *VALIDATORS))
    incarnations = [
        step.incarnations[step.members.index(killed)]
        for step in outcome.steps
        if killed in step.contributors and step.ranges.get(killed)
    ]
    # An incarnation is the time in nanoseconds at which a member began to take part in a launch.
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


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--model", required=True, help="hub name or folder")
    parser.add_argument("--data", required=True, help="as for job create")
    parser.add_argument("--json", type=Path, default=Path("build/bench-finetune.json"), help="result file")
    parser.add_argument("--minutes", type=float, help="approximate duration (15); with --speed, that of plain (10)")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--trainer", action="store_true", help="compare only what a sample costs a trainer")
    mode.add_argument("--speed", action="store_true", help="inject no faults, and compare the time with one core's")
    arguments, given = parser.parse_known_args()
    MODE.announce()
    allocator.retain_freed_memory()
    report = Report(arguments.json, model=arguments.model, data=Path(arguments.data).name)
    with workspace.locked(arguments.json) as folder:
        report.checks["completed"] = False
        report.save()
        if arguments.trainer:
            measure_trainer(folder, arguments.model, arguments.data, given, report)
        else:
            measure_job(folder, arguments, given, report)
        report.checks["completed"] = True
        report.save()
    for row in sorted(report.rows, key=lambda row: row["metric"]):
        print(f"{row['metric']:<24} {row['contender']:<7} {row['median']:>10.5g} {row['unit']}")
    for name, passed in report.checks.items():
        print(f"{'passed' if passed else 'FAILED'}: {name}")
    return 0 if all(report.checks.values()) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except HydraError as error:
        sys.exit(f"finetune: {error}")
