"""Stream the rows of an Excel workbook. No formula or macro is run: a formula counts by the result that was saved."""

import io
import re
import zipfile
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import datetime, time
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any
from xml.parsers import expat

from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.readers import Report
from hydra_node.datasets.readers.parsing import archives
from hydra_node.datasets.readers.parsing.headers import TEXT_HEADINGS

SUFFIXES = (".xlsx", ".xlsm")
MAX_UNPACKED_BYTES = 512 * 1024 * 1024
_MAX_ROWS = 1 << 20  # as in Excel
_MAX_NOTES = 10
_MAX_COLUMNS = 1 << 14  # as in Excel
_MAX_ELEMENTS = 500_000  # in memory at once. Excel allows 65,490 styles, of a few elements each.
_PADDED = re.compile("0{1,255}")  # Excel allows no longer format, which would inflate every cell that uses it
_AS_CSV = "save the sheet as CSV"

NumberedRow = tuple[int, list[Any]]


def unpacked_bytes(path: Path) -> int:
    """Return the uncompressed size that an Excel workbook declares, beyond which zipfile reads nothing.

    Raises:
        ValueError: The size exceeds MAX_UNPACKED_BYTES, or the compression method is unsupported.
    """
    with zipfile.ZipFile(path) as archive:
        members = archive.infolist()
    if any(each.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED) for each in members):
        raise ValueError(f"unsupported compression method; {_AS_CSV}")
    size = sum(each.file_size for each in members)
    if size > MAX_UNPACKED_BYTES:
        raise ValueError(f"possible decompression bomb: it expands to {size:,} bytes; {_AS_CSV}")
    return size


def read_rows(path: Path, sheet_name: str, report: Report) -> Generator[NumberedRow]:
    """Yield the number and the values of each nonempty row of an Excel sheet.

    Without a `sheet_name`, the first visible sheet that has a table is read, and not a cover with a few notes.

    Raises:
        ValueError: The sheet does not exist or is too large, or a formula has no saved result.
        OverflowError: A row, or another part that is read at once, is too large.
    """
    with _workbook(path, results=True) as book, ExitStack() as stack:
        if sheet_name and sheet_name not in book.sheetnames:
            raise ValueError(
                f"there is no sheet {sheet_name!r}; pass --sheet with one of {abbreviate(book.sheetnames)}"
            )
        visible = [sheet.title for sheet in book.worksheets if sheet.sheet_state == "visible"]
        sheets = []
        for title in [sheet_name] if sheet_name else visible:
            rows = stack.enter_context(closing(_filled_rows(path, book[title])))
            top = list(islice(rows, _MAX_NOTES + 1))
            if len(top) > 1:
                sheets.append((title, top, rows))
                if not _is_cover(top):
                    break
        if not sheets:
            return
        title, top, rows = next((each for each in sheets if not _is_cover(each[1])), sheets[0])
        others = [name for name in book.sheetnames if name != title]
        if others and not sheet_name:
            report(f"reading the sheet {title!r}, but not {abbreviate(others)}; see --sheet")
        yield from chain(top, rows)


def _is_cover(top: list[NumberedRow]) -> bool:
    """Return whether a sheet has only a few lines of notes, without columns and without a heading for texts."""
    cells = [[each for each in values if each is not None] for _, values in top]
    return len(top) <= _MAX_NOTES and all(len(row) == 1 and str(row[0]).lower() not in TEXT_HEADINGS for row in cells)


@contextmanager
def _workbook(path: Path, *, results: bool) -> Iterator[Any]:
    from openpyxl.reader.excel import ExcelReader

    with path.open("rb") as file, _BoundedArchive(file) as archive:
        reader = ExcelReader(file, read_only=True, data_only=results, keep_links=False)
        reader.archive = archive
        reader.read()
        yield reader.wb


class _BoundedArchive(zipfile.ZipFile):
    """A workbook's ZIP archive, whose XML files are checked while openpyxl reads them."""

    def open(self, *args: Any, **kwargs: Any) -> IO[bytes]:
        return io.BufferedReader(_BoundedXml(super().open(*args, **kwargs)))


class _BoundedXml(io.RawIOBase):
    """An XML file that stops its reader before too many elements are in memory.

    openpyxl builds a whole row or shared text before it hands that over, and any other part of a workbook at once. A
    file of 1 MB can have a row of 78 million cells, so a check of the finished row would come too late.
    """

    def __init__(self, source: IO[bytes]) -> None:
        self._source = source
        self._depth = self._elements = self._kept = self._cells = 0
        self._is_xml = True
        self._parser = expat.ParserCreate(namespace_separator=" ")
        self._parser.StartElementHandler = self._start
        self._parser.EndElementHandler = self._end
        self._parser.DefaultHandler = len  # with any such handler, Expat expands no entities

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        chunk = self._source.read(len(buffer))
        try:
            if self._is_xml:
                self._parser.Parse(chunk)
        except expat.ExpatError:
            self._is_xml = False  # it is a picture, or openpyxl's own parser will report the error
        buffer[: len(chunk)] = chunk
        return len(chunk)

    def close(self) -> None:
        self._source.close()
        super().close()

    def _start(self, name: str, _: object) -> None:
        self._depth += 1
        if self._is_record(name):
            self._kept = self._elements
        self._elements += 1
        self._cells += self._depth == 4 and name.endswith(" c")
        if self._cells > _MAX_COLUMNS or self._elements > _MAX_ELEMENTS:
            # openpyxl would replace the message of a ValueError.
            raise OverflowError(f"possible decompression bomb: too many cells in a row, or too many styles; {_AS_CSV}")

    def _end(self, name: str) -> None:
        if self._is_record(name):
            self._elements, self._cells = self._kept, 0
        self._depth -= 1

    def _is_record(self, name: str) -> bool:
        """Return whether the current element is a row or a shared text, which openpyxl discards at its end."""
        return (self._depth, name.rpartition(" ")[2]) in ((3, "row"), (2, "si"))


def _numbered_cells(sheet: Any) -> Iterator[tuple[int, tuple[Any, ...]]]:
    sheet.reset_dimensions()  # some programs declare a wrong size, which would cut the table short
    return enumerate(sheet.iter_rows(), 1)


def _formula_cells(path: Path, title: str) -> Generator[tuple[int, tuple[Any, ...]]]:
    with _workbook(path, results=False) as book:
        yield from _numbered_cells(book[title])


def _filled_rows(path: Path, sheet: Any) -> Generator[NumberedRow]:
    from openpyxl.cell.read_only import EMPTY_CELL

    # A few bytes can name a far cell, or repeat a long shared text.
    allowance = archives.FREE_BYTES + archives.MAX_RATIO * path.stat().st_size
    with closing(_formula_cells(path, sheet.title)) as formulas:
        for number, cells in _numbered_cells(sheet):
            values = list(map(_value, cells))
            allowance -= len(values) + sum(len(each) for each in values if isinstance(each, str))
            if allowance < 0 or number > _MAX_ROWS:
                raise ValueError(f"possible decompression bomb: too many or too large cells; {_AS_CSV}")
            # A formula that was never calculated looks like a blank cell. Only a second reading tells them apart.
            blanks = [each for each in cells if each is not EMPTY_CELL and each.value is None and each.data_type == "n"]
            if blanks:
                _refuse_formulas(blanks, next(row for place, row in formulas if place == number))
            while values and values[-1] is None:
                values.pop()
            if values:
                yield number, values


def _refuse_formulas(blanks: list[Any], row_with_formulas: tuple[Any, ...]) -> None:
    for cell in blanks:
        if row_with_formulas[cell.column - 1].data_type == "f":
            raise ValueError(
                f"the formula in {cell.coordinate} has no saved result; open the file in Excel and save it"
            )


def _value(cell: Any) -> Any:
    value = cell.value
    if isinstance(value, datetime) and value.time() == time.min:
        return value.date()
    if type(value) is int and _PADDED.fullmatch(cell.number_format):
        return str(value).zfill(len(cell.number_format))  # a postal code, such as 00501
    return value
