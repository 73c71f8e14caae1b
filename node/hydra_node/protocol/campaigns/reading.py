"""Conversion of users' data to a campaign's fixed-shape items."""

import difflib
import math
import re
from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from hydra_node.datasets import features, items, records, unicode
from hydra_node.datasets.columns import Column, Row, abbreviate, to_node, with_role
from hydra_node.datasets.errors import InvalidDataError, TooLongError, no_effect
from hydra_node.datasets.readers import ReadOptions, Report, column_roles
from hydra_node.datasets.readers.table import Table
from hydra_node.datasets.readers.values import MAX_NAME, MISSING, NULLS, to_name
from hydra_node.protocol.campaigns.item_schema import ItemSchema
from hydra_node.protocol.campaigns.wants import wanted_classes

BYTES_PER_CHARACTER = 3
"""The UTF-8 bytes per character of Tamil, Amharic, Chinese and nearly every other living script."""
MIN_NAME_CHARACTERS = 64
"""Room for the name of a category, however short those of the reference set are."""
_ITEM_OVERHEAD = 128
"""Upper bound on the bytes that framing and encryption add to an item."""
_HEADROOM = 2  # times the longest text of the reference
_SHOWN_ROWS = 10
_BOUNDARY = re.compile(rb"[\0-\3]+")


def infer_schema(
    table: Table,
    *,
    text_bytes: int | None = None,
    image_size: int | None = None,
    new_classes: Sequence[str] = (),
    wants: Sequence[str] = (),
) -> dict[str, Any]:
    """Return the `ItemSchema` fields for a reference set.

    Args:
        table: The reference set.
        text_bytes: Maximum length of a text, conversation or category. By default, there is room for twice the
            characters of the longest in its column, whatever their script.
        image_size: Side to resize images to. The default is their most common size, reduced to 128 pixels.
        new_classes: Classes to collect although the reference has no example of them.
        wants: The values of `--want`. A class that they ask for is declared too.

    Raises:
        InvalidDataError: The data is not suitable for a campaign.
    """
    columns = tuple(table.infer_columns(keep_unused=False).values())
    inputs = features.encoded_columns(columns)
    labels = with_role(columns, "label")
    if labels and labels[0].kind != "category":
        has_lists = table.profiles[labels[0].name].first.keys() & {"nested", "array"}
        as_classes = "give each row one class" if has_lists else "pass --label-kind category if these are classes"
        raise InvalidDataError(
            f"{table.name}: the label {labels[0].name!r} is of the kind {labels[0].describe()}",
            expected="one class per item in a campaign",
            remedy=f"name another --label, {as_classes}, or --drop {labels[0].name}",
        )
    if new_classes and not labels:
        raise no_effect("--new-class", "labels")
    declared = [*new_classes, *wanted_classes(wants, columns)]
    labels = [_with_classes(label, declared, table.report) for label in labels]
    first = inputs[0]
    if image_size and first.kind != "image":
        raise no_effect("--image-size", "image files")
    if text_bytes and not any(column.kind in ("text", "messages", "category") for column in inputs):
        raise no_effect("--text-bytes", "texts or categories")
    dtype = features.raw_dtype(inputs)
    is_text = first.kind in ("text", "messages")
    if is_text:
        inputs = [replace(each, shape=(text_bytes or _room(table, each, len(inputs)),)) for each in inputs]
    elif first.kind == "image" and image_size:
        inputs = [replace(first, shape=(image_size, image_size, *first.shape[2:]))]
    if labels and len(labels[0].names) < 2:
        raise InvalidDataError(
            f"{table.name} has only one class",
            remedy=f"add another, declare one with --new-class, or for texts pass --drop {labels[0].name}",
        )
    shape = features.feature_shape(inputs, normalize=False)
    if records.is_table(inputs):
        inputs = [
            replace(each, shape=(text_bytes or _room(table, each, len(inputs)),)) if each.kind == "category" else each
            for each in inputs
        ]
        dtype = "u1"
        shape = (records.size(inputs),)
    numeric_modality = "image" if dtype == "u1" and len(shape) > 1 else "tabular"
    return {
        "modality": "text" if is_text else numeric_modality,
        "dtype": dtype,
        "shape": shape,
        "scale": {"image": 255, "array": first.scale}.get(first.kind, 1),
        "classes": len(labels[0].names) if labels else 1,
        "columns": to_node(inputs + labels),
    }


def to_items(table: Table, schema: ItemSchema) -> list[items.Item]:
    """Convert a table to items, matching columns and classes by name and resizing images.

    A row with too long a text or name is reported and left out. Any other fault raises InvalidDataError.
    """
    return [item for _, item in located_items(table, schema)]


def located_items(table: Table, schema: ItemSchema) -> list[tuple[str, items.Item]]:
    """Like `to_items`, with each item's file and row."""
    size = items.item_bytes(items.Schema.of(schema))
    limit = min(items.MAX_ITEMS, items.MAX_PAYLOAD_BYTES // (size + _ITEM_OVERHEAD))
    if table.count > limit:
        raise InvalidDataError(f"{table.name} has {table.count:,} items", expected=f"at most {limit:,} of this size")
    matched = _match_columns(table, schema.typed_columns())
    _require_named_columns(table.options, matched)
    table.check_flags(matched)
    table.screen(matched)  # before any note repeats a category's name
    extra = [name for name in table.profiles if name not in matched]
    if extra:
        table.report(f"left out columns that the campaign does not collect: {abbreviate(extra)}")
    gaps = {
        column.name: _note_categories(table, name, column)
        for name, column in matched.items()
        if column.kind == "category" and column.role == "input"
    }
    columns = tuple(matched.values())
    found = []
    too_long = []
    for where, row in table.rows(matched):
        missing = {name: None for name, spellings in gaps.items() if row[name] in spellings}
        try:
            found.append((where, _to_item(schema, columns, row | missing)))
        except TooLongError as error:
            too_long.append(f"{where}, {error.what}, but the campaign takes {error.expected}")
        except InvalidDataError as error:
            raise InvalidDataError(f"{where}, {error.what}", expected=error.expected, remedy=error.remedy) from error
    if too_long and not found:
        raise InvalidDataError(f"every row is too long, such as {too_long[0]}", remedy="shorten them")
    _note_too_long(table, too_long)
    return found


def decode_text(encoded: bytes) -> str:
    """Decode an item's text, with its columns and messages as lines, so that every Python release reads it alike."""
    return unicode.inert(_BOUNDARY.sub(b"\n", encoded.strip(b"\0\1\2\3")).decode(errors="replace"))


def table_cells(schema: ItemSchema, found: Sequence[items.Item]) -> tuple[NDArray[np.float32], NDArray[np.object_]]:
    """Return what the rows of a tabular campaign hold, in the order of its columns.

    Args:
        schema: A tabular schema, with or without named columns.
        found: `n` well-formed items.

    Returns:
        The unscaled numbers (n, p), with arrays flattened and NaN for a gap, and the names of the categories (n, q),
        with "" for a gap.
    """
    columns = schema.typed_columns()
    raw = [item.features for item in found]
    if records.is_table(columns):
        return records.decode_all(columns, raw)
    numbers = np.frombuffer(b"".join(raw), items.numpy_dtype(schema)).reshape(len(raw), math.prod(schema.shape))
    return numbers.astype(np.float32), np.empty((len(raw), 0), dtype=object)


def _room(table: Table, column: Column, column_count: int) -> int:
    """Return the bytes that an item reserves for a text or a name, so that the reference's script has no advantage."""
    profile = table.profiles[column.name]
    characters = _HEADROOM * max([1, profile.most_characters, *map(len, column.names)])
    if column.kind == "category":
        characters = max(characters, MIN_NAME_CHARACTERS)
    # A huge reference must still fit into one payload.
    item_limit = min(items.MAX_ITEM_BYTES, items.MAX_PAYLOAD_BYTES // table.count - _ITEM_OVERHEAD)
    in_any_script = min(BYTES_PER_CHARACTER * characters, item_limit // column_count)
    return max(in_any_script, characters, _HEADROOM * profile.longest)


def _with_classes(label: Column, declared: Sequence[str], report: Report) -> Column:
    """Append the classes that a label lacks. Each is reported, because it may be a typing error."""
    new = [name for name in dict.fromkeys(map(to_name, declared)) if name not in label.names]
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


def _note_too_long(table: Table, reasons: Sequence[str]) -> None:
    for reason in reasons[:_SHOWN_ROWS]:
        table.report(f"left out {reason}")
    if len(reasons) > _SHOWN_ROWS:
        table.report(f"left out {len(reasons) - _SHOWN_ROWS:,} more row(s) of {table.name} that are too long")


def _note_categories(table: Table, name: str, column: Column) -> set[str]:
    """Report a column's new categories, which may be typing errors, and return the spellings that mean a gap."""
    profile = table.profiles[name]
    # "None" can be an answer and "NA" a country, so they are gaps only where gaps are known to occur.
    gaps = set(MISSING if column.missing else table.gap_spellings).difference(column.names)
    spelled_out = sorted(profile.placeholders & (gaps - {""}))
    if spelled_out:
        table.report(f"column {name!r}: read as missing: {abbreviate(spelled_out)}")
    new = sorted((profile.names | profile.placeholders).difference(column.names, gaps))
    if new:
        table.report(f"column {name!r}: kept categories that the reference set lacks: {abbreviate(new)}")
    return gaps


def _to_item(schema: ItemSchema, columns: Sequence[Column], row: Row) -> items.Item:
    if records.is_table(columns):
        label = next((row[column.name] for column in with_role(columns, "label")), 0)
        return items.Item(records.encode(columns, row), label)
    values, labels = features.to_features(columns, [row], normalize=False)
    return items.Item(values.astype(items.numpy_dtype(schema)).tobytes(), int(labels[0]))


def _match_columns(table: Table, columns: tuple[Column, ...]) -> dict[str, Column]:
    """Return the campaign's columns, keyed by their names in `table`."""
    matched: dict[str, Column] = {}
    per_role = Counter(column.role for column in columns)
    for column in columns:
        name = column_roles.source_name(table.profiles, table.options, column, alone=per_role[column.role] == 1)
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
        convertible = pixels and not records.is_table(columns) and profile.kind in ("image", "array")
        matched[name] = replace(column, kind=profile.kind, dtype="uint8") if convertible else column
        resized = sum(count for size, count in profile.sizes.items() if size != shape[:2])
        if pixels and resized:
            table.report(f"resized {resized:,} image(s) to the campaign's {shape[1]} x {shape[0]} pixels")
        if pixels and len(shape) == 2 and profile.counts["color"]:
            table.report("converted color images to the campaign's grayscale")
    return matched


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
