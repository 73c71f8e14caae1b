"""Split a CSV or TSV file into rows: choose its delimiter, and decide what its quotation marks mean.

A program puts quotation marks around a cell that has delimiters or line breaks. A person who types a list uses them for
speech. Read by the program's rules, a quotation that opens in one transcript and closes in a later one merges all rows
between them into one cell, without any error. So a cell of several lines is checked for lines that look like rows.

Most of a long file needs no such decision. A block of lines in which each is a plain row is split by Arrow.
"""

import csv
import io
import re
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from hydra_node.datasets.columns import MAX_ROW_BYTES, abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import values
from hydra_node.datasets.readers.batches import rows as batches
from hydra_node.datasets.readers.batches.texts import TextArray
from hydra_node.datasets.readers.parsing import headers
from hydra_node.datasets.readers.parsing.files import File, lines_of
from hydra_node.datasets.readers.parsing.headers import Row

_DELIMITER_HINT = re.compile(r'"?sep=(.)"?\s*')  # Excel's
_COMMON_VOICE_HEADER = ["client_id", "path"]
_RARE_IN_TEXT = "\t|"
_SAMPLE_LINES = 2000
_COLUMN_CHARACTERS = 1 << 14  # wide tables get longer blocks, since each column of a batch takes some fixed time
_MIN_AGREEMENT = 0.8  # of the rows with the header's width, for lines above the header to count as titles
_QUOTING_REMEDY = 'put each cell that has quotation marks or delimiters in quotes, and double its own: """Go,"" I said"'

csv.field_size_limit(MAX_ROW_BYTES)


@dataclass(frozen=True)
class _Layout:
    """How the lines of a file are split into cells.

    Attributes:
        delimiter: The character between cells.
        is_spaced: Whether a space follows each delimiter.
        is_literal: Whether quotation marks are part of the text.
        start: The number of the line on which the table starts, below any titles.
        top: The table's first rows, from that line on.
    """

    delimiter: str
    is_spaced: bool = False
    is_literal: bool = False
    start: int = 1
    top: Sequence[Row] = ()

    def split(self, lines: Iterable[str], *, strict: bool) -> Iterator[list[str]]:
        """Yield the cells of each row. If `strict`, a misplaced quotation mark raises csv.Error."""
        return csv.reader(
            lines,
            delimiter=self.delimiter,
            skipinitialspace=self.is_spaced,
            quoting=csv.QUOTE_NONE if self.is_literal else csv.QUOTE_MINIMAL,
            strict=strict,
        )


class LineBlock(NamedTuple):
    """Consecutive lines that are one row each: their `numbers`, and an Arrow array of strings for each column."""

    numbers: range
    columns: Sequence[Any]

    def rows_with(self, first_cell: str) -> Iterator[Row]:
        """Yield the rows whose first cell has this text, apart from spaces around it. Others may be among them."""
        texts = TextArray(self.columns[0])
        everywhere = np.ones(len(texts), np.bool_)
        found = texts.contains(first_cell, everywhere) if first_cell else texts.is_blank(everywhere)
        rows = zip(*(column.filter(found).to_pylist() for column in self.columns), strict=True) if found.any() else ()
        return map(Row, (self.numbers.start + np.flatnonzero(found)).tolist(), rows, strict=False)


def read_rows(file: File) -> Generator[Row | LineBlock]:
    """Yield each row of a delimited file that is not blank, including the titles and the header.

    After the first `headers.MAX_TOP_ROWS`, rows may come in blocks, which have as many columns as the row before them.

    Raises:
        InvalidDataError: The file has a quotation mark whose meaning is unclear, or is in another encoding.
    """
    layout = _choose_layout(file)
    file.context.decimal_comma |= layout.delimiter == ";"
    with file.as_text() as text:
        yield from _leniently(islice(lines_of(text), layout.start - 1), layout.delimiter)
        body = _Body(file, layout)
        width = 0
        for row in body.read(lines_of(text), body.is_past_top):
            width = len(row.cells)
            yield row
        size = min(max(batches.MAX_BYTES, _COLUMN_CHARACTERS * width), MAX_ROW_BYTES // 2)
        while body.is_past_top() and (lines := text.read(size) + next(lines_of(text), "")):
            if len(lines) < MAX_ROW_BYTES and (block := body.read_block(lines, width)):
                yield block
            else:  # its last row may go on after it
                rest = io.StringIO(lines, newline="")
                remaining = chain(lines_of(rest), lines_of(text))
                yield from body.read(remaining, lambda: rest.tell() == len(lines))  # noqa: B023
    body.report()


class _Body:
    """Reads the lines of a file from its header on, and remembers what to report at the end."""

    def __init__(self, file: File, layout: _Layout) -> None:
        self._file = file
        self._layout = layout
        self._count = 0  # of the plain rows that `read` has yielded
        self._number = layout.start  # of the next line
        self._doubtful: list[str] = []
        self._comments: list[Row] = []  # held back until a later row shows that they are within the table

    def is_past_top(self) -> bool:
        """Return whether all rows have been read among which the header is looked for."""
        return self._count > headers.MAX_TOP_ROWS

    def read(self, lines: Iterable[str], is_done: Callable[[], bool]) -> Iterator[Row]:
        """Yield the rows of the next `lines`, and take no further line once a row ends and `is_done` holds."""
        file, layout = self._file, self._layout
        try:
            for row, written in _rows(lines, layout, strict=True, start=self._number):
                is_comment = written[0].startswith("#") and _is_comment(row, layout)
                if self._comments and row.filled and not is_comment:
                    yield from self._comments
                    self._comments.clear()
                if is_comment:
                    self._comments.append(row)
                elif len(written) > 1:
                    yield from _untangle(file, layout, row, written, self._doubtful)
                elif any(map(str.strip, row.cells)):
                    self._count += 1
                    yield row
                elif len(row.cells) > 1:
                    file.context.report(f"{file.name}: left out rows whose fields are all empty")
                self._number += len(written)
                if is_done():
                    return
        except csv.Error as error:
            raise InvalidDataError(
                f"{file.name}, line {self._number}: a quotation mark does not enclose a whole cell ({error})",
                remedy=_QUOTING_REMEDY,
            ) from error

    def read_block(self, lines: str, width: int) -> LineBlock | None:
        """Split the next `lines` at once if each is a row of `width` cells. Otherwise return None, and take none."""
        if self._comments or lines.startswith("\ufeff"):  # Arrow would drop that mark
            return None
        columns = _split_plain_lines(lines.encode(errors="surrogatepass"), self._layout, width)
        if columns is None:
            return None
        first, *_ = texts = list(map(TextArray, columns))
        is_blank = np.ones(len(first), np.bool_)
        if first.matches("^# ", first.contains("# ", is_blank)).any():
            return None
        for each in texts:
            is_blank = each.is_blank(is_blank)
        if is_blank.any():
            return None
        self._number += len(first)
        return LineBlock(range(self._number - len(first), self._number), columns)

    def report(self) -> None:
        """Tell the user about the lines that were left out or are doubtful."""
        name, report = self._file.name, self._file.context.report
        if self._comments:
            shown = abbreviate([row.filled[0] for row in self._comments], 3)
            report(f"{name}: left out the comments below the table in line {self._comments[0].number}: {shown}")
        if self._doubtful:
            report(f"WARNING: {name}: quotation marks make one row of {abbreviate(self._doubtful, 5)}")


def _split_plain_lines(data: bytes, layout: _Layout, width: int) -> list[Any] | None:
    """Return the columns of lines in UTF-8, or None unless each has `width` cells and quotes enclose whole ones."""
    if not layout.delimiter.isascii() or layout.delimiter in ' "\r\n\0':
        return None
    if b'"' in data and not layout.is_literal:
        mark = rf"\x{ord(layout.delimiter):02x}"
        cell = rf'("([^"\r\n]|"")*"|[^"{mark}\r\n][^{mark}\r\n]*)?'
        is_plain = pc.match_substring_regex(pa.array([data], pa.binary()), rf"^{cell}([{mark}\r\n]{cell})*$")
        if layout.is_spaced or not is_plain[0].as_py():
            return None
    names = list(map(str, range(width)))
    try:
        table = pyarrow.csv.read_csv(
            pa.py_buffer(data),
            pyarrow.csv.ReadOptions(column_names=names, use_threads=False, block_size=len(data) + 1),
            pyarrow.csv.ParseOptions(
                delimiter=layout.delimiter, quote_char=not layout.is_literal and '"', ignore_empty_lines=False
            ),
            pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string())),
        )
    except pa.ArrowInvalid:  # a line has another width
        return None
    columns = [each.chunk(0) if each.num_chunks == 1 else each.combine_chunks() for each in table.columns]
    return [pc.ascii_ltrim(each, " ") for each in columns] if layout.is_spaced else columns


def _is_comment(row: Row, layout: _Layout) -> bool:
    """Return whether a row that starts with a number sign lacks the table's shape, unlike a text with a hashtag."""
    header = layout.top[0].cells if layout.top else row.cells
    if len(header) == 1 or row.number == layout.start or len(row.cells) > len(header):
        return False
    is_prose = not layout.is_spaced and all(cell.startswith(" ") for cell in row.cells[1:] if cell)
    return row.cells[0].startswith("# ") and (len(row.cells) < len(header) or is_prose)


def _leniently(lines: Iterable[str], delimiter: str) -> Iterator[Row]:
    """Yield the rows at the top of a file, where titles and comments follow no rules for quotation marks."""
    closed = (line.replace('"', "") if line.startswith("#") and line.count('"') % 2 else line for line in lines)
    return _filled(_rows(closed, _Layout(delimiter), strict=False))


def _rows(lines: Iterable[str], layout: _Layout, *, strict: bool, start: int = 1) -> Iterator[tuple[Row, list[str]]]:
    """Yield each row together with the lines from which it was read."""
    written: list[str] = []

    def recorded() -> Iterator[str]:
        for line in lines:
            written.append(line)
            yield line

    for cells in layout.split(recorded(), strict=strict):
        yield Row(start, cells), written.copy()
        start += len(written)
        written.clear()


def _filled(rows: Iterable[tuple[Row, list[str]]]) -> Iterator[Row]:
    return (row for row, _ in rows if row.filled)


def _choose_layout(file: File) -> _Layout:
    hint = _DELIMITER_HINT.fullmatch(next(file.lines(), ""))
    is_tsv = file.path.suffix.lower() != ".csv"
    delimiters = hint[1] if hint else "\t,;|" if is_tsv else ",\t;|"
    fits = [_try_delimiter(file, delimiter) for delimiter in delimiters]
    _, layout = max(fits, key=lambda fit: fit[0])
    if not layout.top:
        return layout
    if len(layout.top[0].cells) == 1:
        # A later sentence may have the first comma.
        layout = replace(layout, delimiter="\t")
    return replace(layout, is_literal=_has_literal_quotes(file, layout, is_tsv=is_tsv))


def _try_delimiter(file: File, delimiter: str) -> tuple[tuple[float, ...], _Layout]:
    """Return how well a delimiter fits a file's first rows, as a key for comparison, and the layout that it gives."""
    options = file.context.options
    with closing(file.lines()) as lines:
        top = headers.take_top(_leniently(islice(lines, _SAMPLE_LINES), delimiter))
    if not top:
        return (), _Layout(delimiter)
    titles = headers.count_titles(top, options)
    header, *below = top[titles:]
    width = len(header.cells)
    names = headers.count_names(header, below, options)
    agreement = sum(len(row.cells) == width for row in below) / len(below) if below else 1
    is_spaced = width > 1 and all(cell.startswith(" ") for cell in header.cells[1:])
    # Otherwise, the commas of a list of sentences would make its heading a title.
    is_table = width > 1 and (not titles or names > 0 or (agreement >= _MIN_AGREEMENT and not is_spaced))
    is_split = not any(mark in cell for cell in header.cells for mark in _RARE_IN_TEXT)
    fit = (is_table, is_table and names > 0, agreement == 1, -titles, agreement, is_split, width)
    return fit, _Layout(delimiter, is_spaced, start=header.number, top=top[titles:])


def _has_literal_quotes(file: File, layout: _Layout, *, is_tsv: bool) -> bool:
    """Return whether a file's quotation marks are all part of its texts, as in most corpora with tabs or pipes."""

    def lines() -> Iterator[str]:
        return islice(file.lines(), layout.start - 1, None)

    if layout.top[0].cells[:2] == _COMMON_VOICE_HEADER and layout.delimiter == "\t":
        return True
    if layout.delimiter not in _RARE_IN_TEXT:
        return False
    mark = re.escape(layout.delimiter)
    stray = re.compile(rf'(?:^|{mark}){" *" * layout.is_spaced}(?!"(?:[^"{mark}]|"")*+"(?:[{mark}\r\n]|$))"')
    has_strays = any('"' in line and stray.search(line) for line in lines())
    if not has_strays or len({line.count(layout.delimiter) for line in lines() if line.strip()}) > 1:
        return False
    if is_tsv or len(layout.top[0].cells) > 1:
        return True
    # In a single column, any line could be a row. Only marks that no program would write show that a person did.
    is_typed = len(layout.top) > 1 and not _is_well_quoted(lines(), layout)
    if is_typed:
        file.context.report(f"{file.name}: each line is a row, and its quotation marks are part of its text")
    return is_typed


def _is_well_quoted(lines: Iterable[str], layout: _Layout) -> bool:
    try:
        deque(layout.split(lines, strict=True), maxlen=0)
    except csv.Error:
        return False
    return True


def _untangle(file: File, layout: _Layout, row: Row, written: Sequence[str], doubtful: list[str]) -> Sequence[Row]:
    """Return a row that was read from several lines, or else the rows that a quotation has merged into it.

    If the lines could be rows, but their cells do not suggest it, their numbers are added to `doubtful`.

    Raises:
        InvalidDataError: The lines look like rows, but nothing proves it.
    """
    parts = list(_filled(_rows(written, replace(layout, is_literal=True), strict=False, start=row.number)))
    if len(parts) < 2:
        return [row] if row.filled else []
    last = parts[-1].number
    others = [(place, cell) for place, cell in enumerate(row.cells) if "\n" not in cell and "\r" not in cell]
    suffix_of = file.context.suffix_of
    names_files = any(suffix_of(cell) for _, cell in others)
    if names_files and all(len(each.cells) > 1 and any(map(suffix_of, each.cells)) for each in parts):
        file.context.report(f"{file.name}: the quotation from line {row.number} to {last} is part of the texts")
        return parts
    # Only a program doubles quotation marks.
    if any(len(each.cells) != len(row.cells) for each in parts) or any('""' in line for line in written):
        return [row]
    if any(_are_values([each.cells[place] for each in parts], place, layout.top) for place, _ in others):
        raise InvalidDataError(
            f"{file.name}, line {row.number}: a quotation mark opens a cell that ends only in line {last}, "
            "but each of these lines looks like a row",
            remedy=f"{_QUOTING_REMEDY}; if it is one cell, save the table as .xlsx",
        )
    has_prose_commas = not layout.is_spaced and any(cell.startswith(" ") for each in parts for cell in each.cells[1:])
    if others and not has_prose_commas:
        doubtful.append(f"lines {row.number} to {last}")
    return [row]


def _are_values(cells: Sequence[str], place: int, top: Sequence[Row]) -> bool:
    """Return whether cells are all numbers, all IDs of one form, or all among a column's values in the `top` rows."""
    known = {row.cells[place] for row in top if place < len(row.cells)}
    are_ids = len({re.sub(r"\d+", "0", cell) for cell in cells}) == 1
    return are_ids or known.issuperset(cells) or all(values.parse(cell)[1] is not None for cell in cells)
