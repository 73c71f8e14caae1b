"""Items as rows of exact integers.

Two honest validators must reach the same integers on different machines. So an encoder turns features into small
integers first, and everything after it (distances, ranks, votes) is integer arithmetic.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from hydra_node.campaigns.policy import ItemSchema
from hydra_node.datasets.items import Item, item_hash
from hydra_validator.scoring.encoders import Encoder, Features, Values

WRONG_SHAPE = "wrong-shape"
NOT_FINITE = "not-finite"
LABEL_OUT_OF_RANGE = "label-out-of-range"
NOT_TEXT = "not-text"

Integers = NDArray[np.int64]
Mask = NDArray[np.bool_]


@dataclass(frozen=True, slots=True)
class Rows:
    """`n` well-formed items of `d` features."""

    features: Features  # (n, d)
    labels: Integers  # (n,)
    order: Integers  # (n,) place of each row by content hash: breaks ties, and nobody chooses it cheaply

    def __len__(self) -> int:
        return len(self.labels)

    def take(self, which: Mask | Integers) -> Rows:
        return Rows(self.features[which], self.labels[which], self.order[which])


@dataclass(frozen=True, slots=True)
class Decoded:
    """Every item of a list, well formed or not; `faults[i]` is "" or the reason why row `i` is all zeros."""

    values: Values  # (n, width) as stored, neither scaled nor encoded
    labels: Integers
    hashes: tuple[bytes, ...]
    faults: tuple[str, ...]


def decode(items: Sequence[Item], schema: ItemSchema) -> Decoded:
    """Check each item against the schema. Never raises on bad items."""
    width = math.prod(schema.shape)
    values = np.zeros((len(items), width), dtype=np.float32)
    labels = np.full(len(items), -1, dtype=np.int64)
    faults = []
    for i, item in enumerate(items):
        row, fault = _values(item, schema, width)
        faults.append(fault)
        if not fault:
            values[i] = row
            labels[i] = item.label
    return Decoded(values, labels, tuple(item_hash(item) for item in items), tuple(faults))


def encode(parts: Sequence[Decoded], encoder: Encoder) -> Rows:
    """All items of `parts` in order, with `order` taken over all of them."""
    hashes = [digest for part in parts for digest in part.hashes]
    order = np.empty(len(hashes), dtype=np.int64)
    order[sorted(range(len(hashes)), key=lambda i: (hashes[i], i))] = np.arange(len(hashes))
    return Rows(
        np.concatenate([encoder.encode(part.values) for part in parts]),
        np.concatenate([part.labels for part in parts]),
        order,
    )


def join(first: Rows, second: Rows) -> Rows:
    """`first` before `second`, in tie-breaking too."""
    return Rows(
        np.concatenate([first.features, second.features]),
        np.concatenate([first.labels, second.labels]),
        np.concatenate([first.order, second.order + 1 + first.order.max(initial=-1)]),
    )


def _values(item: Item, schema: ItemSchema, width: int) -> tuple[Values, str]:
    dtype = np.dtype("u1") if schema.dtype == "u1" else np.dtype("<f4")
    nothing = np.empty(0, dtype=np.float32)
    if len(item.features) != width * dtype.itemsize:
        return nothing, WRONG_SHAPE
    values = np.frombuffer(item.features, dtype=dtype).astype(np.float32)
    if not np.isfinite(values).all():
        return nothing, NOT_FINITE
    if not 0 <= item.label < schema.classes:
        return nothing, LABEL_OUT_OF_RANGE
    if schema.modality == "text" and not _is_text(item.features):
        return nothing, NOT_TEXT
    return values, ""


def _is_text(features: bytes) -> bool:
    try:
        text = features.rstrip(b"\0").decode("utf-8")
    except UnicodeDecodeError:
        return False
    return bool(text.strip()) and "\0" not in text
