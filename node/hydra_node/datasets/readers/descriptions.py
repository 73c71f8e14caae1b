"""Tell a user how each column of a file is read, and what about it is doubtful."""

import re
from collections import Counter
from collections.abc import Iterator, Set

from hydra_node.datasets import audio, dates
from hydra_node.datasets.columns import Column, abbreviate
from hydra_node.datasets.errors import spell_option
from hydra_node.datasets.readers import labels, values
from hydra_node.datasets.readers.profile import ColumnProfile, Form

_NO_LABEL_CODE = re.compile(r"-\d+|9{2,}")
_NOTES: dict[Form, str] = {
    "pages": "have several pages or frames, of which only the first is used",
}
_LOOKALIKES = str.maketrans("\u064a\u0643\u0430\u0435\u043e\u0440\u0441\u0445\u03bf", "\u06cc\u06a9aeopcxo", " ")
"""Arabic, Cyrillic and Greek letters that are drawn like others, and the space. Each tells words apart somewhere."""


def describe_column(
    column: Column, profile: ColumnProfile, *, rows: int, missing_spellings: Set[str], keep_speakers: bool
) -> str:
    """Return the line that tells a user how a column is read.

    Args:
        column: The column as it is stored.
        profile: The statistics of its values.
        rows: The number of rows in its table.
        missing_spellings: How that table writes a missing value.
        keep_speakers: Whether a column of speakers is stored in order to hold some of them out.
    """
    counts = profile.counts
    if column.role == "unused" and keep_speakers and audio.speaker_columns([column.name]):
        return f"  {column.name!r}: tells whose clips to hold out; the names stay on this computer"
    if column.name == audio.RECORDING_COLUMN:
        return f"  {column.name!r}: tells which parts come from one recording, without its name"
    if column.name == audio.DRAFT_COLUMN:
        return f"  {column.name!r}: tells which texts a model has drafted, so that none of those is held out"
    if column.role == "unused" and column.kind in ("category", "number"):
        return f"  {column.name!r}: group, {column.describe()}; published, but not used for training (see --drop)"
    if column.role == "unused":
        return f"  {column.name!r}: not used for training, but published with the dataset (see --drop)"
    facts = [column.role, column.describe()]
    facts += _range(column, profile)
    gaps = rows - profile.scalars
    if column.missing and gaps:
        spellings = ", ".join(map(repr, sorted(profile.placeholders & missing_spellings))) or "absent"
        facts.append(f"{gaps:,} missing ({spellings})")
    facts += _doubts_about_names(column, profile)
    if column.kind == "text" and column.role != "tools":
        empty = rows - profile.scalars - counts["placeholder"]
        facts.append(f"up to {profile.longest:,} bytes" + (f", {empty:,} empty" if empty else ""))
    if column.kind == "audio":
        facts.append(f"up to {profile.longest_clip / audio.SAMPLE_RATE:.1f} s, converted to one channel at 16 kHz")
    if column.kind == "image":
        facts.append(f"{len(profile.sizes):,} size(s), resized to {list(column.shape)} for built-in models")
    facts += _about_messages(column, profile)
    facts += [f"{counts[form]:,} row(s) {note}" for form, note in _NOTES.items() if counts[form]]
    return f"  {column.name!r}: {', '.join(facts)}"


def _range(column: Column, profile: ColumnProfile) -> Iterator[str]:
    if column.date:
        sums = profile.dates.sums[column.date]
        if sums.count:
            yield f"from {dates.to_datetime(sums.first).date()} to {dates.to_datetime(sums.last).date()}"
    elif column.kind in ("number", "array"):
        yield f"from {profile.low:g} to {profile.high:g}"
    if column.kind == "array" and column.scale != 1:
        yield f"divided by {column.scale:g} for built-in models"


def _about_messages(column: Column, profile: ColumnProfile) -> Iterator[str]:
    if column.kind == "messages" and profile.unread_fields:
        fields = abbreviate([f"{name[:60]} ({count:,})" for name, count in profile.unread_fields.most_common()], 20)
        yield f"with fields that are left out, in so many rows: {fields}"
    written = profile.counts["written messages"]
    if column.kind == "text" and column.role in ("prompt", "completion") and written:
        yield f"WARNING: {written:,} row(s) hold messages, but are read as text ({profile.first['written messages']})"


def _doubts_about_names(column: Column, profile: ColumnProfile) -> Iterator[str]:
    if column.kind == "category" and profile.counts["number"] >= profile.counts["word"] > 0:
        yield f"mixes numbers and words ({profile.first['word']})"
    if column.kind == "category" and column.role == "label" and labels.find_separator(set(column.names)):
        yield "each value is one class, not a list"
    for difference, reduce in (("differ only in case", str.casefold), ("look alike", _appearance)):
        counts = Counter(map(reduce, column.names))
        if variants := [name for name in column.names if counts[reduce(name)] > 1]:
            yield f"WARNING: names that {difference} are separate categories: {abbreviate(variants)}"
            yield "to merge them, spell them alike in the data"
    placeholders = sorted(values.MISSING.intersection(column.names))
    if placeholders and column.role == "label":
        yield f"WARNING: read as classes, not as missing labels: {abbreviate(placeholders)}"
    codes = [name for name in column.names if _NO_LABEL_CODE.fullmatch(name)]
    if len(codes) == 1 and len(column.names) > 2 and column.role == "label":
        skip = spell_option("--skip-rows", f"{column.name}={codes[0]}")
        yield f"WARNING: {codes[0]} is read as a class; if it stands for a missing label, pass {skip}"


def _appearance(name: str) -> str:
    return name.translate(_LOOKALIKES)
