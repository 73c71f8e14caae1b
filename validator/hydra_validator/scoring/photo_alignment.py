"""Detect whether a photo is a copy of another one, even after a crop, a rotation, a reflection or a change of tone.

Perceptual hashes and color statistics confuse different pictures, so the photos are aligned instead. A coarse search
proposes where the center of an earlier photo may lie in the new one, a pattern search (Hooke and Jeeves 1961) refines
that affine map, and the correlation of the aligned detail decides. The Numba loops add in a fixed order, so every
machine gets the same bits.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numba
import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageFilter

from hydra_validator.scoring.neighbors import smallest
from hydra_validator.scoring.rows import Values

SIDE = 48
"""The width and height in pixels at which photos are compared."""
_COARSE, _MEDIUM, _FINE = 8, 10, 24  # samples along each side of a patch
_CENTER = np.array([[0.5, 0.0, 0.0], [0.0, 0.5, 0.0]])
"""A view maps a patch to a photo, both with a side of 1 and the origin in the middle. This one is the central half."""
# The coarse search tries every combination of these sizes, offsets and rotations of a patch.
_SIZES = (0.42, 0.5, 0.6, 0.72)
_OFFSETS = (-0.14, -0.07, 0.0, 0.07, 0.14)
_ROTATIONS = ((1.0, 0.0), (0.966, 0.259), (0.866, 0.5), (0.707, 0.707), (0.5, 0.866), (0.259, 0.966))
"""Cosines and sines in steps of 15 degrees, written out because math libraries differ."""
_VIEWS = np.array(
    [
        [[size * cos, -size * sin, right], [size * sin, size * cos, down]]
        for size, right, down, (cos, sin) in itertools.product(_SIZES, _OFFSETS, _OFFSETS, _ROTATIONS)
    ]
)
_CROPS = np.array(
    [
        [[size, 0.0, right / 20], [0.0, size, down / 20]]
        for size, right, down in itertools.product((0.27, 0.35, 0.48), range(-5, 6), range(-5, 6))
    ]
)
_SYMMETRIES = np.array(
    [np.diag([x, y, 1.0])[axes] for x, y, axes in itertools.product((1, -1), (1, -1), ([0, 1, 2], [1, 0, 2]))]
)
"""The quarter turns and reflections of a patch."""
_SKETCH_NORM = 500  # products of two sketches stay exact in float32
# How many earlier photos each of two searches proposes, how many views of each are refined, and how many photos are
# then compared in detail.
_CANDIDATES, _STARTS, _FINALISTS = 4, 2, 3
_MAX_MOVES = 24


class Photo(NamedTuple):
    """A photo reduced to the small grayscale images by which `mismatch` detects copies.

    Attributes:
        blurred: Gray levels (SIDE, SIDE), blurred for the search of an alignment.
        sharp: Gray levels (SIDE, SIDE) for the final comparison.
        sketches: The coarse edges (8, e) of the photo's center, under each quarter turn and reflection.
    """

    blurred: NDArray[np.uint8]
    sharp: NDArray[np.uint8]
    sketches: NDArray[np.float32]


def prepare(image: Image.Image) -> Photo:
    """Reduce an image to the small grayscale form by which `mismatch` detects copies."""
    sharp = image.convert("L").resize((SIDE, SIDE))
    blurred = np.array(sharp.filter(ImageFilter.BoxBlur(1)).filter(ImageFilter.BoxBlur(1)))
    return Photo(blurred, np.array(sharp), _sketch(blurred, _CENTER @ _SYMMETRIES))


def mismatch(photo: Photo, earlier: Sequence[Photo]) -> float:
    """Return how unlikely it is that a photo is a cropped, rotated or retouched copy of one of some earlier photos.

    The result is the residual of the best alignment divided by that of the third best, like the ratio test of Lowe
    2004. The ratio keeps simple motifs, which all align well with each other, from counting as copies.

    Args:
        photo: The new photo.
        earlier: At least one photo, the one with the most similar embedding first.

    Returns:
        About 0 for a copy, and up to 1 for an original photo.
    """
    similarity = np.concatenate([each.sketches for each in earlier]) @ _sketch(photo.blurred, _VIEWS).T
    similarity = similarity.reshape(len(earlier), -1)
    by_sketch = smallest(-similarity.max(axis=1).astype(np.int64), _CANDIDATES)
    by_meaning = np.arange(len(earlier))[:_CANDIDATES]

    matches = []
    for index in np.union1d(by_sketch, by_meaning).tolist():
        source = earlier[index]
        found = _align(photo, source, _VIEWS, similarity[index])
        if index in by_meaning:
            # A small crop may lack the center of its source, but then its own center lies in the source.
            found += _align(source, photo, _CROPS, photo.sketches @ _sketch(source.blurred, _CROPS).T)
        matches.append(max(found, key=lambda match: match.correlation))
    matches.sort(key=lambda match: -match.correlation)

    residuals = [1 - _correlate_detail(match.photo, match.source, match.view) for match in matches[:_FINALISTS]]
    # The third is the yardstick, because the second may be another copy of the same source.
    best, _, third = sorted([*residuals, 1.0, 1.0])[:3]
    return best / third


def compile_kernels() -> list[Any]:
    """Compile this module's Numba functions and return them, for a sandbox, which cannot cache compiled code itself."""
    photo = prepare(Image.new("L", (SIDE, SIDE)))
    mismatch(photo, [photo])
    return [_sample, _sketch, _refine]


class _Match(NamedTuple):
    """A `view` of a photo that shows the center of a source, and the correlation of their edges."""

    photo: Photo
    source: Photo
    correlation: float
    view: Values


def _align(photo: Photo, source: Photo, views: Values, similarity: NDArray[np.float32]) -> list[_Match]:
    """Refine the best `views` of a photo, given their `similarity` (8, views) to the sketches of a source."""
    symmetries, best = np.divmod(smallest(-similarity.ravel().astype(np.int64), _STARTS), len(views))
    starts = views[best] @ _SYMMETRIES[symmetries].transpose(0, 2, 1)  # exact: it only permutes and negates
    return [_Match(photo, source, *_refine(photo.blurred, source.blurred, start, _MEDIUM, 0.04)) for start in starts]


def _correlate_detail(photo: Photo, source: Photo, view: Values) -> float:
    """Compare mixed second differences, in which gradients and stripes vanish, since many pictures share those."""
    _, view = _refine(photo.sharp, source.sharp, view, _FINE, 0.01)
    details = []
    for levels, each in ((photo.sharp, view), (source.sharp, _CENTER)):
        patch = np.empty((_FINE, _FINE))
        _sample(levels, each, patch)
        vertical = patch[2:] - patch[:-2]
        details.append(np.rint(vertical[:, 2:] - vertical[:, :-2]).astype(np.int64).ravel())
    first, second = details
    # The added level of noise per sample keeps patches without detail from matching.
    energies = [int(each @ each) + len(each) for each in details]
    return int(first @ second) / math.sqrt(math.prod(energies))


@numba.njit(cache=True, error_model="numpy")
def _sample(levels: NDArray[np.uint8], view: Values, patch: Values) -> None:
    """Fill a square `patch` with a view of `levels`, by bilinear interpolation."""
    size = len(patch)
    for row in range(size):
        v = (row + 0.5) / size - 0.5
        for column in range(size):
            u = (column + 0.5) / size - 0.5
            x = (view[0, 0] * u + view[0, 1] * v + view[0, 2] + 0.5) * SIDE - 0.5
            y = (view[1, 0] * u + view[1, 1] * v + view[1, 2] + 0.5) * SIDE - 0.5
            x = min(max(x, 0.0), SIDE - 1.001)
            y = min(max(y, 0.0), SIDE - 1.001)
            left, top = int(x), int(y)
            upper = levels[top, left] * (left + 1 - x) + levels[top, left + 1] * (x - left)
            lower = levels[top + 1, left] * (left + 1 - x) + levels[top + 1, left + 1] * (x - left)
            patch[row, column] = upper * (top + 1 - y) + lower * (y - top)


@numba.njit(cache=True, error_model="numpy")
def _edges(levels: NDArray[np.uint8], view: Values, size: int) -> Values:
    """Return the differences between adjacent samples of a view, as a vector with a norm of at most 1."""
    patch = np.empty((size, size))
    _sample(levels, view, patch)
    edges = np.empty((2, size, size - 1))
    for line in range(size):
        for place in range(size - 1):
            edges[0, line, place] = patch[line, place + 1] - patch[line, place]
            edges[1, line, place] = patch[place + 1, line] - patch[place, line]
    flat = edges.ravel()
    flat /= math.sqrt(_dot(flat, flat) + 1)
    return flat


@numba.njit(cache=True)
def _dot(first: Values, second: Values) -> float:
    total = 0.0
    for index in range(len(first)):
        total += first[index] * second[index]
    return total


@numba.njit(cache=True)
def _sketch(levels: NDArray[np.uint8], views: Values) -> NDArray[np.float32]:
    """Return the coarse edges of every view, as rows of whole numbers."""
    sketches = np.empty((len(views), 2 * _COARSE * (_COARSE - 1)), np.float32)
    for row in range(len(sketches)):
        edges = _edges(levels, views[row], _COARSE)
        for column in range(len(edges)):
            sketches[row, column] = np.rint(edges[column] * _SKETCH_NORM)
    return sketches


@numba.njit(cache=True)
def _refine(
    photo: NDArray[np.uint8], source: NDArray[np.uint8], view: Values, size: int, step: float
) -> tuple[float, Values]:
    """Move a view of `photo` toward the center of `source`. Return the correlation of their edges, and the view."""
    target = _edges(source, _CENTER, size)
    best = _dot(target, _edges(photo, view, size))
    smallest_step = step / 4
    for _ in range(_MAX_MOVES):
        before = best
        for entry in np.ndindex(2, 3):
            for change in (step, -step):
                moved = view.copy()
                moved[entry] += change
                correlation = _dot(target, _edges(photo, moved, size))
                if correlation > best:
                    best, view = correlation, moved
                    break
        if best == before:
            step /= 2
        if step < smallest_step:
            break
    return best, view
