"""A fine-tuning job that fits a time budget on this machine, shared by the demo and `benchmarks.finetune`."""

import argparse
import asyncio
import json
import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray
from transformers.models.auto import modeling_auto

from hydra_node.cli.demo.cluster import SPONSOR, Cluster, Outcome
from hydra_node.cli.demo.facts import MissingDataError
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.spec import TrainingSpec, parse
from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.sharded import open_dataset
from hydra_node.devnet.supervisor import Event
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.estimate import PARAMETERS_PER_SECOND
from hydra_node.protocol.jobs.job import open_program
from hydra_node.roles.sponsor.base_model import locate
from hydra_node.roles.sponsor.export import read_recipe, save_model
from hydra_node.roles.sponsor.options import MAX_DEFAULT_BATCH, Note
from hydra_node.roles.sponsor.recipe import TransformersRecipe

ModelKind = Literal["encoder", "decoder", "vision"]

MIN_STEPS, MAX_STEPS, MAX_EPOCHS = 8, 60, 4
_ANY_IMAGE_SIZE = ("dinov", "resnet", "convnext", "regnet", "mobilenet")


class Schedule(NamedTuple):
    """The `job create` options that determine a job's duration."""

    steps: int
    batch: int
    validation_split: float


class JobData(NamedTuple):
    """What a job trained, and on which data.

    Attributes:
        spec: The job's spec.
        recipe: Its task and trainable weights.
        max_length: The tokens of its longest sample.
        adapters: Its initial LoRA matrices by name; the only initial weights that a merged model does not show.
        columns: The columns of the source data.
        batches: The samples of each step, each as a source row and the sample's index within that row.
        held_out: The samples of the validation split, in the same form.
    """

    spec: TrainingSpec
    recipe: TransformersRecipe
    max_length: int
    adapters: dict[str, NDArray[np.float32]]
    columns: Sequence[Column]
    batches: list[list[tuple[Row, int]]]
    held_out: list[tuple[Row, int]]


def model_options(model: str, given: Sequence[str], note: Note, *, full: bool) -> tuple[ModelKind, list[str]]:
    """Download a model and return its kind and `job create` options that suit a CPU.

    Args:
        model: A hub name or a folder.
        given: The user's options, which take precedence.
        note: Receives progress messages.
        full: Whether to train all weights of encoders and vision models. Decoders use LoRA either way.
    """
    config = json.loads((locate(model, note, allow_untrained=True)[0] / "config.json").read_bytes())
    name = config.get("model_type", "")
    kind: ModelKind = "encoder"
    options = ["--model", model, "--reward", "100 HYDRA"]
    if name in modeling_auto.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES:
        kind = "vision"
        options += ["--image-size", "112"] if name.startswith(_ANY_IMAGE_SIZE) else []
    elif config.get("is_encoder_decoder") or name not in modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES:
        kind = "decoder"
        options += ["--max-length", "384"]
    if not any(each.startswith(("--lora", "--head-only")) for each in given):
        if full and kind != "decoder":
            options += ["--lora", "0"]
        else:
            options += ["--head-only"] if kind == "vision" else ["--lora", "8"]
    return kind, [*options, *given]


async def fit_job(
    cluster: Cluster, options: Sequence[str], seconds: float, passes: int = 1
) -> tuple[Schedule, list[str]]:
    """Complete `job create` options, using a dry run, so that `passes` over its samples take about `seconds`."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for name, kind in (("--steps", int), ("--batch", int), ("--epochs", float), ("--validation-split", float)):
        parser.add_argument(name, type=kind)
    given, rest = parser.parse_known_args(["--min-trainers", str(len(cluster.trainers)), *options])
    schedule = Schedule(given.steps, given.batch, given.validation_split)
    if not all(schedule):
        await cluster.command("job", "create", *rest, "--audit-rate", "0", "--dry-run")
        schedule = _schedule(cluster, await cluster.event(SPONSOR, "plan"), given, seconds, passes)
    return schedule, [*rest, *(f"--{name.replace('_', '-')}={value}" for name, value in schedule._asdict().items())]


def _schedule(cluster: Cluster, plan: Event, given: argparse.Namespace, seconds: float, passes: int) -> Schedule:
    trainers, rows = len(cluster.trainers), plan["train_samples"] + plan["validation_samples"]
    budget = seconds * min(trainers, os.cpu_count() or 1)
    # Every process handles and stores a vector per step. This may take half of the time.
    elements = plan["spec"]["parameters"] * (trainers + len(cluster.validators))
    step_cost, min_batch = elements / PARAMETERS_PER_SECOND, 2 * trainers
    limit = min(MAX_STEPS, 0.5 * budget / step_cost)
    samples = min((budget - limit * step_cost) * plan["samples_per_s"] / passes, MAX_EPOCHS * rows)
    split = given.validation_split or min(0.2, max(16, samples / 6) / rows)
    if given.epochs:
        samples = given.epochs * rows * (1 - split)
    batch = given.batch or min(MAX_DEFAULT_BATCH, max(min_batch, int(samples / (given.steps or max(MIN_STEPS, limit)))))
    steps = math.ceil(samples / batch if given.epochs else max(MIN_STEPS, min(limit, samples / batch)))
    return Schedule(given.steps or steps, batch, split)


async def export(cluster: Cluster, outcome: Outcome) -> JobData:
    """Write the folders `initial` and `model` into the cluster's folder, and return the data that the job used."""
    spec = parse(json.dumps((await cluster.event(SPONSOR, "plan"))["spec"]).encode())
    await cluster.command("job", "export", str(outcome.job), "--out", str(cluster.folder / "model"))
    async with Host.start(cluster.folder / SPONSOR, ipfs_api="") as host:
        return await asyncio.to_thread(read_job, host.ipfs, spec, outcome, cluster.folder / "initial")


def read_job(ipfs: IpfsClient, spec: TrainingSpec, outcome: Outcome, initial: Path) -> JobData:
    """Save a job's initial model into the new folder `initial`, and return the data that the job used. Blocking."""
    program = open_program(ipfs, spec)
    parameters = program.read_parameters()
    initial.mkdir()
    save_model(program, parameters, initial, is_own=True)
    recipe = read_recipe(program)
    assert isinstance(recipe, TransformersRecipe)
    adapters = {name: each for name, each in program.unflatten(parameters).items() if ".lora_A." in name}

    prepared, source = (open_dataset(ipfs, Cid.parse(cid)) for cid in (spec.dataset, spec.provenance.dataset))
    indices = np.arange(len(prepared))
    parts = np.array_split(indices, len(indices) // 256 + 1)
    origins = np.array([int(row["row"]) for part in parts for row in prepared.take(part)])
    train, validation = Samples({"row": origins, "index": indices - np.searchsorted(origins, origins)}).split(spec)
    if not len(validation):
        raise MissingDataError("the job held out no samples", remedy="raise --validation-split")
    rows = dict(zip(np.unique(origins), source.take(np.unique(origins)), strict=True))
    sampler = Sampler(spec.seed, len(train))
    ranges = ([part for peer in step.contributors for part in step.ranges.get(peer, ())] for step in outcome.steps)
    *batches, held_out = (
        [(rows[row], int(index)) for row, index in zip(each.tensors["row"], each.tensors["index"], strict=True)]
        for each in (*(train.draw(sampler, step) for step in ranges), *validation.batches(len(validation)))
    )
    return JobData(spec, recipe, program.manifest.buckets[-1], adapters, source.columns, batches, held_out)
