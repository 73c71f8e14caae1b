"""Join several datasets into one, matching their columns and classes by name."""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, compress
from typing import Any

from msgspec.structs import replace

from hydra_node.datasets import audio, sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.columns import Column, Row, abbreviate, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.exporting.provenance import pseudonym
from hydra_node.datasets.lineage import Lineage
from hydra_node.datasets.readers import Report, values
from hydra_node.datasets.row_keys import row_key
from hydra_node.datasets.spelling import distinct_names
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid


@dataclass(frozen=True)
class _Part:
    """One of the datasets that are being combined.

    Attributes:
        name: The name under which the user knows it.
        data: Its rows.
        columns: Its own version of each column that training uses.
        kept: Its further columns that are stored too.
        pseudonyms: Replaces the names of speakers that a dataset of an earlier release has.
        renamed: The names under which some of the `kept` columns are stored.
    """

    name: str
    data: sharded.DatasetReader
    columns: Sequence[Column]
    kept: Sequence[Column]
    pseudonyms: Pseudonyms | None
    renamed: Mapping[str, str]

    @property
    def kept_names(self) -> list[str]:
        """The names of the `kept` columns in the combined dataset."""
        return [self.renamed.get(column.name, column.name) for column in self.kept]

    def rows(self, combined: Sequence[Column], speaker_column: str = "") -> Iterator[Row]:
        """Yield this source's rows, with the column names and class indices of the `combined` dataset.

        A speaker whom a contributor has named becomes a pseudonym, as in the export of a campaign. The pseudonym of
        the contributor fills any gap in the `speaker_column`, if that is named.
        """
        matches = [(own, new, _renumbering(own, new)) for own, new in zip(self.columns, combined, strict=True)]
        origins = self.data.lineage.row_origins()
        for row, contributor, origin in zip(self.data, self.data.contributors(), origins, strict=False):
            used = {new.name: _renumbered(own, numbers, row[own.name]) for own, new, numbers in matches}
            cells = (values.name_of(column, row[column.name]) for column in self.kept)
            kept = dict(zip(self.kept_names, cells, strict=True))
            if speaker_column and contributor:
                for name in {speaker_column, *audio.speaker_columns(kept)}:
                    kept[name] = pseudonym(origin.network if origin else "", kept.get(name) or contributor)
            elif self.pseudonyms:
                kept |= {name: self.pseudonyms.conceal(kept[name]) for name in audio.speaker_columns(kept)}
            yield used | kept


def combine(
    ipfs: Blocks,
    sources: Mapping[str, sharded.DatasetReader],
    report: Report,
    *,
    keep: Sequence[str] = (),
    pseudonyms: Pseudonyms | None = None,
) -> Cid:
    """Concatenate several datasets into a new pinned one, and return its CID.

    The result has the columns that the first source trains on, with that source's mean and scale of numbers. A row that
    several sources have counts once. Copies within one source stay, because a table may rightly have them.

    Args:
        ipfs: The node that stores the dataset.
        sources: The datasets, by the names under which the user knows them.
        report: Receives a line on what each source adds.
        keep: Further columns to store, as texts. Their values are missing in the rows of a source that lacks them.
        pseudonyms: Replaces any names of speakers in those columns.

    Raises:
        InvalidDataError: A source lacks a column, or has another kind of value in it.
    """
    wanted = next(iter(sources.values())).used_columns()
    further = set(keep).difference(column.name for column in wanted)
    parts = []
    common = ""  # the name of the column of speakers, which each source may call differently
    for name, data in sources.items():
        matched = _match(name, data.used_columns(), wanted, report)
        unmatched = further.difference(column.name for column in matched)
        kept = [column for column in data.columns if column.name in unmatched and column.kind in values.SINGLE_KINDS]
        speakers = audio.speaker_columns(column.name for column in kept)
        common = common or next(iter(speakers), "")
        renamed = {speakers[0]: common} if speakers and common not in speakers else {}
        if renamed:
            report(f"{name}: using column {speakers[0]!r} as {common!r}")
        parts.append(_Part(name, data, matched, kept, pseudonyms, renamed))
    gaps = {name: None for part in parts for name in part.kept_names}
    columns = [_merge(versions) for versions in zip(*(part.columns for part in parts), strict=True)]
    # Of a row that a file shares with a campaign's reference, only the file's copy has the kept columns.
    parts.sort(key=lambda part: -len(part.kept))
    selections = list(_select_new_rows(parts, columns))
    # Without their speakers, the recordings of two campaigns could no longer be tested on new voices.
    speaker_column = ""
    campaigns = [part.data for part in parts if isinstance(part.data, sharded.CampaignDataset)]
    if any(campaign.has_recordings for campaign in campaigns):
        speaker_column = next(iter(audio.speaker_columns(gaps)), "speaker_id")
    for part, is_new in zip(parts, selections, strict=True):
        report(_describe(part, sum(is_new), wanted))
        filled = [speaker_column] if any(part.data is each for each in campaigns) else []
        if absent := sorted(gaps.keys() - {*part.kept_names, *filled, audio.RECORDING_COLUMN, audio.DRAFT_COLUMN}):
            report(f"{part.name}: its rows have no value for {abbreviate(absent)}")
    if speaker_column:
        gaps[speaker_column] = None

    def rows() -> Iterator[Row]:
        for part, is_new in zip(parts, selections, strict=True):
            yield from (gaps | row for row in compress(part.rows(columns, speaker_column), is_new))

    stored = [*columns, *(Column(name, "text", "unused") for name in gaps)]
    terms = chain.from_iterable(data.lineage.terms for data in sources.values())
    origins = (compress(part.data.lineage.row_origins(), new) for part, new in zip(parts, selections, strict=True))
    lineage = Lineage.of(terms, chain.from_iterable(origins))
    return sharded.write(ipfs, stored, rows(), license_name=lineage.license_name, lineage=lineage)


def _match(source: str, present: Sequence[Column], wanted: Sequence[Column], report: Report) -> list[Column]:
    """Return the column of a `source` that corresponds to each `wanted` one, or raise InvalidDataError."""
    matched = []
    for column in wanted:
        found = _counterpart(column, with_role(present, column.role), is_alone=len(with_role(wanted, column.role)) == 1)
        if found is None:
            raise InvalidDataError(
                f"{source} has no {column.role} column {column.name!r}",
                expected=f"the columns of the other data: {abbreviate([each.name for each in wanted], 20)}",
                remedy="name the source with the fewest columns first",
            )
        if _form(found) != _form(column):
            remedy = "convert it, or leave this source out"
            if _form(replace(found, scale=column.scale)) == _form(column):
                remedy = f"if both have the same range, use a copy made by `dataset create --scale {column.scale:g}`"
            raise InvalidDataError(
                f"column {found.name!r} of {source} holds {_form(found)}",
                expected=f"{_form(column)}, as in the other data",
                remedy=remedy,
            )
        if found.language and column.language and found.language != column.language:
            raise InvalidDataError(
                f"column {found.name!r} of {source} is in {found.language}",
                expected=f"{column.language}, as in the other data",
                remedy="train one model for each direction",
            )
        if found.name != column.name:
            report(f"{source}: using column {found.name!r} as {column.name!r}")
        matched.append(found)
    extra = [each.name for each in present if each not in matched]
    if extra:
        report(f"{source}: left out columns that the other data lacks: {abbreviate(extra)}")
    return matched


def _counterpart(column: Column, candidates: Sequence[Column], *, is_alone: bool) -> Column | None:
    """Find a column by its name. The only label, text or image may be called anything."""
    is_cell = column.role == "input" and column.kind in ("number", "category")
    if is_alone and len(candidates) == 1 and not is_cell:
        return candidates[0]
    return next((each for each in candidates if each.name == column.name), None)


def _form(column: Column) -> str:
    """Describe what must be equal in all sources."""
    if column.kind == "array":
        return f"arrays of shape {list(column.shape)} with --scale {column.scale:g}"
    return "dates" if column.date else f"values of the kind {column.kind}"


def _merge(versions: Sequence[Column]) -> Column:
    """Return a column that can hold the values of all its versions."""
    first = versions[0]
    shapes = [each.shape for each in versions]
    shape = max(shapes)
    if first.kind == "image":
        # At a larger size, a network could tell the sources apart by their blur.
        shape = min((each[:2] for each in shapes), key=math.prod) + max(each[2:] for each in shapes)
    return replace(
        first,
        names=distinct_names(chain.from_iterable(each.names for each in versions)),
        shape=shape,
        language=max(each.language for each in versions),
        dtype=first.dtype if all(each.dtype == first.dtype for each in versions) else "float32",
        missing=any(each.missing for each in versions),
    )


def _renumbering(own: Column, new: Column) -> dict[int, int]:
    return {number: new.indices[new.respell(name)] for number, name in enumerate(own.names)}


def _renumbered(column: Column, numbers: Mapping[int, int], value: Any) -> Any:
    if column.kind == "category":
        return numbers.get(value)  # a gap stays one, and the rarest names of a crowded column become gaps
    return value


def _select_new_rows(parts: Sequence[_Part], columns: Sequence[Column]) -> Iterator[list[bool]]:
    """Yield, for each part, which of its rows the earlier parts do not account for."""
    # A photo equals a campaign's copy of it only at that campaign's size, so each source's size is tried.
    views = list({tuple(map(_at_own_size, columns, part.columns, strict=False)) for part in parts})
    earlier = Counter[tuple[int, bytes]]()
    for part in parts:
        own = Counter[tuple[int, bytes]]()
        is_new = []
        for row in part.rows(columns):
            keys = [(number, row_key(view, row)) for number, view in enumerate(views)]
            own.update(keys)
            is_new.append(all(own[key] > earlier[key] for key in keys))
        earlier |= own
        yield is_new


def _at_own_size(combined: Column, own: Column) -> Column:
    return replace(combined, shape=own.shape) if own.kind == "image" else combined


def _describe(part: _Part, added: int, first: Sequence[Column]) -> str:
    text = f"{part.name}: {added:,} row(s)"
    if added < len(part.data):
        text += f", without {len(part.data) - added:,} that another source has too"
    for own, known in zip(with_role(part.columns, "label"), with_role(first, "label"), strict=True):
        new = sorted(name for name in own.names if known.respell(name) not in known.indices)
        if new:
            text += f"; further classes: {abbreviate(new)}"
    return text
