"""The layouts of tools for surveys, annotation and speech, and how their records become plain rows.

In the `audiofolder` layout, a metadata.csv names each file. A release of Common Voice has a folder of clips and about
ten tables, some of which overlap, list rejected clips, or list no clips at all.
"""

import json
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node.datasets import audio
from hydra_node.datasets.readers import row_flags

Record = dict[str, Any]

AUDIO_COLUMN = "audio"
CLIPS_FOLDER = "clips"
"""Where Common Voice keeps the files that its tables name."""
COMMON_VOICE_HEADER = "client_id\tpath\t"
_COMMON_VOICE_SPLITS = ("train.tsv", "dev.tsv", "test.tsv")
_AUDIO_SIGNATURE = re.compile(rb"RIFF....WAVE|fLaC|OggS|ID3[\x02-\x04]|\x1aE\xdf\xa3|....ftypM4A", re.DOTALL)
_CANCELED = re.compile(r"was_cancell?ed|skipped")
_WRITTEN_ANNOTATION = re.compile(r'\[?\s*\{\s*"(choices|taxonomy|rating|number)"')


@dataclass(frozen=True)
class Recording:
    """A cell that holds sound. `decode` returns its clip, or raises InvalidDataError. `name` is its file's, if any."""

    decode: Callable[[], audio.Clip] = field(repr=False)
    name: str = ""


def is_further_header(record: Record) -> bool:
    """Return whether a record is one of the rows in which Qualtrics describes its columns again."""
    first = next(iter(record.values()), None)
    if not isinstance(first, str):
        return False
    has_titles = str(record.get("StartDate")) == "Start Date" or str(record.get("ResponseId")) == "Response ID"
    return has_titles or first.startswith('{"ImportId"')


def flatten(record: Record, label_names: Collection[str]) -> Record:
    """Unwrap Label Studio's and Prodigy's annotations, flags within `metadata`, and a Hugging Face `Translation`.

    Args:
        record: A row as its file has it.
        label_names: The lowercase names of the columns that may hold labels.

    Raises:
        ValueError: The annotations disagree, or are of an unsupported kind.
    """
    match record:
        case {"translation": dict(languages), **others}:
            record = others | {f"translation.{language}": text for language, text in languages.items()}
        case {"data": dict(data), "annotations": list(annotations)}:
            record = data | _agreed_labels(annotations)
        case {"accept": list(chosen), **others} if "answer" in others and "label" not in others:
            record = others | {"label": _one_or_several(chosen)}
    for parent in ("meta", "metadata"):
        if isinstance(record.get(parent), dict):
            nested = row_flags.single_values(record[parent])
            record = record | {f"{parent}.{name}": value for name, value in nested if row_flags.is_flag(name)}
    is_from_label_studio = "annotation_id" in record or "lead_time" in record
    # Elsewhere such JSON may be a response that the model is to write.
    wrapped = [name for name in record if is_from_label_studio or name.lower() in label_names]
    return record | {name: _unwrap(record[name]) for name in wrapped}


def _agreed_labels(annotations: list[Any]) -> Record:
    """Return the labels of a task in Label Studio's full JSON. A canceled annotation gives none."""
    labels: Record = {}
    for annotation in annotations:
        if not isinstance(annotation, dict) or not isinstance(annotation.get("result"), list):
            raise ValueError("an annotation has no list of results")
        if any(value for name, value in annotation.items() if _CANCELED.fullmatch(name)):
            continue
        for result in annotation["result"]:
            match result:
                case {"from_name": str(name), "value": dict(value)} if _unwrap(value) is not value:
                    if labels.setdefault(name, _unwrap(value)) != _unwrap(value):
                        raise ValueError(f"the annotations disagree on {name[:60]!r}; keep one of them")
                case _:
                    raise ValueError("only choices, taxonomies, ratings and numbers can be read, not spans or boxes")
    return labels


def _unwrap(cell: Any) -> Any:
    """Return the classes or the number in one of Label Studio's values, and any other cell as it is."""
    value = cell
    if isinstance(cell, str):
        if not _WRITTEN_ANNOTATION.match(cell):
            return cell
        with suppress(ValueError, RecursionError):  # a text that only begins like JSON
            value = json.loads(cell)
    if isinstance(value, list) and len(value) == 1:
        [value] = value
    if not isinstance(value, dict) or len(value) != 1:
        return cell
    match value:
        case {"choices": list(chosen)}:
            return _one_or_several(chosen)
        case {"taxonomy": list(paths)} if all(isinstance(path, list) for path in paths):
            return _one_or_several([">".join(map(str, path)) for path in paths])
        case {"rating": number} | {"number": number}:
            return number
    return cell


def _one_or_several(classes: list[Any]) -> Any:
    if not classes:
        return ""
    return classes[0] if len(classes) == 1 else sorted(classes, key=str)


def names_recording(cell: Any) -> bool:
    """Return whether a cell names a local audio file."""
    return isinstance(cell, str) and cell[-8:].lower().endswith(audio.SUFFIXES) and "://" not in cell


def embedded_recordings(record: dict[str, Any]) -> dict[str, Recording]:
    """Return the cells that hold an audio file's bytes, or either form of a Hugging Face `Audio`, by column."""
    found = {}
    for column, cell in record.items():
        match cell:
            case {"array": list(waveform), "sampling_rate": int(rate)}:
                found[column] = Recording(partial(audio.from_waveform, np.asarray(waveform, np.float32), rate))
            case {"bytes": bytes(data), "path": name} if names_recording(name):
                found[column] = Recording(partial(audio.decode, data), name)
            case {"bytes": bytes(data)} | bytes(data) if column == AUDIO_COLUMN or _AUDIO_SIGNATURE.match(data):
                found[column] = Recording(partial(audio.decode, data))
    return found


def speech_tables(root: Path, tables: Sequence[Path], split: str) -> list[Path]:
    """Return the tables that list each usable recording once. Their paths are relative to `root`."""
    validated = [path for path in tables if path.name == "validated.tsv"]
    splits = [path for path in tables if path.name in _COMMON_VOICE_SPLITS and _has_rows(root / path)]
    # The splits omit repeated sentences, and the releases for small languages may have no training split at all.
    has_training_split = any(path.stem == "train" for path in splits)
    if validated and (split == "all" or not (split or has_training_split)):
        return validated
    metadata = [path for path in tables if path.name.lower().startswith("metadata.")]
    return metadata or splits or validated or list(tables)


def _has_rows(table: Path) -> bool:
    with table.open("rb") as file:
        return len(file.read(4096).strip().splitlines()) > 1
