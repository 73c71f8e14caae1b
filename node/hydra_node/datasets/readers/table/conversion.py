"""Convert the untyped cells of one column in a batch of rows to the values of a typed column."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.columns import Column, ColumnValues
from hydra_node.datasets.readers import values
from hydra_node.datasets.readers.batches.cells import ABSENT, CellError, ColumnCells
from hydra_node.datasets.readers.batches.texts import Mask


class ConvertedCells(NamedTuple):
    """The typed `values` of some cells, and the `errors` of those that do not fit, by their distinct value's index."""

    values: ColumnValues
    errors: dict[int, Exception]


def convert(column: Column, cells: ColumnCells, convert_cell: Callable[[Any], Any]) -> ConvertedCells:
    """Convert cells to the type of `column`.

    Numbers, timestamps and texts already have their values. `convert_cell` receives each other distinct cell, which may
    be `ABSENT`, and returns its value or raises ValueError or TypeError.
    """
    if column.kind == "number" and not column.date and (numbers := cells.to_numbers()) is not None:
        return ConvertedCells(ColumnValues(numbers, np.arange(len(numbers))), {})
    distinct, is_settled = _evident_values(column, cells)
    errors: dict[int, Exception] = {}
    present = dict(cells.each(~is_settled))
    for index in np.flatnonzero(~is_settled).tolist():
        try:
            distinct[index] = convert_cell(present.get(index, ABSENT))
        except (ValueError, TypeError) as error:
            distinct[index] = None
            errors[index] = error
    return ConvertedCells(ColumnValues(distinct, cells.codes), errors)


def usable_rows(
    converted: Mapping[str, ConvertedCells], count: int, *, skips_unlabeled: bool
) -> tuple[NDArray[np.intp], tuple[str, CellError] | None]:
    """Return which of a batch's `count` rows can be used before the first error, and that error with its column.

    A row counts by the first of its cells that does not fit. A missing label may only leave the row out.
    """
    is_usable = np.ones(count, np.bool_)
    failure = None
    for name, ((_, codes), errors) in converted.items():
        if not errors:
            continue
        fatal = [
            i for i, each in errors.items() if not (skips_unlabeled and isinstance(each, values.MissingLabelError))
        ]
        for row in np.flatnonzero(is_usable & np.isin(codes, fatal))[:1].tolist():
            failure = name, CellError(row, errors[int(codes[row])])
            is_usable[row:] = False
        is_usable &= np.isin(codes, list(errors), invert=True)
    return np.flatnonzero(is_usable), failure


def _evident_values(column: Column, cells: ColumnCells) -> tuple[NDArray[Any], Mask]:
    """Return an array for the distinct values of some cells, and which of its elements are filled in already."""
    count = len(cells.counts)
    if column.date:
        is_iso, seconds = cells.texts.iso_dates(cells.is_single)
        numbers = np.zeros(count)
        numbers[is_iso] = seconds
        return numbers, is_iso
    if column.kind == "number":
        return cells.parsed.numbers.copy(), np.abs(cells.parsed.numbers) <= values.MAX_FLOAT32
    if column.kind == "text" and column.role != "tools":
        return cells.texts.array.to_numpy(zero_copy_only=False, writable=True), cells.texts.sizes > 0
    return np.full(count, None), np.zeros(count, np.bool_)
