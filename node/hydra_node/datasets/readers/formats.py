"""Parsers that stream a file as untyped records, each with its location for error messages."""

import codecs
import csv
import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq

from hydra_node.datasets.columns import MAX_ROW_BYTES, abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import Report, archives, excel
from hydra_node.datasets.readers.values import to_text
from hydra_node.system import file_names

MAX_CLASSES = 50_000
MAX_JSON_BYTES = 256 * 1024 * 1024
TEXT_CHARACTERS = 16_384
_BUFFER_BYTES = 1024 * 1024
_MAX_BATCH_BYTES = 1 << 30
_MAX_PARQUET_RATIO = 2000  # dictionaries store a repeated value, such as a system prompt, only once
_BOMS = {"utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)}
_NAME_ENCODING = "pass --encoding, such as cp1250 (Central European), cp1251 (Cyrillic), cp932, cp949 or gbk"
_ACCENTED_WORD = re.compile(rb"[A-Za-z]{0,12}+[\x80-\xff][A-Za-z\x80-\xff]{0,12}")
_SHOWN_WORDS = 6
_COMMON_VOICE_HEADER = "client_id\tpath\t"
_STRAY_QUOTE = re.compile(r'(?:^|\t)(?!"(?:[^"\t]|"")*+"(?:[\t\r\n]|$))"')

Records = Iterator[tuple[str, dict[str, Any]]]

csv.field_size_limit(MAX_ROW_BYTES)


@dataclass
class SourceContext:
    """The settings and findings that the parsers of all files in one data source share.

    Attributes:
        report: Receives a line for each thing that a parser assumes or leaves out.
        encoding: The text encoding that the user has given, or "" to detect it.
        sheet: The Excel sheet that the user has named, or "".
        names: The class names that the files themselves declare, by column.
        decimal_comma: Whether a CSV file is delimited by semicolons, which suggests that numbers have decimal commas.
    """

    report: Report
    encoding: str
    sheet: str
    names: dict[str, tuple[str, ...]] = field(default_factory=dict)
    decimal_comma: bool = False


@dataclass
class File:
    """One uncompressed data file to parse. It lies at `path`, and messages call it by the user's `name` for it."""

    path: Path
    name: str
    context: SourceContext

    def lines(self, newline: str = "") -> Iterator[str]:
        """Yield the file's lines as text, with their original endings. Raises ValueError for a huge line."""
        with self.path.open(encoding=self.encoding, newline=newline) as file:
            for line in iter(partial(file.readline, MAX_ROW_BYTES), ""):
                if len(line) == MAX_ROW_BYTES:
                    raise ValueError(f"a line exceeds {MAX_ROW_BYTES:,} characters")
                yield line

    @cached_property
    def encoding(self) -> str:
        """The file's text encoding: Unicode if it evidently is, or else the one that the user gave, or else
        Windows-1252.
        """
        given = self.context.encoding
        with self.path.open("rb") as file:
            marked = next((name for name, marks in _BOMS.items() if file.peek(4).startswith(marks)), "")
            if marked and given:
                self.context.report(f"{self.name} is marked as {marked}, which takes precedence over --encoding")
            if marked:
                return marked
            if not given and any(set(file.peek(16)[first:16:2]) == {0} for first in (0, 1)):
                raise InvalidDataError(
                    f"{self.name} appears to be UTF-16 without a byte order mark",
                    remedy="pass --encoding utf-16-le (or utf-16-be), or convert it",
                )
            decoder = codecs.getincrementaldecoder("utf-8")()
            line = 1
            only_ascii = True
            try:
                while chunk := file.read(_BUFFER_BYTES):
                    only_ascii &= decoder.decode(chunk, final=not file.peek(1)).isascii()
                    line += chunk.count(b"\n")
            except UnicodeDecodeError as error:
                line += chunk.count(b"\n", 0, error.start)
                return given or self._assume_western(chunk, line, follows_ascii=only_ascii)
        if given and only_ascii:
            return given
        # One --encoding serves all files of a command, and other encodings hardly ever form valid UTF-8.
        if given and not codecs.lookup(given).name.startswith("utf-8"):
            self.context.report(f"{self.name} is valid UTF-8, which takes precedence over --encoding")
        return "utf-8-sig"

    def _assume_western(self, chunk: bytes, line: int, *, follows_ascii: bool) -> str:
        """Return Windows-1252 if it may fit, and show the result: only a reader can tell it from its relatives."""
        is_damaged_utf8 = not (follows_ascii and chunk.decode(errors="ignore").isascii())
        is_other_script = re.search(rb"[\x80-\xff]{4}", chunk)
        if is_damaged_utf8 or is_other_script or "\ufffd" in chunk.decode("cp1252", errors="replace"):
            raise InvalidDataError(f"{self.name}, line {line}: invalid UTF-8", remedy=_NAME_ENCODING)
        words = [word.decode("cp1252") for word in dict.fromkeys(_ACCENTED_WORD.findall(chunk))]
        self.context.report(
            f"WARNING: {self.name}: line {line} is not UTF-8; as Windows-1252, the file has the words "
            f"{abbreviate(words, _SHOWN_WORDS)}; if they look wrong, {_NAME_ENCODING}"
        )
        return "cp1252"


def read_csv(file: File) -> Records:
    """Yield the location and the cells of each row of a CSV or TSV file, whose delimiter is detected.

    The cells stay strings, because their type depends on the entire column.
    """
    reader = csv.reader(file.lines(), strict=True, **_dialect(file))
    file.context.decimal_comma |= reader.dialect.delimiter == ";"
    line = 1
    try:
        first = next((row for row in reader if row and row != ["sep=", ""]), [])  # Excel's delimiter hint
        header = [name.strip() or f"Unnamed: {i}" for i, name in enumerate(first)]
        _require_unique(header)
        line = reader.line_num + 1
        for values in reader:
            if values == first and len(first) > 1:
                raise InvalidDataError(f"{file.name}, line {line}: the header is repeated", remedy="remove the line")
            if any(map(str.strip, values)):
                if len(values) != len(header):
                    raise ValueError(f"{len(values)} fields, but the header has {len(header)}")
                yield f"{file.name}, line {line}", dict(zip(header, values, strict=True))
            elif values:
                file.context.report(f"{file.name}: left out rows whose fields are all empty")
            line = reader.line_num + 1
    except UnicodeDecodeError as error:
        raise InvalidDataError(f"{file.name} is not in {file.encoding}", remedy=_NAME_ENCODING) from error
    except (csv.Error, ValueError) as error:
        raise InvalidDataError(f"{file.name}, line {line}: {error}", remedy="check delimiters and quotes") from error


def _dialect(file: File) -> dict[str, Any]:
    """Choose the delimiter that splits the first rows into several fields, equally many, and the most."""

    def fit(delimiter: str) -> tuple[bool, bool, int]:
        sample = csv.reader(islice(file.lines(), 200), delimiter=delimiter)
        widths = [len(row) for row in islice(filter(None, sample), 20)] or [0]
        return widths[0] > 1, len(set(widths)) == 1, widths[0]

    if next(file.lines(), "").startswith(_COMMON_VOICE_HEADER):
        return {"delimiter": "\t", "quoting": csv.QUOTE_NONE}
    delimiter = max("\t,;|" if file.path.suffix.lower() == ".tsv" else ",\t;|", key=fit)
    # Many TSV files do not escape quotes. Interpreting them would merge rows.
    literal = (
        delimiter == "\t"
        and any('"' in line and _STRAY_QUOTE.search(line) for line in file.lines())
        and len({line.count("\t") for line in file.lines() if line.strip()}) == 1
    )
    return {"delimiter": delimiter, "quoting": csv.QUOTE_NONE if literal else csv.QUOTE_MINIMAL}


def _require_unique(names: list[str]) -> None:
    repeated = [name for name, count in Counter(names).items() if count > 1]
    if repeated:
        raise ValueError(f"duplicate column {repeated[0]!r}")


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        _require_unique([name for name, _ in pairs])
    return fields


_parse_json = json.JSONDecoder(object_pairs_hook=_unique_fields).decode


def read_jsonl(file: File) -> Records:
    """Yield the location and the object of each line of a JSON Lines file."""
    for number, line in enumerate(file.lines("\n"), 1):
        if not line.isspace():
            try:
                yield _record(f"{file.name}, line {number}", _parse_json(line))
            except ValueError as error:
                reason = getattr(error, "msg", error)
                raise InvalidDataError(f"{file.name}, line {number}: invalid JSON ({reason})") from error


def read_json(file: File) -> Records:
    """Yield the location and the fields of each object in a JSON file.

    The file is an array of objects, which may be wrapped as `{"data": [...]}`, or else JSON Lines.
    """
    with suppress(ValueError):  # not JSON Lines
        if len([json.loads(line) for line in islice(filter(str.strip, file.lines("\n")), 2)]) == 2:
            return read_jsonl(file)
    if file.path.stat().st_size > MAX_JSON_BYTES:
        raise InvalidDataError(f"{file.name} is too large for one JSON document", remedy="convert it to JSON Lines")
    rows = _parse_json(file.path.read_text(file.encoding))
    for key in ("data", "rows", "records", "examples", "items"):
        if isinstance(rows, dict) and isinstance(rows.get(key), list):
            file.context.report(f"{file.name}: reading only the field {key!r}")
            rows = rows[key]
    rows = rows if isinstance(rows, list) else [rows]
    return (_record(f"{file.name}, row {number}", row) for number, row in enumerate(rows, 1))


def _record(where: str, value: Any) -> tuple[str, dict[str, Any]]:
    if not isinstance(value, dict):
        raise InvalidDataError(f"{where}: not a JSON object", expected='such as {"text": "...", "label": "..."}')
    return where, value


def parquet_bytes(path: Path) -> int:
    """Return the uncompressed size that a Parquet file declares."""
    return sum(_row_group_bytes(pq.read_metadata(path)))


def _row_group_bytes(metadata: Any) -> list[int]:
    return [metadata.row_group(i).total_byte_size for i in range(metadata.num_row_groups)]


def read_parquet(file: File) -> Records:
    """Yield the location and the cells of each row of a Parquet file, which is read in batches of a bounded size."""
    with pq.ParquetFile(file.path, buffer_size=_BUFFER_BYTES, pre_buffer=False) as source:
        classes = _declared_classes(source.schema_arrow)
        file.context.names |= {column: tuple(names.values()) for column, names in classes.items()}
        size = min(256, 1 + _BUFFER_BYTES * source.metadata.num_rows // (1 + parquet_bytes(file.path)))
        # Every row of a batch may repeat a dictionary value as large as its row group.
        size = min(size, 1 + _MAX_BATCH_BYTES // (1 + max(_row_group_bytes(source.metadata), default=0)))
        limit = archives.FREE_BYTES + _MAX_PARQUET_RATIO * file.path.stat().st_size
        rows = _bounded_rows(source.iter_batches(size, use_threads=False), limit)
        yield from _arrow_records(source.schema_arrow, rows, file.name)


def _arrow_records(schema: Any, rows: Iterator[dict[str, Any]], source_name: str) -> Records:
    """Turn the rows of an Arrow table into records, replacing Hugging Face `ClassLabel` indices with their names."""
    _require_unique(schema.names)
    classes = _declared_classes(schema)
    for number, row in enumerate(rows, 1):
        named = {name: _name_classes(row[name], names) for name, names in classes.items()}
        yield f"{source_name}, row {number}", row | named


def _declared_classes(schema: Any) -> dict[str, dict[int, str]]:
    """Return the names by index for each column that Hugging Face's metadata calls a `ClassLabel` or a list of them."""
    info = json.loads((schema.metadata or {}).get(b"huggingface", "{}")).get("info", {})
    classes = {}
    for column in schema.names:
        feature = (info.get("features") or {}).get(column)
        match feature:
            case {"feature": item} | [item]:
                feature = item
        if isinstance(feature, dict) and feature.get("_type") == "ClassLabel":
            names = feature["names"]
            counts = Counter[Any](names)  # ImageNet has two classes called "crane"
            classes[column] = {i: f"{name} ({i})" if counts[name] > 1 else str(name) for i, name in enumerate(names)}
    return classes


def _name_classes(value: Any, names: dict[int, str]) -> Any:
    if isinstance(value, list):
        return [names.get(index) for index in value]
    return names.get(value)


def _bounded_rows(batches: Iterator[Any], limit: int) -> Iterator[dict[str, Any]]:
    for batch in batches:
        limit -= batch.nbytes
        if limit < 0:
            raise ValueError(f"possible decompression bomb: it expands over {_MAX_PARQUET_RATIO} times; use JSON Lines")
        yield from batch.to_pylist()


def read_excel(file: File) -> Records:
    """Yield the location and the cells, as strings, of each row in one sheet of a workbook. Its header names the
    columns.
    """
    context = file.context
    with closing(
        excel.read_rows(file.path, context.sheet, lambda line: context.report(f"{file.name}: {line}"))
    ) as rows:
        _, first = next(rows, (0, []))
        header = [to_text(name).strip() for name in first]
        _require_unique(list(filter(None, header)))
        for number, values in rows:
            cells = enumerate(zip_longest(header, values))
            record = {
                name or f"Unnamed: {i}": to_text(value) for i, (name, value) in cells if name or value is not None
            }
            yield f"{file.name}, row {number}", record


def read_npz(file: File) -> Records:
    """Yield the location and the cells of each row of an extracted .npz archive, in which each array is a column.

    Integers in an array `y` are class indices.
    """
    # Sorted as text, because Windows would sort the paths without regard to case, and so reorder the columns.
    paths = sorted(file.path.glob("*.npy"), key=lambda path: file_names.unescape(path.name))
    arrays: dict[str, Any] = {}
    try:
        for path in paths:
            arrays[file_names.unescape(path.stem)] = np.asarray(np.load(path, mmap_mode="r"))
        yield from _array_rows(file, arrays)
    finally:
        arrays.clear()  # a traceback would keep the files mapped, and Windows could not delete them


def _array_rows(file: File, arrays: dict[str, Any]) -> Records:
    shapes = {name: array.shape for name, array in arrays.items()}
    if len({shape[:1] for shape in shapes.values()}) != 1 or not all(a.ndim and a.nbytes for a in arrays.values()):
        raise InvalidDataError(f"{file.name} has arrays of shapes {shapes}", expected="X (n, ...) and y (n,)")
    y = arrays.get("y")
    if y is not None and y.size == len(y) > 0:
        arrays["y"] = y.ravel()
        if y.dtype.kind in "iu" and 0 <= y.min() <= y.max() < MAX_CLASSES:
            count = max(int(y.max()) + 1, len(file.context.names.get("y", ())))
            file.context.names["y"] = tuple(map(str, range(count)))
    for i in range(max(map(len, arrays.values()))):
        # Copies, because a view would keep its file mapped too.
        row = {name: array[i].copy() if array.ndim > 1 else array.item(i) for name, array in arrays.items()}
        yield f"{file.name}, row {i + 1}", row


def read_text(file: File) -> Records:
    """Yield a plain text file as rows of about 16,000 characters, which concatenate to the file's exact contents.

    A row ends at a line break where that is possible.
    """
    with file.path.open(encoding=file.encoding, newline="") as source:
        line = 1
        while text := source.read(TEXT_CHARACTERS):
            text += source.readline(TEXT_CHARACTERS)
            yield f"{file.name}, the passage from line {line}", {"text": text}
            line += text.count("\n")


def read_lines(file: File) -> Records:
    """Yield each line of a text file that is not blank as a row with the column "text", together with its location."""
    with file.path.open(encoding=file.encoding) as source:
        for number, line in enumerate(source, 1):
            if line.strip():
                yield f"{file.name}, line {number}", {"text": line.strip()}


TABLES = {
    ".csv": read_csv,
    ".tsv": read_csv,
    ".jsonl": read_jsonl,
    ".ndjson": read_jsonl,
    ".json": read_json,
    ".parquet": read_parquet,
    ".npz": read_npz,
    **dict.fromkeys(excel.SUFFIXES, read_excel),
}
