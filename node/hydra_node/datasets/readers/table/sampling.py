"""Keep a random sample of a table's rows while it is scanned, so that the checks on it need no pass of their own."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.readers import values
from hydra_node.datasets.readers.batches.cells import ABSENT, ColumnCells
from hydra_node.datasets.readers.batches.rows import RowBatch

SAMPLE_ROWS = 2000
_MAX_PIECES = 16  # each takes about 2 kB for each column, however few rows it has


class _Piece(NamedTuple):
    lots: NDArray[np.float64]
    columns: dict[str, ColumnCells]

    def column(self, name: str) -> ColumnCells:
        return self.columns.get(name) or ColumnCells([ABSENT] * len(self.lots))

    def up_to(self, highest_lot: float) -> _Piece:
        rows = np.flatnonzero(self.lots <= highest_lot)
        return _Piece(self.lots[rows], {name: cells.take(rows) for name, cells in self.columns.items()})


class Reservoir:
    """Up to `SAMPLE_ROWS` rows from all over a table. Which ones does not depend on its division into batches.

    Each row draws a lot, and the lowest stay. Every n-th row would miss the classes of a file in which they take turns.
    """

    def __init__(self) -> None:
        self._random = np.random.default_rng(0)
        self._pieces: list[_Piece] = []
        self._highest_lot = 1.0

    def add(self, batch: RowBatch, names: Iterable[str]) -> None:
        """Offer the table's next rows, of which only the columns with these `names` are kept."""
        piece = _Piece(self._random.random(len(batch)), {name: batch.columns[name] for name in names})
        if piece.lots.min() <= self._highest_lot:
            self._pieces.append(piece.up_to(self._highest_lot))
        if len(self._pieces) > _MAX_PIECES or sum(len(each.lots) for each in self._pieces) > 2 * SAMPLE_ROWS:
            self._pieces = [self._joined()]

    def names_in(self, columns: Sequence[str]) -> dict[str, list[str]]:
        """Return the cells of some columns as names, with "" where a row lacks one or it was not kept."""
        sample = self._joined()
        found = {name: sample.column(name).to_list() for name in columns}
        return {name: [values.to_name(None if each is ABSENT else each) for each in found[name]] for name in columns}

    def _joined(self) -> _Piece:
        """Return the rows with the lowest lots so far. No later row with a higher lot can be among them."""
        lots = np.concatenate([each.lots for each in self._pieces])
        if len(lots) > SAMPLE_ROWS:
            self._highest_lot = np.partition(lots, SAMPLE_ROWS - 1)[SAMPLE_ROWS - 1]
        names = {name for each in self._pieces for name in each.columns}
        columns = {name: ColumnCells.join([each.column(name) for each in self._pieces]) for name in names}
        return _Piece(lots, columns).up_to(self._highest_lot)
