"""Derive a campaign's columns from a sponsor's reference data, and convert users' tables to items of that form."""

import difflib
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from hydra_node.datasets import audio, cells, images, items
from hydra_node.datasets.audio.pseudonyms import is_pseudonym, names_speakers
from hydra_node.datasets.columns import Column, Kind, Row, abbreviate
from hydra_node.datasets.errors import InvalidDataError, TooLongError, no_effect_error
from hydra_node.datasets.readers import ReadOptions, column_roles
from hydra_node.datasets.readers.table import Table
from hydra_node.datasets.readers.values import MAX_NAME, MISSING, NULLS, to_name
from hydra_node.datasets.spelling import distinct_names
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.wanted_groups import wanted_classes, wanted_conditions, wanted_names

BYTES_PER_CHARACTER = 3
"""The bytes that a campaign allows for each character of a text. UTF-8 needs no more for nearly any living script."""
MIN_NAME_CHARACTERS = 64
"""The fewest characters that a campaign allows by default for a category's name, however short the examples' are."""
MIN_RECORDING_SECONDS = 5
"""The lowest value of a campaign's limit on the length of a recording, however short the sponsor's examples are."""
_HEADROOM = 2  # times the longest value of the reference
_SHOWN_ROWS = 10
_WRITTEN_KINDS = ("text", "messages", "category")


def infer_columns(
    table: Table,
    *,
    text_bytes: int | None = None,
    image_size: int | None = None,
    wants: Sequence[str] = (),
) -> tuple[Column, ...]:
    """Choose the columns that a campaign collects, and their size limits, from the sponsor's reference set.

    The result has the columns that a job trains on, and those that name groups, such as a speaker's dialect.

    Args:
        table: The reference set.
        text_bytes: The maximum length of a text, conversation or category. By default, there is room for twice the
            characters of the longest value in the column, in any script.
        image_size: The maximum number of pixels on an image's longer side. The default is the images' most common size,
            up to 128.
        wants: The values of `--want`. A class or group that they ask for is declared, and its column is kept.

    Raises:
        InvalidDataError: The data is not suitable for a campaign.
    """
    inferred = list(table.infer_columns(keep_unused=False, groups=_group_kinds(table, wants)).values())
    label = RowView(tuple(inferred)).class_column
    kinds = {column.kind for column in inferred if column.role not in ("label", "unused")}
    if image_size and "image" not in kinds:
        raise no_effect_error("--image-size", "image files")
    if text_bytes and kinds.isdisjoint(_WRITTEN_KINDS):
        raise no_effect_error("--text-bytes", "texts or categories")

    columns = []
    for column in inferred:
        if column is label:
            columns.append(_with_classes(table, column, wanted_classes(wants, inferred)))
        elif column.kind == "image" and image_size:
            columns.append(replace(column, shape=(image_size, image_size, *column.shape[2:])))
        elif column.kind in ("image", "array", "number"):
            columns.append(column)
        elif column.kind in _WRITTEN_KINDS and column.role != "unused" and text_bytes:
            columns.append(replace(column, shape=(text_bytes,)))
        else:
            columns.append(replace(column, shape=(_limit(table, column, len(inferred)),)))
    if table.lineage.origins:
        # Everybody reads the policy, and these values are what an earlier campaign's people typed about themselves.
        columns = [replace(column, names=()) if column.role == "unused" else column for column in columns]
    columns = [_with_wanted_groups(_without_pseudonyms(column), wants) for column in columns]
    RowView(tuple(columns)).check()
    return tuple(columns)


def table_to_items(table: Table, columns: Sequence[Column]) -> list[tuple[str, items.Item]]:
    """Encode each row of a user's table as an item with a campaign's `columns`.

    Columns and classes are matched by name, and images are shrunk. A row whose text, name or recording is too long is
    reported and left out.

    Returns:
        Each item, after a description of its file and row for use in messages.

    Raises:
        InvalidDataError: The table is too large or lacks a column, a row has any other fault, or no row is left.
    """
    if table.count > items.MAX_ITEMS:
        raise InvalidDataError(f"{table.name} has {table.count:,} items", expected=f"at most {items.MAX_ITEMS:,}")
    matched = _match_columns(table, columns)
    _require_named_columns(table.options, {name: each for name, each in matched.items() if each.role != "unused"})
    table.check_flags(matched)
    table.screen(matched)  # before any note repeats a category's name
    extra = [name for name in table.profiles if name not in matched]
    if extra:
        table.report(f"left out columns that the campaign does not collect: {abbreviate(extra)}")
    gaps = {
        column.name: _note_categories(table, name, column)
        for name, column in matched.items()
        if cells.accepts_new_categories(column)
    }
    found: list[tuple[str, items.Item]] = []
    total = 0
    too_long = []
    for where, row in table.rows(matched):
        missing = {name: None for name, spellings in gaps.items() if row[name] in spellings}
        try:
            item = _to_item(columns, row | missing)
        except TooLongError as error:
            too_long.append(f"{where}, {error.what}, but the campaign takes {error.expected}")
        except InvalidDataError as error:
            raise InvalidDataError(f"{where}, {error.what}", expected=error.expected, remedy=error.remedy) from error
        else:
            total += len(item) + items.OVERHEAD_BYTES
            if total > items.MAX_PAYLOAD_BYTES:
                expected = f"at most {len(found):,} of this size"
                raise InvalidDataError(f"{table.name} has {table.count:,} items", expected=expected)
            found.append((where, item))
    if too_long and not found:
        raise InvalidDataError(f"every row is too long, such as {too_long[0]}", remedy="shorten them")
    _note_left_out(table, too_long, "too long")
    return found


def nonblank_items(table: Table, view: RowView) -> list[tuple[str, items.Item]]:
    """Encode a table as a campaign's items, like `table_to_items`, but report and leave out the rows with a blank text.

    Validators would refuse such rows, but only after the submission's fee is paid.

    Raises:
        InvalidDataError: The table cannot be converted, or every row is blank.
    """
    kept = []
    blank = []
    for where, item in table_to_items(table, view.columns):
        if view.is_well_formed(item):
            kept.append((where, item))
        else:
            blank.append(f"{where}, whose text is blank")
    if blank and not kept:
        raise InvalidDataError(f"every row of {table.name} has a blank text", remedy="fill them in")
    _note_left_out(table, blank, "blank")
    return kept


def _group_kinds(table: Table, wants: Sequence[str]) -> dict[str, Kind]:
    """Return the columns to collect even if no job trains on them.

    They hold names, since contributors may name the speakers that the reference numbers, unless a want needs a number.
    """
    kinds: dict[str, Kind] = dict.fromkeys(table.find_groups(), "category")
    for condition in wanted_conditions(wants):
        profile = table.profiles.get(condition.subject)
        if profile is None:
            continue
        is_ordered = condition.comparison not in ("=", "!=")
        if profile.kind == "number" and (is_ordered or not profile.has_groups):
            kinds[condition.subject] = "number"
        else:
            kinds.setdefault(condition.subject, "category")
    return kinds


def _limit(table: Table, column: Column, column_count: int) -> int:
    """Return the most samples of a recording, or the most bytes of a text, name or conversation."""
    if column.kind == "audio":
        seconds = _HEADROOM * column.shape[0] / audio.SAMPLE_RATE
        return min(max(math.ceil(seconds), MIN_RECORDING_SECONDS), audio.MAX_SECONDS) * audio.SAMPLE_RATE
    profile = table.profiles[column.name]
    longest, most_characters = profile.longest, profile.most_characters
    if column.role == "tools":  # a profile does not measure lists
        longest = most_characters = max(len(row[column.name].encode()) for _, row in table.rows({column.name: column}))
    characters = _HEADROOM * max([1, most_characters, *map(len, column.names)])
    if column.kind == "category":
        characters = max(characters, MIN_NAME_CHARACTERS)
    # The reference's script must have no advantage. But validators plan for the limit, also with a huge reference.
    item_limit = min(items.MAX_ITEM_BYTES // _HEADROOM, items.MAX_PAYLOAD_BYTES // table.count)
    in_any_script = min(BYTES_PER_CHARACTER * characters, item_limit // column_count)
    return max(in_any_script, characters, _HEADROOM * longest)


def _with_classes(table: Table, label: Column, declared: Sequence[str]) -> Column:
    """Append the classes that a label lacks. Each is reported, because it may be a typing error."""
    new = [name for name in distinct_names(map(to_name, declared)) if label.respell(name) not in label.indices]
    if len(label.names) + len(new) < 2:
        raise InvalidDataError(
            f"{table.name} has only one class",
            remedy=f"add another, ask for one with --want class=NAME, or for texts pass --drop {label.name}",
        )
    report = table.report
    known = {name.casefold(): name for name in label.names}
    for name in new:
        if not 0 < len(name) <= MAX_NAME or name in NULLS:
            expected = f"a name of 1 to {MAX_NAME} characters that does not stand for a missing value"
            raise InvalidDataError(f"{name[:60]!r} cannot be a class", expected=expected)
        report(f"declared the new class {name!r}, which has no example; the reference has {abbreviate(label.names)}")
        similar = [known[each] for each in difflib.get_close_matches(name.casefold(), known)]
        if similar:
            report(f"  WARNING: did you mean {' or '.join(map(repr, similar))}? {name!r} is a separate class")
    return replace(label, names=(*label.names, *new))


def _without_pseudonyms(column: Column) -> Column:
    """Remove the pseudonyms of the reference's speakers from a column's names, which phones offer as choices."""
    if column.role != "unused" or not names_speakers(column.name):
        return column
    return replace(column, names=tuple(name for name in column.names if not is_pseudonym(name)))


def _with_wanted_groups(column: Column, wants: Sequence[str]) -> Column:
    """Append the wanted names that a group column lacks, so that contributors are offered their exact spelling."""
    if column.role != "unused" or column.kind != "category":
        return column
    return replace(column, names=distinct_names([*column.names, *wanted_names(wants, {column.name})]))


def _note_left_out(table: Table, reasons: Sequence[str], fault: str) -> None:
    for reason in reasons[:_SHOWN_ROWS]:
        table.report(f"left out {reason}")
    if len(reasons) > _SHOWN_ROWS:
        table.report(f"left out {len(reasons) - _SHOWN_ROWS:,} more row(s) of {table.name} that are {fault}")


def _note_categories(table: Table, name: str, column: Column) -> set[str]:
    """Report a column's new categories, which may be typing errors, and return the spellings that mean a gap."""
    profile = table.profiles[name]
    # "None" can be an answer and "NA" a country, so they are gaps only where gaps are known to occur.
    gaps = set(MISSING if column.missing else table.missing_spellings).difference(column.names)
    spelled_out = sorted(profile.placeholders & (gaps - {""}))
    if spelled_out:
        table.report(f"column {name!r}: read as missing: {abbreviate(spelled_out)}")
    unknown = sorted((profile.names | profile.placeholders).difference(column.names, gaps))
    spellings = {each: column.respell(each) for each in unknown}
    respelled = [f"{written} as {known}" for written, known in spellings.items() if written != known]
    if respelled:
        table.report(f"column {name!r}: read {abbreviate(respelled)}")
    new = [written for written, known in spellings.items() if written == known and not is_pseudonym(written)]
    if new:
        table.report(f"column {name!r}: kept categories that the reference set lacks: {abbreviate(new)}")
    return gaps


def _to_item(columns: Sequence[Column], row: Row) -> items.Item:
    return items.encode(columns, {column.name: _item_value(column, row.get(column.name)) for column in columns})


def _item_value(column: Column, value: Any) -> Any:
    """Convert a value of a `Row` to one of `items.Cells`."""
    if value is None or cells.accepts_new_categories(column):
        return cells.respell(column, value)
    if isinstance(value, bytes):
        resize = images.shrink if column.kind == "image" else images.to_pixels  # an array has only one shape
        return resize(images.decode(value), column.shape)
    if column.kind == "category":
        return column.names[value]
    return value


def _match_columns(table: Table, columns: Sequence[Column]) -> dict[str, Column]:
    """Return the campaign's columns, keyed by their names in `table`."""
    table.expect(columns)
    matched: dict[str, Column] = {}
    per_role = Counter(column.role for column in columns)
    for column in columns:
        may_be_absent = column.role in ("unused", "system", "tools")
        is_alone = per_role[column.role] == 1
        name = column_roles.source_name(table.profiles, table.options, column, alone=is_alone)
        if may_be_absent and (name not in table.profiles or name in matched):
            table.report(f"{table.name} has no column {column.name!r}, so its items have no value for it")
            continue
        if name not in table.profiles or name in matched:
            raise InvalidDataError(
                f"{table.name} has no column {name or column.name!r}",
                expected=f"the campaign's columns {abbreviate([each.name for each in columns], 20)}",
                remedy="rename or convert yours; --label, --text and --image name single columns",
            )
        if name != column.name:
            table.report(f"using column {name!r} as {column.name!r}")
        profile = table.profiles[name]
        shape = column.shape
        pixels = column.kind == "image" or (column.dtype == "uint8" and len(shape) > 1 and shape[2:] in ((), (3,)))
        # Image files and pixel arrays are interchangeable.
        convertible = pixels and per_role["input"] == 1 and profile.kind in ("image", "array")
        matched[name] = replace(column, kind=profile.kind, dtype="uint8") if convertible else column
        if pixels:
            _note_images(table, name, column)
    return matched


def _note_images(table: Table, name: str, column: Column) -> None:
    profile = table.profiles[name]
    height, width = column.shape[:2]
    if column.kind == "image":
        side = max(height, width)
        changed = sum(count for size, count in profile.sizes.items() if max(size) > side)
        note = f"shrank {changed:,} image(s) to the campaign's {side} pixels on the longer side"
    else:
        changed = sum(count for size, count in profile.sizes.items() if size != (height, width))
        note = f"resized {changed:,} image(s) to the campaign's {width} x {height} pixels"
    if changed:
        table.report(note)
    if len(column.shape) == 2 and profile.counts["color"]:
        table.report("converted color images to the campaign's grayscale")


def _require_named_columns(options: ReadOptions, matched: dict[str, Column]) -> None:
    """Raise InvalidDataError if an option names a column that the campaign does not read."""
    used = {*matched, *(column.name for column in matched.values())}
    for option in ("label", "text", "image", "prompt", "completion", "messages"):
        named = getattr(options, option)
        if named and named not in used and not used.issuperset(named.split(",")):
            raise InvalidDataError(
                f"--{option} has no effect, because the campaign reads only {abbreviate(list(matched), 20)}",
                remedy=f"remove --{option}, or rename your columns",
            )
