"""Settlement, disk and memory of paid jobs with large vectors: two honest trainers and one validator in real processes.

    python -m benchmarks.large_models --mnist FOLDER --gsm8k FILE [--case 10M-limited] [--json OUT]

The 10M cases train an MLP for 40 steps; `10M-limited` caps the trainers' uploads at 2 MB/s. `135M` fine-tunes all of
SmolLM2-135M for three steps. The exit status is 1 unless all work is paid and nobody is slashed.
"""

import argparse
import asyncio
import contextlib
import gzip
import json
import os
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil

from benchmarks.support.result import Row, row, write
from hydra_node.demo.cluster import SPONSOR, Cluster, Node
from hydra_node.devnet.supervisor import Event

SAMPLE_SECONDS = 1.0
TRAINERS = {"trainer-1": "default", "trainer-2": "avx2"}
"""Each trainer's ATEN_CPU_CAPABILITY. The validator uses the best kernels that the processor has."""


class Case(NamedTuple):
    """A job's size, its pretrained model (the MLP if empty) and additional arguments of its trainers."""

    steps: int
    round_steps: int
    batch: int = 128
    model: str = ""
    trainer_arguments: tuple[str, ...] = ()


CASES = {
    "10M-short-rounds": Case(40, 2),
    "10M-long-rounds": Case(40, 20),
    "10M-limited": Case(40, 2, trainer_arguments=("--upload-limit", "2")),
    "135M": Case(3, 3, batch=4, model="HuggingFaceTB/SmolLM2-135M-Instruct"),
}


async def mlp_job(cluster: Cluster, case: Case, mnist: Path) -> list[str]:
    """Publish the MNIST test set and return the arguments of `job create` for an MLP with 10M parameters."""

    def read(name: str, header: int) -> np.typing.NDArray[np.uint8]:
        return np.frombuffer(gzip.decompress(next(mnist.glob(f"*t10k-{name}-*.gz")).read_bytes())[header:], np.uint8)

    data, file = cluster.folder / "mnist.npz", cluster.folder / "spec.json"
    np.savez(data, X=read("images", 16).reshape(-1, 28, 28), y=read("labels", 8))
    await cluster.command("dataset", "create", str(data), "--scale", "255")
    spec = {
        "dataset": (await cluster.event(SPONSOR, "created"))["cid"],
        "shape": [28, 28],
        "classes": 10,
        "model": {"family": "mlp", "hidden": [2800, 2800]},
        "optimizer": {"name": "adamw", "lr": 1e-3},
        "global_batch": case.batch,
        "steps": case.steps,
        "round_steps": case.round_steps,
        "audit_rate": 0.1,
        "seed": 1,
    }
    file.write_text(json.dumps(spec))
    return ["--spec", str(file)]


def pretrained_job(case: Case, gsm8k: Path) -> list[str]:
    """Return the arguments of `job create` for a full fine-tune."""
    return [
        *("--model", case.model, "--data", str(gsm8k), "--prompt", "question", "--completion", "answer"),
        *("--steps", str(case.steps), "--round-steps", str(case.round_steps), "--batch", str(case.batch)),
        *("--max-length", "128", "--validation-split", "0.004", "--audit-rate", "0.3"),
    ]


def disk_bytes(folder: Path) -> int:
    """Return the size of the files below a folder that is in use."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_size
    return total


async def track_peaks(cluster: Cluster, disk: Counter[str], memory: Counter[str]) -> None:
    """Keep each participant's peak disk usage and resident memory up to date, in bytes, until canceled."""
    while True:
        for name, each in list(cluster.supervisor.participants.items()):
            disk[name] = max(disk[name], await asyncio.to_thread(disk_bytes, cluster.folder / name))
            if each.process is not None and each.running:
                with contextlib.suppress(psutil.NoSuchProcess):
                    memory[name] = max(memory[name], psutil.Process(each.process.pid).memory_info().rss)
        await asyncio.sleep(SAMPLE_SECONDS)


def show(name: str, event: Event) -> None:
    print(time.strftime("%X"), name, json.dumps(event)[:200], file=sys.stderr)


async def measure(name: str, options: argparse.Namespace, folder: Path) -> list[Row]:
    """Run one case. `paid_fraction` counts every sample of the job, so excluded contributions lower it too."""
    case = CASES[name]._replace(steps=options.steps or CASES[name].steps)
    trainers = [Node(each, case.trainer_arguments, {"ATEN_CPU_CAPABILITY": cpu}) for each, cpu in TRAINERS.items()]
    disk: Counter[str] = Counter()
    memory: Counter[str] = Counter()
    async with Cluster.start(folder, trainers, [Node("validator")], show) as cluster, asyncio.TaskGroup() as tasks:
        tracking = tasks.create_task(track_peaks(cluster, disk, memory))
        job = pretrained_job(case, options.gsm8k) if case.model else await mlp_job(cluster, case, options.mnist)
        await cluster.open_job(*job, "--reward", "500 HYDRA", "--rate", "0.015 HYDRA")
        started = time.monotonic()
        outcome = await cluster.finish()
        seconds = time.monotonic() - started
        price = case.steps * case.batch * cluster.client.training.terms(outcome.job).rate_per_sample
        tracking.cancel()
    figures = [
        ("paid_fraction", "", [sum(outcome.accounts[each].paid for each in TRAINERS) / price]),
        ("slashed", "HYDRA", [sum(account.slashed for account in outcome.accounts.values()) / 1e18]),
        ("seconds", "s", [seconds]),
        ("trainer_peak_disk", "MB", [disk[each] / 1e6 for each in TRAINERS]),
        ("trainer_final_disk", "MB", [disk_bytes(folder / each) / 1e6 for each in TRAINERS]),
        ("validator_peak_disk", "MB", [disk["validator"] / 1e6]),
        ("trainer_peak_rss", "MB", [memory[each] / 1e6 for each in TRAINERS]),
        ("validator_peak_rss", "MB", [memory["validator"] / 1e6]),
        ("sponsor_peak_rss", "MB", [memory[SPONSOR] / 1e6]),
    ]
    return [row(name, "hydra", *figure) for figure in figures]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--case", action="append", choices=CASES, help="may be repeated (default: all)")
    parser.add_argument("--mnist", type=Path, help="folder with the gzipped IDX files of the MNIST test set")
    parser.add_argument("--gsm8k", type=Path, help="JSON Lines file with the columns question and answer")
    parser.add_argument("--steps", type=int, help="override the number of steps")
    parser.add_argument("--keep", type=Path, help="keep the logs and data directories in this new folder")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    names = options.case or list(CASES)
    for name in names:
        if getattr(options, data := "gsm8k" if CASES[name].model else "mnist") is None:
            parser.error(f"case {name} needs --{data}")
    rows: list[Row] = []
    for name in names:
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(options.keep or temporary, name)
            folder.mkdir(parents=True)
            rows += asyncio.run(measure(name, options, folder))
        write(options.json, "large_models", rows, ("torch",))
    for each in rows:
        print(f"{each['case']:18}{each['metric']:22}{each['max']:10.2f} {each['unit']}")
    expected = {"paid_fraction": 1, "slashed": 0}
    if any(each["max"] != expected[each["metric"]] for each in rows if each["metric"] in expected):
        raise SystemExit("a job did not settle in full")


if __name__ == "__main__":
    main()
