"""Prepare what a job's model will be judged by, its `Validation`, and publish that with the job.

The sponsor may export on another machine, when the one that has planned the job is off or lost. Validators keep only
the job's program and samples, and a baseline cannot be fitted anew from those: a tokenizer drops the very letters that
character n-grams learn from. So the program's folder also holds the fitted baseline and its score on each held-out row.
Every member of a hosted network may read that folder, so the published record has no cell of any row, and no speaker.
"""

from __future__ import annotations

import hashlib
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from hydra_node.compute.inputs import open_program
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import abbreviate, with_role
from hydra_node.datasets.exporting.provenance import pseudonym
from hydra_node.errors import UnsupportedModelError
from hydra_node.evaluation.metrics import Prediction
from hydra_node.evaluation.results import Validation
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.models.options import Note
from hydra_node.models.recipe import AUTO_MODEL, ModuleRecipe, TransformersRecipe
from hydra_node.models.saving import VALIDATION_FILE
from hydra_node.models.speech import recognizers
from hydra_node.models.speech.written_texts import WrittenTexts, spell_texts

if TYPE_CHECKING:
    from hydra_node.jobs.request import JobRequest
    from hydra_node.models.draft import Draft

MAX_ASSESSED_ROWS = 10_000


@contextmanager
def preparing_validation(ipfs: Blocks, request: JobRequest, draft: Draft) -> Iterator[Callable[[], Validation]]:
    """Yield a function that returns a job's `Validation`. For a pretrained model, another thread starts on it now.

    The baseline of a built-in network has to wait, because it runs the module that is being traced.
    """
    if draft.estimate and (draft.is_shapes_only or draft.defers_baseline or recognizers.kind_of(draft.recipe)):
        yield partial(_held_out_rows, request, draft)  # without the half second that scikit-learn takes to import
        return
    from sklearn.exceptions import ConvergenceWarning

    prepare = partial(_prepare_validation, ipfs, request, draft)
    # All threads share the filters of warnings, so a library in this thread could undo those of the other one.
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning), ThreadPoolExecutor(1) as thread:
        yield thread.submit(prepare).result if isinstance(draft.recipe, TransformersRecipe) else prepare


def publish_validation(validation: Validation, folder: Path) -> None:
    """Add a job's `validation` to the `folder` of its program, without anything that quotes the data.

    Nothing is written for a sponsor's own module, which has no baseline.
    """
    if not validation.dataset:
        return
    scores = tuple(Prediction(each.total, each.size) for each in validation.baseline_predictions)
    public = msgspec.structs.replace(
        validation, speaker_names=(), written=(), baseline_predictions=scores, sides=msgspec.UNSET
    )
    (folder / VALIDATION_FILE).write_bytes(msgspec.msgpack.encode(public))


def fetch_validation(ipfs: Blocks, spec: TrainingSpec) -> Validation:
    """Return the `Validation` that a job has published. Call it only for a job of this user. Blocking.

    For a job that has published none, the result has no rows and no baseline.

    Raises:
        StorageError: No peer provides the job's program.
        UnsupportedModelError: This version of Hydra cannot read the record.
    """
    program = open_program(ipfs, spec)
    if VALIDATION_FILE not in program.files:
        return Validation()
    try:
        return msgspec.msgpack.decode(program.files[VALIDATION_FILE].read_bytes(), type=Validation)
    except (msgspec.DecodeError, RecursionError) as error:
        remedy = "install the version of Hydra that has created the job"
        raise UnsupportedModelError(f"cannot read the job's baseline: {error}", remedy=remedy) from error


def _held_out_rows(request: JobRequest, draft: Draft) -> Validation:
    split = draft.split
    assert split is not None
    return Validation(
        dataset=draft.provenance.get("dataset", ""),
        rows=tuple(split.validation[:MAX_ASSESSED_ROWS].tolist()),
        share=request.training.validation_split,
        speakers=split.speakers,
        caveat=split.caveat,
        may_export_baseline=request.model == AUTO_MODEL,
        sides=split.sides if isinstance(draft.recipe, TransformersRecipe) else msgspec.UNSET,
    )


def _prepare_validation(ipfs: Blocks, request: JobRequest, draft: Draft) -> Validation:
    """Choose the rows on which the trained model will be assessed, and fit the baseline that it has to beat there."""
    from hydra_node.evaluation.baseline import fit_baseline  # imports scikit-learn
    from hydra_node.evaluation.statistics import design_effect

    split = draft.split
    assert split is not None
    copies = design_effect(Counter(split.keys[split.validation].tolist()))
    validation = msgspec.structs.replace(_held_out_rows(request, draft), design_effect=copies)
    if isinstance(draft.recipe, ModuleRecipe):
        return validation
    data = sharded.open_dataset(ipfs, Cid.parse(validation.dataset))
    names = [split.speaker_names[row] for row in validation.rows] if split.speaker_names else []
    if names and isinstance(data, sharded.CampaignDataset):
        # An account gets the pseudonym that it has in the campaign's exports. A name gets one only in a model's export.
        accounts = {"", *islice(data.contributors(), len(data))}
        names = [pseudonym(data.manifest.network, name) if name in accounts else name for name in names]
    validation = msgspec.structs.replace(validation, speaker_names=tuple(names))
    if fitted := fit_baseline(data, draft, draft.recipe):
        validation = msgspec.structs.replace(
            validation,
            rows=tuple(fitted.rows[:MAX_ASSESSED_ROWS]),
            baseline=fitted.summary,
            baseline_predictions=tuple(fitted.predictions[:MAX_ASSESSED_ROWS]),
            baseline_model=fitted.model.to_bytes(),
        )
    return msgspec.structs.replace(validation, positions=_positions_of(validation.rows, draft))


def with_written_texts(
    ipfs: Blocks, validation: Validation, draft: Draft, written: WrittenTexts, note: Note
) -> Validation:
    """Add a speech job's `written` texts to its `validation`, without any sentence on which its model is scored."""
    kind = recognizers.kind_of(draft.recipe)
    if not (kind and written.texts):
        return validation
    if not kind.recipe.ctc:
        note(f"WARNING: this model cannot learn from written texts, so it ignores {abbreviate(list(written.texts))}")
        return validation
    assert draft.split is not None
    data = sharded.open_dataset(ipfs, Cid.parse(validation.dataset))
    [column] = with_role(data.columns, "completion")
    transcripts = [row[column.name] or "" for row in data]
    trained = [transcripts[row] for row in draft.split.training]
    lines = spell_texts(written.texts, kind.recipe.ctc.letters, trained, [*transcripts, *written.tested], note)
    digest = hashlib.sha256(msgspec.msgpack.encode(lines)).hexdigest()
    return msgspec.structs.replace(validation, written=lines, written_digest=digest)


def _positions_of(rows: Sequence[int], draft: Draft) -> tuple[tuple[int, ...], ...]:
    """Return `Validation.positions` for some held-out `rows`."""
    if recognizers.kind_of(draft.recipe):
        return ()  # an export transcribes sound, and a sample holds only a spectrogram
    wanted = set(rows)
    positions = defaultdict[int, list[int]](list)
    for position, row in enumerate(map(int, draft.sample_rows)):
        if row in wanted:
            positions[row].append(position)
    return tuple(tuple(positions[row]) for row in rows)
