"""Keep track of the rows of a table that have personal data, so that none is published by accident."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.readers import personal_data, values
from hydra_node.datasets.readers.batches.cells import CellError, ColumnCells
from hydra_node.datasets.readers.batches.texts import Mask
from hydra_node.datasets.readers.personal_data import PersonalData, PersonalDataMatch

_SHOWN_ROWS = 5
_SHOWN_COLUMNS = 10
_LONG_NUMBER = re.compile(r"\d{14,19}")


@dataclass
class _Hits:
    """The numbers of some rows, and a masked description of the first few."""

    rows: list[int] = field(default_factory=list)
    examples: list[str] = field(default_factory=list)

    def add(self, row: int, where: str, found: Iterable[PersonalDataMatch]) -> None:
        self.rows.append(row)
        if len(self.examples) < _SHOWN_ROWS:
            self.examples.append(f"{where} ({', '.join(map(str, found))})")


class PersonalDataScan:
    """Records which rows of a table have personal data, such as phone numbers, separately for each column.

    Which columns will be published is known only after all rows were seen, so the findings are queried by column.
    """

    def __init__(self) -> None:
        self._certain = defaultdict[str, _Hits](_Hits)
        self._bare_cards = defaultdict[str, _Hits](_Hits)
        self._long_numbers = Counter[str]()

    def add(self, column: str, cells: ColumnCells, numbers: NDArray[np.intp], where: Callable[[int], str]) -> None:
        """Search the next `cells` of a column. Their rows have these `numbers`, and `where` locates one of them.

        Raises:
            CellError: A cell is malformed.
        """
        findings = {}
        for index, cell in cells.each(_suspects(column, cells)):
            try:
                found, is_long_number = _search(column, cell)
            except (ValueError, TypeError, RecursionError) as error:
                raise CellError(int(cells.first_rows[index]), error) from error
            if is_long_number:
                self._long_numbers[column] += int(cells.counts[index])
            if found:
                findings[index] = (self._bare_cards if is_long_number else self._certain)[column], found
        for row in np.flatnonzero(np.isin(cells.codes, list(findings))).tolist() if findings else ():
            hits, found = findings[int(cells.codes[row])]
            hits.add(int(numbers[row]), where(row), found)

    def rows(self, columns: Iterable[str]) -> set[int]:
        """Return the numbers of the rows that have personal data in any of `columns`."""
        return {row for _, hits in self._hits(columns) for row in hits.rows}

    def describe(self, columns: Iterable[str]) -> str:
        """Return a message that lists the rows in which `columns` have personal data, with the values masked."""
        parts = []
        for column, hits in self._hits(columns):
            unlisted = len(hits.rows) - len(hits.examples)
            more = f" and {unlisted:,} more" if unlisted else ""
            parts.append(f"column {column!r} in {', '.join(hits.examples)}{more}")
        return "; ".join(parts[:_SHOWN_COLUMNS])

    def _hits(self, columns: Iterable[str]) -> Iterator[tuple[str, _Hits]]:
        for column in columns:
            # Without a latitude, these names mean a length.
            is_length = column.lower() in ("long", "longitud") and len(self._certain) == 1
            if column in self._certain and not is_length:
                yield column, self._certain[column]
            # Up to a tenth of any long identifiers pass for cards. In a column of cards, nearly all do.
            if 3 * len(self._bare_cards[column].rows) > self._long_numbers[column]:
                yield column, self._bare_cards[column]


def _suspects(column: str, cells: ColumnCells) -> Mask:
    """Return which of a column's distinct values are worth a search. RE2 knows the digits only of ASCII."""
    if personal_data.reveals_numbers(column):
        return np.ones_like(cells.is_single)
    texts = cells.texts
    is_harmless = texts.matches(personal_data.HARMLESS, cells.is_single)
    return ~cells.is_single | ~texts.is_ascii | texts.matches(personal_data.SUSPECT, ~is_harmless & texts.is_ascii)


def _search(column: str, cell: Any) -> tuple[list[PersonalDataMatch], bool]:
    """Return the first piece of each kind of personal data in a cell, and whether the cell is one long number."""
    found: dict[PersonalData, PersonalDataMatch] = {}
    is_long_number = False
    is_single = not isinstance(cell, list | dict)
    for heading, text in dict.fromkeys(_texts(column, cell)):  # each message of a chat repeats the names of its fields
        is_long_number = is_single and bool(_LONG_NUMBER.fullmatch(text))
        for finding in personal_data.search(text, heading):
            found.setdefault(finding.kind, finding)
    return list(found.values()), is_long_number


def _texts(heading: str, cell: Any) -> Iterator[tuple[str, str]]:
    """Yield each text or single number within a cell, after the name of its column or field."""
    if isinstance(cell, (str, int, float, Decimal)):
        yield heading, values.to_text(cell).strip().removesuffix(".0")
    elif isinstance(cell, bytes):
        # Some programs store their texts as binary columns. An image is hardly ever free of zeros and valid UTF-8.
        if b"\0" not in cell:
            with suppress(UnicodeDecodeError):
                yield heading, cell.decode()
    elif isinstance(cell, dict):
        for name, value in cell.items():
            yield heading, str(name)
            yield from _texts(str(name), value)
    elif isinstance(cell, list | tuple):
        # In a list of words, a number may span several.
        yield heading, " ".join(each for each in cell if isinstance(each, str))
        if 2 <= len(cell) <= 4 and isinstance(cell[0], float):  # a position, if the heading says so
            yield heading, str(cell[0])
        for each in cell:
            if isinstance(each, (bytes, dict, list, tuple)):
                yield from _texts(heading, each)
