"""A fine-tuning job that fits a time budget on this machine, for `benchmarks.finetune` and its tests."""

import argparse
import asyncio
import json
import math
import os
from collections.abc import Callable, Sequence
from enum import StrEnum, auto
from pathlib import Path
from typing import NamedTuple

import numpy as np
from transformers.models.auto import modeling_auto

from examples.demo.cluster import SPONSOR, Cluster, Outcome, split_job_file, with_defaults, with_keys
from examples.demo.facts import MissingDataError
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets.sharded import open_dataset
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.models.huggingface.base_model import locate
from hydra_node.models.hyperparameters import MAX_DEFAULT_BATCH
from hydra_node.models.options import InvalidRequestError, Note
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.estimate import PARAMETERS_PER_SECOND
from hydra_node.protocol.jobs.job_files import load_spec
from hydra_node.system.supervisor import Event

MIN_STEPS = 8
MAX_STEPS = 60
MAX_EPOCHS = 4
_ANY_IMAGE_SIZE = ("dinov", "resnet", "convnext", "regnet", "mobilenet")


class ModelKind(StrEnum):
    """What a pretrained model reads and writes."""

    ENCODER = auto()
    DECODER = auto()
    VISION = auto()


class Schedule(NamedTuple):
    """The `job create` options that determine a job's duration."""

    steps: int
    batch: int
    validation_split: float


def model_options(
    folder: Path, model: str, given: Sequence[str], note: Note, *, full: bool
) -> tuple[ModelKind, list[str]]:
    """Download a model and return its kind and `job create` options that suit a CPU.

    Args:
        folder: Where to write the job file.
        model: A hub name or a folder.
        given: The user's options, which take precedence.
        note: Receives progress messages.
        full: Whether to train all weights of encoders and vision models. Decoders use LoRA either way.
    """
    config = json.loads((locate(model, note, allow_untrained=True)[0] / "config.json").read_bytes())
    name = config.get("model_type", "")
    kind = ModelKind.ENCODER
    options = [f"--model={model}", "--reward=100 HYDRA"]
    keys: dict[str, object] = {}
    if name in modeling_auto.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES:
        kind = ModelKind.VISION
        if name.startswith(_ANY_IMAGE_SIZE):
            keys["image_size"] = 112
    elif name not in modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES:
        kind = ModelKind.DECODER
        keys["max_length"] = 384
    written, _ = split_job_file(given)
    if written.keys().isdisjoint(("lora", "head-only")) and not any(each.startswith("--lora") for each in given):
        if full and kind is not ModelKind.DECODER:
            options += ["--lora=0"]
        elif kind is ModelKind.VISION:
            keys["head_only"] = True
        else:
            options += ["--lora=8"]
    return kind, with_keys(folder, with_defaults(given, *options), **keys)


async def fit_job(
    cluster: Cluster, options: Sequence[str], seconds: float, passes: int = 1
) -> tuple[Schedule, list[str]]:
    """Complete `job create` options, using a dry run, so that `passes` over its samples take about `seconds`."""
    given, rest = _parse_schedule(with_defaults(options, f"--min-trainers={len(cluster.trainers)}"))
    schedule = Schedule(given.steps, given.batch, given.validation_split)
    if not all(schedule):
        await cluster.command("job", "create", *with_keys(cluster.folder, rest, audit_rate=0), "--dry-run")
        schedule = _schedule(cluster, await cluster.event(SPONSOR, "plan"), given, seconds, passes)
    flags = [*rest, f"--steps={schedule.steps}", f"--batch={schedule.batch}"]
    return schedule, with_keys(cluster.folder, flags, validation_split=schedule.validation_split, early_stopping=False)


def _parse_schedule(options: Sequence[str]) -> tuple[argparse.Namespace, list[str]]:
    """Separate the options that determine a job's duration from the rest. Raises InvalidRequestError."""
    names = [option.partition("=")[0] for option in options]
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for name, parse_value in (("--steps", int), ("--batch", int), ("--epochs", float)):
        if names.count(name) > 1:
            raise InvalidRequestError(f"{name} is given more than once", remedy="remove the others")
        parser.add_argument(name, type=parse_value)
    given, rest = parser.parse_known_args(options)
    given.validation_split = split_job_file(rest)[0].get("validation-split")
    if given.steps and given.epochs:
        raise InvalidRequestError("--epochs cannot be used with --steps", remedy="remove one of them")
    if 0 in vars(given).values():
        raise InvalidRequestError("--steps, --batch, --epochs and `validation-split` must be above 0 here")
    return given, rest


def _schedule(cluster: Cluster, plan: Event, given: argparse.Namespace, seconds: float, passes: int) -> Schedule:
    trainers = len(cluster.trainers)
    rows = plan["train_samples"] + plan["validation_samples"]
    budget = seconds * min(trainers, os.cpu_count() or 1)
    # Every process handles and stores a vector per step. This may take half of the time.
    elements = plan["spec"]["parameters"] * (trainers + len(cluster.validators))
    step_cost = elements / PARAMETERS_PER_SECOND
    min_batch = 2 * trainers
    limit = min(MAX_STEPS, 0.5 * budget / step_cost)
    samples = min((budget - limit * step_cost) * plan["samples_per_s"] / passes, MAX_EPOCHS * rows)
    split = given.validation_split or min(0.2, max(16, samples / 6) / rows)
    if given.epochs:
        samples = given.epochs * rows * (1 - split)
    planned_steps = given.steps or max(MIN_STEPS, limit)
    batch = given.batch or min(MAX_DEFAULT_BATCH, max(min_batch, int(samples / planned_steps)))
    steps = samples / batch
    if not given.epochs:
        steps = max(MIN_STEPS, min(limit, steps))
    return Schedule(given.steps or math.ceil(steps), batch, split)


async def export_and_read[T](cluster: Cluster, outcome: Outcome, read: Callable[[Blocks, TrainingSpec], T]) -> T:
    """Export the job into the cluster's folder `model`, and then call `read` on the sponsor's store and the spec."""
    if not cluster[SPONSOR].last("model"):  # which `job create --out` reports
        await cluster.command("job", "export", str(outcome.job), "--out", str(cluster.folder / "model"))
    async with Host.start(cluster.folder / SPONSOR) as host:
        spec, _ = await asyncio.to_thread(load_spec, cluster.client, host.ipfs, outcome.job)
        return await asyncio.to_thread(read, host.ipfs, spec)


def sample_origins(ipfs: Blocks, spec: TrainingSpec) -> tuple[SampleSource, SampleSource]:
    """Return, for the training and the held-out samples, the source `row` of each and its `index` within that row."""
    prepared = open_dataset(ipfs, Cid.parse(spec.dataset))
    rows, parts = np.array([(sample["row"], sample["part"]) for sample in prepared], np.int64).T
    train, validation = Samples({"row": rows, "index": parts}).split(spec)
    if not len(validation):
        raise MissingDataError("the job held out no samples", remedy="raise `validation-split`")
    return train, validation
