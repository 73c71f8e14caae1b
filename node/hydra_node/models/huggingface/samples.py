"""Split a dataset, and store the rows that a job will read as the samples of a pretrained model."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
from torch import nn

from hydra_node.compute import pretrained
from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Indices, Sampler
from hydra_node.datasets import sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.columns import Row
from hydra_node.datasets.sharded import DatasetReader
from hydra_node.datasets.sides import load_sides
from hydra_node.datasets.splitting import Split, describe_split, split_dataset
from hydra_node.errors import HydraError
from hydra_node.events import with_progress
from hydra_node.ipfs.blocks import Blocks
from hydra_node.models.draft import Draft, count_trainable, store_samples
from hydra_node.models.estimates import RowSample, SampleCounts, job_schedule
from hydra_node.models.exported import data_terms
from hydra_node.models.extreme_numbers import without_extreme_labels
from hydra_node.models.huggingface.readability import ReadabilityCheck
from hydra_node.models.huggingface.tasks import target_slots
from hydra_node.models.huggingface.tasks.preprocessor import Preprocessor, UnusableRowError
from hydra_node.models.hyperparameters import (
    Defaults,
    rows_needed,
    scored_rows,
)
from hydra_node.models.options import InvalidRequestError, Note, TrainingOptions
from hydra_node.models.recipe import Task, TransformersRecipe
from hydra_node.models.sample_order import open_spool
from hydra_node.system.terminal import pluralize

_NAMED_ROWS = 20
_UNUSABLE = "skipped because the model cannot learn such a row"


@dataclass(frozen=True)
class StoredSamples:
    """The samples that a `preprocessor` has made of the rows of the dataset `source`.

    Attributes:
        stored: The samples.
        feeds: Their fields.
        lengths: The length of each sample, if they have sequences.
        rows: For each sample, the index of the row from which it was made.
        split: Which rows are held out. Its `validation` has only the rows that have samples.
        held_out: The number of validation samples.
        options: The sponsor's choices, with the epochs that apply to these samples.
        defaults: The hyperparameters for which the rows were chosen.
        estimate: If the samples are only for an estimate, the numbers of those that the job itself would have.
    """

    source: DatasetReader
    preprocessor: Preprocessor
    stored: DatasetReader
    feeds: Sequence[Feed]
    lengths: Sequence[int]
    rows: Indices
    split: Split
    held_out: int
    options: TrainingOptions
    defaults: Defaults
    estimate: SampleCounts | None

    def draft(self, module: nn.Module, recipe: TransformersRecipe, origin: Mapping[str, str], summary: str) -> Draft:
        """Return the job that trains `module` on these samples. `origin` and `summary` enter its provenance."""
        preprocessor = self.preprocessor
        terms = data_terms.inherit(preprocessor.folder, self.source.lineage.terms, preprocessor.note)
        stored = SampleCounts(len(self.stored) - self.held_out, self.held_out)
        return Draft(
            module=module,
            loss=preprocessor.loss,
            dataset=self.stored.cid,
            feeds=self.feeds,
            defaults=self.defaults,
            schedule=job_schedule(
                self.options, self.defaults, self.estimate or stored, stored, count_trainable(module)
            ),
            provenance={**origin, "description": summary, "dataset": str(self.source.cid), "data_terms": terms},
            recipe=recipe,
            lengths=self.lengths,
            reads_padding=preprocessor.READS_PADDING,
            micro_batch=preprocessor.DEFAULT_MICRO_BATCH,
            targets_per_sample=round(preprocessor.targets / len(self.stored), 2) or 1.0,
            split=self.split,
            sample_rows=self.rows,
            estimate=self.estimate,
        )


def store_rows(
    ipfs: Blocks,
    data: DatasetReader,
    preprocessor: Preprocessor,
    task: Task,
    defaults: Defaults,
    *,
    pseudonyms: Pseudonyms | None,
    may_be_unreadable: bool = False,
    is_estimate: bool = False,
) -> StoredSamples:
    """Hold out some rows of `data`, and turn those and as many others as the job will read into samples.

    Args:
        ipfs: Receives the samples.
        data: The source dataset.
        preprocessor: Encodes the rows. Its `options` and its `note` apply here too.
        task: What the model learns.
        defaults: The job's default hyperparameters.
        pseudonyms: Knows the names of the dataset's speakers, which decide whom to hold out.
        may_be_unreadable: Whether texts that the tokenizer cannot read are only a warning.
        is_estimate: Whether to encode only a sample of the rows.

    Raises:
        InvalidRequestError: The data does not suit the task, or a row is invalid.
    """
    options, note = preprocessor.options, preprocessor.note
    split = split_dataset(data, options.validation_split, pseudonyms, load_sides(preprocessor.folder))
    preprocessor.columns, split = without_extreme_labels(data, preprocessor.columns, split, note)
    scored = split.validation[: scored_rows(options, defaults)]
    for line in describe_split(split, len(scored)):
        note(line)
    training = _choose_training_rows(split.training, rows_needed(options, defaults, len(split.training)), options, note)
    with pretrained.translate_library_errors("adapt the model to the data"):
        preprocessor.adapt(data, training)
    with pretrained.translate_library_errors(f"load the tokenizer or image processor in {preprocessor.folder}"):
        feeds = preprocessor.prepare()
    chosen = RowSample.draw(training, scored, preprocessor.ESTIMATED_ROWS if is_estimate else None)
    if chosen.is_partial:
        note(chosen.describe())
    rows = np.union1d(chosen.training, chosen.held_out)
    encoded = _encode_rows(preprocessor, data, rows, may_be_unreadable=may_be_unreadable)
    with open_spool() as spool:
        sizes = Counter[tuple[int, int]]()
        for index, samples in encoded:
            spool.add(index, samples)
            sizes.update(map(target_slots.measure, samples) if task.generates else ())
        ordered = spool.arrange(chosen.held_out, options.seed)
        fitted = preprocessor.fit_slots(ordered.samples, sizes)
        dataset, lengths = store_samples(ipfs, feeds, fitted, data.license_name, data.lineage.for_samples())
    if len(training) < len(split.training) and options.epochs:
        options = replace(options, epochs=1)  # of the rows that were kept
    stored = SampleCounts(len(ordered.rows) - ordered.held_out, ordered.held_out)
    return StoredSamples(
        source=data,
        preprocessor=preprocessor,
        stored=sharded.open_dataset(ipfs, dataset),
        feeds=feeds,
        lengths=lengths,
        rows=ordered.rows,
        split=replace(split, validation=scored[np.isin(scored, ordered.rows)]),  # the model may have skipped some
        held_out=ordered.held_out,
        options=options,
        defaults=defaults,
        estimate=chosen.extrapolate(stored) if is_estimate else None,
    )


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
        except UnusableRowError as error:
            preprocessor.changes[_UNUSABLE] += 1
            if preprocessor.changes[_UNUSABLE] <= _NAMED_ROWS:
                preprocessor.note(f"WARNING: row {index + 1:,}: {error.what}")
            continue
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
