"""Honest contributors who do not resemble the reference, built from any corpus by general means.

Either a whole group is held out of the reference, or typical items are recorded under other conditions.
"""

import io
import re
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageEnhance, ImageFilter
from sklearn.cluster import KMeans

from harness.lots import Corpus, Lot

Mask = NDArray[np.bool_]

CLUSTERS, CLUSTERS_PER_CLASS = 12, 4
SMALLEST_GROUP = 50
_TRIED = 3  # clusters
_NUMBERS = 6
_TAIL, _RARE = 0.1, 0.04
_MISSPELLED = 0.15  # of the words
_CHAT_WORDS = {
    "you": "u",
    "your": "ur",
    "are": "r",
    "the": "da",
    "that": "dat",
    "this": "dis",
    "what": "wat",
    "with": "wit",
    "and": "n",
    "please": "pls",
    "is": "",
}


def conditions(corpus: Corpus, random: np.random.Generator) -> dict[str, Callable[[Any], Any]]:
    """Return functions that show a photo or a text as another contributor would have recorded it, by name."""
    if corpus.view.modality == "text":
        return {
            "no capitals or punctuation": lambda text: re.sub(r"[^\w\s]", "", text.lower()),
            "all capitals": str.upper,
            "misspelled": partial(_misspell, random=random),
            "chat spelling": _chat,
        }
    if not corpus.view.is_picture:
        return {}
    return {
        "dim": lambda image: ImageEnhance.Brightness(image).enhance(0.35),
        "overexposed": lambda image: ImageEnhance.Brightness(image).enhance(1.6),
        "grayscale": lambda image: image.convert("L"),
        "warm light": _warm,
        "soft focus": lambda image: image.filter(ImageFilter.GaussianBlur(image.width / 64)),
        "cheap camera": partial(_cheap_camera, random=random),
    }


def clusters(features: NDArray[Any], labels: NDArray[Any], seed: int) -> Iterator[tuple[str, Mask]]:
    """Yield clusters of the `features` (n, d) as masks (n,). Such a cluster can take whole classes with it."""
    cluster = KMeans(CLUSTERS, random_state=seed).fit_predict(features)
    for number in range(_TRIED):
        yield f"cluster {number + 1}", cluster == number
    yield "a cluster of each class", _subclasses(features, labels, seed) == 0


def _subclasses(features: NDArray[Any], labels: NDArray[Any], seed: int) -> NDArray[np.int64]:
    """Return each item's cluster within its class, (n,)."""
    cluster = np.zeros(len(labels), np.int64)
    for label in np.unique(labels):
        members = features[labels == label]
        count = min(CLUSTERS_PER_CLASS, len(members))
        cluster[labels == label] = KMeans(count, random_state=seed).fit_predict(members)
    return cluster


def lengths(corpus: Corpus, items: Lot) -> Iterator[tuple[str, Mask]]:
    """Yield the shortest and the longest texts."""
    length = np.array([len(corpus.content(item)) for item in items])
    yield "short texts", length <= np.quantile(length, _TAIL)
    yield "long texts", length >= np.quantile(length, 1 - _TAIL)


def column_values(corpus: Corpus, items: Lot) -> Iterator[tuple[str, Mask]]:
    """Yield the highest values of some numbers, and the second most common and the rare names of each category."""
    numbers, names = corpus.view.table(items)
    for place, column in enumerate(numbers.T[:_NUMBERS], 1):
        yield f"high values of number {place}", column > np.nanquantile(column, 1 - _TAIL)
    for place, column in enumerate(names.T, 1):
        counts = Counter(column)
        for name, _ in counts.most_common(2)[1:]:
            yield name or f"gaps in category {place}", column == name
        yield f"rare names of category {place}", np.array([counts[name] < _RARE * len(column) for name in column])


def _misspell(text: str, random: np.random.Generator) -> str:
    words = text.split()
    for index, word in enumerate(words):
        if len(word) > 3 and random.random() < _MISSPELLED:
            place = random.integers(1, len(word) - 1)
            words[index] = word[:place] + word[place + 1] + word[place] + word[place + 2 :]
    return " ".join(words)


def _chat(text: str) -> str:
    words = [_CHAT_WORDS.get(word, word) for word in text.lower().split()]
    return re.sub(r"ing\b", "in", " ".join(filter(None, words)))


def _warm(image: Image.Image) -> Image.Image:
    pixels = np.asarray(image.convert("RGB")) * np.array([1.15, 0.95, 0.6])
    return Image.fromarray(pixels.clip(0, 255).astype(np.uint8))


def _cheap_camera(image: Image.Image, random: np.random.Generator) -> Image.Image:
    pixels = np.asarray(image)
    noisy = pixels + random.normal(0, 6, pixels.shape)
    file = io.BytesIO()
    Image.fromarray(noisy.clip(0, 255).astype(np.uint8)).save(file, "JPEG", quality=40)
    return Image.open(file)
