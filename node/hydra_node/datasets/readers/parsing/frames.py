"""Read data in memory: a pandas or polars DataFrame, a pyarrow Table, or a Hugging Face `Dataset` or `DatasetDict`.

Each becomes an Arrow table, which is read like a Parquet file. It is not written to a temporary file, because the rows
may be private, and because the file's bytes would differ between library versions, so that a repeated request would pay
for a second job.
"""

import hashlib
import json
import sys
from collections.abc import Mapping
from functools import partial
from typing import Any, Protocol, runtime_checkable

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from hydra_node.datasets import audio, images
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers.batches.rows import MAX_BYTES, Batches, RowBatch
from hydra_node.datasets.readers.parsing import arrow
from hydra_node.datasets.readers.parsing.archives import explain_read_errors

_BATCH_ROWS = 256
_MAX_PIECE_ROWS = 4096  # each may repeat a long category, which the table stores only once


@runtime_checkable
class ArrowExportable(Protocol):
    """A table that implements Arrow's PyCapsule interface. Unlike a mere stream, it can be read more than once."""

    def __arrow_c_stream__(self) -> object: ...
    def __len__(self) -> int: ...


class HuggingFaceData(Protocol):
    """A `datasets.Dataset` or `DatasetDict`, for type checkers."""

    def with_format(self) -> object: ...


InMemoryData = ArrowExportable | HuggingFaceData


class Frame(str):
    """A snapshot of data in memory, which is also its own name, and so passes wherever a path does. See `to_frame`.

    The name has a hash of the rows and the class names, which is the same in every process.

    Attributes:
        label: What messages call the data, such as "the DataFrame".
        splits: An Arrow table for each split. Data without splits has one, named "".
    """

    __slots__ = ("label", "splits")
    label: str
    splits: Mapping[str, Any]


def is_in_memory(data: object) -> bool:
    """Return whether `to_frame` can convert `data`."""
    is_hugging_face = _is_instance(data, "datasets", "Dataset") or _is_instance(data, "datasets", "DatasetDict")
    return is_hugging_face or isinstance(data, ArrowExportable)


def to_frame(data: Any, position: int | None = None) -> Frame:
    """Take a snapshot of data in memory. Messages include its `position` in a list. Raises InvalidDataError."""
    name = f"the {type(data).__name__}"
    if position is not None:
        name += f" at index {position}"
    if not is_in_memory(data):
        raise InvalidDataError(f"{name} cannot be read", expected="a path, a DataFrame or a datasets.Dataset")
    with explain_read_errors(name):
        if _is_instance(data, "datasets", "DatasetDict"):
            splits = {str(split): _from_hugging_face(data[split], name) for split in sorted(data, key=str)}
        elif _is_instance(data, "datasets", "Dataset"):
            splits = {"": _from_hugging_face(data, name)}
        elif _is_instance(data, "pandas", "DataFrame"):
            splits = {"": _from_pandas(data, name)}
        else:
            splits = {"": pa.RecordBatchReader.from_stream(data).read_all()}
        frame = Frame(f"data in memory {_digest(splits, name)[:24]}")
    frame.label = name
    frame.splits = splits
    return frame


def read_split(table: Any, name: str) -> Batches:
    """Read one of a frame's Arrow tables, which messages call `name`."""
    size = min(_MAX_PIECE_ROWS, 1 + MAX_BYTES * len(table) // (1 + table.nbytes))
    pieces = arrow.written_out(table.schema, table.to_batches(size))
    return arrow.to_batches(table.schema, ((piece, piece.nbytes) for piece in pieces), name)


def _is_instance(data: object, library: str, class_name: str) -> bool:
    """Like `isinstance`, without importing the library: whoever has one of its objects has imported it already."""
    return isinstance(data, getattr(sys.modules.get(library), class_name, ()))


def _digest(splits: Mapping[str, Any], name: str) -> str:
    # The values are hashed, not Arrow's bytes. Those depend on chunks, on the order of a categorical's dictionary and
    # on library versions, so that equal rows would escrow a second reward.
    digest = hashlib.sha256()
    for split, table in splits.items():
        digest.update(json.dumps([split, arrow.declared_classes(table.schema)]).encode())
        for batch in read_split(table, f"{name}, split {split!r}" if split else name):
            digest.update(_as_json(batch))
    return digest.hexdigest()


def _as_json(batch: RowBatch) -> Any:
    """Return a buffer with what `json.dumps` writes for each row in turn."""
    text = partial(pa.scalar, type=pa.large_string())
    parts = [pa.repeat(text("{"), len(batch))]
    for place, (name, cells) in enumerate(batch.columns.items()):
        parts += [text(f"{', ' if place else ''}{json.dumps(name)}: "), cells.to_json()]
    rows = pc.binary_join_element_wise(*parts, text("}"), text(""))
    return rows.buffers()[2][: pc.sum(pc.binary_length(rows)).as_py()]


def _from_pandas(data: Any, name: str) -> Any:
    columns = []
    for level, title in enumerate(data.index.names):
        index = data.index.get_level_values(level)
        is_row_number = title is None and index.dtype.kind in "iu"
        is_also_a_column = title in data.columns and index.to_series(data.index).equals(data[title])
        if not is_row_number and not is_also_a_column:
            columns.append((f"__index_level_{level}__" if title is None else title, index))
    columns.extend(data.items())

    arrays = []
    for title, column in columns:
        try:
            arrays.append(_from_pandas_column(column))
        except (pa.ArrowException, TypeError, OverflowError) as error:
            raise InvalidDataError(
                f"{name}, column {title!r}: its values have different types, or one that a file cannot hold",
                remedy='drop it, or convert it, as with .astype("string"); give an image as its path or its bytes',
            ) from error
    return pa.Table.from_arrays(arrays, [str(title) for title, _ in columns])


def _from_pandas_column(column: Any) -> Any:
    value_type = getattr(column.dtype, "categories", column).dtype.name
    if value_type.startswith(("interval", "period")):  # Arrow would turn the month 2024-01 into the number 648
        return pa.array(column.astype("string"))
    if value_type == "object":
        array = pa.array([_plain(cell) for cell in column], from_pandas=True)
        if pa.types.is_temporal(array.type) and array.drop_null().to_pylist() != list(column.dropna()):
            raise TypeError("Arrow has changed a value")  # among dates, it takes the number 5 for a day in 1970
        return array
    return pa.array(column.copy(deep=True))  # or Arrow would share memory that the user can still change


def _plain(cell: Any) -> Any:
    if isinstance(cell, set | frozenset):
        return sorted(cell)  # a set's order differs between processes, and the digest must not
    return cell.tolist() if isinstance(cell, np.ndarray) else cell


def _from_hugging_face(data: Any, name: str) -> Any:
    if data.format["type"] == "custom":
        raise InvalidDataError(f"{name} has a transform, which would be ignored", remedy="apply it with .map() instead")
    if not data.format["output_all_columns"]:  # columns that `set_format` hides must not be published
        data = data.select_columns([each for each in data.column_names if each in data.format["columns"]])
    # Unlike `data.data`, a slice has the rows that remain after `select`, `filter` and `shuffle`, in their order.
    table = data.with_format("arrow")[:]
    for column, feature in data.features.items():
        if _is_instance(feature, "datasets", "Image") or _is_instance(feature, "datasets", "Audio"):
            batches = table.select([column]).to_batches(_BATCH_ROWS)
            chunks = [_load_files(feature, batch[column], name) for batch in batches]
            table = table.set_column(
                table.column_names.index(column), column, pa.chunked_array(chunks, feature.pa_type)
            )
    return table.replace_schema_metadata(data.features.arrow_schema.metadata)


def _load_files(feature: Any, cells: Any, name: str) -> Any:
    """Return the cells of an `Image` or `Audio` column with the contents of the files that they name."""
    decode = audio.decode if _is_instance(feature, "datasets", "Audio") else images.decode
    loaded = feature.embed_storage(cells)
    for cell in loaded.filter(cells.field("bytes").is_null()).drop_null().to_pylist():
        try:
            decode(cell["bytes"])
        except InvalidDataError as error:  # a stranger's dataset can name any private file, which would be published
            raise InvalidDataError(f"{name} refers to the file {cell['path']!r}: {error.what}") from error
    return loaded
