"""Load the photos and recordings that a table's cells name or hold, and put them into its records.

A recording may be a whole file, the part of a file that other cells of the row delimit, or sound in the table itself.
"""

import hashlib
import io
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node.datasets import audio, images
from hydra_node.datasets.columns import MAX_ROW_BYTES
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, Report, column_roles, parts, values
from hydra_node.datasets.readers.batches.rows import Batches, Record, Records, RowBatch, by_record
from hydra_node.datasets.readers.file_lookup import FileLookup, NameIndex
from hydra_node.datasets.readers.values import Recording

SUFFIXES = (*images.SUFFIXES, *audio.SUFFIXES)
_AUDIO_PATH_COLUMNS = ("file_name", "filename", "file", "path", "audio", "audio_path", "audio_filepath")
"""The recordings in a column of one of these names become the column `audio`, as they do in Hugging Face's folders."""
_MAX_ROWS_PER_RECORDING = 1.1  # on average. A few shared files are a slip, and no sign of parts.
AUDIO_COLUMN = "audio"
_AUDIO_SIGNATURE = re.compile(rb"RIFF....WAVE|fLaC|OggS|ID3[\x02-\x04]|\x1aE\xdf\xa3|....ftypM4A", re.DOTALL)
_IDENTIFYING_BYTES = 1 << 18
_MIN_NAMED_SHARE = 0.75  # of a column's first cells. The files of the others may be missing.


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
    index = NameIndex(files)
    cells = {name: {_last_part(values.to_text(record.get(name))) for record in first_rows} for name in first_rows[0]}
    distinct = {name: written for name, written in cells.items() if len(written) == len(first_rows)}
    # A transcript may be its file's name in other capitals, so a column of the exact names takes precedence.
    for lookup in (index.exact, index.similar):
        counts = {name: sum(bool(lookup(cell)) for cell in written) for name, written in distinct.items()}
        most = max(counts.values(), default=0)
        if most >= _MIN_NAMED_SHARE * len(first_rows):
            return {name for name, count in counts.items() if count == most}
    return set()


def _last_part(cell: str) -> str:
    return cell.replace("\\", "/").rpartition("/")[2]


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
        self._lookup = FileLookup(root, report)
        self._names = NameIndex(())
        self._identify = cache(identify_recording)
        self._latest: tuple[Path, audio.AudioFile] | None = None
        self._open_files = ExitStack()

    def close(self) -> None:
        """Close the recording that was read last."""
        self._latest = None
        self._open_files.close()

    def annotated_part(self, path: Path, times: Mapping[str, str], channel: int | None = None) -> Recording:
        """Return the part between two `times` of a recording among `found`, or without times all of it.

        The part has only one `channel` of the recording, if that is given.
        """
        self.listed.add(path)
        remedy = "correct the times, or check that the annotations belong to this recording"
        return self._recording(self._root / path, times, path.name, remedy, channel)

    def open_recording(self, path: Path) -> audio.AudioFile:
        """Return a recording among `found`, which stays open until another is needed."""
        return self._open(self._root / path)

    def locate(self, path: Path) -> Path:
        """Return where a file among `found` is on this machine."""
        return self._root / path

    def include(self, found: Collection[Path]) -> None:
        """Note the photos or recordings that the source's folder has, by their paths within it."""
        self.found = found
        self._names = NameIndex(found)

    def suffix_of(self, cell: str) -> str:
        """Return the lowercase suffix of the photo or recording that a cell names, or "" if it names none."""
        if _ends_with(cell, SUFFIXES):
            return "." + cell.rstrip().rpartition(".")[2].lower()
        return next((each.suffix.lower() for each in self._names.exact(_last_part(cell))), "")

    def attach(self, batches: Batches, first_rows: Sequence[Record], folder: Path) -> Batches:
        """Return a table's rows with a photo's bytes or a `Recording` in each cell that names or holds one.

        A cell that names a file which is absent or of another kind becomes an `UnreadFile`.

        Args:
            batches: All rows of the table.
            first_rows: The first few of them.
            folder: The table's folder within the source.

        Raises:
            InvalidDataError: It is unclear which file a cell names, or which part of a recording a row means.
        """
        naming = {self._options.image} if self._options.image else find_bare_names(first_rows, self.found)
        suffixes = () if self._options.image else self.suffixes
        time_columns = self._time_columns(dict.fromkeys(name for record in first_rows for name in record))
        timing = parts.Timing(time_columns, first_rows)
        load = partial(self._load_cells, folder=folder, naming=naming, suffixes=suffixes, timing=timing)
        return by_record(
            batches, load, lambda each: bool(naming) or each.has(dict, bytes) or _names_files(each, suffixes)
        )

    def _load_cells(
        self, rows: Records, *, folder: Path, naming: set[str], suffixes: tuple[str, ...], timing: parts.Timing
    ) -> Records:
        """Load the files in the columns `naming`, and those that any cell names with one of the `suffixes`."""
        options = self._options
        plain = {*options.drop, options.text, options.label}
        has_sounds = not options.image and any(_ends_with(each.name, audio.SUFFIXES) for each in islice(self.found, 1))
        uses: set[tuple[str, int]] = set()  # each whole recording, with a hash of a row that names it
        for where, record in rows:
            embedded = _embedded_recordings(record)  # any path beside one is from its author's machine
            named = [name for name, cell in record.items() if name in naming or _ends_with(cell, suffixes)]
            for column in () if embedded else [name for name in named if name not in plain]:
                written = record[column]
                times = timing.of(record, column, where)
                if isinstance(written, str | int):
                    record[column] = self._load(str(written), folder, times, f"{where}, column {column!r}")
                is_recording = isinstance(record[column], Recording)
                if is_recording and not (times or options.parts):
                    uses.add((f"{written!r} in column {column!r}", hash(repr(record))))
                has_usual_name = column.rpartition(".")[2] in _AUDIO_PATH_COLUMNS and AUDIO_COLUMN not in record
                names_sound = _ends_with(written, audio.SUFFIXES) or (has_sounds and column in naming)
                if has_usual_name and (is_recording or names_sound):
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
            return parts.find_columns(names)
        given = [] if self._options.parts == "none" else self._options.parts.split(",")
        column_roles.require_columns(given, names)
        return given

    def _load(self, cell: str, folder: Path, times: dict[str, str], where: str) -> Any:
        """Return the contents of the file that a cell names. A recording is decoded only when it is needed."""
        path = self._lookup.find(cell, folder, self.found)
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
        return self._recording(path, times, cell)

    def _recording(
        self, path: Path, times: Mapping[str, str], name: str, times_remedy: str = "", channel: int | None = None
    ) -> Recording:
        decode = partial(self._decode, path, times, times_remedy, channel)
        if not times:
            return Recording(decode, name)
        span = None
        with suppress(InvalidDataError):  # `decode` raises it again, for its row
            span = parts.to_excerpt(times)
        return Recording(decode, name, tuple(times.values()), self._identify(path), span, channel)

    def _decode(self, path: Path, times: Mapping[str, str], times_remedy: str, channel: int | None) -> audio.Clip:
        """Return the clip of a row, and keep it on disk, so that later passes over the table need not decode it again.

        Args:
            path: The audio file.
            times: The row's cells in the two columns that delimit a part, by column. Empty for the whole file.
            times_remedy: Replaces the advice on how to write times in a table.
            channel: The only channel to decode, or None for all.

        Raises:
            InvalidDataError: The file is unreadable, or does not have that part.
        """
        kept = self._scratch / hashlib.sha256(ascii((path, times, channel)).encode()).hexdigest()
        if not kept.exists():
            try:
                file = self._open(path)
                is_whole = not times or ("" in times.values() and parts.is_whole(times, file.stated_seconds()))
                clip = file.decode(None if is_whole else parts.to_excerpt(times), channel)
            except InvalidDataError as error:
                if times_remedy and audio.PARTS_REMEDY in error.remedy:
                    raise InvalidDataError(error.what, remedy=times_remedy) from error
                raise
            kept.write_bytes(audio.to_bytes(clip))
        return audio.from_bytes(kept.read_bytes())

    def _open(self, path: Path) -> audio.AudioFile:
        """Return an audio file, which stays open until another is needed, since its parts usually follow each other."""
        if self._latest is None or self._latest[0] != path:
            self.close()
            file = self._open_files.enter_context(path.open("rb"))
            # FFmpeg seeks before the start of an empty file, which an open file answers with a traceback.
            opened = audio.AudioFile(file if file.peek(1) else io.BytesIO())
            self._latest = path, self._open_files.enter_context(closing(opened))
        return self._latest[1]


def _ends_with(cell: Any, suffixes: tuple[str, ...]) -> bool:
    """Return whether a cell is a local path with one of these suffixes."""
    return isinstance(cell, str) and cell.rstrip()[-8:].lower().endswith(suffixes) and "://" not in cell


def _names_files(batch: RowBatch, suffixes: tuple[str, ...]) -> bool:
    """Return whether any cell is a local path with one of these suffixes."""
    endings = "(?i)" + "|".join(map(re.escape, suffixes))
    suspects = (cells for cells in batch.columns.values() if suffixes and cells.may_contain(endings))
    return any(_ends_with(cell, suffixes) for cells in suspects for cell in cells.values)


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


def identify_recording(path: Path) -> str:
    """Return an ID of a recording that stays the same if the file is moved. It has no digits, which could be taken for
    a phone number.
    """
    with path.open("rb") as file:
        digest = hashlib.sha256(file.read(_IDENTIFYING_BYTES) + path.stat().st_size.to_bytes(8)).hexdigest()
    return "recording-" + digest[:12].translate(str.maketrans("0123456789", "ghijklmnop"))
