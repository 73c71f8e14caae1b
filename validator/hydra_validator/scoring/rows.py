"""Validation of items, and their form after encoding."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields

import numpy as np
from numpy.typing import NDArray

from hydra_node.campaigns.policy import ItemSchema
from hydra_node.datasets import features, items
from hydra_node.datasets.columns import Column

WRONG_SHAPE = "wrong-shape"
NOT_FINITE = "not-finite"
LABEL_OUT_OF_RANGE = "label-out-of-range"
NOT_TEXT = "not-text"
NOT_CANONICAL = "not-canonical"
_AT_ONCE = 256  # items

Features = NDArray[np.int8]
Integers = NDArray[np.int64]
Mask = NDArray[np.bool_]


@dataclass(frozen=True, slots=True)
class Rows:
    """`n` encoded items. They are integers, so that everything derived from them is exact.

    Attributes:
        labels: Class indices (n,).
        features: What an item means (n, d). If it has a reply, the second half is that of the reply.
        fingerprints: What it looks like (n, variants, f). The first variant is the item as submitted, and the others
            undo transformations that could disguise a copy.
        invariants: What a partial edit leaves (n, c): the color histogram of a photo, and the numbers of a table row
            that also has categories. For other items, c is 0.
        tokens: An (n,) object array of a language model's token IDs and losses, (2, length) each; or of None.
    """

    labels: Integers
    features: Features
    fingerprints: Features
    invariants: Features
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


def find_faults(found: Sequence[items.Item], schema: ItemSchema) -> list[str]:
    """Return why each item does not fit the schema, or an empty string."""
    columns, size, faults = schema.typed_columns(), items.item_bytes(schema), []
    for start in range(0, len(found), _AT_ONCE):
        part = found[start : start + _AT_ONCE]
        joined = b"".join(item.features if len(item.features) == size else bytes(size) for item in part)
        values = np.frombuffer(joined, items.numpy_dtype(schema)).reshape(len(part), -1)
        checks = {
            WRONG_SHAPE: [len(item.features) == size for item in part],
            NOT_FINITE: np.isfinite(values).all(axis=1),
            LABEL_OUT_OF_RANGE: [0 <= item.label < schema.classes for item in part],
            NOT_TEXT: [schema.modality != "text" or _is_text(columns, row) for row in values],
            NOT_CANONICAL: features.is_canonical(columns, values),
        }
        faults += [next((fault for fault, passed in checks.items() if not passed[i]), "") for i in range(len(part))]
    return faults


def _is_text(columns: Sequence[Column], values: NDArray[np.uint8]) -> bool:
    try:
        texts = [part.tobytes().rstrip(b"\0").decode() for _, part in features.split(columns, values)]
    except UnicodeDecodeError:
        return False
    return bool(texts[-1].strip()) and not any("\0" in text for text in texts)
