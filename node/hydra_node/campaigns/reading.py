"""Conversion of users' data to a campaign's fixed-shape items."""

import logging
from collections import Counter
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from hydra_node.campaigns.policy import ItemSchema
from hydra_node.datasets import features, items
from hydra_node.datasets.columns import Column, abbreviate, to_node, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, Report, roles
from hydra_node.datasets.readers.table import Table, open_table

_ITEM_OVERHEAD = 128
"""Upper bound on the bytes that framing and encryption add to an item."""
_log = logging.getLogger(__name__)


def infer_schema(table: Table, *, text_bytes: int | None = None, image_size: int | None = None) -> dict[str, Any]:
    """Return the `ItemSchema` fields for a reference set.

    Args:
        table: The reference set.
        text_bytes: Maximum length of a text or conversation. The default is twice the longest in its column.
        image_size: Side to resize images to. The default is their most common size, reduced to 128 pixels.

    Raises:
        InvalidDataError: The data is not suitable for a campaign.
    """
    columns = tuple(table.infer_columns(keep_unused=False).values())
    inputs, labels = features.encoded_columns(columns), with_role(columns, "label")
    first, dtype = inputs[0], features.raw_dtype(inputs)
    if is_text := first.kind in ("text", "messages"):
        inputs = [replace(c, shape=(text_bytes or 2 * max(1, table.profiles[c.name].longest),)) for c in inputs]
    elif first.kind == "image" and image_size:
        inputs = [replace(first, shape=(image_size, image_size, *first.shape[2:]))]
    if labels and len(labels[0].names) < 2:
        raise InvalidDataError(
            f"{table.name} has only one class", remedy=f"add another, or for texts pass --drop {labels[0].name}"
        )
    shape = features.feature_shape(inputs, normalize=False)
    return {
        "modality": "text" if is_text else "image" if dtype == "u1" and len(shape) > 1 else "tabular",
        "dtype": dtype,
        "shape": shape,
        "scale": {"image": 255, "array": first.scale}.get(first.kind, 1),
        "classes": len(labels[0].names) if labels else 1,
        "columns": to_node(inputs + labels),
    }


def read_items(
    path: Path, schema: ItemSchema, options: ReadOptions | None = None, report: Report = _log.info
) -> list[items.Item]:
    """Read a file, folder or archive as a campaign's items. See `to_items`."""
    with open_table(path, options or ReadOptions(), report) as table:
        return to_items(table, schema)


def to_items(table: Table, schema: ItemSchema) -> list[items.Item]:
    """Convert a table to items, matching columns and classes by name and resizing images. Raises InvalidDataError."""
    size = items.item_bytes(items.Schema.of(schema))
    if table.count > (limit := min(items.MAX_ITEMS, items.MAX_PAYLOAD_BYTES // (size + _ITEM_OVERHEAD))):
        raise InvalidDataError(f"{table.name} has {table.count:,} items", expected=f"at most {limit:,} of this size")
    matched = _match_columns(table, schema.typed_columns())
    if extra := [name for name in table.profiles if name not in matched]:
        table.report(f"left out columns that the campaign does not collect: {abbreviate(extra)}")
    columns, found = tuple(matched.values()), []
    for where, row in table.rows(matched):
        try:
            values, label = features.to_features(columns, [row], normalize=False)
        except InvalidDataError as error:
            raise InvalidDataError(f"{where}, {error.what}", expected=error.expected) from error
        found.append(items.Item(values.astype(items.numpy_dtype(schema)).tobytes(), int(label[0])))
    return found


def _match_columns(table: Table, columns: tuple[Column, ...]) -> dict[str, Column]:
    """Return the campaign's columns, keyed by their names in `table`."""
    matched: dict[str, Column] = {}
    per_role = Counter(column.role for column in columns)
    for column in columns:
        name = _source_name(table, column, alone=per_role[column.role] == 1)
        if name not in table.profiles or name in matched:
            raise InvalidDataError(
                f"{table.name} has no column {name or column.name!r}",
                expected=f"the campaign's columns {abbreviate([each.name for each in columns], 20)}",
                remedy="rename or convert yours; --label, --text and --image name single columns",
            )
        if name != column.name:
            table.report(f"using column {name!r} as {column.name!r}")
        profile, shape = table.profiles[name], column.shape
        pixels = column.kind == "image" or (column.dtype == "uint8" and len(shape) > 1 and shape[2:] in ((), (3,)))
        # Image files and pixel arrays are interchangeable.
        convertible = pixels and profile.kind in ("image", "array")
        matched[name] = replace(column, kind=profile.kind, dtype="uint8") if convertible else column
        if pixels and (resized := sum(count for size, count in profile.sizes.items() if size != shape[:2])):
            table.report(f"resized {resized:,} image(s) to the campaign's {shape[1]} x {shape[0]} pixels")
        if pixels and len(shape) == 2 and profile.counts["color"]:
            table.report("converted color images to the campaign's grayscale")
    return matched


def _source_name(table: Table, column: Column, *, alone: bool) -> str:
    """Return the name of `column` in `table`. If it is `alone` in its role, the table may call it anything."""
    options = table.options
    given = {"label": options.label, "input": options.text or options.image}.get(column.role, "") if alone else ""
    if given or column.name in table.profiles:
        return given or column.name
    if similar := [name for name in table.profiles if name.casefold() == column.name.casefold()]:
        return similar[0]
    if column.role == "label":
        return roles.find_label(table.profiles, options)
    if not alone or column.kind in ("number", "category"):
        return ""
    kinds = ("image", "array") if column.kind in ("image", "array") else (column.kind,)
    assigned = roles.assign(table.profiles, options).items()
    found = [name for name, (kind, role) in assigned if kind in kinds and role == column.role]
    return found[0] if len(found) == 1 else ""
