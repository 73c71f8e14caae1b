"""Read the data that a job's request names, choose its model, and turn both into a draft."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from hydra_node.datasets import audio, combining, importing, sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms, is_pseudonym
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.values import name_of
from hydra_node.errors import InvalidOptionError
from hydra_node.events import Busy, Listener, Notice, Planning
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.holdout_check import check_holdout
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning.aligning import aligning_with
from hydra_node.jobs.request import JobRequest
from hydra_node.models.exported.baseline_model import BASELINE_FILE
from hydra_node.models.exported.small_model import DESCRIPTION_FILE
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import (
    AUTO_MODEL,
    CHAT_MODEL,
    MODEL_KEYWORDS,
    PHOTO_MODEL,
    SMALL_SPEECH_MODEL,
    SPEECH_MODEL,
    SPEECH_MODEL_GIGABYTES,
    TEXT_MODEL,
    SmallModel,
)
from hydra_node.models.speech.written_texts import WrittenTexts, is_written_text, read_texts
from hydra_node.system.allocator import keep_existing_objects

if TYPE_CHECKING:
    from hydra_node.models.draft import Draft


def draft_request(
    request: JobRequest,
    inputs: JobInputs,
    ipfs: Blocks,
    report: Listener,
    *,
    publishes: bool,
    is_hosted: bool,
    is_estimate: bool = False,
    ceiling_bytes: float = math.inf,
) -> tuple[Draft, WrittenTexts]:
    """Read a request's data, check any test set against that, and load the model. See `plan` for the arguments."""

    def note(text: str) -> None:
        report(Planning(text))

    options = request.training
    if not isinstance(request.model, str | Path):
        from hydra_node.models import custom

        assert request.loss is not None
        drafted = custom.draft(
            ipfs,
            request.model,
            request.loss,
            cast("custom.Data", request.data),
            options,
            padding=request.padding,
            license_name=request.license_name,
        )
        return drafted, WrittenTexts({})
    reading = options.for_reading(replace(request.columns, keep_unused=False, keep_speakers=True))
    if not publishes and reading.personal_data == "stop":
        reading = replace(reading, personal_data="keep")
    names = inputs.pseudonyms or Pseudonyms()
    read = partial(
        gather,
        ipfs,
        options=reading,
        license_name=request.license_name,
        report=note,
        model=request.model,
        pseudonyms=names,
    )
    # Beside recordings, a plain text file is a written text. Beside other data, it is more of that.
    plain = {name: source for name, source in inputs.sources.items() if is_written_text(source)}
    dataset = read({name: each for name, each in inputs.sources.items() if name not in plain} or plain)
    written = WrittenTexts({})
    if sharded.open_dataset(ipfs, dataset).has_recordings and len(plain) < len(inputs.sources):
        written = WrittenTexts(read_texts(plain, reading, note))
    elif 0 < len(plain) < len(inputs.sources):
        dataset = read(inputs.sources)
    model_name = choose_model(ipfs, dataset, str(request.model), note, options)
    if inputs.holdout:
        written = written._replace(tested=check_holdout(ipfs, inputs.holdout, dataset, inputs.sources.values(), report))
    report(Busy("preparing the model and its samples"))
    from hydra_node.models import compiler  # imports torch

    keep_existing_objects()
    is_default = request.model == AUTO_MODEL
    draft = compiler.draft_model(
        ipfs,
        model_name,
        dataset,
        options,
        note,
        is_default=is_default,
        pseudonyms=names,
        is_estimate=is_estimate,
        ceiling_bytes=ceiling_bytes,
    )
    if publishes:
        warn_of_recordings(ipfs, dataset, report, is_hosted=is_hosted)
    return draft, written


def gather(
    ipfs: Blocks,
    sources: Mapping[str, str],
    options: ReadOptions,
    *,
    license_name: str,
    report: Report,
    model: str | Path | None = None,
    pseudonyms: Pseudonyms | None = None,
) -> Cid:
    """Combine all of a job's data sources into one dataset in `ipfs`, and return its CID. Blocking.

    Files and folders are imported first, with columns that match those of the other sources.

    Args:
        ipfs: Receives the datasets.
        sources: The path or CID of each source, by the name that the user gave.
        options: How to read files.
        license_name: The license of the files.
        report: Receives what was read, matched and left out.
        model: The job's model. If it is an exported folder that cannot be trained further, it is refused before any
            data is read.
        pseudonyms: Replaces the names of the speakers of recordings.

    Raises:
        InvalidDataError: A source cannot be read, or the sources do not fit together.
    """
    if model:
        _reject_final_export(model)

    def note(text: str) -> None:
        if audio.VOICE_WARNING not in text:  # `warn_of_recordings` gives it once, and only if they leave this machine
            report(text)

    # Datasets come first, because their columns are settled, whereas a file can be read to fit them.
    cids = {name: importing.dataset_cid(source) for name, source in sources.items()}
    parts = {name: sharded.open_dataset(ipfs, cid) for name, cid in cids.items() if cid}
    for name in [each for each in sources if each not in parts]:
        like = next((first.used_columns() for first in parts.values()), ())
        _check_drop(options, like)
        with aligning_with(model):
            cid = importing.create(
                ipfs, sources[name], options, license_name=license_name, report=note, like=like, pseudonyms=pseudonyms
            )
        parts[name] = sharded.open_dataset(ipfs, cid)
    if len(parts) == 1:
        [only] = parts.values()
        return only.cid
    unread = (column.name for part in parts.values() for column in with_role(part.columns, "unused"))
    has_recordings = any(column.kind == "audio" for part in parts.values() for column in part.columns)
    keep = audio.holdout_columns(unread if has_recordings else ())
    return combining.combine(ipfs, parts, report, keep=keep, pseudonyms=pseudonyms)


def choose_model(
    ipfs: Blocks, dataset: Cid, requested: str, report: Report, options: TrainingOptions | None = None
) -> str:
    """Return the name of the model to train: the `requested` one or, for "auto", the default for the dataset."""
    if requested != AUTO_MODEL:
        return requested
    model = default_model(sharded.open_dataset(ipfs, dataset).used_columns(), options)
    language = ", which knows mainly English" if model in (TEXT_MODEL, CHAT_MODEL) else ""
    report(f"the default model for this data is {model}{language}; --model chooses another")
    return model


def default_model(columns: Sequence[Column], options: TrainingOptions | None = None) -> str:
    """Return a model that reads these columns, and is small enough to train on a CPU."""
    kinds = {column.kind for column in columns}
    if "audio" in kinds:
        # A browser's tab cannot hold the larger model, and all of its weights are too many to train.
        is_too_large = options and (options.browsers or options.lora == 0 or options.memory < SPEECH_MODEL_GIGABYTES)
        return SMALL_SPEECH_MODEL if is_too_large else SPEECH_MODEL
    if "image" in kinds:
        return PHOTO_MODEL
    if kinds.isdisjoint({"text", "messages", "tokens"}):
        return SmallModel.MLP.value
    return TEXT_MODEL if with_role(columns, "label") else CHAT_MODEL


def warn_of_recordings(ipfs: Blocks, dataset: Cid, report: Listener, *, is_hosted: bool) -> None:
    """If a dataset has recordings, warn the sponsor that a paid job discloses them, and any names stored with them.

    Those are names that people have typed on their phones, or that an earlier release has stored.
    """
    data = sharded.open_dataset(ipfs, dataset)
    seen = "known to its trainers" if is_hosted else "public"
    if any(column.kind == "audio" for column in data.declared_columns):
        report(Notice(f"warning: this job makes its recordings {seen}: {audio.VOICE_WARNING}"))
        for column in (each for each in data.columns if audio.speaker_columns([each.name])):
            if not all(map(is_pseudonym, filter(None, (name_of(column, row[column.name]) for row in data)))):
                remedy = "for pseudonyms, train on a copy that `dataset create` makes"
                report(Notice(f"warning: the names in column {column.name!r} become {seen} too; {remedy}"))


def _reject_final_export(model: str | Path) -> None:
    """Raise InvalidOptionError if `--model` names the export of a scikit-learn baseline, an `mlp` or a `cnn`."""
    folder = Path(model).expanduser()
    is_small_model = (folder / BASELINE_FILE).is_file() or (folder / DESCRIPTION_FILE).is_file()
    is_transformer = (folder / "config.json").is_file()
    if is_small_model and not is_transformer and str(model) not in MODEL_KEYWORDS:
        raise InvalidOptionError(
            f"{model} holds a small model, which is quickly fitted anew and cannot be trained further",
            remedy="omit --model, and pass the old data together with the new",
        )


def _check_drop(options: ReadOptions, like: tuple[Column, ...]) -> None:
    """Raise InvalidOptionError if `--drop` names a column that an earlier source has settled."""
    for column in like:
        if column.name in options.drop:
            raise InvalidOptionError(
                f"--drop cannot remove {column.name!r} from a campaign's data or a dataset",
                remedy="first make a copy without it: hydra-node dataset create SOURCE --drop COLUMN",
            )
