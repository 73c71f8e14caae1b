"""Load the photos and recordings that a table's cells name or hold, and put them into its records.

A recording may be a whole file, the part of a file that other cells of the row delimit, or sound in the table itself.
"""

import hashlib
import os
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path, PureWindowsPath
from typing import Any

import numpy as np

from hydra_node.datasets import audio, images
from hydra_node.datasets.columns import MAX_ROW_BYTES
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, Report, column_names, column_roles, values
from hydra_node.datasets.readers.formats import Records
from hydra_node.datasets.readers.records import Record
from hydra_node.datasets.readers.values import Recording
from hydra_node.system import file_names

SUFFIXES = (*images.SUFFIXES, *audio.SUFFIXES)
_AUDIO_PATH_COLUMNS = ("file_name", "filename", "file", "path", "audio", "audio_path", "audio_filepath")
"""The recordings in a column of one of these names become the column `audio`, as they do in Hugging Face's folders."""
_MAX_ROWS_PER_RECORDING = 1.1  # on average. A few shared files are a slip, and no sign of parts.
AUDIO_COLUMN = "audio"
_AUDIO_SIGNATURE = re.compile(rb"RIFF....WAVE|fLaC|OggS|ID3[\x02-\x04]|\x1aE\xdf\xa3|....ftypM4A", re.DOTALL)
_TIME = r"((segment|seg|clip|audio|utterance|time|t)_)?({})_?(time)?_?(in_)?(s|secs?|seconds|ms|msec|milliseconds)?"
_MILLISECONDS = r".*(ms|msec|milliseconds)"
_DURATION = r".*(dur|len).*"
_CLOCK = re.compile(r"(?:(?:(\d+):)?(\d+):)?(\d+(?:\.\d*)?)")


def read_image(path: Path) -> bytes | values.UnreadFile:
    """Return the contents of an image file, or only its name if it is too large for a row."""
    return values.UnreadFile(path.name) if path.stat().st_size > MAX_ROW_BYTES else path.read_bytes()


def has_suffixes(records: Iterable[Record]) -> bool:
    """Return whether any cell of these rows is a local path that ends like the name of a photo or a recording."""
    return any(_ends_with(cell, SUFFIXES) for record in records for cell in record.values())


def find_bare_names(first_rows: Sequence[Record], files: Collection[Path]) -> set[str]:
    """Return the columns of a table whose cells refer to media `files` by something other than a local file name.

    Such a cell is a name without its suffix, like "cat1" for cat1.jpg, or a web address that ends in a file's name. A
    column counts only if its cells in the table's `first_rows` all differ, since repeated labels such as 0 and 1 could
    match the names of files by chance.
    """
    if not first_rows or not files or has_suffixes(first_rows):
        return set()
    known = {name for each in files for name in (each.name, each.stem)}
    cells = {
        name: {values.to_text(record.get(name)).rpartition("/")[2] for record in first_rows} for name in first_rows[0]
    }
    return {name for name, written in cells.items() if len(written) == len(first_rows) and written <= known}


class MediaFiles:
    """Finds and loads the photos and recordings that the tables of one data source refer to by their file names.

    Attributes:
        found: The photos or recordings in a source that is a folder, relative to that folder.
        listed: The files to which a row has referred so far.
        suffixes: The endings by which a cell is known to name a file, even one that cannot be read.
    """

    def __init__(self, root: Path, options: ReadOptions, scratch: Path, report: Report) -> None:
        self.found: Collection[Path] = ()
        self.listed: set[Path] = set()
        self.suffixes: tuple[str, ...] = SUFFIXES
        self._root = root
        self._options = options
        self._scratch = scratch
        self._report = report
        self._indexes: dict[Path, dict[str, list[Path]]] = {}  # by the folder of a table
        self._claims: dict[Path, str] = {}  # the cell for which each file was found by its name

    def attach(self, rows: Records, first_rows: Sequence[Record], folder: Path) -> Records:
        """Yield a table's rows with a photo's bytes or a `Recording` in each cell that names or holds one.

        A cell that names a file which is absent or of another kind becomes an `UnreadFile`.

        Args:
            rows: All records of the table.
            first_rows: The first few of them.
            folder: The table's folder within the source.

        Raises:
            InvalidDataError: It is unclear which file a cell names, or which part of a recording a row means.
        """
        options = self._options
        plain = {*options.drop, options.text, options.label}
        naming = {options.image} if options.image else find_bare_names(first_rows, self.found)
        suffixes = () if options.image else self.suffixes
        time_columns = self._time_columns(dict.fromkeys(name for record in first_rows for name in record))
        uses: set[tuple[str, int]] = set()  # each whole recording, with a hash of a row that names it
        for where, record in rows:
            embedded = _embedded_recordings(record)  # any path beside one is from its author's machine
            named = [name for name, cell in record.items() if name in naming or _ends_with(cell, suffixes)]
            for column in () if embedded else [name for name in named if name not in plain]:
                written = record[column]
                times = _times_in(record, time_columns)
                if isinstance(written, str | int):
                    record[column] = self._load(str(written), folder, times, f"{where}, column {column!r}")
                is_recording = isinstance(record[column], Recording)
                if is_recording and not (times or options.parts):
                    uses.add((f"{written!r} in column {column!r}", hash(repr(record))))
                has_usual_name = column.rpartition(".")[2] in _AUDIO_PATH_COLUMNS and AUDIO_COLUMN not in record
                if has_usual_name and (is_recording or _ends_with(written, audio.SUFFIXES)):
                    record[AUDIO_COLUMN] = record.pop(column)
            yield where, record | embedded
        counts = Counter(recording for recording, _ in uses)
        if len(uses) > _MAX_ROWS_PER_RECORDING * len(counts):
            raise InvalidDataError(
                f"different rows name the recording {counts.most_common(1)[0][0]}, so each may mean a part of it",
                remedy="pass --parts START,END with the columns that say where a part starts and ends, "
                "or --parts none if each row means the whole recording",
            )

    def _time_columns(self, names: Collection[str]) -> list[str]:
        if not self._options.parts:
            return _find_time_columns(names)
        given = [] if self._options.parts == "none" else self._options.parts.split(",")
        column_roles.require_columns(given, names)
        return given

    def _load(self, cell: str, folder: Path, times: dict[str, str], where: str) -> Any:
        """Return the contents of the file that a cell names. A recording is decoded only when it is needed."""
        path = self._find(cell, folder)
        if path is None or not _ends_with(path.name, SUFFIXES):
            return values.UnreadFile(cell)
        self.listed.add(path.relative_to(self._root))
        is_sound = _ends_with(path.name, audio.SUFFIXES)
        target = path.resolve()
        if not target.is_relative_to(self._root):
            self._report(f"reading linked files from outside the folder, in {target.parent}")
            if not is_sound and isinstance(data := read_image(path), bytes):
                try:
                    images.decode(data)
                except InvalidDataError as error:  # it could be any private file
                    raise InvalidDataError(f"{where}: {cell!r} links to {target}: {error.what}") from error
        if not is_sound:
            return read_image(path)
        if times:
            self._report(f"reading the part of each recording that {' and '.join(times)} give; see --parts")
        cache = self._scratch / hashlib.sha256(ascii((path, times)).encode()).hexdigest()
        return Recording(partial(_decode_file, path, times, cache), cell)

    def _find(self, cell: str, folder: Path) -> Path | None:
        """Return the file within the source that a cell names, relative to `folder` or else by the end of its path."""
        written = Path(cell.replace("\\", "/"))
        if not written.anchor:
            written = Path(*map(file_names.escape, written.parts))
        name = os.path.normpath(self._root / folder / written)
        spellings = map(Path, (name, unicodedata.normalize("NFC", name), unicodedata.normalize("NFD", name)))
        inside = (each for each in spellings if each.is_relative_to(self._root))
        # Unlike `Path.is_file`, this does not fail on a text that is too long to be a name.
        return next(filter(os.path.isfile, inside), None) or self._find_by_name(cell, written, folder)

    def _find_by_name(self, cell: str, written: Path, folder: Path) -> Path | None:
        """Return the one file that has the cell's name and shares the most of its innermost folders.

        A path from another machine need share none. But `bo/1.wav` must never stand for `ann/1.wav`.
        """
        namesakes = self._index(folder).get(unicodedata.normalize("NFC", written.name), [])
        folders = written.parts[-2::-1]
        # `commonprefix` compares lists of folder names here, so it cannot cut a name in two.
        shared = {each: len(os.path.commonprefix([each.parts[-2::-1], folders])) for each in namesakes}  # noqa: RUF071
        is_relative = bool(folders) and not PureWindowsPath(cell).root and "://" not in cell
        most = max([int(is_relative), *shared.values()])
        best = [each for each in namesakes if shared[each] == most]
        if len(best) != 1:
            return None
        if self._claims.setdefault(best[0], cell) != cell:
            raise InvalidDataError(
                f"cannot tell whether {best[0]} is the file {self._claims[best[0]]!r} or {cell!r}",
                remedy="write the paths relative to the table",
            )
        return self._root / best[0]

    def _index(self, folder: Path) -> dict[str, list[Path]]:
        """Return the files that a table in `folder` may mean, by their names with and without the suffix."""
        if folder not in self._indexes:
            # A table that is named by itself may lie in a home directory, so the search beside it goes one level deep.
            files = self.found or [each.relative_to(self._root) for each in self._root.glob("[!.]*/*.*")]
            index = self._indexes[folder] = defaultdict(list)
            # A file that is missing from train/ must not be taken from test/.
            for path in [each for each in files if each.is_relative_to(folder)] or files:
                for name in (path.name, path.stem):
                    index[unicodedata.normalize("NFC", name)].append(path)
        return self._indexes[folder]


def _ends_with(cell: Any, suffixes: tuple[str, ...]) -> bool:
    """Return whether a cell is a local path with one of these suffixes."""
    return isinstance(cell, str) and cell[-8:].lower().endswith(suffixes) and "://" not in cell


def _times_in(record: Record, columns: Sequence[str]) -> dict[str, str]:
    """Return the cells that delimit a row's part of a recording. Dates say when a form was filled in instead."""
    times = {name: values.to_name(record.get(name)) for name in columns}
    return times if any(times.values()) and not any(map(values.is_date, times.values())) else {}


def _embedded_recordings(record: dict[str, Any]) -> dict[str, Recording]:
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


def _find_time_columns(names: Collection[str]) -> list[str]:
    """Return the column in which a part of a recording starts and that of its end or duration, or else nothing."""
    starts = _named(names, "start|begin|onset") or _named(names, "offset")
    ends = _named(names, "end|stop") or _named(names, "dur|duration|length") or _named(names, "offset")
    return [starts[0], ends[0]] if starts and ends and starts != ends else []


def _named(names: Collection[str], words: str) -> list[str]:
    return [name for name in names if column_names.matches(_TIME.format(words), name)]


def _decode_file(path: Path, times: Mapping[str, str], cache: Path) -> audio.Clip:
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
    return audio.Excerpt(start, start + end if column_names.matches(_DURATION, end_column) else end)


def _to_seconds(column: str, cell: str) -> float:
    match = _CLOCK.fullmatch(cell.replace(",", "."))
    if not match:
        raise InvalidDataError(f"{column!r} is {cell[:60]!r}, which is no time", remedy=audio.PARTS_REMEDY)
    hours, minutes, seconds = map(float, match.groups("0"))
    is_in_milliseconds = ":" not in cell and column_names.matches(_MILLISECONDS, column)
    return seconds / 1000 if is_in_milliseconds else 3600 * hours + 60 * minutes + seconds
