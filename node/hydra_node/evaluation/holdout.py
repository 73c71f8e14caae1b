"""Read a test set with the columns of a job's training data. Nothing here adds it to a block store."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Self

from hydra_node.datasets import importing, sharded
from hydra_node.datasets.audio import DRAFT_COLUMN, speaker_columns
from hydra_node.datasets.columns import Column, Row, abbreviate, with_role
from hydra_node.datasets.errors import InvalidDataError, MissingSplitError
from hydra_node.datasets.features import never_missing
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.table import Table
from hydra_node.datasets.row_keys import row_key
from hydra_node.evaluation import groups
from hydra_node.evaluation.groups import Group
from hydra_node.ipfs.blocks import Blocks

MAX_ROWS = 1_000_000
MAX_GROUP_COLUMNS = 8


@dataclass(frozen=True)
class Holdout:
    """Where a user's private test set is, how to read it, and by which columns to break its results down.

    Attributes:
        source: An absolute path or a CID.
        group_by: The columns whose values define the groups for which results are reported.
        options: How to read the source.
        only_rows: The indices of the source's rows that belong to the test set. Empty for all rows.
    """

    source: str
    group_by: tuple[str, ...]
    options: ReadOptions
    only_rows: frozenset[int] = frozenset()


@contextmanager
def open_holdout(ipfs: Blocks, holdout: Holdout, trained: Sequence[Column], report: Report) -> Iterator[Table]:
    """Open a test set as a table, for as long as the context lasts.

    Of a source with several splits, the one named "test" is read by default.

    Raises:
        InvalidDataError: The source is unreadable or too large.
    """
    options = holdout.options
    with ExitStack() as stack:
        try:
            preferred = replace(options, split=options.split or "test")
            table = stack.enter_context(importing.scan(ipfs, holdout.source, preferred, report))
        except MissingSplitError:
            table = stack.enter_context(importing.scan(ipfs, holdout.source, options, report))
        if table.count > MAX_ROWS:
            expected = f"at most {MAX_ROWS:,}"
            raise InvalidDataError(f"the test set has {table.count:,} rows", expected=expected, remedy="use a sample")
        yield table


@dataclass(frozen=True)
class HoldoutRows:
    """The rows of a test set, converted to the columns of one job's training data. Create it with `read`.

    Iterating yields the rows, which stay on disk in between.

    Attributes:
        table: The scanned source.
        trained: The columns of the training data.
        columns: The same columns by their names in `table`, with any further categories after the known ones.
        places: Where each row is in the source.
        classes: Each row's class. Empty unless the task is to predict one.
        keys: How many rows have each input, by a hash of that input.
        new_values: For each column, how many rows have a category that the training data lacks.
        drafts: How many rows were left out, because a model has written their text.
    """

    table: Table
    trained: Sequence[Column]
    columns: Mapping[str, Column]
    places: list[str]
    classes: list[str]
    keys: Counter[bytes]
    new_values: Counter[str]
    drafts: int

    @classmethod
    def read(cls, table: Table, trained: Sequence[Column], only_rows: Collection[int] = ()) -> Self:
        """Check the rows of a test set against the columns that a model was `trained` on, and index them.

        If `only_rows` is given, only the rows with those indices are used.

        Raises:
            InvalidDataError: A row does not fit, or the test set has no labeled row of a known class.
        """
        columns = table.columns_like(trained)
        labels = [each for each in columns.values() if each.role == "label" and each.kind == "category"]
        inputs = _inputs(list(columns.values()))
        new_categories = {
            column.name: range(len(known.names), len(column.names))
            for known, column in zip(trained, columns.values(), strict=True)
            if column.kind == "category"
        }
        drafts = _accepted_drafts(table, only_rows)
        found = cls(table, trained, columns, [], [], Counter(), Counter(), len(drafts))
        for index, (place, row) in enumerate(table.rows(columns)):
            if (only_rows and index not in only_rows) or place in drafts:
                continue
            found.places.append(place)
            found.classes.extend(label.names[row[label.name]] for label in labels)
            found.keys[row_key(inputs, row)] += 1
            found.new_values.update(name for name, new in new_categories.items() if row[name] in new)
        if drafts and not found.places:
            raise InvalidDataError(f"{table.name} has only accepted drafts", remedy="test on texts that people wrote")
        if not found.places:
            raise InvalidDataError(f"{table.name} has no labeled rows", remedy="label them")
        for label in with_role(trained, "label"):
            if found.classes and set(label.names).isdisjoint(found.classes):
                raise InvalidDataError(
                    f"{table.name} has only classes that training lacks: {abbreviate(sorted({*found.classes}))}",
                    expected=f"some rows of {abbreviate(label.names)}",
                    remedy="name the classes alike in both",
                )
        return found

    def __iter__(self) -> Iterator[Row]:
        places = set(self.places)
        return (row for place, row in self.table.rows(self.columns) if place in places)

    def groupings(self, group_by: Sequence[str]) -> list[list[Group]]:
        """Return each row's group, for each column to group by. Speech is by default grouped by its speakers.

        Raises:
            InvalidDataError: A column is missing or unsuitable.
        """
        if not group_by and any(column.kind == "audio" for column in self.trained):
            group_by = speaker_columns(name for name, each in self.table.profiles.items() if each.scalars)[:1]
        # Classes are reported anyway.
        skipped = [name for name, column in self.columns.items() if column.role == "label" and self.classes]
        columns = {name: self._group_column(name) for name in group_by if name not in skipped}
        if len(columns) > MAX_GROUP_COLUMNS:
            raise InvalidDataError(f"--group-by names {len(columns)} columns", expected=f"at most {MAX_GROUP_COLUMNS}")
        rows = dict(self.table.rows(columns))
        return [groups.by_column(each, [rows[place][each.name] for place in self.places]) for each in columns.values()]

    def count_in(self, training: sharded.DatasetReader, held_out: Collection[int] = ()) -> int:
        """Count the test rows whose input a model has already seen in its `training` dataset.

        `held_out` lists the indices of the dataset's rows that the model was not trained on, and which do not count.
        """
        inputs = _inputs(training.columns)
        seen = (row for index, row in enumerate(training) if index not in held_out)
        shared = {key for row in seen if (key := row_key(inputs, row)) in self.keys}
        return sum(self.keys[key] for key in shared)

    def warnings(self, overlap: int) -> list[str]:
        """Return warnings about this test set: rows that were trained on, and values that the training data lacks.

        `overlap` is the number of test rows that are also in the training data, from `count_in`.
        """
        found = []
        if self.drafts:
            found.append(f"left out {self.drafts:,} test row(s) whose text is a model's draft that a person accepted")
        if overlap:
            share = f"{overlap:,} of the {len(self.places):,} test rows"
            found.append(
                f"{share} also occur in the training data, so the results may be too good, "
                "and cannot be compared with those of other models"
            )
        for known, column in zip(self.trained, self.columns.values(), strict=True):
            new = column.names[len(known.names) :]
            if new and column.role == "label":
                found.append(f"rows count as wrong if the training data lacks their class: {abbreviate(new)}")
            elif new:
                # Warnings go into the model card, so they must not quote a private row's cells.
                rows = self.new_values[column.name]
                found.append(f"{rows:,} row(s) have a new value of {column.name!r}, which the model reads as missing")
            elif column.missing and never_missing(known):
                found.append(f"the training data has no gaps in {column.name!r}, so the model reads them as the mean")
        return found

    def _group_column(self, name: str) -> Column:
        """Return how to read a column's groups: as numbers or as names, and like the model if that reads it."""
        suitable = [each for each, profile in self.table.profiles.items() if profile.scalars]
        if name not in suitable:
            raise InvalidDataError(
                f"{self.table.name} has no column {name!r} to group by",
                expected=f"one of {abbreviate(suitable, 30)}",
                remedy="name one column in each --group-by, or add it to the test set; photos need a metadata.csv "
                "with file_name, label and that column",
            )
        known = self.columns.get(name, Column(name, self.table.profiles[name].kind))
        return Column(known.name, "number" if known.kind == "number" and not known.date else "text", "unused")


def _accepted_drafts(table: Table, only_rows: Collection[int]) -> set[str]:
    """Return the places of the rows whose text a model has written, and which would flatter any model like it."""
    if DRAFT_COLUMN not in table.profiles:
        return set()
    marks = table.rows({DRAFT_COLUMN: Column(DRAFT_COLUMN, "text", "unused")})
    tested = (each for index, each in enumerate(marks) if not only_rows or index in only_rows)
    return {place for place, row in tested if row[DRAFT_COLUMN] == "yes"}


def _inputs(columns: Sequence[Column]) -> list[Column]:
    return [column for column in columns if column.role in ("input", "system", "tools", "prompt")]
