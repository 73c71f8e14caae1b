"""Recognize speech in a source: recordings within cells, and the tables that list recordings in files.

In the `audiofolder` layout, a metadata.csv names each file. A release of Common Voice has a folder of clips and about
ten tables, some of which overlap, list rejected clips, or list no clips at all.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node.datasets import audio

COLUMN = "audio"
CLIPS_FOLDER = "clips"
"""Where Common Voice keeps the files that its tables name."""
COMMON_VOICE_HEADER = "client_id\tpath\t"
_COMMON_VOICE_SPLITS = ("train.tsv", "dev.tsv", "test.tsv")
_SIGNATURE = re.compile(rb"RIFF....WAVE|fLaC|OggS|ID3[\x02-\x04]|\x1aE\xdf\xa3|....ftypM4A", re.DOTALL)


@dataclass(frozen=True)
class Recording:
    """A cell that holds sound. `decode` returns its clip, or raises InvalidDataError. `name` is its file's, if any."""

    decode: Callable[[], audio.Clip] = field(repr=False)
    name: str = ""


def is_file_name(cell: Any) -> bool:
    """Return whether a cell names a local audio file."""
    return isinstance(cell, str) and cell[-8:].lower().endswith(audio.SUFFIXES) and "://" not in cell


def find_embedded(record: dict[str, Any]) -> dict[str, Recording]:
    """Return the cells that hold an audio file's bytes, or either form of a Hugging Face `Audio`, by column."""
    found = {}
    for column, cell in record.items():
        match cell:
            case {"array": list(waveform), "sampling_rate": int(rate)}:
                found[column] = Recording(partial(audio.from_waveform, np.asarray(waveform, np.float32), rate))
            case {"bytes": bytes(data), "path": name} if is_file_name(name):
                found[column] = Recording(partial(audio.decode, data), name)
            case {"bytes": bytes(data)} | bytes(data) if column == COLUMN or _SIGNATURE.match(data):
                found[column] = Recording(partial(audio.decode, data))
    return found


def choose_tables(root: Path, tables: Sequence[Path], split: str) -> list[Path]:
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
