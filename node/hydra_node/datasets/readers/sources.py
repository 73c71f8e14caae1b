"""Resolution of a file, folder, archive or hub dataset to a repeatable stream of records.

A dataset on the Hugging Face Hub is downloaded first, and may not name files outside its repository.
"""

import os
import re
import unicodedata
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from hydra_node.datasets import audio, images
from hydra_node.datasets.columns import MAX_COLUMNS, MAX_ROW_BYTES, abbreviate
from hydra_node.datasets.errors import InvalidDataError, MissingSplitError, no_effect
from hydra_node.datasets.readers import ReadOptions, Report, excel, formats, tool_layouts
from hydra_node.datasets.readers.archives import ARCHIVES, Extractor, format_of, reading
from hydra_node.datasets.readers.formats import TABLES, File, Records, SourceContext
from hydra_node.datasets.readers.frames import Frame, read_split
from hydra_node.system import file_names


def download(name: str, split: str, target: Path, report: Report) -> Path:
    """Stream a split of the hub dataset `OWNER/NAME[:CONFIG]` to the Parquet file `target`, and return `target`."""
    import datasets
    from datasets.table import embed_table_storage

    repository, _, config = name.partition(":")
    try:
        builder = datasets.load_dataset_builder(repository, config or None)
        for files in (builder.config.data_files or {}).values():
            _require_hosted(files, repository)
        if builder.name == "csv" and builder.info.features is None:
            # By default, pandas would turn "NA" into a missing value and "007" into 7.
            builder.config.converters = dict.fromkeys(range(MAX_COLUMNS), str)
            builder.config.na_filter = False
        splits = builder.as_streaming_dataset()
        wanted = list(splits) if split == "all" or (not split and len(splits) == 1) else [split or "train"]
        if wanted[0] not in splits:
            raise ValueError(f"no split {wanted[0]!r}; pass --split {' or '.join(splits)}")
        report(f"downloading {name}, split {', '.join(wanted)} (available: {', '.join(splits)})")
        stream = datasets.concatenate_datasets([splits[each] for each in wanted])
        with pq.ParquetWriter(target, stream.features.arrow_schema, compression="none") as writer:
            for batch in stream.with_format("arrow").iter(256):
                table = datasets.table.table_cast(batch, writer.schema)
                for column in table.columns:
                    _require_hosted(_linked_files(column.combine_chunks()), repository)
                writer.write_table(embed_table_storage(table))
    except Exception as error:  # `datasets` passes on the errors of its HTTP client, file systems and parsers
        raise InvalidDataError(
            f"{name} is not a local path, and loading it from the hub failed ({' '.join(str(error).split())})",
            expected="a path, OWNER/NAME or OWNER/NAME:CONFIG",
        ) from error
    return target


def _linked_files(array: Any) -> Iterator[str]:
    """Yield the paths of images and other media, at any depth, whose bytes are not in the Arrow array."""
    if isinstance(array, pa.StructArray):
        fields = dict(zip(array.type.names, array.flatten(), strict=True))
        if {"bytes", "path"} <= fields.keys():
            yield from fields["path"].filter(fields["bytes"].is_null()).drop_null().to_pylist()
        for field in fields.values():
            yield from _linked_files(field)
    elif isinstance(array, pa.ListArray | pa.LargeListArray | pa.FixedSizeListArray):
        yield from _linked_files(array.values)


def _require_hosted(paths: Iterable[str], repository: str) -> None:
    """`datasets` opens any path or URL that a repository names, and the contents would be published."""
    for path in paths:
        file = re.sub(r"^((zip|tar|gzip)://[^:]*::)*", "", path)
        inside = Path(repository).is_dir() and Path(file).resolve().is_relative_to(Path(repository).resolve())
        if "::" in file or not (inside or file.startswith("hf://datasets/")):
            raise ValueError(f"it refers to {path!r}, which is outside the hub")


_IMAGES = (".jpg", ".jpeg", ".jfif", ".png", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".heic", ".heif", ".avif",
           ".mpo", ".ppm", ".pgm")  # fmt: skip
_KINDS = dict.fromkeys(TABLES, "table") | dict.fromkeys(_IMAGES, "image") | {".txt": "text", ".md": "text"}
_SYSTEM_FILE = re.compile(r"\..*|~\$.*|__MACOSX|Thumbs\.db|desktop\.ini|@eaDir|\$RECYCLE\.BIN|Icon\r", re.I)
_DOCUMENTATION = re.compile(r"(readme|licen[cs]e|dataset_infos?|dataset_dict|state)\.(md|txt|json)", re.I)
_SPLIT = re.compile(r"(?<![a-z])(train|test|val|dev|eval)(?:ing|id|idation|uation)?(?![a-z])", re.I)
_METADATA = re.compile(r"(metadata|labels|train|test)\.(csv|tsv|jsonl|parquet|xlsx)", re.I)
_HUB_NAME = re.compile(r"\w[\w.-]*/[\w.-]+(:[\w.-]+)?")
_PATH_COLUMNS = ("file_name", "filename", "file", "image", "image_path", "path")
_NAME_COLUMNS = ("id", "img", "Image", "image_id", "image_name", "img_path", "filepath", "file_path", "photo")
"""Columns that hold image paths only if the source has images."""
_AUDIO_PATH_COLUMNS = (*_PATH_COLUMNS, "audio", "audio_path", "audio_filepath")
"""Columns in which a recording's path must exist. In any other, it may be a mere text."""


def open_source(name: str | Frame, options: ReadOptions, scratch: Path, report: Report) -> "Source":
    """Find and unpack the files of a path or hub dataset, using the folder `scratch`. Raises InvalidDataError."""
    extractor = Extractor(scratch)
    context = SourceContext(report, options.encoding, options.sheet)
    if isinstance(name, Frame):
        in_memory = _FrameSource(name, context, extractor)
        in_memory.find_files(options.split, options)
        return in_memory
    if not name:  # a script's unset variable would publish the current folder
        raise InvalidDataError("the data is ''", expected="a name")
    path = Path(name).expanduser()
    split = options.split
    with reading(name):
        if not path.exists():
            if not _HUB_NAME.fullmatch(name) or format_of(path) in (*_KINDS, *ARCHIVES):
                expected = "a path or a hub dataset OWNER/NAME"
                raise InvalidDataError(f"{path.absolute()} does not exist", expected=expected)
            path = download(name, split, scratch / "hub.parquet", report)
            split = ""
        if path.is_file() and format_of(path) in ARCHIVES:
            path = extractor.extract(path)
        source = Source(name, path, context, extractor)
        source.find_files(split, options)
    return source


class Source:
    """The untyped records of a file or folder, which can be iterated repeatedly. Paths are relative to its root."""

    _MEDIA_FOLDER = "the data's folder"

    def __init__(self, name: str, path: Path, context: SourceContext, extractor: Extractor) -> None:
        self.name = name
        self.context = context
        self._extractor = extractor
        self._path = path
        self._is_folder = path.is_dir()
        self._root = (path if self._is_folder else path.parent).resolve()
        self._files: dict[Path, File] = {}
        self._unlisted: set[Path] = set()  # the media beside a table to which no row has referred so far
        self._media = "images"
        self._passes: list[Generator[Any]] = []

    def find_files(self, split: str, options: ReadOptions) -> None:
        """Choose the files to read, and the columns that may refer to images."""
        found = list(self._walk(Path())) if self._is_folder else [Path(self._path.name)]
        paths = self._select_split(self._select_kind(found, split), split)
        self._report_files(paths)
        self._labels = {} if self._kind == "table" else _folder_labels(paths, self.context.report)
        self._files = {path: self._open(path) for path in paths}
        self._find_image_columns(options)

    def _find_image_columns(self, options: ReadOptions) -> None:
        names = Counter(each.name for each in self._unlisted)
        self._by_name = {each.name: self._root / each for each in self._unlisted if names[each.name] == 1}
        usual = _PATH_COLUMNS + _NAME_COLUMNS if self._unlisted else _PATH_COLUMNS
        self._plain_columns = {*options.drop, options.text, options.label}
        self._path_columns = {*usual, options.image} - self._plain_columns

    def unused_option(self) -> InvalidDataError | None:
        """Return the error for an option that applies to none of the files, if there is one."""
        suffixes = set(map(format_of, self._files))
        if self.context.encoding and suffixes <= {*_IMAGES, *excel.SUFFIXES, ".parquet", ".npz"}:
            return no_effect("--encoding", "local text files")
        if self.context.sheet and suffixes.isdisjoint(excel.SUFFIXES):
            return no_effect("--sheet", "Excel files")
        return None

    def __iter__(self) -> Records:
        records = self._records()
        self._passes.append(records)
        return records

    def close(self) -> None:
        """Close the files of passes that were not read to the end. Until then, Windows could not delete them."""
        for records in self._passes:
            records.close()

    def _records(self) -> Generator[tuple[str, dict[str, Any]]]:
        labeled_texts = len(set(self._labels.values()) - {None}) > 1
        for path, file in self._files.items():
            label = {"label": self._labels[path]} if self._labels else {}
            with reading(file.name):
                if self._kind == "image":
                    yield file.name, {"image": _read_bytes(file.path), **label}
                elif self._kind == "table":
                    yield from self._with_media(TABLES[format_of(path)](file), path)
                elif labeled_texts:
                    yield file.name, {"text": _read_bytes(file.path).decode(file.encoding), **label}
                else:
                    yield from formats.read_text(file)
        self._leave_out(self._unlisted, f"{self._media} that no row refers to")

    def _report_files(self, paths: list[Path]) -> None:
        if self._is_folder and self._kind == "table":
            self.context.report(f"reading {len(paths):,} table(s): {abbreviate(list(map(_shown, paths)))}")
        targets = ((self._root / path).resolve() for path in (*paths, *self._unlisted))
        outside = [str(each) for each in targets if not each.is_relative_to(self._root)]
        if outside:
            self.context.report(
                f"reading {len(outside):,} linked file(s) from outside the folder: {abbreviate(outside)}"
            )

    def _walk(self, folder: Path) -> Iterator[Path]:
        for entry in sorted((self._root / folder).iterdir(), key=_name_order):
            if _SYSTEM_FILE.fullmatch(file_names.original(entry.name)):
                self.context.report("left out hidden and system files")
            elif entry.is_file():
                yield folder / entry.name
            elif entry.resolve() != entry and any(entry.samefile(parent) for parent in entry.parents):
                raise ValueError(f"{entry} links to a folder that contains it")
            else:
                yield from self._walk(folder / entry.name)

    def _select_kind(self, paths: list[Path], split: str) -> list[Path]:
        """Keep the files of the prevailing kind, or the tables that describe them."""
        groups: dict[str, list[Path]] = {"table": [], "image": [], "text": []}
        photos = {name for path in paths if format_of(path) in _IMAGES for name in (path.name, path.stem)}
        for path in paths:
            sidecar = format_of(path) in (".json", ".txt") and not photos.isdisjoint((path.stem, Path(path.stem).stem))
            if format_of(path) in _KINDS and not (sidecar or (self._is_folder and _DOCUMENTATION.fullmatch(path.name))):
                groups[_KINDS[format_of(path)]].append(path)
        self._kind = max(groups, key=lambda kind: len(groups[kind]))
        metadata = [path for path in groups["table"] if _METADATA.match(path.name)]
        media = groups["image"]
        sounds = [path for path in paths if tool_layouts.names_recording(path.name)]
        # A phone may store a video beside each photo, and a few stray recordings do not make a folder one of speech.
        is_speech = len(sounds) > len(media) and 3 * len(sounds) > len(groups["text"])
        if is_speech and groups["table"]:
            self._kind = "table"
            self._media = "recordings"
            media = sounds
            groups["table"] = tool_layouts.speech_tables(self._root, groups["table"], split)
        elif is_speech and not media:
            raise InvalidDataError(
                f"{self.name} has recordings, but no table of the speech in them",
                remedy="put them into a folder with a metadata.csv that has the columns file_name and text",
            )
        elif metadata and media:
            self._kind = "table"
            groups["table"] = metadata
        chosen = groups[self._kind]
        if not chosen and any(format_of(path) in (".xls", ".xlsb", ".ods", ".numbers") for path in paths):
            raise InvalidDataError(
                f"{self.name}: this spreadsheet format is not read", remedy="save it as .xlsx or CSV"
            )
        if not chosen:
            raise InvalidDataError(
                f"{self.name} has no data in a supported format", expected=f"{', '.join(TABLES)}, .txt or images"
            )
        self._unlisted = set(media if self._kind == "table" else ())
        reason = "not a chosen list of recordings" if media is sounds else f"not {self._kind} data"
        self._leave_out(set(paths) - set(chosen) - self._unlisted, reason)
        return chosen

    def _select_split(self, paths: list[Path], split: str) -> list[Path]:
        by_name = self._kind == "table" or (self._kind == "text" and len(paths) <= 3)
        splits = {path: _split_of(path, by_name=by_name) for path in paths}
        found = Counter(filter(None, splits.values()))
        # A lone "train" folder among other folders is a class.
        if split == "all" or (not split and len(found) < 2 and not (self._kind == "table" and "train" in found)):
            return paths
        wanted = _split_of(Path(split or "train"), by_name=True)
        if wanted not in found:
            raise MissingSplitError(
                f"{self.name} has no split {split or 'train'!r}", remedy=f"pass --split {' or '.join([*found, 'all'])}"
            )
        self._leave_out([path for path in paths if splits[path] != wanted], f"not in split {wanted!r}; see --split")
        return [path for path in paths if splits[path] == wanted]

    def _open(self, path: Path) -> File:
        name = _shown(self.name / path) if self._is_folder else self.name
        with reading(name):
            unpack = self._extractor.extract if format_of(path) == ".npz" else self._extractor.decompress
            plain = unpack(self._root / path)
            if format_of(path) == ".parquet":
                self._extractor.charge(max(0, formats.parquet_bytes(plain) - plain.stat().st_size))
            elif format_of(path) in excel.SUFFIXES:
                self._extractor.charge(excel.unpacked_bytes(plain))
        return File(plain, name, self.context)

    def _with_media(self, records: Records, table: Path) -> Records:
        for where, record in records:
            for column in self._path_columns.intersection(record):
                record[column] = self._load_image(record[column], table, f"{where}, column {column!r}")
            yield where, self._with_recordings(record, table, where)

    def _with_recordings(self, record: dict[str, Any], table: Path, where: str) -> dict[str, Any]:
        """Return a record in which sound, or a path to it that is relative to `table`, has become a `Recording`."""
        if embedded := tool_layouts.embedded_recordings(record):
            return record | embedded  # any path beside it is one on its author's machine
        for column, cell in list(record.items()):
            if column in self._plain_columns or not tool_layouts.names_recording(cell):
                continue
            path = self._find_file(cell, table.parent, table.parent / tool_layouts.CLIPS_FOLDER)
            if path:
                record[column] = tool_layouts.Recording(partial(audio.decode, _read_bytes(path)), cell)
                if column in _AUDIO_PATH_COLUMNS and tool_layouts.AUDIO_COLUMN not in record:
                    record[tool_layouts.AUDIO_COLUMN] = record.pop(column)
                if not path.resolve().is_relative_to(self._root):
                    self.context.report(f"reading linked audio from outside the folder, in {path.resolve().parent}")
            elif column in _AUDIO_PATH_COLUMNS:
                raise InvalidDataError(
                    f"{where}, column {column!r}: there is no recording {cell!r} in {self._MEDIA_FOLDER}",
                    remedy="fix the path or --drop the column",
                )
        return record

    def _find_file(self, cell: str, *folders: Path) -> Path | None:
        """Return the file within the source that a cell names, relative to one of `folders`, and count it as listed."""
        written = Path(cell.replace("\\", "/"))
        if not written.anchor:
            written = Path(*map(file_names.stored, written.parts))
        spellings: list[Path] = []
        for folder in folders:
            name = os.path.normpath(self._root / folder / written)
            spellings += map(Path, (name, unicodedata.normalize("NFC", name), unicodedata.normalize("NFD", name)))
        inside = (each for each in spellings if each.is_relative_to(self._root))
        # Unlike `Path.is_file`, this does not fail on a text that is too long to be a name.
        path = next(filter(os.path.isfile, inside), None) or self._by_name.get(file_names.stored(cell))
        if path:
            self._unlisted.discard(path.relative_to(self._root))
        return path

    def _load_image(self, value: Any, table: Path, where: str) -> Any:
        """Replace an image path, which is relative to `table`, with the file's contents."""
        if not (isinstance(value, str) and value.lower().endswith(_IMAGES)) or "://" in value:
            return value
        path = self._find_file(value, table.parent)
        if path is None:
            raise InvalidDataError(
                f"{where}: there is no image {value!r} in {self._MEDIA_FOLDER}",
                remedy="fix the path or --drop the column",
            )
        data = _read_bytes(path)
        target = path.resolve()
        if not target.is_relative_to(self._root):
            self.context.report(f"reading linked images from outside the folder, in {target.parent}")
            try:
                images.decode(data)
            except InvalidDataError as error:  # it could be any private file
                raise InvalidDataError(f"{where}: {value!r} links to {target}: {error.what}") from error
        return data

    def _leave_out(self, paths: Iterable[Path], reason: str) -> None:
        names = sorted(map(_shown, paths))
        if names:
            self.context.report(f"left out {len(names):,} file(s) ({reason}): {abbreviate(names, 5)}")


class _FrameSource(Source):
    """The records of data in memory, which counts as a table in the current directory."""

    _MEDIA_FOLDER = "the current directory"

    def __init__(self, frame: Frame, context: SourceContext, extractor: Extractor) -> None:
        super().__init__(frame.name, Path(), context, extractor)
        self._splits = frame.splits

    def find_files(self, split: str, options: ReadOptions) -> None:
        """Choose the splits to read, and the columns that may refer to images."""
        self._find_image_columns(options)
        if split == "all" or (not split and len(self._splits) == 1):
            return
        wanted = split or "train"
        if wanted not in self._splits:
            choices = " or ".join(filter(None, [*self._splits, "all"]))
            raise MissingSplitError(f"{self.name} has no split {wanted!r}", remedy=f"pass --split {choices}")
        self.context.report(f"reading split {wanted!r} of {self.name} (available: {', '.join(self._splits)})")
        self._splits = {wanted: self._splits[wanted]}

    def _records(self) -> Generator[tuple[str, dict[str, Any]]]:
        for split, table in self._splits.items():
            name = f"{self.name}, split {split!r}" if split else self.name
            self.context.declare_classes(table.schema)
            with reading(name):
                yield from self._with_media(read_split(table, name), Path())


def _shown(path: Path) -> str:
    """Return a path as an archive or a table would spell it."""
    return file_names.original(path.as_posix())


def _name_order(path: Path) -> str:
    """Return a key that sorts files alike on every system, so that the same data gives the same dataset."""
    return unicodedata.normalize("NFC", file_names.original(path.name))


def _read_bytes(path: Path) -> bytes:
    if path.stat().st_size > MAX_ROW_BYTES:
        raise ValueError(f"{path.name} exceeds {MAX_ROW_BYTES:,} bytes")
    return path.read_bytes()


def _split_of(path: Path, *, by_name: bool) -> str:
    match = (by_name and _SPLIT.search(path.name)) or _SPLIT.search(_split_folder(path.parent))
    return match[1].lower() if match else ""


def _split_folder(folder: Path) -> str:
    """Return the part that names a split, such as "train" or, above the class folder, "training_set"."""
    return next(filter(_SPLIT.fullmatch, folder.parts), "") or next(filter(_SPLIT.search, folder.parts[-2::-1]), "")


def _folder_labels(paths: list[Path], report: Report) -> dict[Path, str | None]:
    """Label each file with its top folder, disregarding split folders and wrapper folders."""
    folders = {path.parent: list(map(file_names.original, path.parent.parts)) for path in paths}
    if all(map(_split_folder, folders)):
        for folder, parts in folders.items():
            parts.remove(file_names.original(_split_folder(folder)))
    deepest = max(map(len, folders.values()))
    if not deepest:
        return {}
    level = min(len(os.path.commonprefix(list(folders.values()))), deepest - 1)  # noqa: RUF071  lists of parts
    if level < deepest - 1:
        report("files in nested folders are labeled with their top folder")
    return {path: next(iter(folders[path.parent][level:]), None) for path in paths}
