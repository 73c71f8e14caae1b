"""A data file that is about to be parsed, and how its bytes become text."""

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TextIO

from hydra_node.datasets.columns import MAX_ROW_BYTES
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.system import terminal

_START_BYTES = 1024
_ENCODING_REMEDY = (
    'save it as UTF-8 (in Excel, as "CSV UTF-8"), or if all your text files are alike, pass --encoding, such as '
    "cp1252 (Western European), cp1250 (Central European), cp1251 (Cyrillic), cp932, cp949 or gbk"
)


@dataclass
class SourceContext:
    """The settings and findings that the parsers of all files in one data source share.

    Attributes:
        report: Receives a line for each thing that a parser assumes or leaves out.
        options: The user's choices, such as the encoding and the sheet.
        suffix_of: Returns the suffix of the photo or recording that a cell names, or "" if the cell names none.
        names: The class names that the files themselves declare, by column.
        decimal_comma: Whether a CSV file is delimited by semicolons, which suggests that numbers have decimal commas.
    """

    report: Report
    options: ReadOptions
    suffix_of: Callable[[str], str]
    names: dict[str, tuple[str, ...]] = field(default_factory=dict)
    decimal_comma: bool = False


@dataclass
class File:
    """One uncompressed data file to parse. It lies at `path`, and messages call it by the user's `name` for it."""

    path: Path
    name: str
    context: SourceContext

    @contextmanager
    def as_text(self, newline: str = "") -> Iterator[TextIO]:
        """Open the file as text in the encoding of its byte order mark, or else of `--encoding`, or else in UTF-8.

        Line endings are kept. `newline` is the only one that ends a line, or "" for any.

        Raises:
            InvalidDataError: The file is not in that encoding.
        """
        with self.path.open("rb") as binary:
            start = binary.read(_START_BYTES)
        encoding = terminal.encoding_of(start, self.context.options.encoding)
        # Zero bytes are valid UTF-8, so decoding would not fail.
        if encoding == "utf-8-sig" and b"\0" in start and not self.context.options.encoding:
            raise InvalidDataError(
                f"{self.name} has zero bytes, as UTF-16 without a byte order mark does",
                remedy="pass --encoding utf-16-le (or utf-16-be), or --encoding utf-8 if they belong to its text",
            )
        try:
            with self.path.open(encoding=encoding, newline=newline) as text:
                yield text
        except UnicodeDecodeError as error:
            invalid = f"line {self._first_invalid_line(encoding)}: invalid {encoding.removesuffix('-sig').upper()}"
            raise InvalidDataError(f"{self.name}, {invalid}", remedy=_ENCODING_REMEDY) from error

    def lines(self, newline: str = "") -> Generator[str]:
        """Yield the file's lines as text, with their original endings. Raises ValueError for a huge line."""
        with self.as_text(newline) as text:
            yield from lines_of(text)

    def _first_invalid_line(self, encoding: str) -> int:
        with self.path.open(encoding=encoding, errors="replace") as text:
            lines = iter(partial(text.readline, MAX_ROW_BYTES), "")
            return next((number for number, line in enumerate(lines, 1) if "\ufffd" in line), 1)


def lines_of(text: TextIO) -> Iterator[str]:
    """Yield the remaining lines of an open file, with their original endings. Raises ValueError for a huge line."""
    for line in iter(partial(text.readline, MAX_ROW_BYTES), ""):
        if len(line) == MAX_ROW_BYTES:
            raise ValueError(
                f"a line exceeds {MAX_ROW_BYTES:,} characters, and a row may have at most {MAX_ROW_BYTES // 2**20} MiB"
            )
        yield line
