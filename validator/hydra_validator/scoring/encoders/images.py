"""Encode photos and smaller arrays of pixels as the features by which they are scored.

A photo's brightness is corrected first, so that dim light does not lower its score.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from PIL import Image, ImageOps

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.row_view import MIN_PICTURE_SIDE, RowView
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring import photo_alignment
from hydra_validator.scoring.rows import LIMIT, Features, Rows, Values, hash_cells, to_features

_THUMBNAIL_SIDE = 12


class ImageEncoder:
    """Turns the images of one campaign into the features by which they are scored.

    Photos are embedded by a pretrained model. Without one, and for smaller arrays, the pixels are the features.
    """

    def __init__(self, view: RowView, models: ScoringModels, reference: Sequence[Item]) -> None:
        """Learn the level of white from the reference, since arrays do not say what their range is."""
        self.view = view
        self.models = models
        brightest = 255 if view.is_picture else max(view.pixels(item).max() for item in reference)
        self.white = float(brightest) or 1.0

    def encode(self, items: Sequence[Item]) -> Rows:
        """Return the features of one or more images. An image's features do not depend on the other images."""
        if not self.view.is_picture:
            pixels = to_features(np.array([self._levels(item) for item in items]) * LIMIT)
            rows = Rows.of(self.view.labels(items), pixels, pixels, [hash_cells(row) for row in pixels.tolist()])
            return replace(rows, absurd=pixels.min(axis=1) == pixels.max(axis=1))
        photos = [self._photo(item) for item in items]
        thumbnails = _pixels([photo.resize((_THUMBNAIL_SIDE, _THUMBNAIL_SIDE)) for photo in photos])
        content = [photo_alignment.prepare(photo) for photo in photos]
        texture = np.array([(_sharpness(photo), _grain(photo)) for photo in photos])
        rows = Rows.of(self.view.labels(items), self._embed(photos), thumbnails, content)
        return replace(rows, texture=texture, signature=rows.features)

    def _levels(self, item: Item) -> Values:
        return self.view.pixels(item).ravel().astype(np.float64) / self.white

    def _photo(self, item: Item) -> Image.Image:
        return ImageOps.autocontrast(Image.fromarray(self.view.pixels(item)), preserve_tone=True)

    def _embed(self, photos: Sequence[Image.Image]) -> Features:
        model: Any = self.models.encoder
        return np.asarray(model.embed(photos)) if model else _pixels(photos)


def _pixels(photos: Sequence[Image.Image]) -> Features:
    return np.array([np.asarray(photo).ravel() // 2 for photo in photos], np.int8)


def _sharpness(photo: Image.Image) -> float:
    """Return how abrupt the edges of a small copy are: near 0 for a blur, whatever its contrast."""
    small = photo.resize((MIN_PICTURE_SIDE, MIN_PICTURE_SIDE))
    return _difference_energy(small, 2) / (_difference_energy(small, 1) + 1)


def _grain(photo: Image.Image) -> float:
    """Return how much adjacent pixels differ, relative to any two: 1 for static."""
    gray = photo.convert("L")
    levels = np.asarray(gray, np.int64)
    variance = int(np.square(levels - levels.sum() // levels.size).sum()) / levels.size
    return _difference_energy(gray, 1) / (2 * variance + 1)


def _difference_energy(photo: Image.Image, order: int) -> float:
    """Return the mean square of the first or second differences between adjacent pixels."""
    levels = np.asarray(photo, np.int64)
    differences = np.concatenate([np.diff(levels, order, axis).ravel() for axis in (0, 1)])
    return int(differences @ differences) / len(differences)
