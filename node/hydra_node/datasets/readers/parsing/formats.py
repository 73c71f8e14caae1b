"""Parsers that stream a file as untyped rows, single or in batches, with their locations for error messages."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import chain, islice, zip_longest
from pathlib import Path
from typing import Any, cast

import numpy as np
import pyarrow.parquet as pq

from hydra_node.datasets.columns import MAX_ROW_BYTES
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers.batches.rows import Batches, Located, Records, RowBatch
from hydra_node.datasets.readers.parsing import archives, arrow, delimited, excel, headers, parquet_sizes, records
from hydra_node.datasets.readers.parsing.files import File
from hydra_node.datasets.readers.values import to_text
from hydra_node.system import file_names

MAX_CLASSES = 50_000
MAX_JSON_BYTES = 256 * 1024 * 1024
MAX_JSON_DEPTH = 100
TEXT_CHARACTERS = 16_384
_BUFFER_BYTES = 1024 * 1024
_MAX_BATCH_BYTES = 1 << 30
_MAX_PARQUET_RATIO = 2000  # dictionaries store a repeated value, such as a system prompt, only once
_PARQUET_BOMB = f"possible decompression bomb: it expands over {_MAX_PARQUET_RATIO} times; use JSON Lines"
_FIRST_LINES = 200  # by which a list of sentences is told from a table
_NOT_SPACE = re.compile(r"\S")
_STRING_OR_BRACKET = re.compile(r'"(?:[^"\\]|\\.)*+"|(?P<opening>[\[{])|(?P<closing>[\]}])')
_JSON_REMEDY = "remove any titles, comments and commas before a closing bracket"

Rows = Iterator[Located | RowBatch]


def read_csv(file: File) -> Rows:
    """Yield the location and the cells of each row of a CSV or TSV file, whose delimiter and header are detected.

    The cells stay strings, because their type depends on the entire column.
    """
    with closing(delimited.read_rows(file)) as rows:
        top = headers.take_top(cast("Iterator[headers.Row]", rows))
        if not top:
            return
        written, first_rows = headers.name_columns(file, top, "line")
        names = [name or f"Unnamed: {i}" for i, name in enumerate(written)]
        headers.require_unique(names)
        for each in chain(first_rows, rows):
            if isinstance(each, headers.Row):
                yield _checked_place(file, each, written), dict(zip(names, each.cells, strict=True))
                continue
            for row in each.rows_with(written[0]) if len(names) > 1 else ():
                _checked_place(file, row, written)
            yield RowBatch.of_arrays(names, each.columns, f"{file.name}, line ", each.numbers)


def _checked_place(file: File, row: headers.Row, header: list[str]) -> str:
    """Return the location of a row. Raises InvalidDataError if it has another width than `header`, or repeats it."""
    where = f"{file.name}, line {row.number}"
    if len(row.cells) != len(header):
        raise InvalidDataError(
            f"{where}: {len(row.cells)} fields, but the header has {len(header)}", remedy="check delimiters and quotes"
        )
    if len(header) > 1 and row.cells[0].strip() == header[0] and list(map(str.strip, row.cells)) == header:
        raise InvalidDataError(f"{where}: the header is repeated", remedy="remove the line")
    return where


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        headers.require_unique([name for name, _ in pairs])
    return fields


_JSON = json.JSONDecoder(object_pairs_hook=_unique_fields)


def read_jsonl(file: File) -> Records:
    """Yield the location and the object of each line of a JSON Lines file."""
    for number, line in enumerate(file.lines("\n"), 1):
        if not line.isspace():
            try:
                yield _record(f"{file.name}, line {number}", _shallow(_JSON.decode(line), line))
            except RecursionError:
                raise _too_deep(f"{file.name}, line {number}") from None
            except ValueError as error:
                reason = getattr(error, "msg", error)
                raise InvalidDataError(
                    f"{file.name}, line {number}: invalid JSON ({reason})",
                    expected="one object on each line",
                    remedy=f"{_JSON_REMEDY}, or name the file .json if it is an array",
                ) from error


def read_json(file: File) -> Records:
    """Yield the location and the fields of each object in a JSON file, which has them in an array or one by one."""
    if file.path.stat().st_size > MAX_JSON_BYTES:
        raise InvalidDataError(
            f"{file.name} is too large for a .json file", remedy="write one object on each line, and name it .jsonl"
        )
    with file.as_text() as source:
        text = source.read()
    documents = []
    end = 0
    while start := _NOT_SPACE.search(text, end):
        try:
            document, end = _JSON.raw_decode(text, start.start())
            documents.append(_shallow(document))
        except RecursionError:
            raise _too_deep(f"{file.name}, line {_too_deep_line(text, start.start())}") from None
        except json.JSONDecodeError as error:
            where = f"{file.name}, line {error.lineno}, character {error.colno}"
            raise InvalidDataError(f"{where}: invalid JSON ({error.msg})", remedy=_JSON_REMEDY) from error
    if len(documents) == 1 and isinstance(documents[0], dict):
        _refuse_wrapped_rows(file, documents[0])
    rows = chain.from_iterable(each if isinstance(each, list) else [each] for each in documents)
    return (_record(f"{file.name}, row {number}", row) for number, row in enumerate(rows, 1))


def _shallow(value: Any, written: str = "") -> Any:
    """Return a value, or raise RecursionError as the decoder does, if later steps could not descend into it.

    The text in which it is `written` spares the search if that has few brackets.
    """
    if written and written.count("[") + written.count("{") <= MAX_JSON_DEPTH:
        return value
    level: list[Any] = [[value]]
    for _ in range(MAX_JSON_DEPTH + 1):
        inner = chain.from_iterable(each.values() if isinstance(each, dict) else each for each in level)
        level = [each for each in inner if isinstance(each, (dict, list))]
        if not level:
            return value
    raise RecursionError


def _too_deep_line(text: str, start: int) -> int:
    """Return the number of the line in which the JSON value at `start` exceeds `MAX_JSON_DEPTH`."""
    depth = 0
    for token in _STRING_OR_BRACKET.finditer(text, start):
        depth += bool(token["opening"]) - bool(token["closing"])
        if depth > MAX_JSON_DEPTH:
            return 1 + text.count("\n", 0, token.start())
    return 1 + text.count("\n", 0, start)


def _too_deep(where: str) -> InvalidDataError:
    return InvalidDataError(
        f"{where}: lists and objects are nested too deeply",
        expected=f"at most {MAX_JSON_DEPTH} levels",
        remedy="flatten or remove that field",
    )


def _refuse_wrapped_rows(file: File, document: dict[str, Any]) -> None:
    """An object that holds a whole table would be flattened into a single row."""
    for name, value in document.items():
        if isinstance(value, list) and records.has_fields(value):
            raise InvalidDataError(
                f"{file.name} is a single object, with a list of objects in its field {name!r}",
                expected="an array of objects",
                remedy="save only that list; if the object is one row, name the file .jsonl and write it on one line",
            )


def _record(where: str, value: Any) -> tuple[str, dict[str, Any]]:
    if not isinstance(value, dict):
        raise InvalidDataError(f"{where}: not a JSON object", expected='such as {"text": "...", "label": "..."}')
    return where, value


def parquet_bytes(path: Path) -> int:
    """Return the uncompressed size that a Parquet file declares."""
    return sum(_row_group_bytes(pq.read_metadata(path)))


def _row_group_bytes(metadata: Any) -> list[int]:
    return [metadata.row_group(i).total_byte_size for i in range(metadata.num_row_groups)]


def read_parquet(file: File) -> Batches:
    """Yield the rows of a Parquet file in batches of a bounded size."""
    with pq.ParquetFile(file.path, buffer_size=_BUFFER_BYTES, pre_buffer=False) as source:
        file.context.names |= arrow.class_names(source.schema_arrow)
        size = min(256, 1 + _BUFFER_BYTES * source.metadata.num_rows // (1 + parquet_bytes(file.path)))
        # Every row of a batch may repeat a dictionary value as large as its row group.
        size = min(size, 1 + _MAX_BATCH_BYTES // (1 + max(_row_group_bytes(source.metadata), default=0)))
        limit = archives.FREE_BYTES + _MAX_PARQUET_RATIO * file.path.stat().st_size
        expansion = parquet_sizes.measure(file.path, limit)
        if expansion.total > limit:
            raise ValueError(_PARQUET_BOMB)
        size = min(size, 1 + MAX_ROW_BYTES // (1 + expansion.widest))
        pieces = arrow.written_out(source.schema_arrow, source.iter_batches(size, use_threads=False))
        yield from arrow.to_batches(source.schema_arrow, _within_limit(pieces, limit), file.name)


def _within_limit(batches: Iterator[Any], limit: int) -> Iterator[tuple[Any, int]]:
    """Yield the record batches of a file with their sizes. Raises ValueError if those add up to more than `limit`."""
    for batch in batches:
        size = batch.get_total_buffer_size()  # `nbytes` takes as long as reading the batch
        limit -= size
        if limit < 0:
            raise ValueError(_PARQUET_BOMB)
        yield batch, size


def read_excel(file: File) -> Records:
    """Yield the location and the cells, as strings, of each row in one sheet of a workbook. Its header names the
    columns.
    """
    context = file.context
    sheet = excel.read_rows(file.path, context.options.sheet, lambda line: context.report(f"{file.name}: {line}"))
    with closing(sheet):
        rows = (headers.Row(number, list(map(to_text, values))) for number, values in sheet)
        filled = (row for row in rows if row.filled)
        top = headers.take_top(filled)
        if not top:
            return
        names, first_rows = headers.name_columns(file, top, "row")
        headers.require_unique(list(filter(None, names)))
        for number, cells in chain(first_rows, filled):
            pairs = enumerate(zip_longest(names, cells, fillvalue=""))
            record = {name or f"Unnamed: {i}": cell for i, (name, cell) in pairs if name or cell}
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
    with file.as_text() as source:
        line = 1
        while text := source.read(TEXT_CHARACTERS):
            text += source.readline(TEXT_CHARACTERS)
            yield f"{file.name}, the passage from line {line}", {"text": text}
            line += text.count("\n")


def read_lines(file: File) -> Rows:
    """Yield each line of a text file that is not blank as a row with the column "text", together with its location.

    A file that a spreadsheet has saved, with a heading such as "sentence" and tabs between its columns, is read as a
    table instead.

    Raises:
        InvalidDataError: The file has several columns, and no heading says which one holds the texts.
    """
    first = list(islice(filter(str.strip, file.lines()), _FIRST_LINES))
    has_columns = 2 * sum("\t" in line for line in first) > len(first) and any("\t" in line.strip() for line in first)
    headings = (cell.strip().lower() for line in first[: 3 if has_columns else 1] for cell in line.split("\t"))
    if not headers.TEXT_HEADINGS.isdisjoint(headings):
        yield from read_csv(file)
        return
    if has_columns:
        raise InvalidDataError(
            f"{file.name} has tabs, which divide its lines into columns",
            remedy="add a first line with the heading 'sentence' above the column to read, or remove the other columns",
        )
    for number, line in enumerate(file.lines(), 1):
        if line.strip():
            yield f"{file.name}, line {number}", {"text": line.strip()}


TABLES: dict[str, Callable[[File], Rows]] = {
    ".csv": read_csv,
    ".tsv": read_csv,
    ".jsonl": read_jsonl,
    ".ndjson": read_jsonl,
    ".json": read_json,
    ".parquet": read_parquet,
    ".npz": read_npz,
    **dict.fromkeys(excel.SUFFIXES, read_excel),
}
