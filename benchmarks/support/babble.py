"""Sound that resembles speech and takes about a millisecond a second to make, for campaigns of many hours.

It follows the source-filter model of a voice: pulses at the speaker's pitch, or noise, pass through three resonances
that change with every phone. All of these are drawn anew for each clip, so no two clips are copies of each other.
"""

import numpy as np
from numpy.typing import NDArray
from scipy import signal

from hydra_node.datasets.audio import SAMPLE_RATE, Clip

_FORMANT_HERTZ = ((250, 900), (900, 2400), (2400, 3800))
_BANDWIDTH_HERTZ = 120
_PHONE_SECONDS = (0.04, 0.12)
_VOICED_SHARE = 0.75
_PAUSE_SHARE = 0.08  # of a clip, before the speech and again after it
_ROOM_NOISE = 0.002  # relative to the peak
_WORDS_PER_SECOND = 1.5
_LETTERS = ("bdfgklmnprstvwyz", "aeiou")


def speak(seconds: float, pitch_hertz: float, random: np.random.Generator) -> Clip:
    """Return a clip of this length, in which a voice with about this pitch says something between two pauses."""
    wave = np.zeros(round(seconds * SAMPLE_RATE))
    start = round(_PAUSE_SHARE * len(wave))
    end = len(wave) - start
    while start < end:
        length = min(round(random.uniform(*_PHONE_SECONDS) * SAMPLE_RATE), end - start)
        wave[start : start + length] = _phone(length, pitch_hertz, random)
        start += length
    wave = wave / np.abs(wave).max() + random.normal(0, _ROOM_NOISE, len(wave))
    return np.asarray(np.rint(wave * random.uniform(0.2, 0.7) * 32767), np.int16)


def _phone(length: int, pitch_hertz: float, random: np.random.Generator) -> NDArray[np.float64]:
    wave = random.normal(size=length)
    if random.random() < _VOICED_SHARE:
        pitch = pitch_hertz * np.linspace(random.uniform(0.8, 1.25), random.uniform(0.8, 1.25), length)
        pulses = np.diff(np.floor(np.cumsum(pitch) / SAMPLE_RATE), prepend=0)
        wave = pulses + 0.01 * wave
    radius = np.exp(-np.pi * _BANDWIDTH_HERTZ / SAMPLE_RATE)
    for lowest, highest in _FORMANT_HERTZ:
        angle = 2 * np.pi * random.uniform(lowest, highest) / SAMPLE_RATE
        wave = signal.lfilter([1], [1, -2 * radius * np.cos(angle), radius**2], wave)
    envelope = np.sin(np.linspace(0, np.pi, length + 2)[1:-1]) ** 0.5
    return np.asarray(wave / np.abs(wave).max() * envelope * random.uniform(0.3, 1))


def sentences(count: int, seconds: float, random: np.random.Generator) -> list[str]:
    """Return distinct sentences of made-up words that take about so many `seconds` to read, but at least two words."""
    words = max(2, round(_WORDS_PER_SECOND * seconds))

    def word() -> str:
        return "".join(letters[random.integers(len(letters))] for letters in _LETTERS * int(random.integers(1, 4)))

    found: dict[str, None] = {}
    while len(found) < count:
        found[" ".join(word() for _ in range(words)).capitalize() + "."] = None
    return list(found)
