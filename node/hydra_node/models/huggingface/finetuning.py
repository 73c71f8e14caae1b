"""The draft of a job that trains a transformers model."""

import math
import pkgutil
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice

import numpy as np

from hydra_node.compute import pretrained
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import split_order
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column, Row, abbreviate, with_role
from hydra_node.errors import HydraError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models import phones
from hydra_node.models.balancing import GroupOf, find_groups
from hydra_node.models.draft import Draft, count_trainable, naming_the_architecture, store_samples
from hydra_node.models.exported import data_terms
from hydra_node.models.huggingface import base_model, heads, processor_files, tasks
from hydra_node.models.huggingface.round_trip import CHECKED_ROWS, check_round_trip
from hydra_node.models.huggingface.tasks.base import Preprocessor
from hydra_node.models.huggingface.tasks.readability import ReadabilityCheck
from hydra_node.models.huggingface.warm_start import PROGRESS_SECONDS, warm_start
from hydra_node.models.hyperparameters import (
    finetuning_defaults,
    pretraining_defaults,
    rows_needed,
    schedule,
    validation_size,
)
from hydra_node.models.options import InvalidRequestError, Note, TrainingOptions, class_names
from hydra_node.models.recipe import Task, TransformersRecipe
from hydra_node.models.splitting import EncodedRow, split_rows
from hydra_node.system.terminal import pluralize

_READ_ROWS = 32


def draft(ipfs: IpfsClient, source: str, data: sharded.DatasetReader, options: TrainingOptions, note: Note) -> Draft:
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
    group_of = find_groups(data, options.balance_by)
    folder, origin = base_model.locate(source, note, allow_untrained=True)
    from_scratch = base_model.is_untrained(folder)
    task = options.task or _infer_task(data.columns)
    note(f"task: {task}" + ("" if options.task else " (inferred from the columns; see --task)"))
    _check_options(options, task, from_scratch)

    # Load the model with a head for the task, and decide which weights to train.
    names = () if task.generates else class_names(data.columns)
    model = base_model.load(folder, task, names, options.seed, note)
    if options.lora is None and not options.head_only and not from_scratch:
        rank = base_model.choose_lora_rank(model)
        options = replace(options, lora=min(rank, phones.LORA_RANK) if options.browsers else rank)
        if options.lora:
            note(f"training LoRA adapters of rank {options.lora}, to save traffic (--lora 0 trains all weights)")
    width = getattr(model.config.get_text_config(), "hidden_size", 768)
    defaults = pretraining_defaults(width) if from_scratch else finetuning_defaults(task, options, width)

    # Turn as many rows as the job will read into samples.
    preprocessor = preprocessor_of(task)(model, folder, data.columns, options, note)
    with pretrained.library_errors("adapt the model to the data"):
        preprocessor.adapt(data)
    with pretrained.library_errors(f"load the tokenizer or image processor in {folder}"):
        feeds = preprocessor.prepare()
    held_out_rows = validation_size(options, defaults, len(data))
    rows = held_out_rows + rows_needed(options, defaults, len(data) - held_out_rows)

    def wanted(samples: int) -> int:  # a row may give many, or none
        if rows == len(data):
            return validation_size(options, defaults, samples)
        return min(math.ceil(held_out_rows * samples / rows), samples - 1)

    with split_rows(_encode_rows(preprocessor, data, rows, group_of), wanted, options, note) as split:
        dataset, lengths = store_samples(ipfs, feeds, split.samples, data.license_name)
    stored = sharded.open_dataset(ipfs, dataset)
    [shown] = stored.take(split_order(options.seed, len(stored)).indices(split.held_out, split.held_out + 1).tolist())
    if rows < len(data) and options.epochs:
        options = replace(options, epochs=1)  # of the rows that were kept

    # Keep what an export needs, check that it loads, and then add the adapters.
    files = processor_files.collect(model, preprocessor.processor)
    tokens = preprocessor.special_targets() if options.lora else ()
    if tokens:
        note(f"also training the special tokens {abbreviate(preprocessor.processor.convert_ids_to_tokens(tokens))}")
    first_rows = islice(_random_rows(data, rows, options.seed, lambda _: None), CHECKED_ROWS)
    check_round_trip(files, preprocessor, list(first_rows))
    dtype = base_model.checkpoint_dtype(base_model.weights_folder(folder))
    recipe = TransformersRecipe(
        task,
        options.lora or 0,
        options.head_only,
        tokens,
        dtype,
        data.used_columns(),
        preprocessor.prompt_format,
    )
    with seeded(options.seed):
        module = base_model.select_trainable(model, recipe).eval()
    method = "from scratch" if from_scratch else recipe.describe()
    description = f"{origin['model'][:160]} ({task}, {method})"
    drafted = Draft(
        module=module,
        loss=preprocessor.loss_for_phones if options.browsers else preprocessor.loss,
        dataset=dataset,
        feeds=feeds,
        schedule=schedule(
            options, defaults, split.size, split.held_out, count_trainable(module), repeats=split.repeats
        ),
        provenance={
            **origin,
            "description": description,
            "dataset": str(data.cid),
            "data_terms": data_terms.inherit(folder, data.lineage.terms, note),
        },
        recipe=recipe,
        lengths=lengths,
        fixed_tokens=preprocessor.fixed_tokens,
        targets_per_sample=round(preprocessor.targets / split.size, 2) or 1.0,
        files=files,
        sample=preprocessor.describe(shown),
        max_lr=0.0 if options.lr else defaults.max_lr,
    )
    if from_scratch or task.traits.label_kind != "category":
        return drafted

    # Fit a classifier's output layer, and score it beside a baseline.
    inherited = heads.plan_head(base_model.read_config(folder), task, names).inherited
    with naming_the_architecture(drafted):
        started = warm_start(model, drafted, stored, note, inherited=inherited)
    if started.is_fitted or inherited:
        base_model.freeze_hidden_head(model)
    return replace(drafted, preview=started.preview)


def preprocessor_of(task: Task) -> type[Preprocessor]:
    """Return the class that turns a task's rows into samples."""
    task_class: type[Preprocessor] = pkgutil.resolve_name(f"{tasks.__name__}.{task.traits.preprocessor}")
    return task_class


def _infer_task(columns: Sequence[Column]) -> Task:
    """Return the task that a dataset's columns suggest."""
    if any(column.kind == "image" for column in with_role(columns, "input")):
        return Task.IMAGE_CLASSIFICATION
    if any(column.kind == "audio" for column in with_role(columns, "input")):
        return Task.TRANSCRIPTION
    return Task.TEXT_CLASSIFICATION if with_role(columns, "label") else Task.CAUSAL_LM


def _check_options(options: TrainingOptions, task: Task, from_scratch: bool) -> None:
    has_images = task is Task.IMAGE_CLASSIFICATION
    if (has_images and options.max_length) or (not has_images and options.image_size):
        raise InvalidRequestError("--image-size applies only to images, and --max-length only to texts")
    if task is not Task.TRANSCRIPTION:
        options.reject_changed(f"the task {task}", "target_language", "max_seconds")
    if options.head_only and task.generates:
        raise InvalidRequestError("a model that generates text has no separate head", remedy="omit --head-only")
    if from_scratch and (options.lora or options.head_only):
        raise InvalidRequestError("--lora and --head-only need a model with weights", remedy="train all weights")


def _encode_rows(
    preprocessor: Preprocessor, data: sharded.DatasetReader, count: int, group_of: GroupOf
) -> Iterator[EncodedRow]:
    """Yield the samples of `count` randomly chosen rows, each with the index of its `row` and its `part` of it."""
    left_out = preprocessor.left_out
    is_empty = True
    readability = ReadabilityCheck(preprocessor.processor, data.used_columns())
    for index, row in _random_rows(data, count, preprocessor.options.seed, preprocessor.note):
        try:
            with pretrained.library_errors("preprocess it"):
                samples = list(preprocessor.encode(row))
        except HydraError as error:
            # One contributor must not stop every job on a dataset. If most rows fail, the model is at fault.
            if data.lineage.origin_of(index) and len(left_out) < count // 2:
                left_out[index] = error.what
                continue
            remedy = error.remedy or "correct or remove the row"
            raise InvalidRequestError(
                f"row {index + 1:,}: {error.what}", expected=error.expected, remedy=remedy
            ) from error
        if samples:
            is_empty = False
            readability.add(index, row, samples)
            numbered = [sample | {"row": float(index), "part": float(part)} for part, sample in enumerate(samples)]
            yield EncodedRow(numbered, preprocessor.fingerprints(samples), group_of(index))
    readability.conclude(preprocessor.note)
    if left_out:
        first = min(left_out)
        preprocessor.note(
            f"WARNING: left out {pluralize(len(left_out), 'contributed row')} that this model cannot read, "
            f"such as row {first + 1:,}: {left_out[first]}"
        )
    for change, rows in preprocessor.changes.items():
        preprocessor.note(f"{pluralize(rows, 'row')} {change}")
    if is_empty:
        raise InvalidRequestError(f"no row can be trained on: {', '.join(preprocessor.changes)}")


def _random_rows(data: sharded.DatasetReader, count: int, seed: int, note: Note) -> Iterator[tuple[int, Row]]:
    chosen = np.arange(count)
    if count < len(data):
        note(f"the job is shorter than one epoch: using a random {count:,} of the {len(data):,} rows")
        order = Sampler(seed, len(data))
        for part in np.array_split(chosen, count // 65_536 + 1):
            part[:] = order.permute(part)
        chosen.sort()
    reported = time.monotonic()
    for start in range(0, count, _READ_ROWS):
        indices = chosen[start : start + _READ_ROWS].tolist()
        yield from zip(indices, data.take(indices), strict=True)
        if time.monotonic() > reported + PROGRESS_SECONDS:
            note(f"preprocessed {start:,} of {count:,} rows")
            reported = time.monotonic()
