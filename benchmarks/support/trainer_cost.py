"""What a sample costs a trainer of a fine-tuning job, and plain transformers: `benchmarks.finetune --trainer`."""

import argparse
import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from harness.job_data import JobData, read_steps
from harness.offline import offline_ipfs
from harness.plain_finetune import PlainModel
from harness.planning import store_program
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.optim.optimizers import Optimizer
from hydra_node.datasets import importing
from hydra_node.datasets.columns import Row
from hydra_node.datasets.readers import ReadOptions
from hydra_node.models.compiler import draft_model
from hydra_node.models.options import Note, TrainingOptions

TRAINERS = (2, 4)
Figures = dict[str, defaultdict[str, float]]
"""Totals by contender and metric."""


def parse_options(given: Sequence[str]) -> tuple[TrainingOptions, int]:
    """Return the job's options, and the number of its steps to measure."""
    parser = argparse.ArgumentParser(prog="finetune --trainer", allow_abbrev=False)
    for name in ("--lora", "--batch", "--micro-batch", "--max-length"):
        parser.add_argument(name, type=int, help="as in a job file")
    parser.add_argument("--measured-steps", type=int, default=10)
    options = vars(parser.parse_args(given))
    steps = options.pop("measured_steps")
    return TrainingOptions(**options), steps


def measure(folder: Path, model: str, data: str, given: Sequence[str], *, add: Callable[..., None], note: Note) -> None:
    """Create a job without a chain, and pass each contender's figures to `add(contender, **figures)`."""
    options, steps = parse_options(given)
    ipfs = offline_ipfs(folder)
    dataset = importing.create(ipfs, data, ReadOptions(keep_unused=False), license_name="none", report=note)
    drafted = draft_model(ipfs, model, dataset, options, note)
    started = time.process_time()
    spec = store_program(ipfs, drafted, options)
    add("sponsor", cpu_seconds=time.process_time() - started)
    program = open_program(ipfs, spec)
    note("buckets: " + ", ".join(f"{each.rows} x {each.length}" for each in program.manifest.buckets))
    size = spec.global_batch
    ranges = [[(step * size, (step + 1) * size)] for step in range(1 + steps)]
    job = read_steps(ipfs, spec, ranges, folder / "initial")
    train, _ = open_samples(ipfs, program).split(spec)
    totals = _take_turns(FlatModel.of(program), train, folder / "initial", job)

    for contender, total in totals.items():
        figures = {"cpu_seconds_per_sample": total["seconds"] / (steps * size)}
        if drafted.lengths:
            figures["computed_per_real_token"] = total["tokens"] / totals["plain"]["real_tokens"]
        add(contender, cpu_ratio=total["seconds"] / totals["plain"]["seconds"], **figures)


def _take_turns(model: FlatModel, train: SampleSource, initial: Path, job: JobData) -> Figures:
    """Let the contenders take each step in turn, so that they meet the same load. The first step is not counted."""
    spec = job.spec
    totals: Figures = {name: defaultdict(float) for name in ("plain", *(f"hydra/{count}" for count in TRAINERS))}
    order = Sampler(spec.seed, len(train))
    optimizer = Optimizer(spec.optimizer, model.size, spec.steps, max_grad_norm=spec.max_grad_norm)
    _run_every_graph(model, train.draw_first(spec, 1))

    def hydra_step(step: int, trainers: int) -> None:
        total = totals[f"hydra/{trainers}"]
        edges = np.linspace(step * spec.global_batch, (step + 1) * spec.global_batch, trainers + 1).astype(int).tolist()
        for share in itertools.pairwise(edges):
            started = time.process_time()
            samples = train.draw(order, [share])
            optimizer.update(step, model.vector(), model.gradient(samples).vector)
            total["seconds"] += time.process_time() - started
            batches = model.program.micro_batches(samples)
            total["tokens"] += sum(batch.bucket * len(batch.inputs["weight"]) for batch in batches)

    def batches() -> Iterator[list[tuple[Row, int]]]:
        for step, rows in enumerate(job.batches):
            for trainers in TRAINERS:
                hydra_step(step, trainers)
            started = time.process_time()
            yield rows
            totals["plain"]["seconds"] += time.process_time() - started
            if step == 0:
                for total in totals.values():
                    total.clear()

    def count_tokens(_module: object, _arguments: object, batch: dict[str, Any]) -> None:
        if "attention_mask" in batch:
            totals["plain"]["tokens"] += batch["attention_mask"].numel()
            totals["plain"]["real_tokens"] += int(batch["attention_mask"].sum())

    plain = PlainModel(initial, job._replace(batches=batches()))
    plain.model.base_model.register_forward_pre_hook(count_tokens, with_kwargs=True)
    plain.train(lambda _line: None)
    return totals


def _run_every_graph(model: FlatModel, sample: Samples) -> None:
    """An executor plans a graph when it first runs it, which a whole job would not notice."""
    manifest = model.program.manifest
    for bucket in manifest.buckets:
        rows = sample.take(np.zeros(bucket.rows, np.int64))
        lengths = np.full(bucket.rows, bucket.length)
        model.gradient(Samples(rows.tensors, rows.keys, lengths))
