"""Read the files in which people annotate long recordings: who says what, and when.

A `Segment` is one stretch of a recording with its text. `elan`, `elan_text`, `praat`, `subtitles` and `kaldi` each
parse the text of one format into `Annotations`, and raise ValueError with the reason if it is malformed. `tiers` tells
a transcript from a translation or a gloss, `cutting` brings segments to a length that a model can train on, and `marks`
finds what a transcriber has noted but nobody has said. `drafts` recognizes what Hydra itself has written.

The formats' usual libraries are not used for reading. pympi parses XML without defenses, and fails on a file that names
no schema. praatio drops intervals of a file that is cut off, and pysubs2 takes WebVTT's comments for speech.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple


class Segment(NamedTuple):
    """A stretch of a recording, and what is written about it.

    Attributes:
        start: Its start, in seconds.
        end: Its end, in seconds. Infinity stands for the end of the recording.
        text: What is written, on one line. It is empty if the stretch has only been marked.
        speaker: Who speaks, or "" if that is unknown.
        tier: The name of the tier that it belongs to.
    """

    start: float
    end: float
    text: str
    speaker: str = ""
    tier: str = ""


class Tier(NamedTuple):
    """One layer of annotation, such as one speaker's words or their translation.

    Attributes:
        name: The name that the annotator has given it.
        segments: Its segments, in the order of their starts.
        kind: The name of its type, which only ELAN has.
        has_vocabulary: Whether its texts are chosen from a fixed list.
        untimed: The number of further texts for which the file has no times.
        unchecked: The number of further texts that Hydra has drafted, and nobody has changed.
        has_participant: Whether the file states its speaker apart from its name.
    """

    name: str
    segments: Sequence[Segment]
    kind: str = ""
    has_vocabulary: bool = False
    untimed: int = 0
    unchecked: int = 0
    has_participant: bool = False


class MediaLink(NamedTuple):
    """The `path` of a recording as an annotation file has it, perhaps from another computer.

    The annotations' time 0 lies `offset` seconds into that recording.
    """

    path: str
    offset: float = 0


class Annotations(NamedTuple):
    """The `tiers` of one recording, and the `media` files that hold that recording, if the format names any."""

    tiers: Sequence[Tier]
    media: Sequence[MediaLink] = ()


def one_line(text: str) -> str:
    """Return a text with single spaces in place of its line breaks, tabs and repeated spaces."""
    return " ".join(text.split())


def split_lines(text: str) -> list[str]:
    """Split a file's text at the line breaks of any system. Unlike `str.splitlines`, no other character ends a line."""
    return re.split(r"\r*\n|\r", text)


def clock_seconds(time: str) -> float:
    """Return the seconds in a time such as "62.5", "1:02.5" or "00:01:02,500". Raises ValueError."""
    fields = reversed(time.replace(",", ".").split(":"))
    return round(sum(float(field) * 60.0**place for place, field in enumerate(fields)), 6)
