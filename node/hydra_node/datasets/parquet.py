"""Encode and decode the *shards* of a dataset, small Parquet files with one compressed, plain-encoded page per column.

Numbers are float64 (NaN if missing), categories int32 (-1 if missing), arrays, tokens and clips little-endian bytes,
other lists JSON. Without nesting or dictionaries, the page headers bound the decoded size of an untrusted shard.
"""

import io
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from hydra_node.datasets import audio
from hydra_node.datasets.columns import MAX_COLUMNS, MAX_ROW_BYTES, ChatMessage, Column, ColumnValues, Row
from hydra_node.datasets.errors import InvalidDataError, MalformedManifestError

MAX_SHARD_BYTES = 2 * MAX_ROW_BYTES
MAX_SHARD_ROWS = 4096
_TYPES = {"number": pa.float64(), "category": pa.int32(), "text": pa.string(), "messages": pa.string()}
_SCALARS = {"number": "d", "category": "i"}
_ELEMENTS = {"tokens": "<i4", "audio": "<i2"}
_OBJECT_BYTES = 64
# The Thrift PageHeader of a plain v1 data page: uncompressed size, compressed size and value count. pyarrow allocates
# what this header claims, whatever the footer says, and has no option to limit it.
_INT = rb"\x15([\x80-\xff]{0,4}[\x00-\x7f])"
_PAGE_HEADER = re.compile(rb"\x15\x00%b%b\x2c%b\x15\x00\x15\x06\x15\x06(?:\x1c\x00)?\x00\x00" % (_INT, _INT, _INT))


def to_cell(column: Column, value: Any) -> Any:
    """Convert one value of a row to the number or the bytes that a Parquet shard stores for it.

    Raises:
        InvalidDataError: An array has the wrong shape, or a category's index is out of range.
    """
    if value is None:
        return {"number": math.nan, "category": -1}.get(column.kind)
    match column.kind:
        case "text":
            return value.encode()
        case "messages" | "words" | "categories" | "tags":
            return msgspec.json.encode(value)
        case "tokens" | "audio":
            return np.asarray(value, _ELEMENTS[column.kind]).tobytes()
        case "array" if np.shape(value) == column.shape:
            return np.asarray(value, column.dtype).tobytes()
    if column.kind == "array" or (column.kind == "category" and not 0 <= value < len(column.names)):
        raise InvalidDataError(f"column {column.name!r}: invalid value", expected=column.describe())
    return value


def table_of_cells(columns: Sequence[Column], cells: Sequence[Sequence[Any]]) -> Any:
    """Return some rows as an Arrow table with the schema of a shard. `cells` has the `to_cell` results of each row."""
    return pa.table([list(values) for values in zip(*cells, strict=True)], schema=_schema(columns))


def table_of_values(columns: Sequence[Column], batch: Mapping[str, ColumnValues]) -> Any:
    """Return some rows, given by column, as an Arrow table with the schema of a shard. Raises like `to_cell`."""
    schema = _schema(columns)
    arrays = []
    for column, field in zip(columns, schema, strict=True):
        distinct, codes = batch[column.name]
        cells = distinct if column.kind in ("number", "text") else [to_cell(column, value) for value in distinct]
        arrays.append(pa.array(cells, field.type).take(codes))
    return pa.table(arrays, schema=schema)


def row_sizes(table: Any) -> NDArray[np.int64]:
    """Return about how many bytes each row of a shard's table takes before compression."""
    sizes = np.full(len(table), 8 * table.num_columns, np.int64)
    for column in table.columns:
        if not pa.types.is_primitive(column.type):
            sizes += pc.binary_length(column).fill_null(0).to_numpy()
    return sizes


def encode(table: Any) -> bytes:
    """Return the Parquet file for one shard of a dataset, given its rows as `table_of_cells` returns them."""
    sink = pa.BufferOutputStream()
    pq.write_table(
        table.combine_chunks(),
        sink,
        compression="zstd",
        use_dictionary=False,
        write_statistics=False,
        store_schema=False,
        data_page_version="1.0",
        data_page_size=MAX_SHARD_BYTES,
    )
    return bytes(sink.getvalue())


class ParquetShard:
    """One untrusted Parquet shard of a dataset, decoded into memory, where it takes about `nbytes`.

    Args:
        columns: The dataset's columns.
        data: The shard's file.
        count: The number of rows that it must have.

    Raises:
        MalformedManifestError: The file is invalid, expands too much, or has other columns or rows.
    """

    def __init__(self, columns: Sequence[Column], data: bytes, count: int) -> None:
        try:
            footer = pq.ParquetFile(pa.BufferReader(data), thrift_container_size_limit=MAX_COLUMNS + 1).metadata
            if footer.num_row_groups != 1 or not footer.num_rows == count <= MAX_SHARD_ROWS:
                raise ValueError("wrong number of rows")
            file = pq.ParquetFile(_CheckedPages(data, count), metadata=footer, pre_buffer=False)
            if not file.schema_arrow.equals(_schema(columns)):
                raise ValueError("its columns differ from the manifest")
            table = next(file.iter_batches(count, use_threads=False))
            if len(table) != count:
                raise ValueError("wrong number of rows")
            self._columns = [(column, _cells(column, table[i])) for i, column in enumerate(columns)]
        except (ValueError, OSError, StopIteration, NotImplementedError) as error:
            raise MalformedManifestError(f"invalid dataset shard: {error}") from error
        objects = sum(8 if column.kind in _SCALARS else count + 8 for column in columns)
        self.nbytes: int = table.get_total_buffer_size() + objects * _OBJECT_BYTES

    def row(self, index: int) -> Row:
        """Return the row at `index` within this shard. Raises MalformedManifestError if a value does not fit its
        column.
        """
        try:
            return {column.name: _from_cell(column, cells[index]) for column, cells in self._columns}
        except (ValueError, RecursionError, msgspec.DecodeError) as error:
            raise MalformedManifestError(f"invalid value in a dataset shard: {error}") from error


def _schema(columns: Sequence[Column]) -> Any:
    return pa.schema(pa.field(c.name, _TYPES.get(c.kind, pa.binary()), c.kind not in _SCALARS) for c in columns)


class _CheckedPages(io.BytesIO):
    """A file that validates each column chunk as pyarrow reads it.

    Locating the chunks in advance is unsafe: `RowGroupMetaData.column` aborts the process on some corrupt footers.
    """

    def __init__(self, data: bytes, count: int) -> None:
        super().__init__(data)
        self._count = count
        self._total = 0

    def read(self, size: int | None = -1) -> bytes:
        chunk = super().read(size)
        header = _PAGE_HEADER.match(chunk)
        if header is None or header.end() + _varint(header[2]) != len(chunk) or _varint(header[3]) != self._count:
            raise ValueError("a column is not a single plain-encoded page")
        self._total += max(_varint(header[1]), len(chunk), 8 * self._count)
        if self._total > MAX_SHARD_BYTES:
            raise ValueError(f"it expands to more than {MAX_SHARD_BYTES:,} bytes")
        return chunk


def _varint(data: bytes) -> int:
    """Decode a nonnegative zigzag varint."""
    return sum((byte & 0x7F) << 7 * i for i, byte in enumerate(data)) >> 1


def _cells(column: Column, array: Any) -> Any:
    if column.kind in _SCALARS:
        return np.frombuffer(array.buffers()[1], _SCALARS[column.kind], len(array)).copy().data
    return array.view(pa.binary()).to_pylist()


def _from_cell(column: Column, cell: Any) -> Any:
    if cell is None or column.kind == "image":
        return cell
    if column.kind == "number":
        return None if math.isnan(cell) else cell
    if column.kind == "category":
        if not -1 <= cell < len(column.names):
            raise ValueError(f"column {column.name!r} has no category {cell}")
        return None if cell < 0 else cell
    if column.kind == "array":
        return np.frombuffer(cell, column.dtype).reshape(column.shape)
    if column.kind in _ELEMENTS:
        return audio.from_bytes(cell) if column.kind == "audio" else np.frombuffer(cell, "<i4")
    return cell.decode() if column.kind == "text" else _from_json(column, cell)


def _from_json(column: Column, cell: bytes) -> list[Any]:
    if column.kind == "messages":
        return msgspec.json.decode(cell, type=list[ChatMessage])
    if column.kind == "words":
        return msgspec.json.decode(cell, type=list[str])
    indices = msgspec.json.decode(cell, type=list[int])
    if not all(0 <= index < len(column.names) for index in indices):
        raise ValueError(f"column {column.name!r} refers to a category that it does not have")
    return indices
