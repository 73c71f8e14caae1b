"""The spec of a job that fine-tunes a pretrained model."""

import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np

from hydra_node.chain.amounts import pluralize
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column, Row
from hydra_node.errors import HydraError
from hydra_node.jobs.planning import base_model
from hydra_node.jobs.planning.options import (
    InvalidRequestError,
    Note,
    TrainingOptions,
    class_names,
    finetuning_defaults,
    infer_task,
    rows_needed,
    schedule,
    validation_size,
)
from hydra_node.jobs.planning.preprocessing import PREPROCESSORS, Preprocessor
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.spec import TrainingSpec, make
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.models import pretrained
from hydra_node.training.tasks.base import trainable_parameters

SHARD_SIZE = "500MB"  # loading holds a few copies of one shard
PROGRESS_SECONDS = 10.0
_READ_ROWS = 32


def draft(ipfs: IpfsClient, source: str, data: sharded.Dataset, options: TrainingOptions, note: Note) -> TrainingSpec:
    """Store a model's initial weights and the preprocessed rows that the job needs, and return its uncalibrated spec.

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
    task = options.task or infer_task(data.columns)
    note(f"task: {task}" + ("" if options.task else " (inferred from the columns; see --task)"))
    if options.max_length if task == "image-classification" else options.image_size:
        raise InvalidRequestError("--image-size applies only to images, and --max-length only to texts")
    labels = () if task == "causal-lm" else class_names(data.columns)
    folder, origin = base_model.locate(source, note)
    model = base_model.load(folder, task, labels, options.seed, note)
    if options.head_only and not labels:
        base_model.untie_head(model)
    preprocessor = PREPROCESSORS[task](folder, model, data.columns, options, note)

    defaults = finetuning_defaults(task, options, getattr(model.config, "hidden_size", 768))
    held_out = validation_size(options, defaults, len(data))
    rows = held_out + rows_needed(options, defaults, len(data) - held_out)
    prepared = _preprocess(ipfs, data, rows, preprocessor, seed=options.seed, note=note)
    if rows < len(data):
        # A few long documents may give many samples, although the split is less than one of them.
        share = held_out or (options.validation_split or 0) * len(data)
        held_out, options = int(share * len(prepared) // rows), replace(options, epochs=1)
    else:
        held_out = validation_size(options, defaults, len(prepared))

    with tempfile.TemporaryDirectory(prefix="hydra-") as temporary:
        with pretrained.library_errors("save the initial weights"):
            model.save_pretrained(temporary, max_shard_size=SHARD_SIZE)
            preprocessor.processor.save_pretrained(temporary, save_jinja_files=False)  # no subfolder
        weights = ipfs.add(Path(temporary))
    adapted = pretrained.select_trainable(model, options.lora, options.head_only, options.seed)
    size = sum(parameter.numel() for parameter in trainable_parameters(adapted).values())
    frozen = sum(parameter.numel() for parameter in adapted.parameters()) - size
    method = {"task": task, "lora": options.lora, "head_only": options.head_only, "size": size, "frozen": frozen}
    return make(
        dataset=str(prepared.cid),
        shape=preprocessor.shape,
        classes=model.config.num_labels if labels else len(model.get_output_embeddings().weight),
        model={"family": "pretrained", **method, **preprocessor.settings()},
        weights=str(weights),
        provenance={**origin, "dataset": str(data.cid)},
        **schedule(options, defaults, len(prepared), held_out, size),
    )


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
