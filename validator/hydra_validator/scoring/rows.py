"""Validation of items, and their form after encoding."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import features, items
from hydra_node.datasets.columns import Column
from hydra_node.protocol.campaigns.item_schema import ItemSchema

WRONG_SHAPE = "wrong-shape"
NOT_FINITE = "not-finite"
LABEL_OUT_OF_RANGE = "label-out-of-range"
NOT_TEXT = "not-text"
NOT_CANONICAL = "not-canonical"
LIMIT = 127
"""The largest magnitude of a feature."""
_MAX_CELLS = 256
_AT_ONCE = 256  # items

Features = NDArray[np.int8]
Integers = NDArray[np.int64]
Mask = NDArray[np.bool_]
Values = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Rows:
    """`n` encoded items. Features are integers, so that distances between them are exact.

    Attributes:
        labels: Class indices (n,).
        features: What an item means (n, d). If it has a reply, the second half is that of the reply.
        appearance: What it looks like (n, f): a text's spelling, a photo's thumbnail, or else the features.
        content: An (n,) object array of what a copy shares with its source: an `alignment.Photo`, or the hashes of a
            text's words or a row's cells.
        texture: The measures (n, k) that `coherence` needs: a photo's sharpness and grain, a row's categories and
            numbers, or what `TextEncoder` finds when it reads a text forward and backward.
        signature: The vectors (n, s) by which the sources of copies are searched. If s is 0, `appearance` is used.
        absurd: Mask (n,) of the items that are obviously worthless, like an image of one color.
        language: The ISO 639 code (n,) of a text, once its submission is known, and otherwise "".
        thin: Mask (n,) of the items whose class has too few reference examples. The scorer sets it, like `language`.
    """

    labels: Integers
    features: Features
    appearance: Features
    content: NDArray[np.object_]
    texture: Values
    signature: Features
    absurd: Mask
    language: NDArray[np.object_]
    thin: Mask

    @classmethod
    def of(
        cls, found: Sequence[items.Item], features: Features, appearance: Features, content: Sequence[object]
    ) -> Rows:
        """Assemble the rows of sound items without texture and signature. Encoders `replace` those that they know."""
        return cls(
            labels=np.array([item.label for item in found]),
            features=features,
            appearance=appearance,
            content=np.fromiter(content, object),
            texture=np.zeros((len(found), 0)),
            signature=np.zeros((len(found), 0), np.int8),
            absurd=np.zeros(len(found), np.bool_),
            language=np.full(len(found), "", object),
            thin=np.zeros(len(found), np.bool_),
        )

    def __len__(self) -> int:
        return len(self.labels)

    def take(self, which: Mask | Integers | slice) -> Rows:
        """Return the selected rows."""
        return Rows(*(getattr(self, field.name)[which] for field in fields(self)))

    @classmethod
    def join(cls, parts: Sequence[Rows]) -> Rows:
        """Concatenate at least one part."""
        return cls(*(np.concatenate([getattr(part, field.name) for part in parts]) for field in fields(cls)))


def to_features(values: Values) -> Features:
    """Round and clip `values`. IEEE 754 defines the result, so it is the same on every machine."""
    return np.clip(np.rint(values), -LIMIT, LIMIT).astype(np.int8)


def hash_tokens(tokens: Iterable[str]) -> NDArray[np.uint32]:
    """Return the distinct hashes of words or cells, sorted."""
    return np.array(sorted({zlib.crc32(token.encode()) for token in tokens}), np.uint32)


def hash_cells(cells: Iterable[object]) -> NDArray[np.uint32]:
    """Return the hashes of a row's first cells, each with its place. None matches anything, so it is left out."""
    first = itertools.islice(cells, _MAX_CELLS)
    return hash_tokens(f"{place} {cell}" for place, cell in enumerate(first) if cell is not None)


def find_faults(found: Sequence[items.Item], schema: ItemSchema) -> list[str]:
    """Return why each item does not fit the schema, or an empty string."""
    columns = schema.typed_columns()
    size = items.item_bytes(schema)
    faults = []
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
