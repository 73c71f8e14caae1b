"""Cells of sound: a file, the part of a file that other cells of the row delimit, or sound within the table itself."""

import re
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import headings
from hydra_node.datasets.readers.values import Recording

AUDIO_COLUMN = "audio"
_AUDIO_SIGNATURE = re.compile(rb"RIFF....WAVE|fLaC|OggS|ID3[\x02-\x04]|\x1aE\xdf\xa3|....ftypM4A", re.DOTALL)
_TIME = r"((segment|seg|clip|audio|utterance|time|t)_)?({})_?(time)?_?(in_)?(s|secs?|seconds|ms|msec|milliseconds)?"
_MILLISECONDS = r".*(ms|msec|milliseconds)"
_DURATION = r".*(dur|len).*"
_CLOCK = re.compile(r"(?:(?:(\d+):)?(\d+):)?(\d+(?:\.\d*)?)")


def embedded_recordings(record: dict[str, Any]) -> dict[str, Recording]:
    """Return the cells that hold an audio file's bytes, or either form of a Hugging Face `Audio`, by column."""
    found = {}
    for column, cell in record.items():
        match cell:
            case {"array": list(waveform), "sampling_rate": int(rate)}:
                found[column] = Recording(partial(audio.from_waveform, np.asarray(waveform, np.float32), rate))
            case {"bytes": bytes(data), "path": str(name)} if name.lower().endswith(audio.SUFFIXES):
                found[column] = Recording(partial(audio.decode, data), name)
            case {"bytes": bytes(data)} | bytes(data) if column == AUDIO_COLUMN or _AUDIO_SIGNATURE.match(data):
                found[column] = Recording(partial(audio.decode, data))
    return found


def find_time_columns(names: Collection[str]) -> list[str]:
    """Return the column in which a part of a recording starts and that of its end or duration, or else nothing."""
    starts = _named(names, "start|begin|onset") or _named(names, "offset")
    ends = _named(names, "end|stop") or _named(names, "dur|duration|length") or _named(names, "offset")
    return [starts[0], ends[0]] if starts and ends and starts != ends else []


def _named(names: Collection[str], words: str) -> list[str]:
    return [name for name in names if headings.matches(_TIME.format(words), name)]


def decode_file(path: Path, times: Mapping[str, str], cache: Path) -> audio.Clip:
    """Return the clip of a row, and keep it on disk, so that later passes over the table need not decode it again.

    Args:
        path: The audio file.
        times: The row's cells in the two columns that delimit a part, by column. Empty for the whole file.
        cache: The file in which to keep the clip.

    Raises:
        InvalidDataError: The file is unreadable, or does not have that part.
    """
    if not cache.exists():
        part = _to_part(times) if times else None
        with path.open("rb") as file:
            # FFmpeg seeks before the start of an empty file, which an open file answers with a traceback.
            clip = audio.decode(file if file.peek(1) else b"", part)
        cache.write_bytes(audio.to_bytes(clip))
    return audio.from_bytes(cache.read_bytes())


def _to_part(times: Mapping[str, str]) -> audio.Excerpt:
    (start_column, start_cell), (end_column, end_cell) = times.items()
    start = _to_seconds(start_column, start_cell or "0")
    end = _to_seconds(end_column, end_cell)
    return audio.Excerpt(start, start + end if headings.matches(_DURATION, end_column) else end)


def _to_seconds(column: str, cell: str) -> float:
    match = _CLOCK.fullmatch(cell.replace(",", "."))
    if not match:
        raise InvalidDataError(f"{column!r} is {cell[:60]!r}, which is no time", remedy=audio.PARTS_REMEDY)
    hours, minutes, seconds = map(float, match.groups("0"))
    is_in_milliseconds = ":" not in cell and headings.matches(_MILLISECONDS, column)
    return seconds / 1000 if is_in_milliseconds else 3600 * hours + 60 * minutes + seconds
