"""Detect whether a clip is a copy of another recording, even after a cut, a change of speed or volume, or compression.

One person who says a word twice gives two clips with nearly the same embedding, so distances cannot tell. But nobody
can repeat the fine detail of a spectrogram, and a copy keeps it (Haitsma and Kalker 2002). As for photos, a coarse
search proposes where the loudest part of the new clip may lie in an earlier one, a pattern search refines that, and the
correlation of the aligned detail decides. Sums are of whole numbers or in a fixed order, so all machines agree.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numba
import numpy as np
from numpy.typing import NDArray

from hydra_validator.scoring.rows import Features, Integers, Values, to_features
from hydra_validator.scoring.sound.spectrogram import BINS, DECIBEL

_RANGE = 45 * DECIBEL  # below the peak; anything fainter is easily drowned in added noise
_PATCH, _COMPARED = 64, 400  # frames that the coarse search and the decision see
_STRIDE = 4  # frames between two rows of a patch
_COARSE_BINS = 64  # higher ones move too far between two of the speeds
_SPEEDS = np.cumprod([0.8043, *[1.02] * 22])
_VIEWS = np.array([(speed, speed) for speed in _SPEEDS] + [(tempo, 1.0) for tempo in (0.83, 0.91, 1.1, 1.2)])
"""Factors of tempo and of pitch by which a copy may differ from its source."""
_SEARCHED_FRAMES = 20_000  # of all earlier clips together, which bounds the time
_FINALISTS, _MAX_MOVES = 3, 16
_NOISE = 10_000.0  # added to the energy of any detail, so that clips with hardly any do not match by chance


class Fingerprint(NamedTuple):
    """The fine detail of a recording's spectrogram, by which `mismatch` detects copies of the recording.

    Attributes:
        detail: The second differences (frames, BINS) of the spectrogram's levels, along both axes. Volume, microphone
            and intonation vanish in them.
        center: The frame in the middle of the recording's loudest part.
    """

    detail: Features
    center: int


def prepare(levels: Integers) -> Fingerprint:
    """Return the fingerprint by which copies of a recording are detected, given its log spectrogram (frames, BINS)."""
    audible = np.maximum(0, levels - (levels.max() - _RANGE))
    padded = np.pad(audible, 2, "edge")
    ripple = 2 * padded[:, 2:-2] - padded[:, 4:] - padded[:, :-4]
    detail = 2 * ripple[2:-2] - ripple[4:] - ripple[:-4]
    # The root keeps a few onsets, which any two takes share, from outweighing the rest.
    detail = to_features(3 * np.sign(detail) * np.sqrt(np.abs(detail)))
    length = min(_PATCH, len(levels))
    loudness = np.convolve(audible.sum(axis=1), np.ones(length, np.int64), "valid")
    return Fingerprint(detail, int(loudness.argmax()) + length // 2)


def mismatch(clip: Fingerprint, earlier: Sequence[Fingerprint]) -> float:
    """Return how unlikely it is that a recording is an edited copy of one of some earlier recordings.

    Args:
        clip: The new recording.
        earlier: At least one recording, the likeliest source first.

    Returns:
        One minus the correlation with the best aligned source: about 0 for an exact copy, and above 0.5 for another
        take of the same words.
    """
    patches = _patches(clip.detail, clip.center, _VIEWS)
    frames = np.cumsum([len(each.detail) for each in earlier])
    searched = earlier[: int(np.searchsorted(frames, _SEARCHED_FRAMES)) + 1]
    matches = sorted((_locate(patches, source) for source in searched), key=lambda match: -match.similarity)
    refined = [_refine(clip.detail, clip.center, each.source.detail, each.view) for each in matches[:_FINALISTS]]
    return 1 - float(max(refined))


def compile_kernels() -> list[Any]:
    """Compile this module's Numba functions and return them, for a sandbox, which cannot cache compiled code itself."""
    clip = prepare(np.zeros((_PATCH, BINS), np.int64))
    mismatch(clip, [clip])
    return [_patches, _refine]


class _Match(NamedTuple):
    """A proposed alignment. Its `view` holds the tempo, the pitch, and the source's frame at the new clip's center."""

    source: Fingerprint
    similarity: float
    view: Values


def _locate(patches: NDArray[np.float32], source: Fingerprint) -> _Match:
    """Find the view and the frame at which one of a clip's `patches` fits a source best."""
    frames = len(source.detail)
    padded = np.zeros((frames + _PATCH, _COARSE_BINS), np.float32)
    padded[_PATCH // 2 : _PATCH // 2 + frames] = source.detail[:, :_COARSE_BINS]
    windows = padded[np.arange(frames)[:, None] + np.arange(0, _PATCH, _STRIDE)].reshape(frames, -1)
    # Details are whole numbers up to 114, so these sums stay below 2^24 and are exact in any order.
    products = (patches @ windows.T).astype(np.float64)
    energies = [np.einsum("ij,ij->i", each, each).astype(np.float64) + _NOISE for each in (patches, windows)]
    similarity = products / np.sqrt(np.outer(*energies))
    view, frame = divmod(int(similarity.argmax()), frames)
    return _Match(source, similarity[view, frame], np.array([*_VIEWS[view], frame]))


@numba.njit(cache=True, inline="always")
def _sample(detail: Features, time: float, frequency: float) -> float:
    """Interpolate between frames and between bins. There is no detail outside the clip."""
    if not (0 <= time < len(detail) - 1 and 0 <= frequency < detail.shape[1] - 1):
        return 0.0
    frame, low = int(time), int(frequency)
    before = detail[frame, low] * (low + 1 - frequency) + detail[frame, low + 1] * (frequency - low)
    after = detail[frame + 1, low] * (low + 1 - frequency) + detail[frame + 1, low + 1] * (frequency - low)
    return float(before * (frame + 1 - time) + after * (time - frame))


@numba.njit(cache=True)
def _patches(detail: Features, center: int, views: Values) -> NDArray[np.float32]:
    """Return the detail around a clip's center with each view undone, as rows of whole numbers."""
    patches = np.empty((len(views), _PATCH // _STRIDE * _COARSE_BINS), np.float32)
    for row in range(len(views)):
        for frame in range(_PATCH // _STRIDE):
            time = center + (frame * _STRIDE - _PATCH // 2) / views[row, 0]
            for column in range(_COARSE_BINS):
                patches[row, frame * _COARSE_BINS + column] = np.rint(_sample(detail, time, column * views[row, 1]))
    return patches


@numba.njit(cache=True)
def _correlate(detail: Features, center: int, source: Features, view: Values) -> float:
    """Return the correlation of the detail around a clip's center with a view of a source."""
    tempo, inverse_pitch, offset = view[0], 1 / view[1], view[2]
    first = max(0, min(center - _COMPARED // 2, len(detail) - _COMPARED))
    product, own_energy, source_energy = 0.0, _NOISE, _NOISE
    for frame in range(first, min(len(detail), first + _COMPARED), 2):
        time = offset + (frame - center) * tempo
        for column in range(detail.shape[1]):
            own, theirs = float(detail[frame, column]), _sample(source, time, column * inverse_pitch)
            product += own * theirs
            own_energy += own * own
            source_energy += theirs * theirs
    return product / math.sqrt(own_energy * source_energy)


@numba.njit(cache=True)
def _refine(detail: Features, center: int, source: Features, view: Values) -> float:
    """Move a view of a source toward a clip, and return the best correlation."""
    best = _correlate(detail, center, source, view)
    steps = np.array([0.016, 0.008, 0.5])
    halvings = 0
    for _ in range(_MAX_MOVES):
        before = best
        for entry in range(len(view)):
            for change in (steps[entry], -steps[entry]):
                moved = view.copy()
                moved[entry] += change
                correlation = _correlate(detail, center, source, moved)
                if correlation > best:
                    best, view = correlation, moved
                    break
        if best == before:
            steps /= 2
            halvings += 1
        if halvings == 3:
            break
    return float(best)
