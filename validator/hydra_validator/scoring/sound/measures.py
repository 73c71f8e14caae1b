"""Measure a recording for `quality.doubt_clips`. The result is advice, so it need not have the same bits everywhere."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.audio import SAMPLE_RATE
from hydra_node.protocol.campaigns.quality import ClipMeasures


@dataclass(frozen=True)
class ClipMeter:
    """Measures the recordings of one campaign."""

    @classmethod
    def load(cls, whisper_files: Mapping[str, bytes], languages: Sequence[str]) -> Self:
        """Return a meter, given the files of the campaign's Whisper by name, if it has one, and its languages."""
        return cls()

    def measure(self, clips: Sequence[NDArray[np.int16]], sentences: Sequence[str]) -> list[ClipMeasures]:
        """Measure the recordings of one submission, which are samples at 16 kHz, given the sentence of each."""
        return [ClipMeasures(seconds=len(clip) / SAMPLE_RATE) for clip in clips]
