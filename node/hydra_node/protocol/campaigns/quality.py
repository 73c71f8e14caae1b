"""How doubtful is a recording, and why?

A validator measures each clip once, when the clip arrives. Whoever reviews a campaign turns the measures of all clips
so far into doubts. A doubt decides what people listen to first. It is advice, and changes nobody's pay.
"""

from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Annotated, NamedTuple

from msgspec import Meta

from hydra_node.system.schema import Document


class ClipMeasures(Document, frozen=True, kw_only=True):
    """What a validator has measured of one recording and its sentence."""

    seconds: Annotated[float, Meta(ge=0, le=3600)]


class ClipFault(StrEnum):
    """What may be wrong with a recording."""

    NONE = auto()
    SILENCE = auto()


class ClipDoubt(NamedTuple):
    """A recording's `score`, from 0 for an ordinary clip to 1 for a certain fault, and its likeliest `fault`."""

    score: float
    fault: ClipFault


def doubt_clips(measures: Sequence[ClipMeasures], speakers: Sequence[str]) -> list[ClipDoubt]:
    """Return the doubt about each of a campaign's recordings, given the measures and the speaker of each."""
    return [
        ClipDoubt(0.0, ClipFault.NONE) if clip.seconds else ClipDoubt(1.0, ClipFault.SILENCE)
        for clip, _ in zip(measures, speakers, strict=True)
    ]
