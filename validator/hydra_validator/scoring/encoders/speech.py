"""Encode recordings of speech as the features by which they are scored.

Pauses at either end are cut and the volume is corrected first, so that neither affects a recording's score.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.policy import SPEECH_FRAMES
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.unchecked_cases import OTHER_TRANSCRIPT, transcript_classes, transcript_of
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring.flag_rates import percentile
from hydra_validator.scoring.linalg import sum_rows
from hydra_validator.scoring.rows import Features, Integers, Rows, Values, to_features
from hydra_validator.scoring.sound import fingerprints
from hydra_validator.scoring.sound.spectrogram import DECIBEL, HOP, WINDOW, power_spectrum, to_levels, to_mel

_VOICE = slice(4, 92)  # the bins from 160 Hz to 3.7 kHz, above mains hum and the rumble of a hand
_CLICK, _MARGIN = 8, 20  # frames: the longest sound that is ignored, and what is kept on either side of the speech
# A frame is speech if it is this far above the room's noise, within the two bounds that follow.
_ABOVE_ROOM = 6 * DECIBEL
_ALWAYS_SPEECH, _NEVER_SPEECH = 10 * DECIBEL, 22 * DECIBEL  # below the loudest frame
_ARTICULATED, _RANGE = 35 * DECIBEL, 50 * DECIBEL  # below the loudest frame, and below the loudest band
_BINS_PER_BAND = 4
_THUMBNAIL_TIMES, _THUMBNAIL_BANDS = 6, 60
_THUMBNAIL_SIZE = _THUMBNAIL_TIMES * _THUMBNAIL_BANDS // _BINS_PER_BAND
_AT_ONCE = 64  # clips whose spectrograms are held


class SpeechEncoder:
    """Turns the recordings of one campaign into the features by which they are scored.

    Without a pretrained model, a small spectrogram stands in for the embedding. That finds copies, but hardly
    recognizes a word in another voice, so no transcript is checked.

    Attributes:
        classes: The class index of each transcript that recurs in the reference set, and can so be checked like a
            label.
    """

    def __init__(self, view: RowView, models: ScoringModels, reference: Sequence[Item]) -> None:
        """Learn which transcripts recur in the reference."""
        self.view = view
        self.models = models
        self.classes = transcript_classes(view, reference) if models.encoder else {}

    def encode(self, items: Sequence[Item]) -> Rows:
        """Reduce each recording to one row of the features by which validators compare recordings.

        A row does not depend on the other items. An item's transcript affects only the label of its row.
        """
        starts = range(0, max(1, len(items)), _AT_ONCE)
        return Rows.join([self._encode(items[start : start + _AT_ONCE]) for start in starts])

    def _encode(self, items: Sequence[Item]) -> Rows:
        mels, content, texture = [], [], []
        for item in items:
            samples = self.view.cells(item)[self.view.content_columns[0].name]
            power = _without_pauses(power_spectrum(samples))
            levels = to_levels(to_mel(power[::2][:SPEECH_FRAMES]))
            mels.append(levels - levels.max())
            content.append(fingerprints.prepare(to_levels(power)))
            texture.append([_articulation(power)])
        thumbnails = np.array([_thumbnail(mel) for mel in mels], np.int8).reshape(-1, _THUMBNAIL_SIZE)
        model: Any = self.models.encoder
        features = model.embed([mel / DECIBEL for mel in mels]) if model else thumbnails
        labels = [self.classes.get(transcript_of(self.view, item), OTHER_TRANSCRIPT) for item in items]
        rows = Rows.of(np.array(labels, np.int64), features, thumbnails, content)
        return replace(rows, texture=np.array(texture).reshape(-1, 1), signature=features if model else rows.signature)


def _loudness(power: Values) -> Integers:
    """Return the level (frames,) of the voice. It is a running median, which a tap on the screen does not raise."""
    levels = to_levels(sum_rows(power[:, _VOICE]))
    return np.sort(sliding_window_view(np.pad(levels, _CLICK), 2 * _CLICK + 1))[:, _CLICK]


def _without_pauses(power: Values) -> Values:
    """Return the frames from the first to the last that stands out from the room's noise, with a margin."""
    loudness = _loudness(power)
    peak = loudness.max()
    # A recorder may begin with digital silence, which says nothing about the room.
    room = percentile(loudness[loudness >= np.minimum(1, peak)], 20)
    threshold = np.clip(room + _ABOVE_ROOM, peak - _NEVER_SPEECH, peak - _ALWAYS_SPEECH)
    spoken = np.flatnonzero(loudness >= threshold)
    return power[max(0, spoken[0] - _MARGIN) : spoken[-1] + _MARGIN + 1]


def _articulation(power: Values) -> float:
    """Return how much the shape of the spectrum moves, in squared decibels: about 0 for noise, hum or silence.

    The spectrum of noise fluctuates too, but independently in frames that do not overlap. So this is the covariance of
    such frames, once each frame's volume and each band's mean are removed.
    """
    loudness = _loudness(power)
    loud = power[loudness >= loudness.max() - _ARTICULATED, _VOICE]
    levels = to_levels(sum_rows(loud.reshape(-1, _BINS_PER_BAND))).reshape(len(loud), -1)
    shapes = np.maximum(levels, levels.max(axis=1, keepdims=True) - _RANGE)
    shapes = shapes - np.rint(shapes.mean(axis=0))
    shapes = shapes - np.rint(shapes.mean(axis=1, keepdims=True))
    apart = WINDOW // HOP
    products = shapes[apart:] * shapes[:-apart]  # whole numbers, exact in any order
    return float(products.sum() / (shapes.size * DECIBEL * DECIBEL))


def _thumbnail(mel: Integers) -> Features:
    """Shrink the levels (frames, bands) of a clip to a few moments. Cuts and noise hardly change its loud frames."""
    loud = mel[mel.max(axis=1) >= -_NEVER_SPEECH, :_THUMBNAIL_BANDS]
    stretched = np.repeat(np.maximum(loud, -_RANGE), _THUMBNAIL_TIMES, axis=0)
    blocks = stretched.reshape(_THUMBNAIL_TIMES, len(loud), -1, _BINS_PER_BAND)
    return to_features(blocks.mean(axis=(1, 3)) + _RANGE / 2).ravel()
