"""Measure the quality of a recording: its level, noise, clipping, pace, and how well it fits its sentence.

`clip_quality.assess_clips` turns the measures into advice for reviewers. They decide no pay, so they need not have the
same bits on every machine.

The measures of a clip depend on nothing but the clip and its sentence. Levels are those of the telephone band without
mains hum, so that they mean the same for every microphone.
"""

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import ArrayLike, NDArray

from hydra_node.datasets.audio import FULL_SCALE, SAMPLE_RATE, Clip
from hydra_node.protocol.campaigns.clip_quality import MAX_DECIBELS, MAX_GAIN, ClipMeasures
from hydra_validator.scoring.sound.spectrogram import HOP, WINDOW, power_spectrum

_MAX_CHARACTERS = 2000  # more than anybody says in the longest clip
_SPARE_LETTERS = 4  # people draw out the end of an utterance, however short the utterance is
_VOICE, _BINS_PER_BAND = slice(4, 92), 8  # eleven bands from 160 Hz to 3.7 kHz
_WIDE_BANDS = (0, 1, 3, 6)  # the first band of each level in `ClipMeasures.spectrum`
_FULL_POWER = FULL_SCALE**2 * 3 * WINDOW**2 / 16  # of all bins under a Hann window, if every sample is at full scale
_LOUD_FRAMES = 17  # of 5 ms each: twice as long as a tap on the screen, and shorter than a syllable
_QUIET_FRAMES = 9  # about as long as the gap before a "t" or a "k"
_QUIET_PERCENTILE = 10
_ABOVE_ROOM, _ALWAYS_SPEECH, _NEVER_SPEECH = 8, 6, 30  # decibels; the last two are below the loudest moment
_AMPLITUDE_EDGES = (0.4, 0.55, 0.7, 0.85, np.inf)  # as shares of the peak


class ClipMeter:
    """Measures the quality of a speech campaign's recordings, such as their noise and clipping, as advice for
    reviewers.

    If the campaign has a Whisper model, the meter also measures how well each recording fits its sentence.
    """

    def __init__(self, whisper_files: Mapping[str, bytes], languages: Sequence[str]) -> None:
        """Load the campaign's Whisper model, if it has one. Without one, or without its tokenizer, torch is not
        imported.

        Args:
            whisper_files: The contents of the model's files by name. It may be empty.
            languages: The campaign's ISO 639 codes.

        Raises:
            UnsupportedModelError: The files are not those of a Whisper model.
        """
        self.scorer = None
        if "tokenizer.json" in whisper_files:
            from hydra_validator.scoring.sound.likelihood import SentenceScorer

            self.scorer = SentenceScorer(whisper_files, languages)

    def measure(self, clips: Sequence[NDArray[np.int16]], sentences: Sequence[str]) -> list[ClipMeasures]:
        """Return the quality measures of each recording, given the sentence that it is supposed to say.

        A clip consists of samples at 16 kHz. It may be empty, and lasts at most 30 seconds. A sentence may be any text,
        and is "" if the speaker had none.
        """
        return [self._measure(clip, text[:_MAX_CHARACTERS]) for clip, text in zip(clips, sentences, strict=True)]

    def _measure(self, clip: Clip, sentence: str) -> ClipMeasures:
        measures = _measure_signal(clip, letters=sum(map(str.isalnum, sentence)))
        if not sentence:  # free speech has no pace to keep, and no sentence to fit
            return measures.replace(seconds_per_letter=ClipMeasures(seconds=0).seconds_per_letter)
        if self.scorer is None or not clip.any():
            return measures
        gains = np.nan_to_num(self.scorer.gains(clip, sentence)).clip(-MAX_GAIN, MAX_GAIN)
        ending = gains[len(gains) // 2 :]
        return measures.replace(fit=round(float(gains.mean()), 2), ending_fit=round(float(ending.mean()), 2))


def _measure_signal(clip: Clip, letters: int) -> ClipMeasures:
    """Return all measures that need no model, given the number of letters in the clip's sentence."""
    bins = power_spectrum(clip)[:, _VOICE] / _FULL_POWER
    bands = bins.reshape(len(bins), -1, _BINS_PER_BAND).sum(axis=2)
    power = np.median(_windows(bands, _LOUD_FRAMES).sum(axis=1), axis=1)
    loudness = _decibels(power)
    level = loudness.max()

    # Each band is quiet at other times, so this finds the noise even in a clip that has no pause.
    smoothed = _windows(bands, _QUIET_FRAMES).mean(axis=2)
    room = _decibels(np.percentile(smoothed, _QUIET_PERCENTILE, axis=0).sum())
    threshold = np.clip(room + _ABOVE_ROOM, level - _NEVER_SPEECH, level - _ALWAYS_SPEECH)
    spoken = np.flatnonzero(loudness >= threshold)
    speech_level = _decibels(power[spoken[0] : spoken[-1] + 1].mean())
    spectrum = np.add.reduceat(bands[spoken].mean(axis=0), _WIDE_BANDS)
    return ClipMeasures(
        seconds=len(clip) / SAMPLE_RATE,
        seconds_per_letter=round(len(spoken) * HOP / SAMPLE_RATE / (letters + _SPARE_LETTERS), 4),
        level=float(level),
        above_noise=round(float(speech_level - room), 1),
        fade=round(float(level - loudness[-1]), 1),
        clipped=round(_clipped_share(clip), 4),
        spectrum=tuple(_decibels(spectrum).tolist()),
    )


def _windows(bands: NDArray[np.float64], frames: int) -> NDArray[np.float64]:
    """Return the neighborhood (time, bands, frames) of each value (time, bands), for an odd number of `frames`."""
    padded = np.pad(bands, ((frames // 2, frames // 2), (0, 0)), "reflect")
    return sliding_window_view(padded, frames, axis=0)


def _clipped_share(clip: Clip) -> float:
    """Return the share of the samples by which large amplitudes are more common than smaller ones.

    In speech, the larger an amplitude, the rarer it is. Clipping piles samples up at the limit. Counting those at full
    scale would miss the pile once a codec has blurred it, or once the volume has been lowered.
    """
    if not clip.any():
        return 0.0
    amplitudes = np.abs(clip.astype(np.float32))
    peak = max(1.0, float(np.percentile(amplitudes, 99.9)))
    counts, _ = np.histogram(amplitudes / peak, _AMPLITUDE_EDGES)
    excess = counts - np.minimum.accumulate(counts)
    return float(excess.sum() / len(clip))


def _decibels(power: ArrayLike) -> NDArray[np.float64]:
    """Return powers, as shares of full scale, in decibels from `-MAX_DECIBELS` to 0 with one decimal."""
    return np.asarray(np.round(10 * np.log10(np.clip(power, 10 ** (-MAX_DECIBELS / 10), 1)), 1))
