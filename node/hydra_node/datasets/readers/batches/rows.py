"""`RowBatch`, some consecutive rows of a table, and functions for a stream of such batches."""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain, islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.readers.batches.cells import ABSENT, ColumnCells
from hydra_node.datasets.readers.values import Recording

Record = dict[str, Any]
Located = tuple[str, Record]
"""The location of a row, for messages, and its untyped cells by column."""
Records = Iterator[Located]
Batches = Iterator["RowBatch"]

MAX_BYTES = 4 << 20
"""About how much of a file a batch holds."""
_MAX_RECORDS = 4096
_MAX_CELLS = 1 << 19  # counting the absent ones, since each record may have columns of its own
_RECORDING_BYTES = 1 << 16  # a guess: it may hold its file, or only a path
_ITEM_BYTES = 32


class RowBatch:
    """Some consecutive rows of a table, held by column.

    Args:
        columns: The cells of each column.
        numbers: A number for each row, such as that of its line.
        describe: Returns the location of the row with such a number.
    """

    def __init__(
        self, columns: Mapping[str, ColumnCells], numbers: NDArray[np.intp], describe: Callable[[int], str]
    ) -> None:
        self._columns = columns
        self._numbers = numbers
        self._describe = describe

    @classmethod
    def of_arrays(cls, names: Sequence[str], arrays: Sequence[Any], prefix: str, numbers: range) -> RowBatch:
        """Return a batch of Arrow arrays. The location of a row is `prefix` followed by one of the `numbers`."""
        columns = dict(zip(names, map(ColumnCells, arrays), strict=True))
        return cls(columns, np.arange(numbers.start, numbers.stop), lambda number: f"{prefix}{number}")

    def __len__(self) -> int:
        return len(self._numbers)

    @property
    def columns(self) -> Mapping[str, ColumnCells]:
        """The cells of each column that any of the rows has."""
        return self._columns

    def column(self, name: str) -> ColumnCells:
        """Return the cells of a column, which are all `ABSENT` if no row has it."""
        return self.columns.get(name) or ColumnCells([ABSENT] * len(self))

    def where(self, row: int) -> str:
        """Return the location of a row for a message, such as "a.csv, line 7"."""
        return self._describe(int(self._numbers[row]))

    def has(self, *types: type) -> bool:
        """Return whether any cell is an instance of one of `types`, which must be other than strings and numbers."""
        return any(cells.has(*types) for cells in self.columns.values())

    def records(self) -> Records:
        """Yield the location and the cells of each row."""
        columns = [cells.to_list() for cells in self.columns.values()]
        for number, *cells in zip(self._numbers.tolist(), *columns, strict=True):
            pairs = zip(self.columns, cells, strict=True)
            yield self._describe(number), {name: cell for name, cell in pairs if cell is not ABSENT}

    def take(self, rows: NDArray[np.intp]) -> RowBatch:
        """Return a batch of some of the rows, given in ascending order."""
        if len(rows) == len(self):
            return self
        columns = {name: cells.take(rows) for name, cells in self.columns.items()}
        return RowBatch(columns, self._numbers[rows], self._describe)

    def split(self, size: int) -> Batches:
        """Yield the rows in batches of at most `size`."""
        return (self.take(np.arange(start, min(start + size, len(self)))) for start in range(0, len(self), size))

    def replace(self, columns: Mapping[str, ColumnCells]) -> RowBatch:
        """Return the batch with other cells in some of its columns."""
        if all(cells is self.columns[name] for name, cells in columns.items()):
            return self
        return RowBatch({**self.columns, **columns}, self._numbers, self._describe)


class _RecordBatch(RowBatch):
    """A batch of rows that were parsed one by one. Their fields need not be the same."""

    def __init__(self, rows: Sequence[Located]) -> None:
        super().__init__({}, np.arange(len(rows)), [where for where, _ in rows].__getitem__)
        self._rows = rows

    @cached_property
    def columns(self) -> Mapping[str, ColumnCells]:
        records = [record for _, record in self._rows]
        names = dict.fromkeys(chain.from_iterable(records))
        return {name: ColumnCells([record.get(name, ABSENT) for record in records]) for name in names}

    def records(self) -> Records:
        return iter(self._rows)

    def take(self, rows: NDArray[np.intp]) -> RowBatch:
        return self if len(rows) == len(self) else _RecordBatch([self._rows[row] for row in rows.tolist()])


def gather(rows: Iterable[Located | RowBatch]) -> Generator[RowBatch]:
    """Yield single rows in batches of a bounded size, and any batches among them as they are.

    If reading a row fails, the rows before it are yielded first, so that a file's first mistake is the one reported.
    """
    pending: list[Located] = []
    names: set[str] = set()
    size = 0
    try:
        for each in rows:
            if not isinstance(each, RowBatch):
                pending.append(each)
                names.update(each[1])
                size += _size(each[1])
                if size < MAX_BYTES and len(pending) < _MAX_RECORDS and len(pending) * len(names) < _MAX_CELLS:
                    continue
            if pending:
                full, pending, names, size = pending, [], set(), 0
                yield _RecordBatch(full)
            if isinstance(each, RowBatch):
                yield each
    except Exception:
        if pending:
            yield _RecordBatch(pending)
        raise
    if pending:
        yield _RecordBatch(pending)


def _size(cell: Any) -> int:
    """Estimate the bytes that a cell holds."""
    if isinstance(cell, dict):
        return sum([len(each) if type(each) is str else _size(each) for each in cell.values()])
    if isinstance(cell, str | bytes):
        return len(cell)
    if isinstance(cell, list):
        return _ITEM_BYTES * len(cell) if cell and isinstance(cell[0], int | float) else sum(map(_size, cell))
    return _RECORDING_BYTES if isinstance(cell, Recording) else getattr(cell, "nbytes", 0)


def records_of(batches: Iterable[RowBatch]) -> Records:
    """Yield the location and the cells of each row of some batches."""
    return chain.from_iterable(batch.records() for batch in batches)


def by_record(batches: Batches, step: Callable[[Records], Records], is_needed: Callable[[RowBatch], bool]) -> Batches:
    """Pass rows one by one through `step`, starting with the first batch for which that `is_needed`."""
    for batch in batches:
        if is_needed(batch):
            yield from gather(step(records_of(chain([batch], batches))))
            return
        yield batch


def peek(batches: Batches, count: int) -> tuple[list[Located], Batches]:
    """Return the first `count` rows of some batches, and all of the batches again."""
    read: list[RowBatch] = []
    while sum(map(len, read)) < count and (batch := next(batches, None)):
        read.append(batch)
    first = list(islice(records_of(batch.take(np.arange(min(count, len(batch)))) for batch in read), count))
    return first, chain(iter(read), batches)


def numbered(batches: Batches, without: Iterable[int] = ()) -> Iterator[tuple[NDArray[np.intp], RowBatch]]:
    """Yield each batch after the numbers of its rows, which count from 0, and leave out the rows `without`."""
    omitted = np.fromiter(without, np.intp)
    start = 0
    for batch in batches:
        kept = np.flatnonzero(np.isin(np.arange(start, start + len(batch)), omitted, invert=True))
        if len(kept):
            yield start + kept, batch.take(kept)
        start += len(batch)
