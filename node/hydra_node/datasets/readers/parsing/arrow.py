"""Turn the record batches of an Arrow table, from a Parquet file or from memory, into batches of untyped rows."""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers.batches.rows import MAX_BYTES, Batches, RowBatch
from hydra_node.datasets.readers.parsing.headers import require_unique

_MAX_BATCH_ROWS = 1 << 16
_CALENDAR_ARRAYS = (pa.Date32Array, pa.Date64Array, pa.TimestampArray, pa.DurationArray)
_LISTS = (pa.ListType, pa.LargeListType, pa.FixedSizeListType, pa.ListViewType, pa.LargeListViewType, pa.MapType)
_WITHOUT_VIEWS = {pa.string_view().id: pa.large_string(), pa.binary_view().id: pa.large_binary()}  # as polars has them


def written_out(schema: Any, pieces: Iterable[Any]) -> Iterator[Any]:
    """Yield record batches without dictionaries and views, so that their sizes are known.

    Otherwise each has the size of a whole dictionary, however few or many of its values the rows take.
    """
    if not any(map(_is_compact, schema.types)):
        return iter(pieces)
    return (pa.record_batch(list(map(_written_out, piece.columns)), schema.names) for piece in pieces)


def _is_compact(arrow_type: Any) -> bool:
    """Return whether a type is a dictionary or a view, or has one at any depth of its lists and objects."""
    if isinstance(arrow_type, pa.BaseExtensionType):
        return _is_compact(arrow_type.storage_type)
    if isinstance(arrow_type, (pa.StructType, *_LISTS)):
        return any(_is_compact(arrow_type.field(index).type) for index in range(arrow_type.num_fields))
    return pa.types.is_dictionary(arrow_type) or arrow_type.id in _WITHOUT_VIEWS


def _written_out(cells: Any) -> Any:
    # Only the leaves are cast. Arrow's cast of a whole list corrupts a field that is null in every row.
    if not _is_compact(cells.type):
        return cells
    while isinstance(cells, pa.ExtensionArray):
        cells = cells.storage
    if isinstance(cells, pa.DictionaryArray):
        return _written_out(cells.dictionary).take(cells.indices)
    if isinstance(cells, pa.StructArray):
        fields = [_written_out(cells.field(index)) for index in range(cells.type.num_fields)]
        return pa.StructArray.from_arrays(fields, [each.name for each in cells.type], mask=cells.is_null())
    if isinstance(cells, pa.MapArray):
        offsets = cells.offsets.to_numpy()
        pairs = _written_out(cells.values[offsets[0] : offsets[-1]])
        return pa.MapArray.from_arrays(offsets - offsets[0], *pairs.flatten(), mask=cells.is_null())
    if isinstance(cells.type, _LISTS):
        offsets = np.cumulative_sum(pc.list_value_length(cells).fill_null(0).to_numpy(), include_initial=True)
        return pa.LargeListArray.from_arrays(offsets, _written_out(cells.flatten()), mask=cells.is_null())
    return cells.cast(_WITHOUT_VIEWS[cells.type.id])


def to_batches(schema: Any, pieces: Iterable[tuple[Any, int]], source_name: str) -> Batches:
    """Turn the small record batches of an Arrow table into batches, with names for Hugging Face's `ClassLabel`s.

    Each of the `pieces` is `written_out`, and comes with its size in bytes.
    """
    require_unique(schema.names)
    changes: dict[str, Callable[[Any], Any]] = {
        name: partial(_name_classes, names=names) for name, names in declared_classes(schema).items()
    }
    changes |= {each.name: _without_nulls for each in schema if _is_list_of_objects(each.type)}
    start = 1
    for joined in _joined(pieces):
        joined.validate(full=True)  # Parquet's reader does not check that strings are UTF-8
        numbers = range(start, start + len(joined))
        batch = RowBatch.of_arrays(schema.names, joined.columns, f"{source_name}, row ", numbers)
        for name, column in zip(schema.names, joined.columns, strict=True):
            _check_calendar(column, name, batch.where)
        yield batch.replace({name: batch.columns[name].replace(change) for name, change in changes.items()})
        start = numbers.stop


def _check_calendar(column: Any, name: str, where: Callable[[int], str]) -> None:
    """Refuse a date or a duration that Arrow can hold and Python cannot, before any later step converts it."""
    if column.null_count == len(column) or not isinstance(column, _CALENDAR_ARRAYS):
        return
    ticks = column.view(f"int{column.type.bit_width}")
    for row in (pc.index(ticks, extreme).as_py() for extreme in pc.min_max(ticks).values()):
        try:
            column[row].as_py()
        except OverflowError as error:
            raise InvalidDataError(
                f"{where(row)}, column {name!r} cannot be read: its time is outside the years 1 to 9999",
                remedy="replace each such value, like a database's infinity, with an empty cell",
            ) from error


def _joined(pieces: Iterable[tuple[Any, int]]) -> Iterator[Any]:
    """Concatenate record batches into larger ones."""
    pending, size, count = [], 0, 0
    for piece, nbytes in pieces:
        if not len(piece):
            continue
        pending.append(piece)
        size, count = size + nbytes, count + len(piece)
        if size >= MAX_BYTES or count >= _MAX_BATCH_ROWS:
            yield pa.concat_batches(pending)
            pending, size, count = [], 0, 0
    if pending:
        yield pa.concat_batches(pending)


def _is_list_of_objects(arrow_type: Any) -> bool:
    return isinstance(arrow_type, pa.ListType | pa.LargeListType) and pa.types.is_struct(arrow_type.value_type)


def _without_nulls(value: Any) -> Any:
    """Remove the null fields that Parquet gives each object. A tool call would gain the arguments of other tools."""
    if isinstance(value, dict):
        return {name: _without_nulls(each) for name, each in value.items() if each is not None}
    if isinstance(value, list):
        return list(map(_without_nulls, value))
    return value


def class_names(schema: Any) -> dict[str, tuple[str, ...]]:
    """Return the class names that an Arrow schema declares, by column."""
    return {column: tuple(names.values()) for column, names in declared_classes(schema).items()}


def declared_classes(schema: Any) -> dict[str, dict[int, str]]:
    """Return the names by index for each column that Hugging Face's metadata calls a `ClassLabel` or a list of them."""
    info = json.loads((schema.metadata or {}).get(b"huggingface", "{}")).get("info", {})
    classes = {}
    for column in schema.names:
        feature = (info.get("features") or {}).get(column)
        match feature:
            case {"feature": item} | [item]:
                feature = item
        if isinstance(feature, dict) and feature.get("_type") == "ClassLabel":
            names = feature["names"]
            counts = Counter[Any](names)  # ImageNet has two classes called "crane"
            classes[column] = {i: f"{name} ({i})" if counts[name] > 1 else str(name) for i, name in enumerate(names)}
    return classes


def _name_classes(value: Any, names: dict[int, str]) -> Any:
    if isinstance(value, list):
        return [names.get(index) for index in value]
    return names.get(value)
