"""Spectrograms with the same bits on every machine, in the frames and mel bands that Whisper reads.

Libraries differ in the last bits of an FFT, a cosine and a logarithm, and a contributor could aim a clip at such a
difference to split the validators. So the Fourier transform is a product of whole numbers, which is exact in any order.
The tables are built from single IEEE operations, and a logarithm is a search in one of them.
"""

import functools
import math

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from hydra_validator.scoring.linalg import multiply
from hydra_validator.scoring.rows import Integers, Values

WINDOW, HOP = 400, 80
"""The length of a spectrogram's frame (25 ms) and the distance between frames (5 ms), in audio samples at 16 kHz.

Whisper expects frames that are 10 ms apart, so it is given every second frame.
"""
BINS, HERTZ_PER_BIN = 96, 40
"""The number of frequency bins in a spectrogram, and the width of each in hertz. Together they cover 0 to 3,840 Hz.

Every microphone records these frequencies. Higher ones are left out, so that a recording from a better microphone does
not look unlike the sponsor's examples.
"""
BANDS = 80
"""The number of mel bands, as Whisper expects."""
DECIBEL = 4
"""How many steps of the integer levels from `to_levels` make one decibel."""
_STEP, _STEPS = 1.0592537251772889, 1024  # the power ratio of a quarter decibel, and more steps than any clip reaches
_WAVE_UNIT = 2**20  # sums of 400 products with int16 samples stay below 2^53
_TAYLOR_TERMS = 20
# Slaney's mel scale, in 81 steps up to 8 kHz. It is linear below 1 kHz, and geometric above.
_LINEAR_EDGES, _LINEAR_HERTZ = 27, 37.23921026
_GEOMETRIC_HERTZ, _GEOMETRIC_RATIO = 1005.64528123, 1.0391508907


def power_spectrum(samples: NDArray[np.int16]) -> Values:
    """Return the power spectrogram (frames, BINS) of a clip at 16 kHz, with the same bits on every machine.

    Frames are 5 ms apart. Even an empty clip has one frame.
    """
    padded = np.pad(samples.astype(np.float64), WINDOW // 2)
    frames = np.ascontiguousarray(sliding_window_view(padded, WINDOW)[::HOP])
    real, imaginary = np.hsplit(frames @ _waves() / _WAVE_UNIT, 2)
    return np.asarray(real * real + imaginary * imaginary)


def to_mel(power: Values) -> Values:
    """Convert a power spectrogram (frames, BINS) to Whisper's mel bands (frames, BANDS)."""
    return multiply(power, _mel_filters())


def to_levels(power: Values) -> Integers:
    """Convert powers to whole quarter decibels, with the same result on every machine. Digital silence becomes 0."""
    return np.asarray(np.searchsorted(_level_edges(), power), np.int64)


@functools.cache
def _level_edges() -> Values:
    return np.asarray(np.cumprod(np.full(_STEPS, _STEP)) / 1000)


@functools.cache
def _waves() -> Values:
    """Return the cosine and then the sine of each bin under a Hann window, as whole numbers (WINDOW, 2 * BINS)."""
    angles = np.arange(WINDOW) * (2 * math.pi / WINDOW)
    cosine, term = np.ones(WINDOW), np.ones(WINDOW)
    for order in range(2, 2 * _TAYLOR_TERMS + 1, 2):
        term = term * angles * angles / (-order * (order - 1))
        cosine = cosine + term
    phases = np.outer(np.arange(WINDOW), np.arange(BINS))
    waves = cosine[np.hstack([phases, phases - WINDOW // 4]) % WINDOW]
    hann = (1 - cosine) / 2
    return np.asarray(np.rint(waves * hann[:, None] * _WAVE_UNIT))


@functools.cache
def _mel_filters() -> Values:
    """Return triangular filters (BINS, BANDS) of equal area."""
    ratios = [_GEOMETRIC_RATIO] * (BANDS + 1 - _LINEAR_EDGES)
    edges = np.concatenate([np.arange(_LINEAR_EDGES) * _LINEAR_HERTZ, np.cumprod([_GEOMETRIC_HERTZ, *ratios])])
    low, center, high = edges[:-2], edges[1:-1], edges[2:]
    hertz = np.arange(BINS)[:, None] * HERTZ_PER_BIN
    triangles = np.minimum((hertz - low) / (center - low), (high - hertz) / (high - center))
    return np.asarray(np.maximum(0, triangles) * 2 / (high - low))
