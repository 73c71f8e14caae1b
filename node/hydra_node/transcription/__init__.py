"""Draft the transcripts of long recordings with an exported speech model. Start at `archive.transcribe_archive`.

1. `sources` turns the user's files and folders into the recordings to draft, and the files to write.
2. `pieces` decodes a recording as a stream, and cuts it at its pauses. No more than a minute of sound is in memory.
3. `archive` gives the pieces to one thread for each core, and notes each result in a `journal`, from which it resumes.
4. `formats` writes the drafts, and `elan_filling` instead puts them into the empty segments of a person's own file.

A hosted network's people can correct the drafts on their phones. For that, `collecting` cuts recordings into the parts
of a collection and drafts those, and `corrected` writes each recording's annotation file with the people's texts.
`cluster` runs the model on other machines, and `dictating` runs it for the host's page.
"""

import math
from collections.abc import Sequence
from enum import StrEnum, auto
from typing import NamedTuple

from hydra_node.datasets.annotations.drafts import TIER
from hydra_node.models.speech.alignment import Word


class TranscriptFormat(StrEnum):
    """A format in which drafts are written: for ELAN, for Praat, as subtitles, as a table, or as plain text."""

    EAF = auto()
    TEXTGRID = auto()
    SRT = auto()
    VTT = auto()
    CSV = auto()
    TXT = auto()

    @property
    def suffix(self) -> str:
        """The ending of a file in this format."""
        return ".TextGrid" if self is TranscriptFormat.TEXTGRID else f".{self}"


class Utterance(NamedTuple):
    """What a model has heard between two pauses. Times are in seconds, and Whisper gives no `words`.

    A text that a person has checked is on another `tier` than the drafts.
    """

    start: float
    end: float
    text: str
    words: Sequence[Word] = ()
    tier: str = TIER

    @property
    def confidence(self) -> float | None:
        """The geometric mean of the model's probability for each letter, or None if the model gives none."""
        letters = sum(len(word.text) for word in self.words)
        return math.prod(word.confidence ** (len(word.text) / letters) for word in self.words) if letters else None
