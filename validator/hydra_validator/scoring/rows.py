"""`Rows`, the arrays of features into which a campaign's items are encoded, and helpers to build them."""

import itertools
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields

import numpy as np
from numpy.typing import NDArray

LIMIT = 127
"""The largest magnitude of a feature, which is stored as int8."""
_MAX_CELLS = 256

Features = NDArray[np.int8]
"""The int8 feature vectors (n, d) of `n` items."""
Integers = NDArray[np.int64]
Mask = NDArray[np.bool_]
Values = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Rows:
    """`n` items of a campaign, encoded as the arrays on which the scorer's checks work. Each array has one row per
    item.

    Features are integers, so that distances between them are exact.

    Attributes:
        labels: Class indices (n,).
        features: What an item means (n, d), such as its embedding. If it has a reply, the second half is the reply's.
        appearance: What it looks like (n, f): a text's spelling, a thumbnail of a photo or of a spectrogram, or else
            the features.
        content: An (n,) object array of what a copy shares with its source: a `photo_alignment.Photo`, a
            `fingerprints.Fingerprint`, or the hashes of a text's words or a row's cells. A `FeatureStore` replaces the
            first two by a `StoredDetail`.
        texture: The measures (n, k) by which `coherence` finds noise: a photo's sharpness and grain, a row's categories
            and numbers, how much a recording's spectrum moves, or how much better a text reads forward than backward.
        signature: The vectors (n, s) by which the sources of copies are searched. If s is 0, `appearance` is used.
        absurd: A mask (n,) of the items that are obviously worthless, like an image of one color.
        language: The ISO 639 code (n,) of a text, once its submission is known, and otherwise "".
        rare: A mask (n,) of the items whose class has too few reference examples. The scorer sets it, like `language`.
    """

    labels: Integers
    features: Features
    appearance: Features
    content: NDArray[np.object_]
    texture: Values
    signature: Features
    absurd: Mask
    language: NDArray[np.object_]
    rare: Mask

    @classmethod
    def of(cls, labels: Integers, features: Features, appearance: Features, content: Sequence[object]) -> Rows:
        """Return encoded items with the given arrays, and with empty or false values in all other fields.

        Encoders set those that they know with `dataclasses.replace`.
        """
        return cls(
            labels=labels,
            features=features,
            appearance=appearance,
            content=np.fromiter(content, object),
            texture=np.zeros((len(labels), 0)),
            signature=np.zeros((len(labels), 0), np.int8),
            absurd=np.zeros(len(labels), np.bool_),
            language=np.full(len(labels), "", object),
            rare=np.zeros(len(labels), np.bool_),
        )

    def __len__(self) -> int:
        return len(self.labels)

    def take(self, which: Mask | Integers | slice) -> Rows:
        """Return the encoded items that a mask, an array of indices or a slice selects."""
        return Rows(*(getattr(self, field.name)[which] for field in fields(self)))

    def put(self, start: int, rows: Rows) -> None:
        """Overwrite the items from the index `start` on with `rows`, in place."""
        for field in fields(self):
            getattr(self, field.name)[start : start + len(rows)] = getattr(rows, field.name)

    @classmethod
    def join(cls, parts: Sequence[Rows]) -> Rows:
        """Concatenate one or more groups of encoded items into one."""
        return cls(*(np.concatenate([getattr(part, field.name) for part in parts]) for field in fields(cls)))


def to_features(values: Values) -> Features:
    """Round `values` and clip them to int8 features.

    IEEE 754 defines the result, so it is the same on every machine.
    """
    return np.clip(np.rint(values), -LIMIT, LIMIT).astype(np.int8)


def hash_tokens(tokens: Iterable[str]) -> NDArray[np.uint32]:
    """Return the sorted, distinct CRC-32 hashes of words or cells, by which the overlap of two items is measured."""
    return np.array(sorted({zlib.crc32(token.encode()) for token in tokens}), np.uint32)


def hash_cells(cells: Iterable[object]) -> NDArray[np.uint32]:
    """Return the hashes of a table row's first 256 cells, each with its column, by which copied rows are found.

    A cell that is None is left out, so that blanking it does not make a copy look new.
    """
    first = itertools.islice(cells, _MAX_CELLS)
    return hash_tokens(f"{place} {cell}" for place, cell in enumerate(first) if cell is not None)
