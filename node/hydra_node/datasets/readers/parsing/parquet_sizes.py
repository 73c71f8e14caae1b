"""Measure what the rows of a Parquet file expand to, without expanding them.

Parquet stores a repeated value once, and a run of equal values as a count, so a few kilobytes can hold a list of
gigabytes. pyarrow reads whole rows, and has no limit on its memory. So numbers are counted by the file's footer, and
strings are first read as the indices into their dictionary.
"""

import io
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from hydra_node.datasets.columns import MAX_ROW_BYTES
from hydra_node.datasets.readers.parsing import thrift

_MEASURED_BYTES = 8 * 1024 * 1024  # at a time
_OFFSET_BYTES = 4
# The least that a value takes in memory. An INT32 may stand for a single byte.
_WIDTHS = {"BOOLEAN": 1 / 8, "INT32": 1, "INT64": 8, "INT96": 8, "FLOAT": 4, "DOUBLE": 8, "BYTE_ARRAY": _OFFSET_BYTES}
# The numbers of fields and encodings in https://github.com/apache/parquet-format/blob/master/src/main/thrift/parquet.thrift
_ROW_GROUPS, _COLUMNS, _METADATA, _ENCODINGS, _VALUES, _BYTES = 4, 1, 3, 2, 5, 6
_DICTIONARY_ENCODINGS = frozenset({2, 8})
_DELTA_ENCODINGS = frozenset({6, 7})  # which pyarrow cannot read as a dictionary


class Expansion(NamedTuple):
    """What the lists and the repeated strings of a Parquet file take in memory, in bytes.

    Attributes:
        total: A lower bound for all rows together.
        widest: The sum of each column's largest cell, in the row group where that sum is greatest.
    """

    total: int
    widest: int


class _Chunk(NamedTuple):
    """One column's part of a row group: its number of `values`, its uncompressed `size`, and its `encodings`."""

    values: int
    size: int
    encodings: frozenset[int]


def measure(path: Path, limit: int) -> Expansion:
    """Return what a Parquet file expands to. Measuring stops once the total exceeds `limit`.

    Raises:
        ValueError: A list expands to more than a row may have.
    """
    footer = _read_footer(path)
    # Without the types that Arrow has noted. pyarrow aborts if it is to read a part of an extension type.
    plain = footer.replace(b"ARROW:schema", b"ARROW:unused")
    metadata = pq.read_metadata(pa.BufferReader(b"PAR1" + plain + len(plain).to_bytes(4, "little") + b"PAR1"))
    leaves = [metadata.schema.column(index) for index in range(metadata.num_columns)]
    suspects = [i for i, leaf in enumerate(leaves) if leaf.max_repetition_level or leaf.physical_type == "BYTE_ARRAY"]
    total = widest = earlier_rows = 0
    for group, chunks in enumerate(_chunks(footer) if suspects else ()):
        rows, width = metadata.row_group(group).num_rows, 0
        for index in suspects if rows else ():
            leaf, chunk = leaves[index], chunks[index]
            fixed = int(chunk.values * _WIDTHS.get(leaf.physical_type, leaf.length))
            # A value that is stored in full, such as a long recording, is left to the checks of its own kind.
            most = max(MAX_ROW_BYTES, chunk.size + _OFFSET_BYTES)
            if fixed > most * rows:
                raise _too_large(f"a row from row {earlier_rows + 1} on", leaf.path, fixed // rows)
            total += fixed
            if total <= limit and leaf.physical_type == "BYTE_ARRAY" and _may_expand(chunk):
                sizes = _cell_sizes(path, metadata, group, index, chunk)
                if sizes.max(initial=0) > most:
                    raise _too_large(f"row {earlier_rows + sizes.argmax() + 1}", leaf.path, int(sizes.max()))
                total, width = total + int(sizes.sum()), width + int(sizes.max(initial=0))
            if total > limit:
                return Expansion(total, widest)
        widest, earlier_rows = max(widest, width), earlier_rows + rows
    return Expansion(total, widest)


def _too_large(row: str, path: str, size: int) -> ValueError:
    return ValueError(
        f"{row} expands to {size:,} bytes in column {path.partition('.')[0]!r}, but a row may have at most "
        f"{MAX_ROW_BYTES // 2**20} MiB; shorten that list, or save the file without the column"
    )


def _read_footer(path: Path) -> bytes:
    with path.open("rb") as file:
        file.seek(-8, os.SEEK_END)
        length = int.from_bytes(file.read(4), "little")
        file.seek(-8 - length, os.SEEK_END)
        return file.read(length)


def _chunks(footer: bytes) -> Iterator[list[_Chunk]]:
    """Yield the chunks of each row group. pyarrow's own `RowGroupMetaData.column` aborts on some corrupt footers."""
    for group in thrift.read_struct(io.BytesIO(footer))[_ROW_GROUPS]:
        described = (column[_METADATA] for column in group[_COLUMNS])
        yield [_Chunk(each[_VALUES], each[_BYTES], frozenset(each[_ENCODINGS])) for each in described]


def _may_expand(chunk: _Chunk) -> bool:
    """Return whether a chunk has a dictionary, and would be large if all its values were as long as that can be."""
    has_dictionary = bool(chunk.encodings & _DICTIONARY_ENCODINGS) and not chunk.encodings & _DELTA_ENCODINGS
    return has_dictionary and chunk.values * chunk.size > MAX_ROW_BYTES


def _cell_sizes(path: Path, metadata: Any, group: int, index: int, chunk: _Chunk) -> NDArray[np.int64]:
    """Return the bytes of the strings in each row of a chunk, as far as its writer has used a dictionary."""
    rows = 1 + _MEASURED_BYTES * metadata.row_group(group).num_rows // (chunk.size + _OFFSET_BYTES * chunk.values)
    sizes, known = [np.zeros(0, np.int64)], None
    with closing(pq.ParquetReader()) as reader:
        reader.open(path, metadata=metadata, read_dictionary=[index], buffer_size=_MEASURED_BYTES, pre_buffer=False)
        for batch in reader.iter_batches(rows, [group], [index], use_threads=False):
            strings, ends = _innermost(batch.column(0))
            if not isinstance(strings, pa.DictionaryArray):  # decimals
                break
            # `to_numpy` would import pandas, which takes longer than all of this.
            lengths = np.from_dlpack(pc.binary_length(strings.dictionary))
            is_valid = np.from_dlpack(strings.indices.is_valid().cast(pa.uint8())).view(np.bool_)
            taken = np.zeros(len(strings), np.int32)
            taken[is_valid] = lengths[np.from_dlpack(strings.indices.drop_null()).view(np.int32)]
            before = np.cumulative_sum(taken, dtype=np.int64, include_initial=True)
            sizes.append(np.diff(before[ends]))
            # pyarrow adds the values that are stored in full to the dictionary, which would then hold the whole chunk.
            if known not in (None, len(lengths)):
                break
            known = len(lengths)
    return np.concatenate(sizes)


def _innermost(cells: Any) -> tuple[Any, NDArray[np.int64]]:
    """Return the values within a column that has a single leaf, and the offsets at which its rows start and end."""
    ends = np.arange(len(cells) + 1)
    while pa.types.is_nested(cells.type):
        if isinstance(cells, pa.StructArray):
            cells = cells.field(0)
        else:
            cells, ends = cells.values, np.from_dlpack(cells.offsets)[ends].astype(np.int64)
    return cells, ends
