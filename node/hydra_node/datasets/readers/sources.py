"""Find the data in a file, a folder or an archive, and read it as a repeatable stream of untyped rows."""

import os
import re
import unicodedata
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, islice
from pathlib import Path
from typing import Any

from hydra_node.datasets import audio, embedded_terms, images
from hydra_node.datasets.columns import MAX_ROW_BYTES, abbreviate
from hydra_node.datasets.errors import InvalidDataError, MissingSplitError, no_effect_error
from hydra_node.datasets.lineage import DataTerms
from hydra_node.datasets.readers import ReadOptions, Report, column_roles, hub
from hydra_node.datasets.readers import media as media_files
from hydra_node.datasets.readers.batches import rows as batches
from hydra_node.datasets.readers.batches.rows import Batches, Records, RowBatch
from hydra_node.datasets.readers.pairs.layouts import find_layout
from hydra_node.datasets.readers.parsing import arrow, excel, formats, frames, records
from hydra_node.datasets.readers.parsing.archives import ARCHIVES, Extractor, explain_read_errors, format_of
from hydra_node.datasets.readers.parsing.files import File, SourceContext
from hydra_node.datasets.readers.parsing.formats import TABLES
from hydra_node.datasets.readers.speech import annotation_files
from hydra_node.datasets.readers.speech.annotation_files import AnnotationFormat
from hydra_node.datasets.readers.speech.archive import AnnotatedRecordings
from hydra_node.system import file_names

_KINDS = dict.fromkeys(TABLES, "table") | dict.fromkeys(images.SUFFIXES, "image") | {".txt": "text", ".md": "text"}
_SYSTEM_FILE = re.compile(r"\..*|~\$.*|__MACOSX|Thumbs\.db|desktop\.ini|@eaDir|\$RECYCLE\.BIN|Icon\r", re.I)
_DOCUMENTATION = re.compile(r"(readme|licen[cs]e|dataset_infos?|dataset_dict|state)\.(md|txt|json)", re.I)
_SPLIT = re.compile(r"(?<![a-z])(train|test|val|dev|eval)(?:ing|id|idation|uation)?(?![a-z])", re.I)
_METADATA = re.compile(r"(metadata|labels|train|test)\.(csv|tsv|jsonl|parquet|xlsx)", re.I)
_COMMON_VOICE_SPLITS = ("train.tsv", "dev.tsv", "test.tsv")
_MAX_TEXT_LISTS = 5  # more text files beside recordings are transcripts or notes, not lists
_FIRST_ROWS = 20  # by which the layout of a table is judged


def open_source(name: str, options: ReadOptions, scratch: Path, report: Report) -> Source:
    """Open the file, folder or archive at the path `name`, and choose which of its files hold the data.

    Args:
        name: The path as the user gave it, the name of a dataset on the Hugging Face Hub, or a `Frame`.
        options: The user's choices, such as the split to read.
        scratch: A temporary folder, into which archives are unpacked.
        report: Receives a line for whatever is left out.

    Raises:
        InvalidDataError: The path does not exist, is unreadable, or has no data in a supported format.
    """
    extractor = Extractor(scratch)
    if isinstance(name, frames.Frame):
        return _FrameSource(name, options, extractor, report)
    if not name:  # a script's unset variable would publish the current folder
        raise InvalidDataError("the data is ''", expected="a name")
    path = Path(name).expanduser()
    split = options.split
    if not os.path.lexists(path) and hub.is_dataset_name(name) and format_of(path) not in (*_KINDS, *ARCHIVES):
        path, split = hub.download(name, split, scratch / "hub", report)
    with explain_read_errors(name):
        if not path.exists():
            raise InvalidDataError(
                f"{path.absolute()} does not exist",
                expected="a file, a folder, an archive, or OWNER/NAME on the Hugging Face Hub",
                remedy="check the name",
            )
        if path.is_file() and format_of(path) in ARCHIVES:
            path = extractor.extract(path)
        source = Source(name, path, options, extractor, report)
        source.find_files(split)
    return source


class Source:
    """The data in a user's file or folder, as batches of untyped rows that can be iterated repeatedly.

    Get one from `open_source`.
    """

    def __init__(self, name: str, path: Path, options: ReadOptions, extractor: Extractor, report: Report) -> None:
        self.name = name
        self._options = options
        self._extractor = extractor
        self._path = path
        self._is_folder = path.is_dir()
        self._root = (path if self._is_folder else path.parent).resolve()
        self._files: dict[Path, File] = {}
        self._media = media_files.MediaFiles(self._root, options, extractor.scratch, report)
        self.context = SourceContext(report, options, self._media.suffix_of)
        self._passes: list[Generator[Any]] = []
        self._annotated: AnnotatedRecordings | None = None

    def find_files(self, split: str) -> None:
        """Choose the files that hold the data of a `split`, such as "train", and unpack those that are compressed."""
        found = list(self._walk(Path())) if self._is_folder else [Path(self._path.name)]
        if annotated := self._find_annotations(found):
            self._read_annotations(annotated, found, split)
            return
        paths = self._select_split(self._select_kind(found, split), split)
        self._report_files(paths)
        self._labels = {} if self._kind == "table" else _folder_labels(paths, self.context.report)
        self._files = {path: self._open(path) for path in paths}

    def unused_option(self) -> InvalidDataError | None:
        """Return an error if `--encoding` or `--sheet` is given but applies to none of the files, or else None."""
        suffixes = set(map(format_of, self._files))
        if self._options.encoding and suffixes <= {*images.SUFFIXES, *excel.SUFFIXES, ".parquet", ".npz"}:
            return no_effect_error("--encoding", "local text files")
        if self._options.sheet and suffixes.isdisjoint(excel.SUFFIXES):
            return no_effect_error("--sheet", "Excel files")
        return None

    def stated_terms(self) -> tuple[DataTerms, ...]:
        """Return the licenses and consent statements of the files that were downloaded from a campaign."""
        terms = []
        for path, file in self._files.items():
            # A download has each split's recordings in a folder, and the same rows in a Parquet file beside that.
            beside = Path(f"{file.path.absolute().parent}.parquet")
            table = beside if path.name == "metadata.csv" and beside.is_file() else file.path
            if table is beside or format_of(path) == ".parquet":
                with explain_read_errors(str(table)):
                    terms += embedded_terms.read(table)
        return tuple(dict.fromkeys(terms))

    def __iter__(self) -> Batches:
        rows = self._rows()
        self._passes.append(rows)
        return batches.gather(rows)

    def close(self) -> None:
        """Close the files of any iteration that was not finished. Until then, Windows could not delete them."""
        for rows in self._passes:
            rows.close()
        self._media.close()

    def _rows(self) -> Generator[batches.Located | RowBatch]:
        if self._annotated:
            yield from self._annotated
            if self._is_folder:
                self._leave_out(set(self._media.found) - self._media.listed, "recordings without a transcript")
            return
        labeled_texts = len(set(self._labels.values()) - {None}) > 1
        for path, file in self._files.items():
            label = {"label": self._labels[path]} if self._labels else {}
            with explain_read_errors(file.name):
                if self._kind == "image":
                    yield file.name, {"image": media_files.read_image(file.path), **label}
                elif self._kind == "table":
                    yield from self._plain_rows(_read_table(file, path), path.parent)
                elif labeled_texts:
                    yield file.name, {"text": _read_whole(file), **label}
                elif self._options.by_line:
                    yield from formats.read_lines(file)
                else:
                    yield from formats.read_text(file)
        self._leave_out(set(self._media.found) - self._media.listed, "media that no row refers to")

    def _plain_rows(self, written: Batches, folder: Path) -> Batches:
        """Return the rows of a table in `folder` flat, without further headers, and with the files that they name."""
        options = self._options
        named = (*options.drop, *options.prompt.split(","), options.completion, options.messages)
        whole = column_roles.WHOLE_COLUMNS.union(map(str.lower, named))

        def flatten(rows: Records) -> Records:
            for where, record in rows:
                pairs = find_layout(record, options)
                yield where, records.flatten(record, whole.union(map(str.lower, pairs.columns)) if pairs else whole)

        nested = batches.by_record(written, flatten, lambda batch: batch.has(dict, list))
        first, flat = batches.peek(nested, _FIRST_ROWS)
        first_rows = [record for _, record in first]
        if not first_rows:
            return flat
        headers = records.count_further_headers(first_rows)
        for where, _ in first[:headers]:
            self.context.report(f"left out {where}, which describes the columns")
        data = (batch for _, batch in batches.numbered(flat, without=range(headers)))
        return self._media.attach(data, first_rows[headers:], folder)

    def _report_files(self, paths: list[Path]) -> None:
        if self._is_folder and self._kind == "table":
            self.context.report(f"reading {len(paths):,} table(s): {abbreviate(list(map(_shown, paths)))}")
        targets = ((self._root / path).resolve() for path in (*paths, *self._media.found))
        outside = [str(each) for each in targets if not each.is_relative_to(self._root)]
        if outside:
            self.context.report(
                f"reading {len(outside):,} linked file(s) from outside the folder: {abbreviate(outside)}"
            )

    def _walk(self, folder: Path) -> Iterator[Path]:
        for entry in sorted((self._root / folder).iterdir(), key=_name_order):
            if _SYSTEM_FILE.fullmatch(file_names.unescape(entry.name)):
                self.context.report("left out hidden and system files")
            elif entry.is_file():
                yield folder / entry.name
            elif entry.resolve() != entry and any(entry.samefile(parent) for parent in entry.parents):
                raise ValueError(f"{entry} links to a folder that contains it")
            else:
                yield from self._walk(folder / entry.name)

    def _find_annotations(self, paths: list[Path]) -> dict[Path, AnnotationFormat]:
        """Return the files that annotate recordings, if they are the source's data, and not some table or photos."""
        encoding = self._options.encoding
        found = {path: form for path in paths if (form := annotation_files.format_by_name(path))}
        sounds = [path for path in paths if path.suffix.lower() in audio.SUFFIXES]
        is_export = annotation_files.is_elan_text if sounds else annotation_files.is_timed_text
        if sounds or not self._is_folder:
            exports = [path for path in paths if is_export(self._root / path, encoding)]
            found |= dict.fromkeys(exports, AnnotationFormat.ELAN_TEXT)
        if sounds:
            transcripts = [
                path for path in paths if annotation_files.is_transcript_of_clip(self._root / path, encoding)
            ]
            found |= dict.fromkeys(transcripts, AnnotationFormat.LAB)
        if not found:
            return {}
        tables = [path for path in paths if format_of(path) in TABLES or format_of(path) == ".txt"]
        photos = [path for path in paths if format_of(path) in images.SUFFIXES]
        if not sounds and self._is_folder:
            return found if len(found) >= len(tables) + len(photos) else {}
        # A drone writes its position as subtitles.
        if len(photos) >= len(sounds) > 0 and set(found.values()) == {AnnotationFormat.SUBTITLES}:
            return {}
        self._media.include(sounds)
        if any(self._has_transcripts(path, sounds or self._sounds_nearby()) for path in tables):
            return {}
        return {path: found[path] for path in paths if path in found}

    def _has_transcripts(self, table: Path, sounds: Sequence[Path]) -> bool:
        """Return whether a table names recordings beside their transcripts, unlike an archive's catalog."""
        try:
            with explain_read_errors(table.name):
                rows = islice(batches.records_of(_read_table(self._open(table, quietly=True), table)), _FIRST_ROWS)
                first_rows = [records.flatten(record, ()) for _, record in rows]
        except InvalidDataError:
            return _is_metadata(table)  # which will raise its error when it is read
        columns = {name for record in first_rows for name in record}
        has_texts = self._options.completion in columns or column_roles.find_transcript(columns)
        return bool(
            has_texts and (media_files.has_suffixes(first_rows) or media_files.find_bare_names(first_rows, sounds))
        )

    def _sounds_nearby(self) -> list[Path]:
        """Return the recordings beside a file that is named by itself. It may lie in a home directory, so the search
        goes only one level deep.
        """
        near = chain(self._root.glob("[!.]*.*"), self._root.glob("[!.]*/[!.]*.*"))
        return sorted(each.relative_to(self._root) for each in near if each.suffix.lower() in audio.SUFFIXES)

    def _read_annotations(self, forms: dict[Path, AnnotationFormat], found: list[Path], split: str) -> None:
        self._kind = "annotation"
        if not self._is_folder:
            self._media.include(self._sounds_nearby())
        paths = self._select_split(list(forms), split)
        companions = list(chain.from_iterable(map(annotation_files.companions, paths)))
        self._report_files([*paths, *companions])
        self._leave_out(set(found).difference(forms, companions, self._media.found), "no recording or annotation")
        self._files = {path: self._open(path) for path in paths}
        files = {path: (file, forms[path]) for path, file in self._files.items()}
        self._annotated = AnnotatedRecordings(self.name, files, self._media, self._extractor.scratch / "parts.jsonl")

    def _select_kind(self, paths: list[Path], split: str) -> list[Path]:
        """Keep the files of the prevailing kind, or the tables that describe them."""
        groups: dict[str, list[Path]] = {"table": [], "image": [], "text": []}
        photos = {name for path in paths if format_of(path) in images.SUFFIXES for name in (path.name, path.stem)}
        for path in paths:
            sidecar = format_of(path) in (".json", ".txt") and not photos.isdisjoint((path.stem, Path(path.stem).stem))
            if format_of(path) in _KINDS and not (sidecar or (self._is_folder and _DOCUMENTATION.fullmatch(path.name))):
                groups[_KINDS[format_of(path)]].append(path)
        self._kind = max(groups, key=lambda kind: len(groups[kind]))
        sounds = [path for path in paths if path.suffix.lower() in audio.SUFFIXES]
        # A phone may store a video beside each photo, and a few stray recordings do not make a folder one of speech.
        is_speech = len(sounds) > len(groups["image"]) and 3 * len(sounds) > len(groups["text"])
        media = sounds if is_speech else groups["image"]
        self._media.include(media)
        if is_speech:
            self._kind = "table"
            groups["table"] = self._speech_tables(groups["table"], groups["text"], sounds, split)
        elif media and (tables := self._photo_tables(groups["table"], media)):
            self._kind = "table"
            groups["table"] = tables
        chosen = groups[self._kind]
        if not chosen and any(format_of(path) in (".xls", ".xlsb", ".ods", ".numbers") for path in paths):
            raise InvalidDataError(
                f"{self.name}: this spreadsheet format is not read", remedy="save it as .xlsx or CSV"
            )
        if not chosen:
            raise InvalidDataError(
                f"{self.name} has no data in a supported format", expected=f"{', '.join(TABLES)}, .txt or images"
            )
        if self._kind != "table":
            self._media.include(())
        others = set(paths).difference(chosen, self._media.found)
        unknown = {path.suffix.lower() for path in others if format_of(path) not in _KINDS}
        self._media.suffixes += tuple(each for each in unknown if each[1:2].isalpha())  # or 3.1 might name a file
        self._leave_out(others, "not a chosen list of recordings" if is_speech else f"not {self._kind} data")
        return chosen

    def _speech_tables(self, tables: list[Path], texts: list[Path], sounds: Sequence[Path], split: str) -> list[Path]:
        """Return the tables that list each usable recording once.

        In Hugging Face's layout, a metadata.csv names each file. A release of Common Voice has about ten tables, some
        of which overlap, list rejected clips, or list no clips at all.
        """
        listing = [path for path in tables if self._names_files(path, sounds)]
        if not listing and len(texts) <= _MAX_TEXT_LISTS:
            listing = [path for path in texts if format_of(path) == ".txt" and self._names_files(path, sounds)]
        validated = [path for path in listing if path.name == "validated.tsv"]
        splits = [path for path in listing if path.name in _COMMON_VOICE_SPLITS]
        # The splits omit repeated sentences, and the releases for small languages may have no training split at all.
        has_training_split = any(path.stem == "train" for path in splits)
        if validated and (split == "all" or not (split or has_training_split)):
            return validated
        if not listing and (len(sounds) > 1 or not tables):
            remedy = (
                "add a metadata.csv with the columns file_name and text, and with start and end for parts of a long "
                "recording; or name a folder that also has their .eaf, .TextGrid, .srt or .vtt files, or for each "
                "clip a .lab file with only its text; "
                "or name a table to train on it alone"
            )
            stems = {path.with_suffix("") for path in sounds}
            if beside := [_shown(path) for path in texts if path.with_suffix("") in stems]:
                remedy = f"if files such as {beside[0]} hold only what is said, give them the suffix .lab; or {remedy}"
            if present := [_shown(path) for path in tables if _is_metadata(path)]:
                remedy = f"give {present[0]} a row for each, with a name such as {_shown(sounds[0])!r} and the text"
            raise InvalidDataError(
                f"{self.name} has recordings, but no table that names them beside the speech in them", remedy=remedy
            )
        metadata = [path for path in listing if _is_metadata(path)]
        return metadata or splits or validated or listing or tables

    def _photo_tables(self, tables: list[Path], photos: list[Path]) -> list[Path]:
        """Return the tables that describe a folder's photos, if there are any."""
        metadata = [path for path in tables if _METADATA.match(path.name)]
        listing = metadata or [path for path in tables if self._kind != "table" and self._names_files(path, photos)]
        has_class_folders = len(set(_folder_labels(photos, lambda _: None).values())) > 1
        if listing and has_class_folders and not (metadata or self._options.label or self._options.image):
            raise InvalidDataError(
                f"{self.name}: cannot tell whether the folders or {_shown(listing[0])} give the photos their labels",
                remedy="pass --label with a column of that table, or move the table elsewhere to use the folders",
            )
        return listing

    def _names_files(self, table: Path, files: Sequence[Path]) -> bool:
        """Return whether the rows of a table name some of the `files`."""
        try:
            with explain_read_errors(table.name):
                written = batches.records_of(_read_table(self._open(table), table))
                rows = (records.flatten(record, ()) for _, record in written)
                first_rows = list(islice(rows, _FIRST_ROWS))
                return bool(media_files.find_bare_names(first_rows, files)) or media_files.has_suffixes(
                    chain(first_rows, rows)
                )
        except InvalidDataError:
            # A table that should be read will raise its error then. JSON and plain text may well be no table at all.
            return format_of(table) not in (".json", ".txt") or _is_metadata(table)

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

    def _open(self, path: Path, *, quietly: bool = False) -> File:
        name = _shown(self.name / path) if self._is_folder else self.name
        with explain_read_errors(name):
            unpack = self._extractor.extract if format_of(path) == ".npz" else self._extractor.decompress
            plain = unpack(self._root / path)
            if format_of(path) == ".parquet":
                self._extractor.charge(max(0, formats.parquet_bytes(plain) - plain.stat().st_size))
            elif format_of(path) in excel.SUFFIXES:
                self._extractor.charge(excel.unpacked_bytes(plain))
        return File(plain, name, replace(self.context, report=lambda _: None, names={}) if quietly else self.context)

    def _leave_out(self, paths: Iterable[Path], reason: str) -> None:
        names = sorted(map(_shown, paths))
        if names:
            self.context.report(f"left out {len(names):,} file(s) ({reason}): {abbreviate(names, 5)}")


class _FrameSource(Source):
    """The records of data in memory, which counts as a table in the current directory."""

    def __init__(self, frame: frames.Frame, options: ReadOptions, extractor: Extractor, report: Report) -> None:
        super().__init__(frame.label, Path(), options, extractor, report)
        chosen = hub.choose_splits(frame.label, options.split, [*frame.splits], report)
        self._splits = {split: frame.splits[split] for split in chosen}

    def _rows(self) -> Generator[batches.Located | RowBatch]:
        for split, table in self._splits.items():
            name = f"{self.name}, split {split!r}" if split else self.name
            self.context.names |= arrow.class_names(table.schema)
            with explain_read_errors(name):
                yield from self._plain_rows(frames.read_split(table, name), Path())


def _shown(path: Path) -> str:
    """Return a path as an archive or a table would spell it."""
    return file_names.unescape(path.as_posix())


def _is_metadata(path: Path) -> bool:
    return path.name.lower().startswith("metadata.")


def _name_order(path: Path) -> str:
    """Return a key that sorts files alike on every system, so that the same data gives the same dataset."""
    return unicodedata.normalize("NFC", file_names.unescape(path.name))


def _read_table(file: File, path: Path) -> Batches:
    """Parse a table by the suffix of its `path`. A text file that lists recordings is delimited text."""
    return batches.gather(TABLES.get(format_of(path), formats.read_csv)(file))


def _read_whole(file: File) -> str:
    if file.path.stat().st_size > MAX_ROW_BYTES:
        raise ValueError(f"{file.path.name} exceeds {MAX_ROW_BYTES:,} bytes")
    with file.as_text() as text:
        return text.read()


def _split_of(path: Path, *, by_name: bool) -> str:
    match = (by_name and _SPLIT.search(path.name)) or _SPLIT.search(_split_folder(path.parent))
    return match[1].lower() if match else ""


def _split_folder(folder: Path) -> str:
    """Return the part that names a split, such as "train" or, above the class folder, "training_set"."""
    return next(filter(_SPLIT.fullmatch, folder.parts), "") or next(filter(_SPLIT.search, folder.parts[-2::-1]), "")


def _folder_labels(paths: list[Path], report: Report) -> dict[Path, str | None]:
    """Label each file with its top folder, disregarding split folders and wrapper folders."""
    folders = {path.parent: list(map(file_names.unescape, path.parent.parts)) for path in paths}
    if all(map(_split_folder, folders)):
        for folder, parts in folders.items():
            parts.remove(file_names.unescape(_split_folder(folder)))
    deepest = max(map(len, folders.values()))
    if not deepest:
        return {}
    level = min(len(os.path.commonprefix(list(folders.values()))), deepest - 1)  # noqa: RUF071  lists of parts
    if level < deepest - 1:
        report("files in nested folders are labeled with their top folder")
    return {path: next(iter(folders[path.parent][level:]), None) for path in paths}
