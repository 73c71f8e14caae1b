"""Prepare a job that fine-tunes a transformers model, or trains one from scratch. Start reading at `draft`.

`check_export` rehearses the export of all but the weights, so that nobody pays to train a model that would not load.

Texts that the tokenizer turns mostly into its unknown token are refused, such as Amharic for an English tokenizer.
Letters are counted, and not tokens: one unknown token may stand for a whole sentence, or only for an emoji. Each text
counts by itself, so that a readable language or prompt does not hide an unreadable one.
"""

import copy
import pkgutil
import unicodedata
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import transformers

from hydra_node.compute import pretrained
from hydra_node.compute.data.sampler import Indices, Sampler
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets import sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.columns import Column, Row, abbreviate, with_role
from hydra_node.datasets.sharded import DatasetReader
from hydra_node.datasets.splitting import describe_split, split_dataset
from hydra_node.errors import HydraError, UnsupportedModelError
from hydra_node.events import with_progress
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models import phones
from hydra_node.models.draft import Draft, count_trainable, explain_unsupported_model, store_samples
from hydra_node.models.exported import data_terms
from hydra_node.models.huggingface import base_model, classification_head, processor_files, tasks
from hydra_node.models.huggingface.tasks import target_slots
from hydra_node.models.huggingface.tasks.preprocessor import Preprocessor
from hydra_node.models.huggingface.tasks.text import load_tokenizer
from hydra_node.models.huggingface.tasks.whisper import compare_sizes
from hydra_node.models.huggingface.warm_start import warm_start
from hydra_node.models.hyperparameters import (
    finetuning_defaults,
    pretraining_defaults,
    rows_needed,
    schedule,
    scored_rows,
)
from hydra_node.models.options import ANOTHER_MODEL, InvalidRequestError, Note, TrainingOptions, class_names
from hydra_node.models.recipe import Task, TransformersRecipe
from hydra_node.models.sample_order import open_spool
from hydra_node.system import filesystem
from hydra_node.system.terminal import pluralize, preview_text

_CHECKED_ROWS = 8

MULTILINGUAL_ENCODER = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
MULTILINGUAL_DECODER = "Qwen/Qwen2.5-0.5B"
_STRAY_SHARE = 0.01
_STRAY_ROWS = 4
_CHECKED_CHARACTERS = 20_000


def draft(
    ipfs: IpfsClient,
    source: str,
    data: sharded.DatasetReader,
    options: TrainingOptions,
    note: Note,
    *,
    is_default: bool = False,
    pseudonyms: Pseudonyms | None = None,
) -> Draft:
    """Prepare a job on a transformers model: load the model for its task, and preprocess and store the rows it needs.

    The model trains in eval mode: dropout is off, and batch normalization keeps its statistics.

    Args:
        ipfs: The node that stores the preprocessed samples.
        source: The model's folder, or its name on the Hugging Face Hub.
        data: The source dataset.
        options: The sponsor's choices.
        note: Receives messages for the sponsor about progress, decisions and changes to the data.
        is_default: Whether Hydra has chosen the model. A classifier that cannot read the texts' script is then no
            error, because the job can export character n-grams instead.
        pseudonyms: Knows the names of the dataset's speakers, which decide whom to hold out.

    Raises:
        InvalidRequestError: The data does not suit the task, or a row is invalid.
        UnsupportedModelError: The model cannot be loaded or does not support the task.
    """
    folder, origin = base_model.locate(source, note, allow_untrained=True)
    from_scratch = base_model.is_untrained(folder)
    task = options.task or _infer_task(data.columns)
    note(f"task: {task}" + ("" if options.task else " (inferred from the columns; see --task)"))
    _check_options(options, task, from_scratch)
    if task is Task.TRANSCRIPTION:
        # Each clip is a micro-batch that outlasts a round trip, so browsers need no larger batch and no lower rank.
        options = replace(options, browsers=False)

    # Load the model for the task, and decide which weights to train.
    names = () if task.generates else class_names(data.columns)
    model = base_model.load(folder, task, names, options.seed, note)
    options = options if from_scratch else _with_default_adapters(options, model, note)
    width = getattr(model.config.get_text_config(), "hidden_size", 768)
    defaults = pretraining_defaults(width) if from_scratch else finetuning_defaults(task, options, width)

    # Turn as many rows as the job will read into samples.
    split = split_dataset(data, options.validation_split, pseudonyms)
    scored = split.validation[: scored_rows(options, defaults)]
    for line in describe_split(split, len(scored)):
        note(line)
    training = _choose_training_rows(split.training, rows_needed(options, defaults, len(split.training)), options, note)
    rows = np.union1d(training, scored)
    preprocessor = preprocessor_of(task)(model, folder, data.columns, options, note)
    with pretrained.translate_library_errors("adapt the model to the data"):
        preprocessor.adapt(data, training)
    with pretrained.translate_library_errors(f"load the tokenizer or image processor in {folder}"):
        feeds = preprocessor.prepare()
    has_fallback = is_default and task is Task.TEXT_CLASSIFICATION
    encoded = _encode_rows(preprocessor, data, rows, may_be_unreadable=has_fallback)
    with open_spool() as spool:
        sizes = Counter[tuple[int, int]]()
        for index, samples in encoded:
            spool.add(index, samples)
            sizes.update(map(target_slots.measure, samples) if task.generates else ())
        ordered = spool.arrange(scored, options.seed)
        fitted = preprocessor.fit_slots(ordered.samples, sizes)
        dataset, lengths = store_samples(ipfs, feeds, fitted, data.license_name, data.lineage.for_samples())
    stored = sharded.open_dataset(ipfs, dataset)
    if len(training) < len(split.training) and options.epochs:
        options = replace(options, epochs=1)  # of the rows that were kept

    # Keep what an export needs, check that it loads, and then add the adapters.
    files = processor_files.collect(model, preprocessor.processor)
    tokens = preprocessor.special_targets() if options.lora else ()
    if tokens:
        note(f"also training the special tokens {abbreviate(preprocessor.processor.convert_ids_to_tokens(tokens))}")
    check_export(files, preprocessor, data, rows)
    recipe = TransformersRecipe(
        task, options.lora or 0, options.head_only, tokens, data.used_columns(), preprocessor.prompt_format
    )
    with seeded(options.seed):
        module = base_model.select_trainable(model, recipe).eval()
    method = "from scratch" if from_scratch else recipe.describe()
    description = f"{origin['model'][:160]} ({task}, {method})"
    drafted = Draft(
        module=module,
        loss=preprocessor.loss,
        dataset=dataset,
        feeds=feeds,
        defaults=defaults,
        schedule=schedule(options, defaults, len(stored), ordered.held_out, count_trainable(module)),
        provenance={
            **origin,
            "description": description,
            "dataset": str(data.cid),
            "data_terms": data_terms.inherit(folder, data.lineage.terms, note),
        },
        recipe=recipe,
        lengths=lengths,
        reads_padding=preprocessor.READS_PADDING,
        targets_per_sample=round(preprocessor.targets / len(stored), 2) or 1.0,
        files=files,
        other_sizes=compare_sizes(model.config) if task is Task.TRANSCRIPTION else (),
        split=replace(split, validation=scored[np.isin(scored, ordered.rows)]),  # the model may have skipped some
        sample_rows=ordered.rows,
    )
    if from_scratch or task.traits.label_kind != "category":
        return drafted
    keeps_head = classification_head.plan_outputs(base_model.read_config(folder), task, names).is_unchanged
    return _fit_output_layer(model, drafted, stored, ordered.rows, note, keeps_head=keeps_head)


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


def _fit_output_layer(
    model: Any, drafted: Draft, stored: sharded.DatasetReader, rows: Indices, note: Note, *, keeps_head: bool
) -> Draft:
    """Run `warm_start` on a classifier, and add its embeddings to the draft. `rows` has each stored sample's row."""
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
        options.reject_changed(f"the task {task}", "target_language")
    if options.head_only and task.generates:
        raise InvalidRequestError("a model that generates text has no separate head", remedy="omit --head-only")
    if from_scratch and (options.lora or options.head_only):
        raise InvalidRequestError("--lora and --head-only need a model with weights", remedy="train all weights")


def _encode_rows(
    preprocessor: Preprocessor, data: sharded.DatasetReader, chosen: Indices, *, may_be_unreadable: bool
) -> Iterator[tuple[int, list[Row]]]:
    """Yield the index and the samples of each `chosen` row. A sample also has that `row`, and its `part` of the row."""
    left_out = preprocessor.left_out
    is_empty = True
    readability = ReadabilityCheck(preprocessor.processor, data.used_columns())
    rows = with_progress(data.read(chosen), len(chosen), "preparing the data for the model")
    for index, row in zip(chosen.tolist(), rows, strict=True):
        try:
            with pretrained.translate_library_errors("preprocess it"):
                samples = list(preprocessor.encode(row))
        except HydraError as error:
            # One contributor must not stop every job on a dataset. If most rows fail, the model is at fault.
            if data.lineage.origin_of(index) and len(left_out) < len(chosen) // 2:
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
            yield index, numbered
    readability.conclude(preprocessor.note, only_warns=may_be_unreadable)
    if left_out:
        first = min(left_out)
        preprocessor.note(
            f"WARNING: left out {pluralize(len(left_out), 'contributed row')} that this model cannot read, "
            f"such as row {first + 1:,}: {left_out[first]}"
        )
    for change, count in preprocessor.changes.items():
        preprocessor.note(f"{pluralize(count, 'row')} {change}")
    if is_empty:
        raise InvalidRequestError(f"no row can be trained on: {', '.join(preprocessor.changes)}")


def _choose_training_rows(available: Indices, count: int, options: TrainingOptions, note: Note) -> Indices:
    """Return a random `count` of the `available` rows."""
    if count == len(available):
        return available
    note(f"the job is shorter than one epoch: using a random {count:,} of the {len(available):,} training rows")
    return available[Sampler(options.seed, len(available)).permute(np.arange(count))]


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


@dataclass
class ReadabilityCheck:
    """Detects that a model's tokenizer cannot read the data, because it maps most letters to its unknown token.

    Call `add` for every row, and then `conclude`.

    Attributes:
        tokenizer: A transformers tokenizer. An image processor has no unknown token, and always passes.
        columns: The columns that training uses.
    """

    tokenizer: Any
    columns: Sequence[Column]
    _rows: int = 0
    _unreadable: int = 0
    _example: str = ""

    def add(self, index: int, row: Row, samples: Sequence[Row]) -> None:
        """Count the row at `index` as unreadable if the tokenizer loses over half the letters of one of its texts.

        `samples` are the row's tokenized samples. If they have no unknown token, the texts need no closer look.
        """
        self._rows += 1
        unknown = getattr(self.tokenizer, "unk_token_id", None)
        if unknown is None or unknown == self.tokenizer.eos_token_id:  # GPT-2 names one, but reads any bytes
            return
        if not any(isinstance(ids, list) and unknown in ids for sample in samples for ids in sample.values()):
            return
        for column, text in self._texts(row):
            if self._is_unreadable(text[:_CHECKED_CHARACTERS]):
                self._unreadable += 1
                self._example = self._example or f"row {index + 1:,}, column {column.name!r} ({preview_text(text, 40)})"
                return

    def conclude(self, note: Note, *, only_warns: bool = False) -> None:
        """Report the rows that the tokenizer cannot read: as a warning to `note` if they are few, and otherwise by
        raising.

        Raises:
            InvalidRequestError: More than a few rows are unreadable, and `only_warns` is false.
        """
        if not self._unreadable:
            return
        finding = (
            f"the model reads {self._unreadable:,} of {self._rows:,} rows mostly as the unknown token "
            f"{self.tokenizer.unk_token!r}, such as {self._example}"
        )
        are_stray = self._unreadable <= max(_STRAY_ROWS, _STRAY_SHARE * self._rows)
        if are_stray and 2 * self._unreadable < self._rows:
            note(f"WARNING: {finding}")
            return
        models = f"--model {MULTILINGUAL_DECODER}, which reads every script"
        if any(column.role == "label" for column in self.columns):
            models = f"--model {MULTILINGUAL_ENCODER} or the larger {models}"
        if only_warns:
            note(f"WARNING: {finding}; character n-grams will probably do better, or else {models}")
            return
        raise InvalidRequestError(
            finding, remedy=f"remove those rows, or choose a multilingual model, such as {models}"
        )

    def _texts(self, row: Row) -> Iterator[tuple[Column, str]]:
        """Yield a row's texts, except system prompts, with which a contributor could make good rows look unreadable."""
        for column in self.columns:
            cell = row[column.name]
            if column.kind == "text" and column.role not in ("system", "tools"):
                yield column, cell or ""
            elif column.kind == "messages":
                yield from ((column, message["content"]) for message in cell or () if message["role"] != "system")

    def _is_unreadable(self, text: str) -> bool:
        ids = self.tokenizer(text, add_special_tokens=False)["input_ids"]
        unknown = self.tokenizer.unk_token_id
        known = self.tokenizer.decode([token for token in ids if token != unknown])
        return 2 * _count_letters(known) < _count_letters(text)


def _count_letters(text: str) -> int:
    # Decomposed, because some tokenizers split a Korean syllable into its letters.
    return sum(map(str.isalpha, unicodedata.normalize("NFKD", text)))
