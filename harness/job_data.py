"""The samples that a settled job trained on, so that a baseline can train on the same batches."""

from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from examples.demo.cluster import Cluster, Outcome
from harness.finetune_job import export_and_read, sample_origins
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.inputs import open_program
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.sharded import open_dataset
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.models.recipe import TransformersRecipe
from hydra_node.models.saving import read_recipe, save_model


class JobData(NamedTuple):
    """What a job trained, and on which data.

    Attributes:
        spec: The job's spec.
        recipe: Its task and trainable weights.
        max_length: The tokens of its longest sample.
        adapters: Its initial LoRA matrices by name; the only initial weights that a merged model does not show.
        trained: The names of the trainable parameters.
        columns: The columns of the source data.
        batches: The samples of each step, each as a source row and the sample's index within that row.
        held_out: The samples of the validation split, in the same form.
    """

    spec: TrainingSpec
    recipe: TransformersRecipe
    max_length: int
    adapters: dict[str, NDArray[np.float32]]
    trained: frozenset[str]
    columns: Sequence[Column]
    batches: Iterable[list[tuple[Row, int]]]
    held_out: list[tuple[Row, int]]


async def export(cluster: Cluster, outcome: Outcome) -> JobData:
    """Write the folders `initial` and `model` into the cluster's folder, and return the data that the job used."""
    return await export_and_read(
        cluster, outcome, partial(read_job, outcome=outcome, initial=cluster.folder / "initial")
    )


def read_job(ipfs: Blocks, spec: TrainingSpec, outcome: Outcome, initial: Path) -> JobData:
    """Save a job's initial model into the new folder `initial`, and return the data that the job used. Blocking."""
    steps = ([part for peer in step.contributors for part in step.ranges.get(peer, ())] for step in outcome.steps)
    return read_steps(ipfs, spec, steps, initial)


def read_steps(ipfs: Blocks, spec: TrainingSpec, steps: Iterable[Iterable[tuple[int, int]]], initial: Path) -> JobData:
    """Like `read_job`, given the ranges of sampler positions that each step trains on."""
    program = open_program(ipfs, spec)
    parameters = program.read_parameters()
    initial.mkdir()
    save_model(program, parameters, initial, is_own=True)
    recipe = read_recipe(program)
    assert isinstance(recipe, TransformersRecipe)
    adapters = {name: each for name, each in program.unflatten(parameters).items() if ".lora_A." in name}

    source = open_dataset(ipfs, Cid.parse(spec.provenance.dataset))
    train, validation = sample_origins(ipfs, spec)
    origins = np.arange(len(source))
    rows = dict(zip(origins, source.take(origins), strict=True))
    sampler = Sampler(spec.seed, len(train))
    *batches, held_out = (
        [(rows[row], int(index)) for row, index in zip(each.tensors["row"], each.tensors["index"], strict=True)]
        for each in (*(train.draw(sampler, step) for step in steps), *validation.batches(len(validation)))
    )
    trained = frozenset(program.shapes())
    return JobData(spec, recipe, program.manifest.max_length, adapters, trained, source.columns, batches, held_out)
