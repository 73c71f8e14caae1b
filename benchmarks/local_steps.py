"""Whether few agreements suffice on slow links: four trainers that work by themselves for 50 steps at a time.

    python -m benchmarks.local_steps [--text FILE] [--agreements 20] [--mbit 20] [--ms 40] [--json PATH]

Each trainer is a process on a host of its own (`benchmarks.networks`), which sends at most so many megabits a second.
They train a transformer of a million parameters to write like the text, with Muon. `computing` is the share of a
trainer's time, from the first to the last step, in which it computes gradients. The `synchronous` losses are those of
one process that takes a step after each batch of the same samples, as trainers do who agree on every gradient, without
the wait for such links: with Muon, too, and with AdamW, which is what synchronous trainers can take. Losses are those
on rows that were held out. Needs Linux and root.

On a busy machine gradients take longer, and `computing` looks better than it is.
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

from benchmarks import result
from benchmarks.allreduce import run
from benchmarks.networks import NoNetworksError, SlowLinks
from benchmarks.processes import hear
from hydra_node.training.config.spec import TrainingSpec, make
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples, for_spec
from hydra_node.training.engine.compute import FlatModel, single_threaded
from hydra_node.training.engine.diloco import outer_gradient
from hydra_node.training.engine.evaluate import evaluate

TRAINERS, STEPS, BATCH, ROW = 4, 50, 32, 33
"""Steps between two agreements, samples of one trainer's step, characters of a sample."""
RATES = {"muon": 6e-3, "adamw": 3e-3}


def spec_of(text: str, agreements: int, *, alone: bool = False, optimizer: str = "muon") -> TrainingSpec:
    """The job of all; `alone`: the same samples and steps for one trainer, which has nobody to agree with."""
    count = STEPS * agreements
    together = {"steps": STEPS, "lr": 1.0, "momentum": 0.5}
    return make(
        dataset="none",
        shape=[ROW],
        classes=len(set(text)),
        model={"family": "gpt", "width": 128, "layers": 5, "heads": 4},
        optimizer={"name": optimizer, "lr": RATES[optimizer], "weight_decay": 0.01, "schedule": "linear", "warmup": 20},
        global_batch=TRAINERS * BATCH * (count if alone else STEPS),
        steps=1 if alone else agreements,
        local={"steps": count, "lr": 1.0, "momentum": 0.0} if alone else together,
        codec="int8",
        seed=1,
        round_steps=1,
        audit_rate=0,
        shares="equal",
        held_out=0.02,
    )


def rows_of(text: str, spec: TrainingSpec) -> tuple[Samples, Samples]:
    """The text in rows, to train on and held out."""
    numbers = {letter: number for number, letter in enumerate(sorted(set(text)))}
    count = len(text) // ROW
    tokens = np.array([numbers[letter] for letter in text[: count * ROW]]).reshape(count, ROW)
    return for_spec(spec, tokens, np.zeros(count, np.int64)).split(spec)


def synchronous_loss(text: str, agreements: int, optimizer: str) -> float:
    """What the loss is after a step for each batch of all trainers' samples."""
    spec = spec_of(text, agreements, alone=True, optimizer=optimizer)
    assert spec.local is not None
    train, held_out = rows_of(text, spec)
    model = FlatModel.of(spec)
    start, samples = model.vector(), train.drawn(Sampler(spec.seed, len(train)), [(0, spec.global_batch)])
    way = outer_gradient(spec, spec.local, model, start, samples, step=0).vector
    return evaluate(spec, start - way, held_out).loss


def train_together(path: Path, agreements: int, network: SlowLinks) -> list[dict[str, Any]]:
    """What each trainer says at its end."""
    processes: list[subprocess.Popen[str]] = []
    try:
        first: list[str] = []
        for host in range(TRAINERS):
            worker = [sys.executable, "-m", "benchmarks.local_steps_worker", str(path), str(agreements)]
            command = [*network.within(host), *worker, network.address(host), *first]
            process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            processes.append(process)
            address = hear(process, "a trainer")["address"]
            first = first or [address]
        return [hear(process, "a trainer") for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--text", type=Path, default=Path("../shared/data/tinyshakespeare.txt"))
    parser.add_argument("--json", type=Path)
    for name, usual in (("--agreements", 20), ("--mbit", 20), ("--ms", 40)):
        parser.add_argument(name, type=int, default=usual)
    chosen = parser.parse_args()
    text = chosen.text.read_text()
    try:
        with SlowLinks(TRAINERS, chosen.mbit * 1e6 / 8, chosen.ms / 2000) as network:
            ends = train_together(chosen.text, chosen.agreements, network)
    except NoNetworksError as error:
        sys.exit(f"left out, because {error}")
    spawned = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(len(RATES), spawned, initializer=single_threaded) as processes:
        losses = list(processes.map(partial(synchronous_loss, text, chosen.agreements), RATES))
    case = f"{TRAINERS} trainers {chosen.mbit}Mbit/s {chosen.ms}ms"
    rows = [
        result.row(case, "local steps", "computing", "share", [end["computing"] for end in ends]),
        result.row(case, "local steps", "loss", "nats", [ends[0]["loss"]]),
    ]
    for optimizer, loss in zip(RATES, losses, strict=True):
        rows.append(result.row(case, f"synchronous, {optimizer}", "loss", "nats", [loss]))
    for row in rows:
        figures = "".join(f"{row[key]:9.3f}" for key in ("min", "median", "max"))
        print(f"{row['contender'] + ', ' + row['metric']:28}{figures} {row['unit']}")
    print(f"trainers compute {rows[0]['min']:.0%} of their time at least (bar: 90 %)")
    for optimizer, loss in zip(RATES, losses, strict=True):
        print(
            f"the loss is {ends[0]['loss'] / loss - 1:+.1%} from that of synchronous steps with {optimizer} (bar: 2 %)"
        )
    result.write(chosen.json, "local_steps", rows, ("torch",))


if __name__ == "__main__":
    run(main)
