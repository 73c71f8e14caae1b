"""Prepare a job that fine-tunes a transformers model, or trains one from scratch. Start reading at `draft`.

`check_export` rehearses the export of all but the weights, so that nobody pays to train a model that would not load.
"""

import contextlib
import copy
import math
import pkgutil
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers

from hydra_node.compute import pretrained
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.engine.profiler import vector_bytes
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets import sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.columns import Column, Row, abbreviate, with_role
from hydra_node.datasets.preferences import has_pairs
from hydra_node.datasets.sharded import DatasetReader
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.models import phones
from hydra_node.models.draft import Draft, explain_unsupported_model
from hydra_node.models.estimates import ESTIMATE_OPERATIONS, SampleCounts
from hydra_node.models.huggingface import base_model, classification_head, placeholders, processor_files, tasks
from hydra_node.models.huggingface.layer_stack import find_stack
from hydra_node.models.huggingface.samples import store_rows
from hydra_node.models.huggingface.tasks.preference import with_adapters
from hydra_node.models.huggingface.tasks.preprocessor import Preprocessor
from hydra_node.models.huggingface.tasks.text import load_tokenizer
from hydra_node.models.huggingface.tasks.whisper import compare_sizes
from hydra_node.models.hyperparameters import (
    finetuning_defaults,
    pretraining_defaults,
)
from hydra_node.models.memory_plan import JOB_SHARE
from hydra_node.models.options import (
    ANOTHER_MODEL,
    InvalidRequestError,
    Note,
    TrainingOptions,
    class_names,
    label_column,
)
from hydra_node.models.recipe import Task, TransformersRecipe
from hydra_node.system import filesystem

_CHECKED_ROWS = 8
_HARMLESS_WEIGHTS = 10**8  # which any sponsor can hold in float32, so that the exact plan of the memory can decide


def draft(
    ipfs: Blocks,
    located: tuple[Path, Mapping[str, str]],
    data: sharded.DatasetReader,
    options: TrainingOptions,
    note: Note,
    *,
    is_default: bool = False,
    pseudonyms: Pseudonyms | None = None,
    is_estimate: bool = False,
) -> Draft:
    """Prepare a job on a transformers model: load the model for its task, and preprocess and store the rows it needs.

    The model trains in eval mode: dropout is off, and batch normalization keeps its statistics.

    Args:
        ipfs: The node that stores the preprocessed samples.
        located: The model's folder and origin, from `base_model.locate`.
        data: The source dataset.
        options: The sponsor's choices.
        note: Receives messages for the sponsor about progress, decisions and changes to the data.
        is_default: Whether Hydra has chosen the model. A classifier that cannot read the texts' script is then no
            error, because the job can export character n-grams instead.
        pseudonyms: Knows the names of the dataset's speakers, which decide whom to hold out.
        is_estimate: Whether a sample may stand for the rows, and a costly baseline is left to the job. The draft
            of a language model, of a large model or of one that is not downloaded then has only the weights' shapes.

    Raises:
        InvalidRequestError: The data does not suit the task, or a row is invalid.
        UnsupportedModelError: The model cannot be loaded or does not support the task.
    """
    folder, origin = located
    task = options.task or infer_task(data.columns)
    note(f"task: {task}" + ("" if options.task else " (inferred from the columns; see --task)"))
    _check_options(options, task)
    if task is Task.TRANSCRIPTION:
        # Each clip is a micro-batch that outlasts a round trip, so browsers need no larger batch and no lower rank.
        options = replace(options, browsers=False)
    if task is Task.PREFERENCE:
        options = with_adapters(options, has_weights=is_estimate or not base_model.is_untrained(folder))

    # Load the model for the task, and decide which weights to train.
    names = _output_names(task, data.columns)
    is_shapes_only = is_estimate and not _helps_estimate(folder, task)
    model, options, from_scratch = _load(located, task, names, options, note, is_shapes_only=is_shapes_only)
    width = getattr(model.config.get_text_config(), "hidden_size", 768)
    defaults = pretraining_defaults(width) if from_scratch else finetuning_defaults(task, options, width)

    # Turn as many rows as the job will read into samples.
    preprocessor = preprocessor_of(task)(model, folder, data.columns, options, note, has_weights=not is_shapes_only)
    has_fallback = is_default and task in (Task.TEXT_CLASSIFICATION, Task.REGRESSION)
    samples = store_rows(
        ipfs,
        data,
        preprocessor,
        task,
        defaults,
        pseudonyms=pseudonyms,
        may_be_unreadable=has_fallback,
        is_estimate=is_estimate,
    )

    # Keep what an export needs, check that it loads, and then add the adapters.
    files = processor_files.collect(model, preprocessor.processor)
    tokens = preprocessor.special_targets() if options.lora else ()
    if tokens:
        note(f"also training the special tokens {abbreviate(preprocessor.processor.convert_ids_to_tokens(tokens))}")
    if not is_shapes_only:
        check_export(files, preprocessor, data, np.unique(samples.rows))
    recipe = TransformersRecipe(
        task,
        options.lora or 0,
        options.head_only,
        tokens,
        data.used_columns(),
        preprocessor.prompt_format,
        output_scaling=preprocessor.output_scaling,
    )
    with contextlib.nullcontext() if is_shapes_only else seeded(options.seed):
        module = base_model.select_trainable(model, recipe).eval()
    method = "from scratch" if from_scratch else recipe.describe()
    description = f"{origin['model'][:160]} ({task}, {method})"
    drafted = replace(
        samples.draft(module, recipe, origin, description),
        files=files,
        is_proven=is_default,
        is_shapes_only=is_shapes_only,
        stack=find_stack(module) if task.generates else None,
        variants=compare_sizes(model.config) if task is Task.TRANSCRIPTION else (),
    )
    if task.generates:
        return drafted
    if drafted.estimate and (
        is_shapes_only or not _is_baseline_cheap(model, drafted, samples.stored, drafted.estimate)
    ):
        if not from_scratch:
            base_model.freeze_hidden_head(model)  # as the job will, once it has fitted the output layer
        return replace(drafted, defers_baseline=True)
    if from_scratch:
        return drafted
    keeps_head = classification_head.plan_outputs(base_model.read_config(folder), task, names).is_unchanged
    return _fit_output_layer(model, drafted, samples.stored, samples.rows, note, keeps_head=keeps_head)


def _helps_estimate(folder: Path, task: Task) -> bool:
    """Return whether a dry run reads a model's weights: to score a classifier's baseline, or to hear a language."""
    is_at_hand = base_model.has_weights(folder) and base_model.checkpoint_bytes(folder) <= base_model.MAX_WIDENED_BYTES
    return is_at_hand and task.traits.model_kind != "CAUSAL_LM"


def _load(
    located: tuple[Path, Mapping[str, str]],
    task: Task,
    labels: Sequence[str],
    options: TrainingOptions,
    note: Note,
    *,
    is_shapes_only: bool,
) -> tuple[Any, TrainingOptions, bool]:
    """Return the model, the options with the default adapters, and whether the model trains from scratch."""
    folder, origin = located
    from_scratch = not base_model.is_published(origin) and base_model.is_untrained(folder)
    if from_scratch or is_shapes_only:
        model = base_model.load_shapes(folder, task, labels, note)
    else:
        model = base_model.load(folder, task, labels, options.seed, note)

    is_too_large = model.num_parameters() > max(_HARMLESS_WEIGHTS, _most_trained_weights(options))
    if from_scratch and is_shapes_only and (options.lora or options.head_only or (is_too_large and options.lora != 0)):
        note(f"{folder} has no weights: estimating a job on the pretrained model, which will need them")
        from_scratch = False
    if not from_scratch:
        options = _with_default_adapters(options, model, note)
    elif options.lora or options.head_only:
        raise InvalidRequestError(
            f"{folder} has no weights, and only a pretrained model can stay frozen",
            remedy="add its safetensors files, or train all weights from scratch; a dry run needs no weights",
        )
    else:
        note(f"{folder} has no weights: training from scratch")
    trains_all = not (options.lora or options.head_only)
    if trains_all and is_too_large:
        raise _too_many_weights(model.num_parameters(), options)

    if is_shapes_only:
        frozen = base_model.backbone_parameters(model) | set(model.parameters() if task.generates else ())
        dtype = torch.float32 if from_scratch else base_model.published_dtype(folder, model)
        with pretrained.translate_library_errors("build the model"):
            placeholders.fill(model, set() if trains_all else frozen, dtype)
    elif from_scratch:
        model = base_model.load(folder, task, labels, options.seed, lambda _: None)
    return model, options, from_scratch


def _most_trained_weights(options: TrainingOptions) -> float:
    return JOB_SHARE * options.memory * 1e9 / vector_bytes(1)


def _too_many_weights(count: int, options: TrainingOptions) -> InvalidRequestError:
    most = _most_trained_weights(options)
    return InvalidRequestError(
        f"the job does not fit a machine with {options.memory:g} GB of memory: training all of its {count:,} weights "
        f"needs one with over {math.floor(options.memory * count / most):,} GB",
        remedy=f"train adapters on a pretrained model (--lora {base_model.DEFAULT_LORA_RANK}), "
        f"or choose a model with fewer than {most / 1e6:,.0f} million weights",
    )


def _output_names(task: Task, columns: Sequence[Column]) -> tuple[str, ...]:
    if task is Task.REGRESSION:
        return (label_column(columns, "number").name,)
    return () if task.generates else class_names(columns)


def _with_default_adapters(options: TrainingOptions, model: Any, note: Note) -> TrainingOptions:
    """Choose the rank of a pretrained model's LoRA adapters, unless the sponsor has said which weights to train."""
    if options.lora is not None or options.head_only:
        return options
    rank = base_model.choose_lora_rank(model)
    if options.browsers:
        rank = min(rank, phones.LORA_RANK)
    if rank:
        note(f"training LoRA adapters of rank {rank}, to save traffic (--lora 0 trains all weights)")
    return replace(options, lora=rank)


def _is_baseline_cheap(model: Any, drafted: Draft, stored: sharded.DatasetReader, job: SampleCounts) -> bool:
    """Return whether an estimate can fit the baseline on all of the `job`'s rows, since a part scores far lower."""
    if len(stored) < sum(job):
        return False
    from hydra_node.models.huggingface.warm_start import mean_operations  # imports scikit-learn

    with explain_unsupported_model(drafted):
        return len(stored) * mean_operations(model, drafted, stored) <= ESTIMATE_OPERATIONS


def _fit_output_layer(
    model: Any, drafted: Draft, stored: sharded.DatasetReader, rows: Indices, note: Note, *, keeps_head: bool
) -> Draft:
    """Run `warm_start` on a classifier, and add its embeddings to the draft. `rows` has each stored sample's row."""
    from hydra_node.models.huggingface.warm_start import warm_start

    with explain_unsupported_model(drafted):
        embeddings = warm_start(model, drafted, stored, note, keeps_head=keeps_head)
    if embeddings or keeps_head:
        base_model.freeze_hidden_head(model)
    if not embeddings:
        return drafted
    return replace(drafted, embeddings=embeddings._replace(rows=rows[embeddings.rows]))


def preprocessor_of(task: Task) -> type[Preprocessor]:
    """Return the `Preprocessor` subclass that turns dataset rows into training samples for a task."""
    task_class: type[Preprocessor] = pkgutil.resolve_name(f"{tasks.__name__}.{task.traits.preprocessor}")
    return task_class


def infer_task(columns: Sequence[Column]) -> Task:
    """Return the task that a dataset's columns suggest."""
    if any(column.kind == "image" for column in with_role(columns, "input")):
        return Task.IMAGE_CLASSIFICATION
    if any(column.kind == "audio" for column in with_role(columns, "input")):
        return Task.TRANSCRIPTION
    if has_pairs(columns):
        return Task.PREFERENCE
    if any(column.kind == "number" for column in with_role(columns, "label")):
        return Task.REGRESSION
    return Task.TEXT_CLASSIFICATION if with_role(columns, "label") else Task.CAUSAL_LM


def _check_options(options: TrainingOptions, task: Task) -> None:
    has_images = task is Task.IMAGE_CLASSIFICATION
    if (has_images and options.max_length) or (not has_images and options.image_size):
        raise InvalidRequestError("--image-size applies only to images, and --max-length only to texts")
    if task is not Task.TRANSCRIPTION:
        options.reject_changed(f"the task {task}", "target_language", "quick")
    options.reject_changed("a Whisper model", "quick")
    if task is not Task.PREFERENCE:
        options.reject_changed(f"the task {task}", "beta")
    if options.head_only and task.generates:
        raise InvalidRequestError("a model that generates text has no separate head", remedy="omit --head-only")


def check_export(files: Mapping[str, bytes], preprocessor: Preprocessor, data: DatasetReader, rows: Indices) -> None:
    """Check that a job's config and tokenizer or processor can be saved and loaded again, and then encode rows alike.

    Args:
        files: The result of `processor_files.collect`.
        preprocessor: The preprocessor that has encoded the job's rows.
        data: The source dataset.
        rows: The indices of the rows that were encoded. The first few are checked.

    Raises:
        UnsupportedModelError: The export would not load, or would read a row differently.
    """
    action = "load the config, tokenizer or image processor that this job would export"
    with filesystem.scratch_folder("hydra-") as folder, pretrained.translate_library_errors(action, ANOTHER_MODEL):
        pretrained.parse_config(files["config.json"]).save_pretrained(folder)
        processor_files.write(files, folder, is_own=True)
        transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        if "generation_config.json" in files:
            transformers.GenerationConfig.from_pretrained(folder)
        if {"tokenizer_config.json", "preprocessor_config.json"} <= files.keys():
            reloaded = transformers.AutoProcessor.from_pretrained(folder, trust_remote_code=False)
        elif "tokenizer_config.json" in files:
            reloaded = load_tokenizer(folder)
        else:
            reloaded = transformers.AutoImageProcessor.from_pretrained(folder, trust_remote_code=False, backend="pil")
        for index, row in zip(rows, data.read(rows[:_CHECKED_ROWS]), strict=False):
            if index in preprocessor.left_out:
                continue
            if _encode(preprocessor, reloaded, row) != _encode(preprocessor, preprocessor.processor, row):
                raise UnsupportedModelError(
                    f"the exported model would read row {index + 1:,} differently than the job",
                    expected="a tokenizer and chat template that give the same tokens after they are saved and loaded",
                    remedy=ANOTHER_MODEL,
                )


def _encode(preprocessor: Preprocessor, processor: Any, row: Row) -> list[bytes]:
    """Return the fields of the samples that `processor` makes of a row, without counting the row again."""
    trial = copy.copy(preprocessor)
    trial.processor = processor
    trial.changes = Counter()
    return [np.asarray(value).tobytes() for sample in trial.encode(row) for value in sample.values()]
