"""Encoding of well-formed items as `Rows`, with pretrained models or, without any, by built-in rules."""

from __future__ import annotations

import hashlib
import itertools
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self
from unicodedata import ucd_3_2_0

import imagehash
import numpy as np
from numpy.typing import NDArray
from PIL import Image
from sklearn.feature_extraction.text import HashingVectorizer

from hydra_node.campaigns.policy import FLUENCY_TOKENS, ItemSchema
from hydra_node.campaigns.reading import table_cells
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.features import ROLE_MARKS, split
from hydra_node.datasets.items import Item, numpy_dtype
from hydra_node.inference.roles import Models
from hydra_validator.scoring.rows import Features, Rows

if TYPE_CHECKING:
    from hydra_node.inference.models import LanguageModel

Values = NDArray[np.float32]

LIMIT = 127
"""The largest magnitude of a feature."""
_PLACES = 1 << 20  # in a column's range, when its deviation is measured
_TEXT_FEATURES = 512
_TEXT_LENGTH = 400  # of an encoded text: single features seldom reach LIMIT
_HASH_SIDE, _THUMBNAIL_SIDE, _HASHED_SIDE = 12, 48, 34  # the center of a thumbnail stays inside it when rotated
_COLOR_BINS = 16  # per channel
_VIEWS = (
    *((degrees, _HASHED_SIDE, 0, 0) for degrees in range(0, 90, 9)),
    *((0, side, 0, 0) for side in (38, 42)),
    *((0, 36, right, down) for right in (-1, 0, 1) for down in (-1, 0, 1)),
)
"""Rotation in degrees, side and offset of the hashed square; a wider one undoes a crop. Each is also reflected."""
_SHIFTS = range(1, _THUMBNAIL_SIDE - _HASHED_SIDE, 2)
_TURNS = (Image.Transpose.FLIP_LEFT_RIGHT, Image.Transpose.ROTATE_90, Image.Transpose.ROTATE_270)
_BOUNDARY = re.compile(rb"[\0-\3]+")
_SYSTEM, _ASSISTANT = (re.compile(ROLE_MARKS[role].encode() + rb"[^\0-\3]*") for role in ("system", "assistant"))


class Encoder:
    """Encodes the items of one campaign.

    Args:
        schema: The form of its items.
        models: Its pretrained models, which must suit the schema's modality.
        reference: Its well-formed reference set, from which the scale of table columns is learned.
        seed: Selects the part of long texts that the language model reads.
    """

    def __init__(self, schema: ItemSchema, models: Models, reference: Sequence[Item], seed: int) -> None:
        self._schema, self._models, self._seed = schema, models, seed
        self._table = TableEncoder.fit(self._values(reference)) if schema.modality == "tabular" else None

    @property
    def is_raw(self) -> bool:
        """Whether the features are an item's own numbers."""
        return self._models.encoder is None and self._schema.modality != "text"

    def encode(self, items: Sequence[Item]) -> Rows:
        """Encode at least one item. Each row is independent of the others."""
        labels, tokens = np.array([item.label for item in items]), np.full(len(items), None)
        model: Any = self._models.encoder
        invariants = np.zeros((len(items), 0), np.int8)
        if self._schema.modality == "text":
            texts = [decode_text(item.features) for item in items]
            spelling = hash_characters(texts)
            if self._models.language is not None:
                self._read(self._models.language, texts, tokens)
            if self._schema.has_replies:
                columns, embed = self._schema.typed_columns(), model.embed if model else hash_characters
                sides = zip(*(split_reply(columns, item.features) for item in items), strict=True)
                return Rows(labels, np.hstack([embed(side) for side in sides]), spelling[:, None], invariants, tokens)
            return Rows(labels, model.embed(texts) if model else spelling, spelling[:, None], invariants, tokens)
        values = self._values(items)
        if not self._schema.is_picture:
            features = self._table.encode(values) if self._table else self._pixels(values)
            if self._table:
                numbers, names = table_cells(self._schema, items[:1])
                invariants = features[:, : numbers.size] if names.size else invariants
            return Rows(labels, features, features[:, None], invariants, tokens)
        levels = np.clip(np.rint(values * np.float32(255 / self._schema.scale)), 0, 255).astype(np.uint8)
        images = [Image.fromarray(each.reshape(self._schema.shape)) for each in levels]
        hashes = np.stack([hash_views(image) for image in images])
        invariants = np.stack([count_colors(each) for each in levels]) if self._schema.shape[2:] else invariants
        return Rows(labels, model.embed(images) if model else self._pixels(values), hashes, invariants, tokens)

    def _values(self, items: Sequence[Item]) -> Values:
        if self._schema.modality == "tabular":
            numbers, names = table_cells(self._schema, items)
            inputs = with_role(self._schema.typed_columns(), "input")
            known = [np.array(column.names, object) for column in inputs if column.kind == "category"]
            one_hot = [names[:, [index]] == each for index, each in enumerate(known)]
            return np.hstack([np.nan_to_num(numbers), *one_hot], dtype=np.float32)
        return np.array([np.frombuffer(item.features, numpy_dtype(self._schema)) for item in items], np.float32)

    def _pixels(self, values: Values) -> Features:
        return _rounded(values.astype(np.float64) / self._schema.scale * LIMIT)

    def _read(self, model: LanguageModel, texts: Sequence[str], tokens: NDArray[np.object_]) -> None:
        windows = []
        for text in texts:
            ids = model.tokenize(text) or [0]
            draw = int.from_bytes(hashlib.sha256(f"{self._seed} {text}".encode()).digest()[:4])
            windows.append(ids[draw % max(1, len(ids) - FLUENCY_TOKENS + 1) :][:FLUENCY_TOKENS])
        for index, (window, losses) in enumerate(zip(windows, model.losses(windows), strict=True)):
            tokens[index] = np.array([window, losses])


def hash_views(image: Image.Image) -> Features:
    """Return the bits (variants, 144) of the difference hashes of an image, rotated, reflected, cropped and shifted."""
    thumbnail, hashes = image.convert("L").resize((_THUMBNAIL_SIDE, _THUMBNAIL_SIDE)), []
    for degrees, side, right, down in _VIEWS:
        left, top = ((_THUMBNAIL_SIDE - side) // 2 + offset for offset in (right, down))
        view = thumbnail.rotate(degrees).crop((left, top, left + side, top + side))
        for each in (view, *map(view.transpose, _TURNS)):
            bits = imagehash.dhash(each, _HASH_SIDE).hash
            hashes += [bits, bits[::-1]]  # the rows of a hash are those of the image
    for left, top in itertools.product(_SHIFTS, _SHIFTS):
        view = thumbnail.crop((left, top, left + _HASHED_SIDE, top + _HASHED_SIDE))
        hashes.append(imagehash.dhash(view, _HASH_SIDE).hash)
    return np.array(hashes, np.int8).reshape(len(hashes), -1)


def count_colors(pixels: NDArray[np.uint8]) -> Features:
    """Return the square roots (4096,) of the histogram of flat RGB `pixels` (Swain and Ballard 1991)."""
    bins = (pixels.reshape(-1, 3).astype(np.int64) * _COLOR_BINS // 256) @ _COLOR_BINS ** np.arange(3)
    return _rounded(np.sqrt(np.bincount(bins, minlength=_COLOR_BINS**3) / len(bins)) * LIMIT)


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


def hash_characters(texts: Sequence[str]) -> Features:
    """Hash the runs of three to five characters within words to features (n, 512) (Weinberger et al. 2009)."""
    hashed = HashingVectorizer(analyzer="char_wb", ngram_range=(3, 5), n_features=_TEXT_FEATURES, norm=None)
    counts = hashed.transform(texts).toarray()
    # The squared length is the sum of the counts: whole numbers, exact in any order.
    length = np.sqrt(np.abs(counts).sum(axis=1, keepdims=True))
    return _rounded(np.sign(counts) * np.sqrt(np.abs(counts)) / np.maximum(length, 1) * _TEXT_LENGTH)


def split_reply(columns: Sequence[Column], encoded: bytes) -> tuple[str, str]:
    """Return the prompt and the reply of an item: the reply is the assistant's messages, or the last column."""
    *parts, (column, last) = ((each, part.tobytes()) for each, part in split(columns, np.frombuffer(encoded, np.uint8)))
    prompt = b"\0".join(part for _, part in parts)
    if column.kind == "messages":
        prompt, last = prompt + _ASSISTANT.sub(b"", last), b"".join(_ASSISTANT.findall(last))
    return decode_text(_SYSTEM.sub(b"", prompt)), decode_text(last)


def decode_text(features: bytes) -> str:
    """Decode an item's text so that every Python release finds the same words and cases in it.

    Releases differ in their Unicode version, so characters added since 3.2 become private-use ones, which are inert.
    Columns and messages become lines.
    """
    text = _BOUNDARY.sub(b"\n", features.strip(b"\0\1\2\3")).decode(errors="replace")
    if text.isascii():
        return text
    return "".join(chr(0xF0000 + ord(each) % 0xFFFE) if ucd_3_2_0.category(each) == "Cn" else each for each in text)


def _rounded(values: NDArray[np.float64]) -> Features:
    # Sums, products, quotients and rint are exactly rounded by IEEE 754: the same on every machine.
    return np.clip(np.rint(values), -LIMIT, LIMIT).astype(np.int8)
