"""Encode contributed rows as *items*, byte strings that a campaign can hash, score and pay for one by one.

An item holds a cell for each of the campaign's columns, in their order: a little-endian uint32 length, then the bytes
that `cells` specifies. The length 0xFFFFFFFF stands for a missing value. The items of one submission are packed into a
*payload*, the DAG-CBOR map `{"items": [item, ...]}`.

A row has exactly one valid encoding. Otherwise a contributor could be paid for copies that differ only in their bytes.
"""

import hashlib
import struct
from collections.abc import Iterable, Sequence
from typing import Any

from hydra_node.datasets import cells
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError, MalformedSubmissionError
from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.ipfs.ipld import dag

MAX_ITEMS = 100_000
MAX_PAYLOAD_BYTES = 256 * 1024 * 1024
MAX_ITEM_BYTES = 2 * 1024 * 1024
MAX_CLASSES = 100_000
OVERHEAD_BYTES = 64
"""The most bytes that `pack` adds for each item."""
_LENGTH = struct.Struct("<I")
_MISSING = 0xFFFFFFFF
_OTHER_VALUES = 8  # of a payload: its map, key and list
_HASH_DOMAIN = b"hydra-item-2"
_CELL_ERRORS = (ValueError, struct.error, RecursionError)

Item = bytes
"""One row of data in the canonical bytes in which it is submitted to a campaign, hashed and scored."""

Cells = dict[str, Any]
"""An item's values by column name. They have the types of a `Row`'s, with two exceptions.

Categories are given by name, and an image as uint8 pixels `(height, width)` or `(height, width, 3)`.
"""


def max_bytes(columns: Sequence[Column]) -> int:
    """Return the most bytes that an encoded row with these columns can take.

    Raises:
        InvalidDataError: A column sets no limit, or the total exceeds MAX_ITEM_BYTES.
    """
    size = sum(_LENGTH.size + cells.max_bytes(column) for column in columns)
    if size > MAX_ITEM_BYTES:
        raise InvalidDataError(
            f"an item could have {size:,} bytes",
            expected=f"at most {MAX_ITEM_BYTES:,}",
            remedy="lower --image-size or --text-bytes, or --drop columns",
        )
    return size


def payload_limit(item_bytes: int, count: int) -> int:
    """Return the most bytes that a submission's file may take, if it has `count` items of at most `item_bytes` each."""
    return min(count * (item_bytes + OVERHEAD_BYTES) + 2**16, MAX_PAYLOAD_BYTES)


def is_optional(column: Column) -> bool:
    """Return whether a column's value may be missing."""
    is_table_cell = column.role == "input" and column.kind in ("number", "category")
    return is_table_cell or column.role in ("unused", "prompt", "system", "tools")


def encode(columns: Sequence[Column], values: Cells) -> Item:
    """Validate a row, and encode it as the canonical bytes in which it is submitted to a campaign.

    Args:
        columns: The campaign's columns.
        values: The row's values. A missing one is None or absent.

    Raises:
        TooLongError: A value exceeds its column's limit.
        InvalidDataError: A value does not fit its column otherwise.
    """
    encoded = []
    for column in columns:
        value = values.get(column.name)
        if value is None and not is_optional(column):
            raise InvalidDataError(f"column {column.name!r}: the value is missing")
        try:
            encoded.append(None if value is None else cells.encode(column, value))
        except _CELL_ERRORS as error:
            raise InvalidDataError(f"column {column.name!r}: {error}") from error
    return join(encoded)


def decode(columns: Sequence[Column], item: Item) -> Cells:
    """Validate an untrusted encoded row, and return its values by column name.

    Raises:
        InvalidDataError: A value does not fit its column, or `encode` would not give these very bytes.
    """
    values = parse(columns, item)
    if encode(columns, values) != item:
        raise InvalidDataError("the item is not in its canonical form")
    return values


def parse(columns: Sequence[Column], item: Item) -> Cells:
    """Return the values of an encoded row that was validated earlier. This is faster than `decode`."""
    values = {}
    for column, cell in zip(columns, split(columns, item).values(), strict=True):
        try:
            values[column.name] = None if cell is None else cells.parse(column, cell)
        except _CELL_ERRORS as error:
            raise InvalidDataError(f"column {column.name!r}: {error}") from error
    return values


def join(encoded: Iterable[bytes | None]) -> Item:
    """Concatenate already encoded cells into the bytes of one row, without validating them. None is a missing value."""
    return b"".join(_LENGTH.pack(_MISSING) if cell is None else _LENGTH.pack(len(cell)) + cell for cell in encoded)


def split(columns: Sequence[Column], item: Item) -> dict[str, bytes | None]:
    """Divide an encoded row into the bytes of its cells, by column name, without validating them.

    Raises:
        InvalidDataError: The lengths of the cells do not add up to that of the row.
    """
    encoded: dict[str, bytes | None] = {}
    end = 0
    for column in columns:
        start = end + _LENGTH.size
        length = int.from_bytes(item[end:start], "little")
        if length == _MISSING:
            end = start
            encoded[column.name] = None
        else:
            end = start + length
            encoded[column.name] = item[start:end]
    if end != len(item):
        raise InvalidDataError("the item does not consist of one cell for each column")
    return encoded


def check(columns: Sequence[Column], items: Sequence[Item]) -> None:
    """Validate encoded rows against a campaign's columns. Raises MalformedSubmissionError for the first invalid one."""
    for index, item in enumerate(items):
        try:
            decode(columns, item)
        except InvalidDataError as error:
            raise MalformedSubmissionError(f"item {index}: {error.what}", expected=error.expected) from error


def item_hash(item: Item) -> bytes:
    """Return the SHA-256 hash of an encoded row, which is its leaf in the Merkle tree of its submission."""
    return hashlib.sha256(_HASH_DOMAIN + item).digest()


def pack(items: Sequence[Item]) -> bytes:
    """Serialize encoded rows as one DAG-CBOR file, the payload of a submission or of a campaign's reference set.

    Raises:
        MalformedSubmissionError: There are no items, or more than MAX_ITEMS.
    """
    if not 1 <= len(items) <= MAX_ITEMS:
        raise MalformedSubmissionError(f"payload has {len(items)} items", expected=f"1 to {MAX_ITEMS}")
    return dag.encode({"items": list(items)})


def unpack(data: bytes, *, max_items: int = MAX_ITEMS) -> tuple[Item, ...]:
    """Split a submission's untrusted file into its encoded rows. The rows are not validated, so each can fail alone.

    Args:
        data: The file, as `pack` writes it.
        max_items: The most rows that it may hold.

    Raises:
        MalformedSubmissionError: The file is too large, or is not a list of byte strings.
    """
    if len(data) > MAX_PAYLOAD_BYTES:
        raise MalformedSubmissionError(f"payload has {len(data)} bytes", expected=f"at most {MAX_PAYLOAD_BYTES}")
    try:
        node = dag.decode(data, max_items + _OTHER_VALUES)
    except MalformedNodeError as error:
        raise MalformedSubmissionError(f"payload: {error.what}", expected=error.expected) from error
    if not isinstance(node, dict) or set(node) != {"items"}:
        raise MalformedSubmissionError("payload: wrong fields", expected="items")
    entries: Any = node["items"]
    if not isinstance(entries, list) or not all(isinstance(entry, bytes) for entry in entries):
        raise MalformedSubmissionError("payload: its items are not a list of byte strings")
    if not 1 <= len(entries) <= max_items:
        raise MalformedSubmissionError(f"payload has {len(entries)} items", expected=f"1 to {max_items}")
    return tuple(entries)
