"""From an item's raw values to a row of small integers, on which every signal works.

One encoder a modality. Whatever it does inside, what comes out is int8, so that everything behind it is exact
integer arithmetic and the same on every machine.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol, Self
from unicodedata import ucd_3_2_0

import numpy as np
from numpy.typing import NDArray
from sklearn.feature_extraction.text import HashingVectorizer

from hydra_node.campaigns.policy import ItemSchema

Values = NDArray[np.float32]
Features = NDArray[np.int8]

_PLACES = 1 << 20  # in a column's range, when its deviation is measured
_TEXT_FEATURES = 512
_TEXT_LENGTH = 400  # of an encoded text: single features seldom reach LIMIT
_TEXTS_AT_ONCE = 4096
LIMIT = 127  # the largest value of a feature; its negative is the smallest


class Encoder(Protocol):
    """Rows of raw values (n, width) in, rows of features (n, anything fixed) out."""

    def encode(self, values: Values) -> Features: ...


def fit(schema: ItemSchema, reference: Values) -> Encoder:
    """The encoder of the schema's modality; what it has to learn it learns from the reference set alone."""
    if schema.modality == "text":
        return TextEncoder()
    if schema.modality == "image":
        return PixelEncoder(schema.scale)
    return TableEncoder.fit(reference)


@dataclass(frozen=True, slots=True)
class PixelEncoder:
    """Pixels as they are: `scale` is the brightest, and becomes 127."""

    scale: float

    def encode(self, values: Values) -> Features:
        return _rounded(values.astype(np.float64) / self.scale * LIMIT)


@dataclass(frozen=True, slots=True)
class TableEncoder:
    """Each column around its mean in the reference, in units of `span`, which becomes 127.

    The span is the geometric mean of the column's range and five standard deviations: the range alone lets one extreme
    value flatten all others, the deviation alone lets a rare category outweigh whole columns.
    """

    centre: NDArray[np.float64]
    span: NDArray[np.float64]

    @classmethod
    def fit(cls, reference: Values) -> Self:
        low, high = reference.min(axis=0).astype(np.float64), reference.max(axis=0).astype(np.float64)
        width = np.where(high > low, high - low, 1.0)
        # Whole numbers sum exactly in any order.
        places = np.rint((reference - low) / width * _PLACES).astype(np.int64)
        mean = places.sum(axis=0) / len(places) / _PLACES
        variance = (places * places).sum(axis=0) / len(places) / _PLACES**2 - mean * mean
        spread = np.sqrt(np.maximum(variance, 0))
        return cls(low + mean * width, np.where(spread > 0, width * np.sqrt(5 * spread), width))

    def encode(self, values: Values) -> Features:
        return _rounded((values - self.centre) / self.span * LIMIT)


@dataclass(frozen=True, slots=True)
class TextEncoder:
    """UTF-8 bytes, filled with zeros, by the pieces of three to five letters in them.

    Their square-rooted counts are hashed into 512 features (Weinberger et al. 2009) and brought to one length. It knows
    spelling, not meaning.
    """

    def encode(self, values: Values) -> Features:
        texts = [decode_text(row.astype(np.uint8).tobytes()) for row in values]
        hashed = HashingVectorizer(analyzer="char_wb", ngram_range=(3, 5), n_features=_TEXT_FEATURES, norm=None)
        encoded = np.zeros((len(texts), _TEXT_FEATURES), dtype=np.int8)
        for start in range(0, len(texts), _TEXTS_AT_ONCE):
            counts = hashed.transform(texts[start : start + _TEXTS_AT_ONCE]).toarray()
            # The squared length is the sum of the counts: whole numbers, exact in any order.
            length = np.sqrt(np.abs(counts).sum(axis=1, keepdims=True))
            rooted = np.sign(counts) * np.sqrt(np.abs(counts))
            encoded[start : start + len(counts)] = _rounded(rooted / np.maximum(length, 1) * _TEXT_LENGTH)
        return encoded


def decode_text(features: bytes) -> str:
    """Decode an item's text so that every Python release finds the same words and cases in it.

    Releases differ in their Unicode version, so characters added since 3.2 become private-use ones, which are inert.
    """
    text = features.rstrip(b"\0").decode(errors="replace")
    if text.isascii():
        return text
    return "".join(chr(0xF0000 + ord(each) % 0xFFFE) if ucd_3_2_0.category(each) == "Cn" else each for each in text)


def _rounded(values: NDArray[np.float64]) -> Features:
    # Sums, products, quotients and rint are exactly rounded by IEEE 754: the same on every machine.
    return np.clip(np.rint(values), -LIMIT, LIMIT).astype(np.int8)
