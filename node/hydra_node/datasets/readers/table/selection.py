"""Choose the rows of a source that are read, and give their labels, pairs, transcripts and speakers a plain form."""

from collections import Counter
from collections.abc import Iterable
from itertools import chain

import numpy as np

from hydra_node.datasets.audio.pseudonyms import Pseudonyms, names_speakers
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, Report, column_roles, values
from hydra_node.datasets.readers.batches.cells import ABSENT, CellError, ColumnCells
from hydra_node.datasets.readers.batches.rows import Batches, Record, Records, RowBatch, by_record
from hydra_node.datasets.readers.batches.texts import Mask
from hydra_node.datasets.readers.pairs.rows import PairRows
from hydra_node.datasets.readers.speech import transcripts
from hydra_node.datasets.spelling import spelling_key


class RowSelection:
    """Leaves out the rows that `options.skip_rows` names, cleans transcripts, and gives speakers their pseudonyms.

    Attributes:
        label_names: The lowercase names of the columns that may hold labels.
        pairs: Converts the rows if they are pairs of answers.
        skipped: How many rows the latest pass has left out for each column and value in `options.skip_rows`.
    """

    def __init__(
        self, source_name: str, options: ReadOptions, report: Report, pseudonyms: Pseudonyms | None, *, to_judge: bool
    ) -> None:
        self._source_name = source_name
        self._options = options
        self._report = report
        self._pseudonyms = pseudonyms
        usual = chain(*column_roles.LABELS, *column_roles.POSSIBLE_LABELS)
        self.label_names = {options.label.lower(), *usual} - {options.completion.lower()}
        self.pairs = PairRows(options, to_judge=to_judge)
        self.skipped = Counter[tuple[str, str]]()

    def apply(self, batches: Iterable[RowBatch]) -> Batches:
        """Make one pass over a source's batches, and yield the rows to read."""
        wanted = self._options.skipped_values()
        self.skipped = Counter({(name, value): 0 for name, each in wanted.items() for value in sorted(each)})
        kept = filter(None, (self._unskipped(self._without_lists(batch)) for batch in batches))
        return by_record(self.pairs.convert(kept), self._plain_speech, lambda batch: batch.has(values.Recording))

    def _without_lists(self, batch: RowBatch) -> RowBatch:
        # Annotation tools write a single class as a list of one. But a target may be a text that looks like that.
        listed = self.label_names - ({"target"} - {self._options.label.lower()})
        labels = {name: cells for name, cells in batch.columns.items() if name.lower() in listed}
        labels = {name: cells for name, cells in labels.items() if cells.may_contain(r"\[")}
        try:
            return batch.replace(
                {n: each.replace(values.without_list, each.may_be_compound) for n, each in labels.items()}
            )
        except CellError as error:
            raise InvalidDataError(f"{batch.where(error.row)}: {error.reason}") from error

    def _unskipped(self, batch: RowBatch) -> RowBatch:
        is_kept = np.ones(len(batch), np.bool_)
        for name, value in self.skipped:
            is_skipped = _rows_that_spell(batch.column(name), value)
            self.skipped[name, value] += int(is_skipped.sum())
            is_kept &= ~is_skipped
        return batch.take(np.flatnonzero(is_kept))

    def _plain_speech(self, records: Records) -> Records:
        cleaned = transcripts.clean(records, self._source_name, self._options, self._report)
        return ((where, self._without_names(record)) for where, record in cleaned)

    def _without_names(self, record: Record) -> Record:
        """Return a record with a pseudonym for its speaker. Without a recording, such a column may be a class."""
        if self._pseudonyms is None or not any(isinstance(cell, values.Recording) for cell in record.values()):
            return record
        names = {column: values.to_name(record[column]) for column in filter(names_speakers, record)}
        return record | {column: self._pseudonyms.conceal(name) for column, name in names.items() if name}


def _rows_that_spell(cells: ColumnCells, name: str) -> Mask:
    names = (values.to_name(None if each is ABSENT else each) for each in cells.values)
    key = spelling_key(name)
    return np.array([spelling_key(each) == key for each in names])[cells.codes]
