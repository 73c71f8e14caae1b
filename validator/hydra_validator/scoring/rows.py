"""Validation of items, and their form after encoding."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields

import numpy as np
from numpy.typing import NDArray

from hydra_node.campaigns.policy import ItemSchema
from hydra_node.datasets import items

WRONG_SHAPE = "wrong-shape"
NOT_FINITE = "not-finite"
LABEL_OUT_OF_RANGE = "label-out-of-range"
NOT_TEXT = "not-text"

Features = NDArray[np.int8]
Integers = NDArray[np.int64]
Mask = NDArray[np.bool_]


@dataclass(frozen=True, slots=True)
class Rows:
    """`n` encoded items. They are integers, so that everything derived from them is exact.

    Attributes:
        labels: Class indices (n,).
        features: What an item means (n, d).
        fingerprints: What it looks like (n, variants, f). The first variant is the item as submitted, and the others
            undo transformations that could disguise a copy.
        tokens: An (n,) object array of a language model's token IDs and losses, (2, length) each; or of None.
    """

    labels: Integers
    features: Features
    fingerprints: Features
    tokens: NDArray[np.object_]

    def __len__(self) -> int:
        return len(self.labels)

    def take(self, which: Mask | Integers | slice) -> Rows:
        """Return the selected rows."""
        return Rows(*(getattr(self, field.name)[which] for field in fields(self)))

    @classmethod
    def join(cls, parts: Sequence[Rows]) -> Rows:
        """Concatenate at least one part."""
        return cls(*(np.concatenate([getattr(part, field.name) for part in parts]) for field in fields(cls)))


def find_fault(item: items.Item, schema: ItemSchema) -> str:
    """Return why an item does not fit the schema, or an empty string."""
    if len(item.features) != items.item_bytes(schema):
        return WRONG_SHAPE
    if schema.dtype == "f4" and not np.isfinite(np.frombuffer(item.features, "<f4")).all():
        return NOT_FINITE
    if not 0 <= item.label < schema.classes:
        return LABEL_OUT_OF_RANGE
    return NOT_TEXT if schema.modality == "text" and not _is_text(item.features) else ""


def _is_text(features: bytes) -> bool:
    try:
        text = features.rstrip(b"\0").decode("utf-8")
    except UnicodeDecodeError:
        return False
    return bool(text.strip()) and "\0" not in text
