"""DiLoCo on slow links: four trainers with 50 inner steps per outer step.

    python -m benchmarks.local_steps [--text FILE] [--agreements 20] [--mbit 20] [--ms 40] [--json PATH]

`--agreements` is the number of outer steps. Each trainer runs on its own rate-limited host (`benchmarks.networks`).
They train a 1M-parameter character-level transformer with Muon. `computing` is the fraction of a trainer's time, from
first to last step, spent computing gradients. The `synchronous` baselines emulate fully synchronous training on the
same samples in one process, with Muon and with AdamW, which is what synchronous trainers support. Losses are measured
on the validation split. Requires Linux and root.

Background load slows the gradient computation and so inflates `computing`.
"""

import argparse
import multiprocessing
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.allreduce import run
from benchmarks.networks import NamespacesUnavailableError, SlowLinks
from benchmarks.support import result
from benchmarks.support.processes import receive
from hydra_node.training.config.spec import TrainingSpec, make
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import SampleSource, for_spec
from hydra_node.training.engine.compute import FlatModel, single_threaded
from hydra_node.training.engine.diloco import pseudo_gradient
from hydra_node.training.engine.evaluate import evaluate
from hydra_node.training.tasks.registry import load_task

TRAINERS, STEPS, BATCH, ROW = 4, 50, 32, 33
"""Trainer count, inner steps per outer step, local batch size, and characters per sample."""
RATES = {"muon": 6e-3, "adamw": 3e-3}


def build_spec(text: str, outer_steps: int, *, alone: bool = False, optimizer: str = "muon") -> TrainingSpec:
    """Build the job's spec. With `alone`, a single trainer takes the same samples and steps without synchronizing."""
    count = STEPS * outer_steps
    together = {"steps": STEPS, "lr": 1.0, "momentum": 0.5}
    return make(
        dataset="none",
        shape=[ROW],
        classes=len(set(text)),
        model={"family": "gpt", "width": 128, "layers": 5, "heads": 4},
        optimizer={"name": optimizer, "lr": RATES[optimizer], "weight_decay": 0.01, "schedule": "linear", "warmup": 20},
        global_batch=TRAINERS * BATCH * (count if alone else STEPS),
        steps=1 if alone else outer_steps,
        local={"steps": count, "lr": 1.0, "momentum": 0.0} if alone else together,
        codec="int8",
        seed=1,
        round_steps=1,
        audit_rate=0,
        shares="equal",
        validation_split=0.02,
    )


def split_text(text: str, spec: TrainingSpec) -> tuple[SampleSource, SampleSource]:
    """Tokenize the text into fixed-length rows and return the training and validation splits."""
    numbers = {letter: number for number, letter in enumerate(sorted(set(text)))}
    count = len(text) // ROW
    tokens = np.array([numbers[letter] for letter in text[: count * ROW]]).reshape(count, ROW)
    return for_spec(spec, tokens, np.zeros(count, np.int64)).split(spec)


def synchronous_loss(text: str, outer_steps: int, optimizer: str) -> float:
    """Return the validation loss of synchronous training, with one step per global batch."""
    spec = build_spec(text, outer_steps, alone=True, optimizer=optimizer)
    assert spec.local is not None
    train, validation = split_text(text, spec)
    model = FlatModel.of(load_task(spec))
    start, samples = model.vector(), train.draw(Sampler(spec.seed, len(train)), [(0, spec.global_batch)])
    delta = pseudo_gradient(spec, spec.local, model, start, samples, step=0).vector
    return evaluate(load_task(spec), start - delta, validation).loss


def train_swarm(path: Path, outer_steps: int, network: SlowLinks) -> list[dict[str, Any]]:
    """Run the trainers and return each one's final report."""
    processes: list[subprocess.Popen[str]] = []
    try:
        first: list[str] = []
        for host in range(TRAINERS):
            worker = [sys.executable, "-m", "benchmarks.workers.local_steps", str(path), str(outer_steps)]
            command = [*network.within(host), *worker, network.address(host), *first]
            process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            processes.append(process)
            address = receive(process, "a trainer")["address"]
            first = first or [address]
        return [receive(process, "a trainer") for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--text", type=Path, default=Path("../shared/data/tinyshakespeare.txt"))
    parser.add_argument("--json", type=Path)
    for name, default in (("--agreements", 20), ("--mbit", 20), ("--ms", 40)):
        parser.add_argument(name, type=int, default=default)
    arguments = parser.parse_args()
    text = arguments.text.read_text()
    try:
        with SlowLinks(TRAINERS, arguments.mbit * 1e6 / 8, arguments.ms / 2000) as network:
            ends = train_swarm(arguments.text, arguments.agreements, network)
    except NamespacesUnavailableError as error:
        sys.exit(f"skipped: {error}")
    spawned = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(len(RATES), spawned, initializer=single_threaded) as processes:
        losses = list(processes.map(partial(synchronous_loss, text, arguments.agreements), RATES))
    case = f"{TRAINERS} trainers {arguments.mbit}Mbit/s {arguments.ms}ms"
    rows = [
        result.row(case, "local steps", "computing", "share", [end["computing"] for end in ends]),
        result.row(case, "local steps", "loss", "nats", [ends[0]["loss"]]),
    ]
    for optimizer, loss in zip(RATES, losses, strict=True):
        rows.append(result.row(case, f"synchronous, {optimizer}", "loss", "nats", [loss]))
    for row in rows:
        figures = "".join(f"{row[key]:9.3f}" for key in ("min", "median", "max"))
        print(f"{row['contender'] + ', ' + row['metric']:28}{figures} {row['unit']}")
    print(f"trainers spend at least {rows[0]['min']:.0%} of their time computing (target: 90%)")
    for optimizer, loss in zip(RATES, losses, strict=True):
        print(f"loss relative to synchronous {optimizer}: {ends[0]['loss'] / loss - 1:+.1%} (target: 2%)")
    result.write(arguments.json, "local_steps", rows, ("torch",))


if __name__ == "__main__":
    run(main)
