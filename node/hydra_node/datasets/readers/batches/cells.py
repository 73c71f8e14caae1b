"""The cells of one column in a batch of rows, as their distinct values and an index into those for each row."""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from types import NoneType
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from hydra_node.datasets.readers.batches import primitives
from hydra_node.datasets.readers.batches.texts import Mask, ParsedTexts, TextArray
from hydra_node.datasets.readers.values import MAX_FLOAT32, Recording, UnreadFile, to_text

ABSENT = object()
"""The cell of a row that lacks the column. An empty cell is None or "" instead."""
_COMPOUND = (Recording, bytes, list, dict, np.ndarray)
_ARROW_TYPES = {str: pa.string(), float: pa.float64(), int: pa.int64()}
_STRINGS = (pa.string(), pa.large_string())
_to_json = json.JSONEncoder(default=str).encode


class CellError(Exception):
    """The cell in the `row` of a batch is malformed. `reason` is the error that says why."""

    def __init__(self, row: int, reason: Exception) -> None:
        super().__init__(row, reason)
        self.row = row
        self.reason = reason


class ColumnCells:
    """The untyped cells of one column in a batch of rows, given as an Arrow array or as a list.

    Unless an attribute says otherwise, it has an element for each of the distinct `values`, which are in the order of
    their first rows. Lists, files and values of mixed types are not compared, so each counts as distinct.
    """

    def __init__(self, cells: Any) -> None:
        self._cells = cells

    @classmethod
    def join(cls, parts: Sequence[ColumnCells]) -> ColumnCells:
        """Return the cells of one or more `parts` in turn."""
        arrays = [each._cells for each in parts]
        if all(not isinstance(each, list) and each.type == arrays[0].type for each in arrays):
            return cls(pa.concat_arrays(arrays))
        return cls([cell for each in parts for cell in each.to_list()])

    @cached_property
    def _encoded(self) -> tuple[Any, NDArray[np.intp]]:
        cells = _as_array(self._cells) if isinstance(self._cells, list) else self._cells
        if not isinstance(cells, list):
            if cells.type in (*_STRINGS, pa.bool_()) or primitives.is_supported(cells.type):
                encoded = pc.dictionary_encode(cells, null_encoding="encode")
                return encoded.dictionary, encoded.indices.to_numpy().astype(np.intp)
            cells = cells.to_pylist()
        return cells, np.arange(len(cells))

    @property
    def codes(self) -> NDArray[np.intp]:
        """For each row, the index of its value."""
        return self._encoded[1]

    @cached_property
    def values(self) -> list[Any]:
        """The values as the file's parser gave them."""
        distinct = self._encoded[0]
        return distinct if isinstance(distinct, list) else list(distinct.to_pylist())

    @cached_property
    def counts(self) -> NDArray[np.intp]:
        """The number of rows that have each value."""
        return np.bincount(self.codes)

    @cached_property
    def first_rows(self) -> NDArray[np.intp]:
        """The first row that has each value."""
        return np.flatnonzero(np.diff(np.maximum.accumulate(self.codes), prepend=-1))

    @cached_property
    def last_rows(self) -> NDArray[np.intp]:
        """The last row that has each value."""
        rows = np.zeros(len(self.counts), np.intp)
        np.maximum.at(rows, self.codes, np.arange(len(self.codes)))
        return rows

    @property
    def _is_primitive(self) -> bool:
        distinct = self._encoded[0]
        return not isinstance(distinct, list) and primitives.is_supported(distinct.type)

    @cached_property
    def _as_texts(self) -> tuple[TextArray, Mask]:
        distinct = self._encoded[0]
        if self._is_primitive:
            distinct = primitives.write(distinct, to_text)
        if isinstance(distinct, list) or distinct.type not in _STRINGS:
            written = [None if each is ABSENT or isinstance(each, _COMPOUND) else to_text(each) for each in self.values]
            try:
                distinct = pa.array(written, pa.string())
            except UnicodeEncodeError:  # JSON can spell half of a character
                distinct = pa.array([each if _is_unicode(each) else None for each in written], pa.string())
            is_single = distinct.is_valid().to_numpy(zero_copy_only=False)
        else:
            is_single = np.ones(len(distinct), np.bool_)
        return TextArray((distinct.fill_null("") if distinct.null_count else distinct).cast(pa.string())), is_single

    @property
    def texts(self) -> TextArray:
        """Each single value as a text, and "" for any other."""
        return self._as_texts[0]

    @property
    def is_single(self) -> Mask:
        """Whether each value is one valid string or number, or is empty, and so is no list, object or file."""
        return self._as_texts[1]

    @cached_property
    def parsed(self) -> ParsedTexts:
        """The normalized form and the number of each of the `texts`."""
        return self.texts.parse()

    @cached_property
    def is_word(self) -> Mask:
        """Whether each value is single, and is no number."""
        return self.is_single & np.isnan(self.parsed.numbers)

    @property
    def may_be_compound(self) -> Mask:
        """Whether each value may be more than a name or a number: a list, even as text, an object or a file."""
        found = ~self.is_single | self.texts.contains("[", self.is_word) | self.texts.contains("{", self.is_word)
        if self.has(UnreadFile):
            found |= np.array([isinstance(each, UnreadFile) for each in self.values])
        return found

    def may_contain(self, pattern: str) -> bool:
        """Return False if no cell is a string in which a pattern of RE2 without anchors occurs."""
        if not isinstance(self._cells, list) and pa.types.is_primitive(self._cells.type):
            return False
        if isinstance(self._cells, list) or self._cells.type != pa.string():
            return self.texts.may_contain(pattern) or not self.is_single.all()
        return TextArray(self._cells).may_contain(pattern)

    def has(self, *types: type) -> bool:
        """Return whether any value is an instance of one of `types`, which must be other than strings and numbers."""
        return any(issubclass(each, types) for each in self._types)

    @cached_property
    def _types(self) -> set[type]:
        if isinstance(self._cells, list):
            return set(map(type, self._cells))
        is_plain = pa.types.is_primitive(self._cells.type) or self._cells.type in _STRINGS
        return set() if is_plain else set(map(type, self.values))

    def each(self, among: Mask) -> Iterator[tuple[int, Any]]:
        """Yield the index and the value of each of the values that a mask selects, other than `ABSENT`."""
        indices = np.flatnonzero(among).tolist()
        distinct = self._encoded[0]
        if isinstance(distinct, list):
            return ((index, distinct[index]) for index in indices if distinct[index] is not ABSENT)
        return zip(indices, distinct.filter(among).to_pylist() if indices else (), strict=True)

    def replace(self, function: Callable[[Any], Any], among: Mask | None = None) -> ColumnCells:
        """Return the cells with `function` applied to those values that `among` selects, or to all.

        Raises:
            CellError: The function has raised ValueError.
        """
        changed = {}
        for index, value in self.each(np.ones(len(self.counts), np.bool_) if among is None else among):
            try:
                if (result := function(value)) is not value:
                    changed[index] = result
            except ValueError as error:
                raise CellError(int(self.first_rows[index]), error) from error
        if not changed:
            return self
        return ColumnCells([changed.get(code, self.values[code]) for code in self.codes.tolist()])

    def to_list(self) -> list[Any]:
        """Return the cell of each row."""
        return self._cells if isinstance(self._cells, list) else list(self._cells.to_pylist())

    def to_numbers(self) -> NDArray[np.float64] | None:
        """Return the number in each row, if all are plainly written and in the range of float32. Otherwise None.

        This is much quicker than `parsed`, since the cells are neither compared nor normalized.
        """
        if isinstance(self._cells, list) or not (
            self._cells.type in _STRINGS or primitives.is_number(self._cells.type)
        ):
            return None
        try:
            numbers: NDArray[np.float64] = self._cells.cast(pa.float64()).to_numpy()
        except pa.ArrowInvalid:  # a word, a gap, or an integer that must be rounded
            return None
        return numbers if (np.abs(numbers) <= MAX_FLOAT32).all() else None

    def to_json(self) -> Any:
        """Return an Arrow array with the cell of each row as `json.dumps` writes it, with `str` as its default."""
        if self._is_primitive:
            written = primitives.write(self._encoded[0], _to_json, quote='"').cast(pa.large_string())
        else:
            written = pa.array(map(_to_json, self.values), pa.large_string())
        return written.take(self.codes)

    def take(self, rows: NDArray[np.intp]) -> ColumnCells:
        """Return the cells of some rows."""
        if not isinstance(self._cells, list):
            with suppress(pa.ArrowNotImplementedError):  # as for runs, and for views within lists
                return ColumnCells(self._cells.take(rows))
        cells = self.to_list()
        return ColumnCells([cells[row] for row in rows.tolist()])


def _as_array(cells: list[Any]) -> Any:
    """Return cells as an Arrow array if that gives each of them back unchanged, and otherwise as they are."""
    types = set(map(type, cells)) - {NoneType} or {str}
    if len(types) == 1 and types <= _ARROW_TYPES.keys():
        with suppress(UnicodeEncodeError, OverflowError):
            return pa.array(cells, _ARROW_TYPES[types.pop()])
    return cells


def _is_unicode(text: str | None) -> bool:
    return text is not None and text.encode(errors="replace").decode() == text
