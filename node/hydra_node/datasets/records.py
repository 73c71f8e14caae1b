"""Table rows as campaign items.

A campaign cannot list its categories in advance: the people whom its reference set lacks bring new ones. So an item is
a fixed-width record that spells them out. Its cells follow each other in the order of the columns:

    number      a little-endian float32; a gap is NaN
    date        its seconds since 1970 as a little-endian int64; a gap is the lowest value
    category    the name in UTF-8, padded with zeros to `column.shape[0]` bytes; a gap is the empty name
    array       its values as little-endian float32

A row has exactly one record. Otherwise copies could differ in ways that vanish from the dataset.
"""

import math
import re
import struct
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from hydra_node.datasets import dates, unicode
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.datasets.errors import InvalidDataError, TooLongError

_FLOAT = np.dtype("<f4")
_GAP = b"\x00\x00\xc0\x7f"  # one of the many NaNs
_DATE = struct.Struct("<q")
_NO_DATE = _DATE.pack(-(2**63))
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u200b\u2028-\u202e\u2060-\u2069\ufeff]")


def is_table(columns: Sequence[Column]) -> bool:
    """Return whether items with these columns are records. Arrays alone are stored as they are."""
    return any(column.kind in ("number", "category") for column in with_role(columns, "input"))


def size(columns: Sequence[Column]) -> int:
    """Return the bytes of one record. Raises InvalidDataError if a column cannot be part of one."""
    return sum(_width(column) for column in with_role(columns, "input"))


def encode(columns: Sequence[Column], cells: Row) -> bytes:
    """Return the record of a row.

    Args:
        columns: The campaign's columns.
        cells: The value of each input column. A category is given by its name, and a gap as None.

    Raises:
        InvalidDataError: A value does not fit its column.
    """
    parts = []
    for column in with_role(columns, "input"):
        value = cells[column.name]
        if column.kind == "category":
            parts.append(encode_name(column, value or ""))
        elif column.date:
            parts.append(_encode_date(column, value))
        elif value is None:
            parts.append(_GAP)
        else:
            numbers = np.asarray(value, _FLOAT)
            if not np.isfinite(numbers).all():
                raise InvalidDataError(f"column {column.name!r}: a value is not finite")
            parts.append((numbers + np.float32(0)).tobytes())  # adding zero turns -0.0 into 0.0
    return b"".join(parts)


def encode_name(column: Column, name: str) -> bytes:
    """Return the cell of a category. Raises InvalidDataError if no record can hold this name."""
    where = f"column {column.name!r}: {name[:60]!r}"
    portable = unicode.inert(name)
    if _CONTROL.search(name) or portable != unicode.normalize("NFC", portable.strip()):
        raise InvalidDataError(f"{where} is not a plain name", remedy="remove control and invisible characters")
    encoded = name.encode()
    if len(encoded) > _width(column):
        raise TooLongError(
            f"{where} has {len(encoded)} bytes", expected=f"at most {_width(column)}", remedy="abbreviate it"
        )
    return encoded.ljust(_width(column), b"\0")


def decode(columns: Sequence[Column], record: bytes) -> Row:
    """Return the cells, as `encode` takes them, of any `size(columns)` bytes."""
    cells: Row = {}
    for column, place in _places(columns):
        if column.kind == "category":
            cells[column.name] = _decode_name(record[place]) or None
        elif column.kind == "array":
            cells[column.name] = _decode_array(column, record[place])
        elif record[place] in (_GAP, _NO_DATE):
            cells[column.name] = None
        elif column.date:
            cells[column.name] = float(*_DATE.unpack(record[place]))
        else:
            cells[column.name] = np.frombuffer(record[place], _FLOAT).item()
    return cells


def decode_all(columns: Sequence[Column], found: Sequence[bytes]) -> tuple[NDArray[np.float32], NDArray[np.object_]]:
    """Return the numbers (n, p) and the category names (n, q) of `n` records. A gap is NaN or "".

    A date counts by its place in the week, in days. New data is later than any reference, and no less typical for it.
    """
    raw = np.frombuffer(b"".join(found), np.uint8).reshape(len(found), size(columns))
    numbers = [np.empty((len(found), 0), _FLOAT)]
    names = []
    for column, place in _places(columns):
        if column.kind == "category":
            names.append([_decode_name(record[place]) for record in found])
        elif column.date:
            seconds = raw[:, place].copy().view(_DATE.format)
            numbers.append(np.where(seconds < dates.EARLIEST, np.nan, seconds % dates.WEEK / dates.DAY))
        else:
            numbers.append(raw[:, place].copy().view(_FLOAT))
    return np.hstack(numbers, dtype=np.float32), np.array(names, object).reshape(len(names), len(found)).T


def is_canonical(columns: Sequence[Column], record: bytes) -> bool:
    """Return whether `size(columns)` untrusted bytes are the record of a row."""
    try:
        return encode(columns, decode(columns, record)) == record
    except InvalidDataError:
        return False


def complete_columns(columns: Sequence[Column], found: Iterable[bytes]) -> tuple[Column, ...]:
    """Return a campaign's columns with the categories and gaps that its accepted records add.

    Known names keep their indices. New ones follow, the most frequent first.
    """
    seen = {column.name: Counter[str]() for column in columns}
    with_gaps = {column.name for column in columns if column.missing}
    for record in found:
        for name, value in decode(columns, record).items():
            if value is None:
                with_gaps.add(name)
            elif isinstance(value, str):
                seen[name][value] += 1
    completed = []
    for column in columns:
        by_frequency = [name for name, _ in seen[column.name].most_common()]
        names = tuple(dict.fromkeys([*column.names, *by_frequency]))
        shape = () if column.kind == "category" else column.shape
        completed.append(replace(column, names=names, shape=shape, missing=column.name in with_gaps))
    return tuple(completed)


def _encode_date(column: Column, seconds: float | None) -> bytes:
    if seconds is None:
        return _NO_DATE
    if not dates.EARLIEST <= seconds <= dates.LATEST:
        raise InvalidDataError(f"column {column.name!r}: the date is outside the calendar")
    return _DATE.pack(int(seconds))


def _decode_array(column: Column, cell: bytes) -> NDArray[np.generic]:
    values = np.frombuffer(cell, _FLOAT).astype(np.float64)
    if column.dtype != "float32":
        # Processors disagree on what a number becomes that its integer type cannot hold.
        limits = np.iinfo(column.dtype)
        values = np.where((limits.min <= values) & (values <= limits.max), values, 0)
    return values.astype(column.dtype).reshape(column.shape)


def _decode_name(cell: bytes) -> str:
    return cell.rstrip(b"\0").decode(errors="replace")


def _places(columns: Sequence[Column]) -> Iterator[tuple[Column, slice]]:
    start = 0
    for column in with_role(columns, "input"):
        end = start + _width(column)
        yield column, slice(start, end)
        start = end


def _width(column: Column) -> int:
    if column.date:
        return _DATE.size
    if column.kind == "number":
        return _FLOAT.itemsize
    if column.kind == "array":
        return _FLOAT.itemsize * math.prod(column.shape)
    if column.kind == "category" and len(column.shape) == 1:
        return column.shape[0]
    raise InvalidDataError(
        f"column {column.name[:80]!r} cannot be part of a table", expected="numbers, arrays, or categories with a width"
    )
