"""The draft of a job that trains a transformers model."""

import math
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node.chain.amounts import pluralize
from hydra_node.compute import pretrained
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column, Row
from hydra_node.errors import HydraError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.roles.sponsor import base_model, tasks
from hydra_node.roles.sponsor.draft import Draft, count_trainable
from hydra_node.roles.sponsor.options import (
    InvalidRequestError,
    Note,
    TrainingOptions,
    finetuning_defaults,
    pretraining_defaults,
    rows_needed,
    schedule,
    validation_size,
)
from hydra_node.roles.sponsor.recipe import Task, TransformersRecipe
from hydra_node.roles.sponsor.tasks.base import Preprocessor

PROGRESS_SECONDS = 10.0
_READ_ROWS = 32


def draft(ipfs: IpfsClient, source: str, data: sharded.Dataset, options: TrainingOptions, note: Note) -> Draft:
    """Load a model, give it a head for its task, and store the preprocessed rows that the job needs.

    The model trains in eval mode: dropout is off, and batch normalization keeps its statistics.

    Args:
        ipfs: The sponsor's node.
        source: A folder or a hub name.
        data: The source dataset.
        options: The sponsor's choices.
        note: Receives progress, decisions and changes to the data.

    Raises:
        InvalidRequestError: The data does not suit the task, or a row is invalid.
        UnsupportedModelError: The model cannot be loaded or does not support the task.
    """
    folder, origin = base_model.locate(source, note, allow_untrained=True)
    config = base_model.read_config(folder)
    task = options.task or tasks.infer_task(data.columns, is_encoder_decoder=config.is_encoder_decoder)
    note(f"task: {task}" + ("" if options.task else " (inferred from the columns; see --task)"))
    from_scratch = base_model.is_untrained(folder)
    _check_options(options, task, from_scratch)
    model = base_model.load(folder, task, tasks.output_names(task, data.columns), options.seed, note)
    if options.head_only and task is Task.CAUSAL_LM:
        base_model.untie_head(model)
    if options.lora is None and not options.head_only and not from_scratch:
        options = replace(options, lora=base_model.choose_lora_rank(model))
        if options.lora:
            note(f"training LoRA adapters of rank {options.lora}, to save traffic (--lora 0 trains all weights)")
    preprocessor = tasks.PREPROCESSORS[task](model, data.columns, note)
    with pretrained.library_errors(f"load the tokenizer or image processor in {folder}"):
        preprocessor.load(folder, options)

    width = getattr(model.config, "hidden_size", 768)
    defaults = pretraining_defaults(width) if from_scratch else finetuning_defaults(task, options, width)
    held_out = validation_size(options, defaults, len(data))
    rows = held_out + rows_needed(options, defaults, len(data) - held_out)
    prepared = _preprocess(ipfs, data, rows, preprocessor, seed=options.seed, note=note)
    if rows < len(data):
        # A row may give many samples, or none.
        held_out = min(math.ceil(held_out * len(prepared) / rows), len(prepared) - 1)
        if options.epochs:
            options = replace(options, epochs=1)  # of the rows that were kept
    else:
        held_out = validation_size(options, defaults, len(prepared))

    files = _export_files(model, preprocessor)
    recipe = TransformersRecipe(task, options.lora or 0, options.head_only, preprocessor.output_scaling)
    with seeded(options.seed):
        module = base_model.select_trainable(model, recipe).eval()
    method = "from scratch" if from_scratch else recipe.describe()
    return Draft(
        module=module,
        loss=preprocessor.loss,
        dataset=prepared.cid,
        feeds=preprocessor.feeds(),
        schedule=schedule(options, defaults, len(prepared), held_out, count_trainable(module)),
        provenance={**origin, "description": f"{task}, {method}", "dataset": str(data.cid)},
        recipe=recipe,
        lengths=preprocessor.lengths,
        targets_per_sample=preprocessor.targets_per_sample(),
        files=files,
    )


def _check_options(options: TrainingOptions, task: Task, from_scratch: bool) -> None:
    has_images = task is Task.IMAGE_CLASSIFICATION
    if (has_images and options.max_length) or (not has_images and options.image_size):
        raise InvalidRequestError("--image-size applies only to images, and --max-length only to texts")
    if from_scratch and (options.lora or options.head_only):
        raise InvalidRequestError("--lora and --head-only need a model with weights", remedy="train all weights")


def _export_files(model: Any, preprocessor: Preprocessor) -> dict[str, bytes]:
    """Return the files of a `save_pretrained` folder other than the weights, by name."""
    with tempfile.TemporaryDirectory(prefix="hydra-") as folder:
        with pretrained.library_errors("save the model's config and processor"):
            model.config.save_pretrained(folder)
            if model.can_generate():
                model.generation_config.save_pretrained(folder)
            preprocessor.processor.save_pretrained(folder, save_jinja_files=False)  # no subfolder
        return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def _preprocess(
    ipfs: IpfsClient, data: sharded.Dataset, count: int, preprocessor: Preprocessor, *, seed: int, note: Note
) -> sharded.Dataset:
    """Store the samples of `count` randomly chosen rows, each with the index of its row."""
    chosen = np.arange(count)
    if count < len(data):
        note(f"the job is shorter than one epoch: using a random {count:,} of the {len(data):,} rows")
        order = Sampler(seed, len(data))
        for part in np.array_split(chosen, count // 65_536 + 1):
            part[:] = order.permute(part)
        chosen.sort()

    def samples() -> Iterator[Row]:
        reported, empty = time.monotonic(), True
        for start in range(0, count, _READ_ROWS):
            indices = chosen[start : start + _READ_ROWS].tolist()
            for index, row in zip(indices, data.take(indices), strict=True):
                for sample in _encode(preprocessor, row, index):
                    empty = False
                    yield sample | {"row": float(index)}
            if time.monotonic() > reported + PROGRESS_SECONDS:
                note(f"preprocessed {start:,} of {count:,} rows")
                reported = time.monotonic()
        for change, rows in preprocessor.changes.items():
            note(f"{pluralize(rows, 'row')} {change}")
        if empty:
            raise InvalidRequestError(f"no row can be trained on: {', '.join(preprocessor.changes)}")

    columns = [*preprocessor.columns, Column("row", "number", "unused")]
    return sharded.open_dataset(ipfs, sharded.write(ipfs, columns, samples(), license_name=data.license_name))


def _encode(preprocessor: Preprocessor, row: Row, index: int) -> list[Row]:
    try:
        with pretrained.library_errors("preprocess it"):
            return list(preprocessor.encode(row))
    except HydraError as error:
        raise InvalidRequestError(f"row {index + 1:,}: {error}", remedy="correct or remove the row") from error
