"""Turn a campaign's items into rows of plain values and ordinary files, and back, without changing a bit.

A recording becomes a FLAC file, a photo a PNG file, and an array an NPY file. Each is named by the SHA-256 hash of its
cell, which is the samples or pixels themselves. The name therefore does not depend on an encoder's release, and tells
whether the file is still intact.
"""

import hashlib
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node.collection.entries import StoredRow, Terms
from hydra_node.datasets import audio, cells, images, items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.errors import HydraError
from hydra_node.system import extras, filesystem

FOLDER = "files"
CLIP = Column("audio", "audio", shape=(audio.MAX_SAMPLES,))
"""The only column of a recording that is no part of an item, such as a part of the organizer's archive."""
_SUFFIXES = {"audio": ".flac", "image": ".png", "array": ".npy"}
_PATH = re.compile(rf"{FOLDER}/[0-9a-f]{{2}}/[0-9a-f]{{64}}\.(flac|png|npy)")


class DamagedFileError(HydraError):
    """The file of a collection's item is missing, or does not hold what it was named for."""


def to_row(columns: Sequence[Column], item: items.Item) -> tuple[StoredRow, dict[str, bytes]]:
    """Return an item's row for the record, and the contents of its files by their paths within the collection."""
    try:
        row = items.decode(columns, item)
    except InvalidDataError:  # validators reject such an item, but its place counts
        return None, {}
    encoded, contents = items.split(columns, item), {}
    for column in columns:
        if column.kind in _SUFFIXES and (cell := encoded[column.name]) is not None:
            name = _name_of(column, cell)
            contents[name], row[column.name] = _encode(column, row[column.name]), name
    return row, contents


def write(folder: Path, contents: dict[str, bytes]) -> None:
    """Store the files that `to_row` has returned in a collection's `folder`, durably."""
    for name, data in contents.items():
        filesystem.private_directory((folder / name).parent)
        filesystem.write_private(folder / name, data)
    if contents:
        filesystem.sync_directory(folder / FOLDER)


def to_item(folder: Path, columns: Sequence[Column], row: StoredRow) -> items.Item:
    """Return the item of a row in the collection `folder`, or no bytes for a malformed one.

    Raises:
        DamagedFileError: One of its files is missing or damaged.
    """
    if row is None:
        return b""
    return items.join(_read_cell(folder, column, row[column.name]) for column in columns)


def encode_clip(clip: audio.Clip) -> tuple[str, bytes]:
    """Return the path of a recording's file within a collection, and the file's content."""
    return _name_of(CLIP, cells.encode(CLIP, clip)), _to_flac(clip)


def read_clip(folder: Path, path: str) -> audio.Clip:
    """Return the recording in the file at `path` within the collection `folder`. Raises DamagedFileError."""
    return audio.from_bytes(_read_cell(folder, CLIP, path) or b"")


def rows_of(clips: Iterable[str]) -> list[StoredRow]:
    """Return a row with the one column `CLIP` for each of some files."""
    return [{CLIP.name: each} for each in clips]


def paths_in(columns: Sequence[Column], rows: Sequence[StoredRow]) -> Iterator[str]:
    """Yield the paths of the files of some rows, within their collection.

    A record may come from somebody else's backup, so any other path in a row is ignored.
    """
    for row in filter(None, rows):
        yield from filter(_is_own_path, (row[column.name] for column in columns if column.kind in _SUFFIXES))


def have_files(columns: Sequence[Column]) -> bool:
    """Return whether the cells of any of some columns are stored as files."""
    return any(column.kind in _SUFFIXES for column in columns)


def seconds_of(terms: Terms, found: Sequence[items.Item]) -> tuple[float, ...]:
    """Return the length of each item's recording, which is 0 for a malformed item, or none if the items have none."""
    if not (column := terms.recording_column):
        return ()

    def seconds(item: items.Item) -> float:
        try:
            return len(audio.from_bytes(items.split(terms.columns, item)[column.name] or b"")) / audio.SAMPLE_RATE
        except InvalidDataError, ValueError:
            return 0.0

    return tuple(map(seconds, found))


def is_intact(folder: Path, columns: Sequence[Column], row: StoredRow) -> bool:
    """Return whether the files of a row in the collection `folder` hold what they were named for."""
    try:
        to_item(folder, columns, row)
    except DamagedFileError:
        return False
    return True


def _is_own_path(value: object) -> bool:
    return isinstance(value, str) and _PATH.fullmatch(value) is not None


def _name_of(column: Column, cell: bytes) -> str:
    digest = hashlib.sha256(cell).hexdigest()
    return f"{FOLDER}/{digest[:2]}/{digest}{_SUFFIXES[column.kind]}"


def _read_cell(folder: Path, column: Column, value: Any) -> bytes | None:
    if value is None:
        return None
    if column.kind not in _SUFFIXES:
        return cells.encode(column, value)
    damaged = DamagedFileError(f"{folder / str(value)} is missing or damaged", remedy="restore a backup that has it")
    if not _is_own_path(value):
        raise damaged
    try:
        cell = cells.encode(column, _decode(column, filesystem.read_shared(folder / value)))
    except (OSError, ValueError, EOFError, InvalidDataError) as error:
        raise damaged from error
    if _name_of(column, cell) != value:
        raise damaged
    return cell


def _encode(column: Column, value: Any) -> bytes:
    if column.kind == "image":
        return images.encode(value)
    if column.kind == "audio":
        return _to_flac(value)
    file = io.BytesIO()
    np.save(file, value, allow_pickle=False)
    return file.getvalue()


def _decode(column: Column, data: bytes) -> Any:
    if column.kind == "image":
        with images.open_lazily(data) as image:
            return np.asarray(image)
    return _from_flac(data) if column.kind == "audio" else np.load(io.BytesIO(data), allow_pickle=False)


@extras.explain_missing_imports()
def _from_flac(data: bytes) -> audio.Clip:
    """Decode a file from `_to_flac`. Guessing its format and resampling it, as for a user's file, would cost more."""
    import av

    frames, samples = [], 0
    try:
        with av.open(io.BytesIO(data), "r", format="flac") as container:
            for frame in container.decode(audio=0):
                if (samples := samples + frame.samples) > audio.MAX_SAMPLES or frame.format.name != "s16":
                    raise ValueError("the file is no recording of a collection")
                frames.append(frame.to_ndarray().tobytes())
    except av.FFmpegError as error:
        raise ValueError(str(error)) from error
    return audio.from_bytes(b"".join(frames))


@extras.explain_missing_imports()
def _to_flac(clip: audio.Clip) -> bytes:
    import av

    file = io.BytesIO()
    frame = av.AudioFrame.from_ndarray(clip[None], format="s16", layout="mono")
    frame.sample_rate, frame.pts = audio.SAMPLE_RATE, 0
    with av.open(file, "w", format="flac") as container:
        stream = container.add_stream("flac", rate=audio.SAMPLE_RATE, layout="mono", format="s16")
        container.mux(stream.encode(frame))
        container.mux(stream.encode(None))
    return file.getvalue()
