"""Parse the .lab file that the Montreal Forced Aligner takes beside a clip, which holds only what is said in it."""

import math
import re

from hydra_node.datasets.annotations import Annotations, Segment, Tier, one_line

SUFFIX = ".lab"
TIER = "text"
_TIMED_LINE = re.compile(r"^[ \t]*+[\d.]++[ \t]++[\d.]++[ \t]++\S", re.M)


def has_times(start: str) -> bool:
    """Return whether a file that begins with the text `start` lists sounds or chords by their times instead.

    HTK, Festival and WaveSurfer give such files the same suffix, each with another unit of time.
    """
    lines = sum(bool(line.strip()) for line in start.splitlines())
    return len(_TIMED_LINE.findall(start)) > max(1, lines / 2) or start.startswith(("#!MLF!#", "#\n", "separator ;"))


def parse(text: str) -> Annotations:
    """Return a transcript as one segment that lasts as long as its recording."""
    return Annotations([Tier(TIER, [Segment(0, math.inf, one_line(text), tier=TIER)])])
