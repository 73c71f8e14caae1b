"""Read a user's data as typed rows, in two streaming passes: one infers the columns, and one converts the rows.

In each pass, `selection` chooses the rows. In the first, `screening` searches them for personal data, and `sampling`
keeps a few. In the second, `conversion` gives the cells their types.
"""

import math
import os
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import cache, partial
from itertools import islice
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from hydra_node.datasets import audio, dates, preferences
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.columns import MAX_COLUMNS, Column, ColumnValues, Kind, Role, Row, abbreviate, with_role
from hydra_node.datasets.errors import InvalidDataError, no_effect_error, spell_option
from hydra_node.datasets.lineage import Lineage
from hydra_node.datasets.readers import (
    ReadOptions,
    Report,
    bookkeeping,
    column_checks,
    column_roles,
    descriptions,
    labels,
    personal_data,
    photo_metadata,
    pixel_scale,
    translation,
    values,
)
from hydra_node.datasets.readers.batches.cells import ABSENT, CellError
from hydra_node.datasets.readers.batches.rows import RowBatch, numbered, records_of
from hydra_node.datasets.readers.parsing.formats import MAX_CLASSES
from hydra_node.datasets.readers.profile import MAX_CATEGORIES, ColumnProfile, Fault
from hydra_node.datasets.readers.sources import Source, open_source
from hydra_node.datasets.readers.table import conversion, prompts
from hydra_node.datasets.readers.table.sampling import Reservoir
from hydra_node.datasets.readers.table.screening import PersonalDataScan
from hydra_node.datasets.readers.table.selection import RowSelection
from hydra_node.datasets.spelling import distinct_names, find_name, spelling_key
from hydra_node.system.sandbox.scratch import temporary_folder

MAX_IMAGE_SIDE = 128
"""Limit on the default size of images for campaigns and built-in models. Datasets keep the original files."""
_PROGRESS_SECONDS = 10
_SHOWN = 30
_FEW_NUMBERS = 20  # a column with more different numbers holds measurements, not codes
_MAX_UNUSABLE_SHARE = 0.1
_DECODED_CLIPS = 8  # at a time


@contextmanager
def open_table(
    source: str | Path,
    options: ReadOptions,
    report: Report,
    *,
    publishes: bool = False,
    pseudonyms: Pseudonyms | None = None,
    to_judge: bool = False,
) -> Iterator[Table]:
    """Open a file, folder or archive, scan all its rows once, and yield a `Table` from which to read them typed.

    Args:
        source: Its path, the name of a dataset on the Hugging Face Hub, or a `Frame` of data in memory.
        options: Overrides for what is otherwise inferred.
        report: Receives progress and a description of what was read or left out.
        publishes: Whether the rows will leave this machine. Then `options.personal_data` applies, and photos lose their
            metadata, such as the GPS position and their owner's name.
        pseudonyms: Replaces the name of each recording's speaker. Without it, the names are read as they are.
        to_judge: Whether pairs of answers keep their order and need no winner. See `answer_pairs`.

    Raises:
        InvalidDataError: The source is unreadable or ambiguous. The message names the file, row and column.
    """
    with temporary_folder() as scratch:
        # Both passes make the same observations. The cache reports each only once.
        opened = open_source(os.fspath(source), options, scratch.resolve(), cache(report))
        with closing(opened):
            unused = opened.unused_option()
            if unused and publishes:
                raise unused
            if unused:  # it may be meant for another of the command's files
                report(f"{source}: {unused.what}")
            table = Table(opened, options, publishes=publishes, pseudonyms=pseudonyms, to_judge=to_judge)
            try:
                table.scan()
                table.lineage = Lineage(opened.stated_terms())
                yield table
            except InvalidDataError as error:
                error.columns = error.columns or tuple(table.profiles)
                raise


class Table:
    """A user's file or folder after one pass over its rows. Get one from `open_table`.

    Call `infer_columns` or `columns_like` to decide on the columns, and pass the result to `rows`.

    Attributes:
        name: The path, as the user gave it.
        count: The number of rows that have not been left out.
        profiles: The statistics of each column that the user has not dropped.
        lineage: Who gave the rows, if the source is a stored dataset, and on what terms, also if it is a download.
    """

    def __init__(
        self,
        source: Source,
        options: ReadOptions,
        *,
        publishes: bool,
        pseudonyms: Pseudonyms | None = None,
        to_judge: bool = False,
    ) -> None:
        self.name = source.name
        self.options = options
        self.report = source.context.report
        self.lineage = Lineage()  # of all of the source's rows; `importing.scan` knows that of a dataset
        self._source = source
        self.profiles: dict[str, ColumnProfile] = {}
        self._all_profiles: dict[str, ColumnProfile] = {}  # with empty ones for the dropped columns
        self._selection = RowSelection(self.name, options, self.report, pseudonyms, to_judge=to_judge)
        self.count = 0
        self._publishes = publishes
        self._screening: PersonalDataScan | None = None  # None if there is nothing left to decide
        self._sample = Reservoir()
        self._left_out: set[int] = set()  # the numbers of rows among those that `_selection` leaves
        self._cleaned_photos = 0
        self._optional: set[str] = set()  # the columns that --drop can omit: none, if other data decides them

    def scan(self) -> None:
        """Read all rows once, to count them, collect each column's statistics and, before publishing, find personal
        data.
        """
        omitted = set(self.options.drop)
        self._screening = PersonalDataScan() if self._publishes else None
        self._sample = Reservoir()
        for numbers, batch in self._batches("scanned"):
            self._observe(batch, numbers)
            declared = self._source.context.names  # classes whose names may have any length
            named = (name for name in batch.columns if name in declared or self.profiles[name].may_be_categories)
            self._sample.add(batch, set(named) - omitted)
        if not self.count:
            raise self._selection.pairs.nothing_left(self.name)
        if not self._left_out:
            self._all_profiles = self.profiles
        self.profiles = {name: each for name, each in self.profiles.items() if name not in omitted}
        numeric = [each for each in self.profiles.values() if each.kind == "number"]
        self.missing_spellings = {""}.union(*(each.placeholders for each in numeric))
        self._has_decimal_commas = any("comma" in each.first for each in numeric)
        self.report(f"read {self.count:,} row(s) from {self.name}")
        for (name, value), count in self._selection.skipped.items():
            self.report(f"left out {count:,} row(s) whose {name!r} is {value!r}")
        for line in self._selection.pairs.describe():
            self.report(line)

    @property
    def has_pairs(self) -> bool:
        """Whether the rows are pairs of answers, which have the columns of `preferences` whatever the file's layout."""
        return self._selection.pairs.layout is not None

    def screen(self, published: Mapping[str, Column]) -> None:
        """Leave out the rows whose photo or recording is unusable, and handle personal data as `options.personal_data`
        says.

        Only the `published` columns are considered.

        Raises:
            InvalidDataError: Many files are unusable, or the columns have personal data, and the user has not said what
                to do about that.
        """
        self._screen_personal_data(published)
        label = next((name for name, each in published.items() if each.role == "label" and each.kind == "category"), "")
        for name, column in published.items():
            if column.kind in ("image", "audio"):
                self._leave_out_unusable(name, column, label)

    def _screen_personal_data(self, published: Collection[str]) -> None:
        if self._publishes and self.options.personal_data != "keep":
            _refuse_personal_names(published)
        found = self._screening.rows(published) if self._screening else set()
        if not self._screening or not found:
            return
        summary = f"{len(found):,} of {self.count:,} row(s) with personal data: {self._screening.describe(published)}"
        if self.options.personal_data == "keep":
            self.report(f"WARNING: keeping {summary}")
            return
        if self.options.personal_data != "skip" or len(found) == self.count:
            affected = [name for name in published if self._screening.rows([name])]
            remedy = "remove it, "
            if set(affected).issubset(self._optional):
                remedy += f"pass {spell_option('--drop', *affected)} to leave those columns out, "
            if len(found) < self.count:
                remedy += "pass --personal-data skip to leave those rows out, "
            remedy += "or pass --personal-data keep to publish it for good"
            raise InvalidDataError(f"stopped before publishing {summary}", remedy=remedy)
        self.report(f"left out {summary}")
        self._leave_out(found)
        self._screening = None

    def _leave_out_unusable(self, name: str, column: Column, label: str) -> None:
        """Leave out and name the rows whose photo or recording in column `name` cannot be used.

        Raises:
            InvalidDataError: They are many, or are all that a class in the column `label` has.
        """
        faults = self._find_faults(name, column)
        if not faults:
            return
        total = self.count
        listed = "; ".join(each.reason for each in islice(faults.values(), _SHOWN))
        summary = f"{len(faults):,} of {total:,} row(s) with an unusable file in column {name!r}: {listed}"
        remedy = next(iter(faults.values())).remedy or "replace them"
        if len(faults) == total:
            raise InvalidDataError(f"{self.name} has {summary}", remedy=remedy)
        classes = self.profiles[label].names if label else set()
        self._leave_out(faults)
        left = set(map(spelling_key, self.profiles[label].names)) if label else set()
        lost = sorted(each for each in classes if spelling_key(each) not in left)
        if lost:
            summary += f"; no row is left of the class {abbreviate(lost)}"
        if (lost or len(faults) > max(1, _MAX_UNUSABLE_SHARE * total)) and not self.options.skip_unusable:
            remedy += ", or pass --skip-unusable to leave those rows out"
            raise InvalidDataError(f"{self.name} has {summary}", remedy=remedy)
        self.report(f"left out {summary}")

    def _find_faults(self, name: str, column: Column) -> dict[int, Fault]:
        """Return what is wrong with the files in a column, by the number of the row. Each reason has its location."""
        profile = self.profiles[name]
        is_complete = profile.counts["audio"] + profile.counts["image"] == self.count
        faults = {}
        batches = () if is_complete and not profile.faults else self._batches("checked")
        rows = (each for numbers, batch in batches for each in zip(numbers.tolist(), batch.records(), strict=True))
        for row, (where, record) in rows:
            cell = record.get(name) or ""
            if fault := profile.faults.get(where):
                faults[row] = Fault(f"{where}: {fault.reason}", fault.remedy)
            elif isinstance(cell, str) and (cell or column.role != "unused"):
                reason = f"{where}: there is no {column.kind} file {cell[-values.MAX_NAME :]!r} that can be read"
                faults[row] = Fault(reason, column_roles.FIND_FILES)
        return faults

    def _leave_out(self, rows: Iterable[int]) -> None:
        """Scan again without some rows. The names of categories and the means of numbers must forget them too."""
        self._left_out.update(rows)
        self.profiles = {name: self._new_profile(name) for name in self.profiles}
        self.count = 0
        self.scan()

    def _new_profile(self, name: str) -> ColumnProfile:
        may_be_label = name.lower() in self._selection.label_names
        return ColumnProfile(MAX_CLASSES if may_be_label else MAX_CATEGORIES, self.options.keep_silent)

    def infer_columns(
        self, *, keep_unused: bool, groups: Mapping[str, Kind] = MappingProxyType({})
    ) -> dict[str, Column]:
        """Infer the type and the role of each column, describe them to the user, and return them by name.

        Args:
            keep_unused: Whether to keep all columns that training does not use.
            groups: Columns to keep even if training does not use them, each with the kind that it then has.

        Raises:
            InvalidDataError: The roles are ambiguous, or the data fails `screen`.
        """

        column_roles.require_columns([*self.options.drop, *self.options.use], self._all_profiles)
        self._require_skipped_rows()
        omitted = bookkeeping.find(self._all_profiles).difference(self.options.use)
        try:
            assigned = self._selection.pairs.roles or column_roles.assign(
                self.profiles, self.options, self._source.context.names, omitted
            )
            column_roles.reject_unused_options(self.options, assigned)
            if flagged := column_checks.find_flags(self.profiles, assigned, self.options):
                raise flagged
            column_checks.check_guess(self.profiles, assigned, self.options, omitted)
            self._check_leaks(assigned)
            prompts.check(self._source, assigned, self.options, self.report)
        except InvalidDataError as error:
            raise InvalidDataError(f"{self.name}: {error.what}", expected=error.expected, remedy=error.remedy) from None
        keep = self._kept_names(kind for kind, _ in assigned.values())
        tabular = {
            name for name, (kind, role) in assigned.items() if kind in ("number", "category") and role == "input"
        }
        self._optional = tabular.union(self.profiles.keys() - assigned.keys())
        unread = [name for name in self.profiles if name in omitted and name not in assigned]
        if tabular and unread:
            self.report(f"  bookkeeping, which is no input unless you pass --use COLUMN: {abbreviate(unread, _SHOWN)}")
        for name, profile in self.profiles.items():
            if name in groups:
                assigned.setdefault(name, (groups[name], "unused"))
            elif keep_unused or name in keep:
                assigned.setdefault(name, (_unused_kind(profile), "unused"))
            elif name not in assigned:
                self.report(f"  {name!r}: not used for training, left out")
        self.screen({name: Column(name, kind, role) for name, (kind, role) in assigned.items()})
        columns = {name: self._column(name, kind, role) for name, (kind, role) in assigned.items()}
        plain = [column for column in columns.values() if column.kind == "number" and not column.missing]
        hidden = {column.name for column in plain[_SHOWN:]}
        describe = partial(
            descriptions.describe_column,
            rows=self.count,
            missing_spellings=self.missing_spellings,
            keep_speakers=self.options.keep_speakers,
        )
        for name, column in columns.items():
            more = f"  and {len(hidden):,} more number columns"
            self.report(more if name in hidden else describe(column, self.profiles[name]))
        return translation.with_languages(columns, self.options, self.report)

    def _check_leaks(self, roles: column_roles.Roles) -> None:
        """Refuse an input of a table that gives the class away, unless it is the only input or `--use` names it."""
        inputs = [name for name, (kind, role) in roles.items() if role == "input" and kind in ("number", "category")]
        coded = [
            name for name in inputs if roles[name][0] == "category" or len(self.profiles[name].names) <= _FEW_NUMBERS
        ]
        undecided = [name for name in coded if name not in self.options.use]
        label = next((name for name, each in roles.items() if each == ("category", "label")), None)
        if label and undecided and len(inputs) > 1:
            cells = self._sample.names_in([label, *undecided])
            column_checks.check_leaks(labels=cells.pop(label), cells=cells)

    def _kept_names(self, kinds: Iterable[Kind]) -> list[str]:
        """Return the columns to store although training does not read them, given the `kinds` that it does read."""
        has_speakers = self.options.keep_speakers and "audio" in kinds
        return audio.holdout_columns(self.profiles) if has_speakers else []

    def find_groups(self) -> list[str]:
        """Return the columns that divide the rows into groups, such as by dialect or by speaker, since their values
        repeat.

        Beside recordings, only the columns that describe a speaker count, because a campaign asks each speaker for
        them.
        """
        doubtful = set(bookkeeping.find_suspects(self._all_profiles)).difference(self.options.use)
        ignored = {
            *bookkeeping.find(self._all_profiles),
            *doubtful,
            *self.options.skipped_values(),
            audio.RECORDING_COLUMN,
            audio.DRAFT_COLUMN,
        }
        groups = [name for name, profile in self.profiles.items() if name not in ignored and profile.has_groups]
        if any(profile.kind == "audio" for profile in self.profiles.values()):
            traits = column_checks.find_speaker_traits(self._sample.names_in(groups))
            return [name for name in groups if name in traits]
        return groups

    def expect(self, wanted: Sequence[Column]) -> None:
        """Read a table of pairs again with its own columns, if the other dataset's `wanted` columns are no pairs."""
        if self.has_pairs and not preferences.has_pairs(wanted):
            self._selection.pairs.turn_off()
            self.profiles, self.count, self._left_out = {}, 0, set()
            self.scan()

    def columns_like(self, wanted: Sequence[Column]) -> dict[str, Column]:
        """Match this table's columns to the `wanted` columns of another dataset, such as the training data.

        Returns:
            A map for `rows`, from the name of each column in this table to the wanted column that it becomes. The
            wanted categories keep their indices, and new categories from this table are appended.

        Raises:
            InvalidDataError: The table lacks a wanted column.
        """
        self.expect(wanted)
        matched: dict[str, Column] = {}
        options = ReadOptions() if self.has_pairs else self.options  # their columns have been renamed already
        for column in wanted:
            alone = len(with_role(wanted, column.role)) == 1
            name = column_roles.source_name(self.profiles, options, column, alone=alone)
            if name not in self.profiles or name in matched:
                raise InvalidDataError(
                    f"{self.name} has no column {name or column.name!r}",
                    expected=f"the training data's columns {abbreviate([each.name for each in wanted], 20)}",
                    remedy="add or rename it"
                    + ("; to add written texts or words, save them as a .txt file" if column.kind == "audio" else ""),
                )
            if name != column.name:
                self.report(f"using column {name!r} as {column.name!r}")
            matched[name] = column
        taken = {*matched, *(column.name for column in wanted)}
        keep = self._kept_names(column.kind for column in wanted)
        kept = [name for name in keep if name in self.profiles and name not in taken]
        matched |= {name: Column(name, "text", "unused") for name in kept}
        self.check_flags(matched)
        self.screen(matched)  # first, or the categories of skipped rows would be published
        return {name: self._extended(name, column) for name, column in matched.items()}

    def check_flags(self, columns: Mapping[str, Column]) -> None:
        """Refuse the table if a column outside `columns` marks rows as unfit for training, such as `consent: no`.

        This raises InvalidDataError if the rows will be published, and otherwise, as for a test set, only warns.
        """
        roles = {name: (column.kind, column.role) for name, column in columns.items()}
        others = {name: profile for name, profile in self.profiles.items() if name not in columns}
        if flagged := column_checks.find_flags(others, roles, self.options):
            if self._publishes:
                raise InvalidDataError(f"{self.name}: {flagged.what}", remedy="remove those rows, or that column")
            self.report(f"WARNING: {self.name}: {flagged.what}")

    def rows(self, columns: Mapping[str, Column]) -> Iterator[tuple[str, Row]]:
        """Read the source again, and yield each row's location and its typed values.

        `columns` maps the name of each source column to read to the column that it becomes. A cell that does not fit
        raises InvalidDataError.
        """
        for places, batch in self._converted(columns):
            for where, *row in zip(places, *(each.to_list() for each in batch.values()), strict=True):
                yield where, dict(zip(batch, row, strict=True))

    def batches(self, columns: Mapping[str, Column]) -> Iterator[dict[str, ColumnValues]]:
        """Read the source again like `rows`, but yield the values of many rows at a time, by column."""
        return (batch for _, batch in self._converted(columns))

    def _converted(self, columns: Mapping[str, Column]) -> Iterator[tuple[Iterator[str], dict[str, ColumnValues]]]:
        """Yield the locations and the typed values of each batch of rows."""
        self.screen(columns)
        for name, column in columns.items():
            self._check(name, column)
        converters = {name: self._converter(name, column) for name, column in columns.items()}
        batches = (batch for _, batch in self._batches("converted"))
        if any(column.kind == "audio" for column in columns.values()):
            batches = (part for batch in batches for part in batch.split(_DECODED_CLIPS))
        skipped = 0
        for batch in batches:
            converted = {n: conversion.convert(each, batch.column(n), converters[n]) for n, each in columns.items()}
            kept, failure = conversion.usable_rows(converted, len(batch), skips_unlabeled=self.options.skip_unlabeled)
            if len(kept):
                typed = {columns[name].name: each.values.take(kept) for name, each in converted.items()}
                yield map(batch.where, kept.tolist()), typed
            if failure:
                name, error = failure
                remedy = self._cell_remedy(name, columns[name], error.reason)
                raise _invalid(batch.where(error.row), name, error.reason, remedy) from error.reason
            skipped += len(batch) - len(kept)
        if skipped:
            self.report(f"left out {skipped:,} row(s) without a label")
        if self._cleaned_photos:
            photos = f"{self._cleaned_photos:,} photo(s)"
            self.report(f"removed metadata such as positions and names from {photos}; your files are unchanged")

    def lineage_of(self, places: Iterable[str]) -> Lineage:
        """Return who gave some of the rows and on what terms. `places` are those rows' locations, as `rows` yields
        them.
        """
        if not self.lineage.origins:
            return Lineage(self.lineage.terms)
        origins = dict(zip((where for where, _ in records_of(self._source)), self.lineage.row_origins(), strict=False))
        return Lineage.of(self.lineage.terms, (origins[where] for where in places))

    def _cell_remedy(self, name: str, column: Column, error: Exception) -> str:
        if isinstance(error, values.MissingLabelError):
            return "label it, or pass --skip-unlabeled; rename a class that is called NaN or NULL"
        if isinstance(error, values.NotANumberError):
            rewrite = "replace each such value with a plain number, or with an empty cell if it is missing"
            return ", ".join(filter(None, (rewrite, self._or_drop(name))))
        return self._or_drop(name) if column.date else ""  # an error about a date says itself how to write one

    def _or_drop(self, name: str) -> str:
        """Return the end of a remedy that offers to leave a column out, or "" if the column is required."""
        return f"or pass {spell_option('--drop', name)} to leave the column out" if name in self._optional else ""

    def _date_order(self, name: str, known: dates.DateOrder) -> dates.DateOrder:
        try:
            return self.profiles[name].dates.order(known)
        except ValueError as error:
            raise _invalid(self.name, name, error, self._or_drop(name)) from error

    def _as_written(self, name: str, column: Column) -> Column:
        """Return a column with this source's order of day and month, which may differ from that of other data."""
        return replace(column, date=self._date_order(name, column.date)) if column.date else column

    def _extended(self, name: str, column: Column) -> Column:
        """Return another dataset's column with this table's missing values, further categories and type of array."""
        if column.kind == "number":
            return replace(column, missing=self.profiles[name].scalars < self.count)
        own = self._column(name, column.kind, column.role)
        if column.kind == "array":
            self._check_range(name, own, column)
            return replace(column, dtype=own.dtype, scale=self.options.scale or column.scale)
        # Where the other data has gaps, it has read "?" and the like as one.
        further = [each for each in own.names if not (column.missing and each in values.MISSING)]
        if column.kind == "category":
            known = values.index_spellings(column.names)
            further = [each for each in further if find_name(known, each) is None]
        return replace(column, names=tuple(dict.fromkeys([*column.names, *further])), missing=own.missing)

    def _check_range(self, name: str, own: Column, other: Column) -> None:
        profile = self.profiles[name]
        if self.options.scale is None and pixel_scale.has_other_range(own, other):
            reason = (
                f"its values are {profile.low:g} to {profile.high:g}, but the training data's reach {other.scale:g}"
            )
            raise _invalid(self.name, name, reason, "convert the pixels to the range of the training data")

    def _observe(self, batch: RowBatch, numbers: NDArray[np.intp]) -> None:
        """Add a batch, whose rows have these `numbers`, to the profiles and to the search for personal data."""
        errors = []
        for name in batch.columns:  # first, so that too many are refused before any is examined
            if name not in self.profiles:
                self._add_profile(name, batch)
        for name, cells in batch.columns.items():
            if name in self.options.drop:
                continue
            try:
                self.profiles[name].add(cells, batch.where)
                if self._screening:
                    self._screening.add(name, cells, numbers, batch.where)
            except CellError as error:
                errors.append((name, error))
        if errors:
            name, first = min(errors, key=lambda each: each[1].row)
            raise _invalid(batch.where(first.row), name, first.reason) from first.reason

    def _add_profile(self, name: str, batch: RowBatch) -> None:
        is_unicode = name.encode(errors="replace").decode() == name
        if len(self.profiles) == MAX_COLUMNS or not is_unicode:
            where = next(where for where, record in batch.records() if name in record)
            if is_unicode:
                raise InvalidDataError(f"{where}: more than {MAX_COLUMNS:,} columns", remedy="use .npz")
            raise _invalid(where, name, "the name is not valid Unicode")
        self.profiles[name] = self._new_profile(name)

    def _without_metadata(self, cell: Any) -> Any:
        """Return a cell whose photos, at any depth, have no personal metadata. Raises ValueError."""
        if isinstance(cell, dict):
            return {name: self._without_metadata(each) for name, each in cell.items()}
        if isinstance(cell, list):
            return list(map(self._without_metadata, cell))
        if not isinstance(cell, bytes):
            return cell
        cleaned = photo_metadata.remove(cell)
        if cleaned != cell:
            self._cleaned_photos += 1
        return cleaned

    def _converter(self, name: str, column: Column) -> Callable[[Any], Any]:
        """Return a function that converts a cell of the column `name`, or `ABSENT`, to the type of `column`."""
        convert = values.converter(self._as_written(name, column))
        return lambda cell: convert(None if cell is ABSENT else self._prepared(cell, name, column))

    def _prepared(self, cell: Any, name: str, column: Column) -> Any:
        if self._publishes and (column.kind == "image" or column.role == "unused"):
            return self._without_metadata(cell)
        if cell is not None and column.kind == "category" and column.shape and column.role != "label":
            return self.profiles[name].usual_spelling(values.to_name(cell))  # a campaign takes new names as they come
        if cell is None and column.kind == "text" and column.role != "unused":
            return ""  # exporters write an empty text as null
        return cell

    def _batches(self, action: str) -> Iterator[tuple[NDArray[np.intp], RowBatch]]:
        """Make one pass over the source, reporting its progress. Yield each batch after the numbers of its rows."""
        reported = time.monotonic()
        count = 0
        for numbers, batch in numbered(self._selection.apply(self._source), without=self._left_out):
            yield numbers, batch
            count += len(batch)
            if time.monotonic() - reported > _PROGRESS_SECONDS:
                self.report(f"{action} {count:,} rows")
                reported = time.monotonic()
        if self.count not in (0, count):
            raise InvalidDataError(f"{self.name} changed while it was being read", remedy="try again")
        self.count = count

    def _require_skipped_rows(self) -> None:
        """A mistyped value would count as a decision about its flag, and the flagged rows would be trained on."""
        for (name, value), count in self._selection.skipped.items():
            if not count:
                raise no_effect_error("--skip-rows", f"row whose {name!r} is {value!r}")

    def _check(self, name: str, column: Column) -> None:
        """Reject problems that only the entire column reveals."""
        if column.role == "label":
            labels.refuse_lists(name, self.profiles[name])  # a campaign's columns arrive without this check
        first = self.profiles[name].first
        if self._publishes and column.kind == "audio":
            self.report(f"WARNING: {audio.VOICE_WARNING}")
        if column.kind == "number":
            self._check_separators(name)
        if column.kind in ("text", "category") and column.role not in ("unused", "tools"):
            for form in sorted(first.keys() & {"nested", "array", "messages", "image", "audio"}):
                raise _invalid(first[form], name, "got a list, object or file instead of a single value")

    def _check_separators(self, name: str) -> None:
        """Refuse numbers such as 1,200 and 1.200 unless the file shows which character is the decimal separator."""
        first = self.profiles[name].first
        counts = self.profiles[name].counts
        has_semicolons = self._source.context.decimal_comma
        comma = first.get("comma") or first.get("comma or thousands")
        point = first.get("point")
        if comma and (point or not (has_semicolons or counts["comma"])):
            raise _invalid(comma, name, "ambiguous comma: use one decimal separator and no thousands separators")
        if point and self._has_decimal_commas:
            raise _invalid(point, name, "ambiguous point: other columns have decimal commas")
        if point and has_semicolons and counts["point or thousands"] == counts["point"]:
            raise _invalid(point, name, "ambiguous point: remove thousands separators, or use decimal commas")

    def _column(self, name: str, kind: Kind, role: Role) -> Column:
        if role == "label":
            labels.refuse_lists(name, self.profiles[name])
        profile = self.profiles[name]
        scale = self.options.scale
        column = partial(Column, name, kind, role)
        if kind == "category":
            absent = bool(profile.placeholders & self.missing_spellings)
            return column(names=self._categories(name, role), missing=absent and role != "label")
        if kind == "number":
            return self._number_column(name, role)
        if kind == "array":
            dtype = "uint8" if 0 <= profile.low <= profile.high <= 255 and not profile.counts["fraction"] else "float32"
            return column(shape=profile.shape, dtype=dtype, scale=scale or profile.pixels.scale)
        if kind == "image" and profile.sizes:
            size = profile.sizes.most_common(1)[0][0]
            shape = tuple(max(1, side * MAX_IMAGE_SIDE // max(*size, MAX_IMAGE_SIDE)) for side in size)
            return column(shape=(*shape, 3) if profile.counts["color"] else shape)
        lengths = {"text": profile.longest, "audio": profile.longest_clip}
        return column(shape=(max(1, lengths[kind]),) if kind in lengths else ())

    def _number_column(self, name: str, role: Role) -> Column:
        profile = self.profiles[name]
        if role == "input" and profile.has_dates:
            return self._date_column(name)
        count = profile.counts["number"]
        if not count:
            raise _invalid(self.name, name, "it has no numbers", "name another column with --label")
        mean = 0.0
        scale = self.options.scale
        if scale is None:
            mean = profile.mean
            scale = math.sqrt(profile.squares / count) or 1.0
        return Column(name, "number", role, mean=mean, scale=scale, missing=count < self.count)

    def _date_column(self, name: str) -> Column:
        order = self._date_order(name, dates.DateOrder.EVIDENT)
        sums = self.profiles[name].dates.sums[order]
        column = Column(name, "number", missing=sums.count < self.count, date=order)
        if not sums.count:  # all dates are incomplete, which conversion reports with a row
            return column
        return replace(column, mean=sums.total / sums.count, scale=max(sums.deviation, float(dates.DAY)))

    def _categories(self, name: str, role: Role) -> tuple[str, ...]:
        profile = self.profiles[name]
        declared = self._source.context.names.get(name)
        if declared and self._left_out:
            declared = tuple(
                each for each in declared if each in profile.names or not any(personal_data.search(each, name))
            )
        if declared:
            return distinct_names(map(values.to_name, declared))
        if profile.kind == "number" and "point" in profile.first and "fraction" in profile.first:
            reason = "classes must be names or whole numbers"
            raise _invalid(profile.first["fraction"], name, reason, "pass --label-kind number for regression")
        if len(profile.names) > profile.max_names or profile.most_characters > values.MAX_NAME:
            limits = f"at most {profile.max_names:,} of {values.MAX_NAME} characters each"
            raise _invalid(
                self.name, name, f"the values are too many or too long to be classes ({limits}); see --label"
            )
        # "NA" or "None" is a real category unless the source also uses it for missing numbers.
        names = profile.names | (profile.placeholders - self.missing_spellings)
        if role == "label":
            names -= values.NULLS
        return tuple(sorted(names, key=_natural_order))


def _unused_kind(profile: ColumnProfile) -> Kind:
    """Return how to store a column that training does not use."""
    if profile.counts["audio"]:
        return "audio"
    return "image" if profile.sizes else "text"


def _refuse_personal_names(columns: Collection[str]) -> None:
    """The names of columns are published too. In a file without a header, they are somebody's row."""
    for name in columns:
        for finding in personal_data.search(name):
            raise InvalidDataError(
                f"stopped before publishing personal data in the name of a column ({finding})",
                remedy="add a header row, rename the column, or pass --personal-data keep to publish it for good",
            )


def _natural_order(name: str) -> tuple[list[Any], str]:
    return [int(part) if i % 2 else part for i, part in enumerate(re.split(r"(^-\d+|\d+)", name))], name


def _invalid(where: str, column: str, reason: object, remedy: str = "") -> InvalidDataError:
    return InvalidDataError(f"{where}, column {column!r}: {reason}", remedy=remedy)
