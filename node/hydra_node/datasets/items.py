"""The submission format: fixed-shape items packed into one dag-cbor payload.

    {"schema": {"dtype": "u1" | "f4", "shape": [8, 8], "scale": 16, "classes": 10},
     "items": [[features, label], ...]}

`features` holds the raw bytes of one array (C order, little-endian). Model inputs are the features divided by `scale`.
For a table with named columns, those bytes are a record: see `records`.
Payloads are untrusted input, so every size is bounded.
"""

import hashlib
import math
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import records
from hydra_node.datasets.columns import Column, abbreviate, check_columns
from hydra_node.datasets.errors import MalformedManifestError, MalformedSubmissionError
from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.ipfs.ipld import dag

MAX_ITEMS = 100_000
MAX_PAYLOAD_BYTES = 256 * 1024 * 1024
MAX_ITEM_BYTES = 1024 * 1024
MAX_DIMENSIONS = 4
MAX_CLASSES = 100_000
_VALUES_PER_ITEM = {"items": 3, "boxes": 1}  # a pair, its features and its label; or one ciphertext
_OTHER_VALUES = 64  # the maps, the schema
_MAX_REPORTED_ITEMS = 10

_HASH_DOMAIN = b"hydra-item-1"


class SchemaLike(Protocol):
    """Any object with the fields of a `Schema`, such as a campaign policy's item schema."""

    @property
    def dtype(self) -> str: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    @property
    def scale(self) -> float: ...
    @property
    def classes(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Schema:
    """The format of every item: `dtype` is "u1" or "f4" (little-endian), and labels are in `range(classes)`."""

    dtype: str
    shape: tuple[int, ...]
    scale: float
    classes: int

    def __post_init__(self) -> None:
        if self.dtype not in ("u1", "f4"):
            raise MalformedSubmissionError(f"schema: unsupported dtype {self.dtype!r}", expected='"u1" or "f4"')
        positive = all(type(n) is int and n > 0 for n in self.shape)
        if not positive or not 1 <= len(self.shape) <= MAX_DIMENSIONS or item_bytes(self) > MAX_ITEM_BYTES:
            raise MalformedSubmissionError(
                f"schema: invalid shape {list(self.shape)[:8]}",
                expected=f"1 to {MAX_DIMENSIONS} positive sizes, at most {MAX_ITEM_BYTES} bytes per item",
            )
        if type(self.scale) not in (int, float) or not (math.isfinite(self.scale) and self.scale > 0):
            raise MalformedSubmissionError(f"schema: invalid scale {self.scale!r}", expected="a positive number")
        if type(self.classes) is not int or not 1 <= self.classes <= MAX_CLASSES:
            raise MalformedSubmissionError(f"schema: invalid classes {self.classes!r}", expected=f"1 to {MAX_CLASSES}")

    @classmethod
    def of(cls, schema: SchemaLike) -> "Schema":
        return cls(schema.dtype, tuple(schema.shape), schema.scale, schema.classes)

    @classmethod
    def from_node(cls, node: object) -> "Schema":
        if not isinstance(node, dict) or set(node) != {"dtype", "shape", "scale", "classes"}:
            raise MalformedSubmissionError("schema: wrong fields", expected="dtype, shape, scale, classes")
        if not isinstance(node["shape"], list):
            raise MalformedSubmissionError("schema: shape is not a list")
        return cls(node["dtype"], tuple(node["shape"]), node["scale"], node["classes"])

    def to_node(self) -> dict[str, dag.Node]:
        """Return the dag-cbor node. Integral scales are encoded as integers, so equal schemas have equal bytes."""
        scale = int(self.scale) if float(self.scale).is_integer() else self.scale
        return {"dtype": self.dtype, "shape": list(self.shape), "scale": scale, "classes": self.classes}


def columns_of(schema: SchemaLike, columns: Sequence[Column]) -> tuple[Column, ...]:
    """Check that `columns` encode to `schema` and return them, or an array `X` and a label `y` if there are none.

    Raises MalformedManifestError or InvalidDataError.
    """
    from hydra_node.datasets.features import encoded_columns, feature_shape  # imports the image decoders

    columns = columns or (
        Column("X", "array", shape=schema.shape, dtype=numpy_dtype(schema).name, scale=schema.scale),
        Column("y", "category", "label", names=tuple(map(str, range(schema.classes)))),
    )
    check_columns(columns)
    encoded = {column.name for column in encoded_columns(columns)}
    others = [(column.kind, column.role, len(column.names)) for column in columns if column.name not in encoded]
    is_labeled = others == [("category", "label", schema.classes)]
    is_unlabeled = not others and schema.classes == 1
    if records.is_table(columns):
        only_inputs = all(column.role in ("input", "label") for column in columns)
        fits = only_inputs and schema.dtype == "u1" and schema.shape == (records.size(columns),)
    else:
        fits = feature_shape(columns, normalize=False) == schema.shape
    if not (is_labeled or is_unlabeled) or not fits:
        raise MalformedManifestError("the columns do not match the item schema")
    return tuple(columns)


def numpy_dtype(schema: SchemaLike) -> np.dtype[Any]:
    return np.dtype("u1") if schema.dtype == "u1" else np.dtype("<f4")


def item_bytes(schema: SchemaLike) -> int:
    """Return the size of one item's features, in bytes."""
    return math.prod(schema.shape) * (1 if schema.dtype == "u1" else 4)


@dataclass(frozen=True, slots=True)
class Item:
    """One example: raw feature bytes and a class index, which is 0 in unlabeled data."""

    features: bytes
    label: int


class Payload(NamedTuple):
    """An unpacked submission."""

    schema: Schema
    items: tuple[Item, ...]


def pack(schema: SchemaLike, items: Sequence[Item]) -> bytes:
    """Encode items deterministically. Raises MalformedSubmissionError for items that `unpack` would reject."""
    validated = Schema.of(schema)
    if not 1 <= len(items) <= MAX_ITEMS:
        raise MalformedSubmissionError(f"payload has {len(items)} items", expected=f"1 to {MAX_ITEMS}")
    check(validated, items)
    return dag.encode({"schema": validated.to_node(), "items": [[item.features, item.label] for item in items]})


def unpack(
    data: bytes, *, max_items: int = MAX_ITEMS, schema: SchemaLike | None = None, check_items: bool = True
) -> Payload:
    """Decode a payload, which must match `schema` if given. Raises MalformedSubmissionError.

    With `check_items=False`, the caller validates lengths, values and labels, and can reject items individually.
    """
    if len(data) > MAX_PAYLOAD_BYTES:
        raise MalformedSubmissionError(f"payload has {len(data)} bytes", expected=f"at most {MAX_PAYLOAD_BYTES}")
    found, pairs = decode_payload(data, "items", schema, max_items)
    is_pair = (isinstance(pair, list) and list(map(type, pair)) == [bytes, int] for pair in pairs)
    _require_all(is_pair, "not a pair of bytes and an integer")
    items = tuple(Item(*pair) for pair in pairs)
    if check_items:
        check(found, items)
    return Payload(found, items)


def decode_payload(data: bytes, field: str, schema: SchemaLike | None, max_items: int) -> tuple[Schema, list[Any]]:
    """Return a payload's schema and the unchecked list in its `field`, which is "items" or, if sealed, "boxes"."""
    try:
        node = dag.decode(data, max_items * _VALUES_PER_ITEM[field] + _OTHER_VALUES, allow_links=False)
    except MalformedNodeError as error:
        raise MalformedSubmissionError(f"payload: {error.what}", expected=error.expected) from error
    if not isinstance(node, dict) or set(node) != {"schema", field}:
        raise MalformedSubmissionError("payload: wrong fields", expected=f"schema, {field}")
    found = Schema.from_node(node["schema"])
    if schema is not None and found != Schema.of(schema):
        raise MalformedSubmissionError(f"schema mismatch: {found}", expected=str(Schema.of(schema)))
    entries = node[field]
    if not isinstance(entries, list) or not 1 <= len(entries) <= max_items:
        count = len(entries) if isinstance(entries, list) else "no list of"
        raise MalformedSubmissionError(f"payload has {count} {field}", expected=f"1 to {max_items}")
    return found, entries


def check(schema: SchemaLike, items: Sequence[Item]) -> None:
    """Raise MalformedSubmissionError for wrong feature lengths, non-finite values or out-of-range labels."""
    length = item_bytes(schema)
    _require_all((len(item.features) == length for item in items), f"features are not {length} bytes long")
    _require_all((0 <= item.label < schema.classes for item in items), f"label is not in 0..{schema.classes - 1}")
    if schema.dtype == "f4":
        is_finite = (np.isfinite(np.frombuffer(item.features, "<f4")).all() for item in items)
        _require_all(is_finite, "features are not finite")


def _require_all(is_valid: Iterable[object], reason: str) -> None:
    bad = [str(index) for index, valid in enumerate(is_valid) if not valid]
    if bad:
        raise MalformedSubmissionError(f"{len(bad)} items ({abbreviate(bad, _MAX_REPORTED_ITEMS)}): {reason}")


def item_hash(item: Item) -> bytes:
    """Return the SHA-256 of the domain tag, the label (big-endian int64) and the features.

    The campaign fixes the schema. Never raises: labels beyond int64 are hashed as decimal text in a separate domain.
    """
    if -(2**63) <= item.label < 2**63:
        prefix = _HASH_DOMAIN + struct.pack(">q", item.label)
    else:
        prefix = _HASH_DOMAIN + b"-big" + str(item.label).encode() + b":"
    return hashlib.sha256(prefix + item.features).digest()


def to_arrays(schema: SchemaLike, items: Sequence[Item]) -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    """Convert validated items to scaled features `(n, *shape)` and labels `(n,)`."""
    raw = np.frombuffer(b"".join(item.features for item in items), numpy_dtype(schema))
    features = raw.reshape((len(items), *schema.shape)).astype(np.float32) / np.float32(schema.scale)
    return features, np.array([item.label for item in items], dtype=np.int64)
