"""Write a dataset as a folder that can be published, for example on the Hugging Face Hub.

    README.md                 the card
    train.parquet             the rows of one split, with their photos or recordings
    train/metadata.csv        for speech, the same rows for tools that read audio files
    train/000/000000.wav

Speech also has the split `test` and, for the recordings that share a speaker or a sentence with both, `other`.

Each recording is thus written twice. `datasets.load_dataset` could read the files alone, but it then needs torchcodec,
turns a transcript such as "NA" into a gap, and fails if a column is empty in one split.
"""

import csv
import json
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from hydra_node.datasets import audio, preferences
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.campaign_manifest import CheckResult
from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.exporting import card, tables
from hydra_node.datasets.exporting.provenance import provenance_columns
from hydra_node.datasets.readers.values import defuse_formula, name_of
from hydra_node.datasets.sharded import CampaignDataset, DatasetReader
from hydra_node.datasets.splitting import split_for_publishing
from hydra_node.events import with_progress

if TYPE_CHECKING:
    import pyarrow as pa

_FILES_PER_FOLDER = 1000  # the Hub refuses a folder of more than 10,000


def export_folder(data: DatasetReader, folder: Path, pseudonyms: Pseudonyms | None = None) -> None:
    """Write a dataset into a new `folder` that can be published: a Parquet file per split, any recordings, and a card.

    Only a few rows are in memory at a time. With the home's `pseudonyms`, the test split is the one that a job on this
    machine holds out.
    """
    splits = _choose_splits(data, pseudonyms)
    provenance = provenance_columns(data)
    groups = tables.group_columns(data)
    seconds: dict[int, float] = {}
    folder.mkdir()
    for name, indices in splits.items():
        path = folder / f"{name}.parquet"
        if data.has_recordings:
            # A few hours outgrow the reader's cache, and each further pass would verify and decompress them again.
            with closing(tables.write_and_yield_rows(data, indices, path, provenance, groups)) as rows:
                seconds |= _write_recordings(data, indices, rows, folder / name, provenance)
        else:
            tables.write_rows(data, indices, path, provenance, groups)
    (folder / "README.md").write_text(card.describe(data, splits, seconds), encoding="utf-8", newline="\n")


def export_csv(data: DatasetReader, path: Path) -> None:
    """Write a dataset of texts, numbers and categories as one CSV file for Excel. Any other raises InvalidDataError.

    In preference pairs, a single message counts as its text, and a dialogue is written as JSON.
    """
    kinds = {"text", "number", "category", *["messages"] * preferences.has_pairs(data.columns)}
    if not all(column.kind in kinds for column in data.columns):
        raise InvalidDataError("only texts and tables fit into a CSV file", remedy="name a folder instead")
    with path.open("w", encoding="utf-8-sig", newline="") as file:  # without the mark, Excel guesses the encoding
        writer = csv.writer(file)
        writer.writerow(defuse_formula(column.name) for column in data.columns)
        for row in data:
            writer.writerow(_format_cell(column, row[column.name], is_prompt=False) for column in data.columns)


def _choose_splits(data: DatasetReader, pseudonyms: Pseudonyms | None) -> dict[str, Sequence[int]]:
    """Return the indices of the rows in each split that has any. Every row is in exactly one split."""
    if not data.has_recordings:
        return {"train": range(len(data))}
    split = split_for_publishing(data, pseudonyms)
    others = np.setdiff1d(np.arange(len(data)), np.concatenate([split.training, split.validation]))
    parts = {"train": split.training, "test": np.sort(split.validation), "other": others}
    return {name: rows.tolist() for name, rows in parts.items() if len(rows)}


def _write_recordings(
    data: DatasetReader, indices: Sequence[int], rows: Iterable[Row], folder: Path, provenance: dict[str, pa.Array]
) -> dict[int, float]:
    """Write the recordings of the `rows` at some `indices` as WAV files, and their other cells to a metadata.csv.

    Returns:
        The length of each recording in seconds, by its index.
    """
    recording = next(column for column in data.columns if column.kind == "audio")
    # Other tools open whatever path is in a column whose name ends like this.
    listed = [column for column in data.columns if not column.name.endswith(("file_name", "file_names"))]
    cells = [column for column in listed if column is not recording and column.name not in provenance]
    # The sponsor's own sentences stay exact. A recognizer would learn an apostrophe before each dash as a sound.
    prompted = data.manifest.prompted if isinstance(data, CampaignDataset) else ()
    seconds = {}
    folder.mkdir()
    with (folder / "metadata.csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["file_name", *(defuse_formula(column.name) for column in cells), *provenance])
        clips = with_progress(rows, len(indices), f"writing the folder {folder.name}", "clips")
        for index, row in zip(indices, clips, strict=True):
            name = f"{index // _FILES_PER_FOLDER:03}/{index:06}.wav"
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_bytes(audio.encode(row[recording.name]))
            exact = (
                ()
                if prompted and provenance["review_result"][index].as_py() == CheckResult.CORRECTED_BY_LISTENER
                else prompted
            )
            own = [_format_cell(column, row[column.name], is_prompt=column.name in exact) for column in cells]
            added = [_defused(column[index].as_py()) for column in provenance.values()]
            writer.writerow([name, *own, *added])
            seconds[index] = len(row[recording.name]) / audio.SAMPLE_RATE
    return seconds


def _format_cell(column: Column, cell: object, *, is_prompt: bool) -> object:
    if column.kind == "messages":
        match cell:
            case [{"role": "user" | "assistant", "content": text, **others}] if not others:
                return _defused(text)
            case list():
                return json.dumps(cell, ensure_ascii=False)
    if column.kind == "number":
        return name_of(column, cell)  # its minus sign starts no formula
    shown = name_of(column, cell) if column.kind == "category" else cell
    return shown if is_prompt else _defused(shown)


def _defused(cell: object) -> object:
    return defuse_formula(cell) if isinstance(cell, str) else cell
