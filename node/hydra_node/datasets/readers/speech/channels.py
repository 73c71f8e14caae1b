"""Find out whether the speakers of a recording each have a channel, as in a telephone call or with two microphones.

The average of such channels has both voices wherever the two speak at once, although each transcript has only one. No
format of annotations says which channel a tier belongs to. So the channels are compared where only one person speaks.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from math import isfinite

import numpy as np

from hydra_node.datasets import audio
from hydra_node.datasets.annotations import Segment

_MIN_SECONDS, _MAX_SECONDS = 0.25, 3.0  # of a stretch that is measured
_MEASURED_STRETCHES = 5  # of each speaker
_MIN_POWER_RATIO = 10  # 10 dB. A voice to one side of a stereo microphone differs by less.

Solos = Mapping[str, Sequence[audio.Excerpt]]
"""Some stretches in which each speaker is the only one to speak, by the `voice_of` that speaker's segments."""


def voice_of(segment: Segment) -> str:
    """Return what tells the speaker of a segment from the others in its recording."""
    return segment.speaker or segment.tier


def find_solos(segments: Iterable[Segment]) -> Solos:
    """Return the longest stretches in which one person speaks alone, or nothing if no two ever speak at once."""
    timed = [each for each in segments if isfinite(each.end) and each.start < each.end]
    changes = sorted((time, step, voice_of(each)) for each in timed for time, step in ((each.start, 1), (each.end, -1)))
    speaking = Counter[str]()
    solos = defaultdict(list)
    has_overlaps = False
    for (start, step, voice), (end, _, _) in pairwise(changes):
        speaking += {voice: step}  # which also removes those who have stopped
        has_overlaps |= len(speaking) > 1 and end > start
        if len(speaking) == 1 and end - start >= _MIN_SECONDS:
            solos[next(iter(speaking))].append(audio.Excerpt(start, min(end, start + _MAX_SECONDS)))
    if not has_overlaps:
        return {}
    return {
        voice: sorted(found, key=lambda each: each.start - each.end)[:_MEASURED_STRETCHES]
        for voice, found in solos.items()
    }


def assign(file: audio.AudioFile, solos: Solos) -> dict[str, int]:
    """Return the channel, counted from 0, of each speaker who is far louder in one channel than in all others.

    The result is empty unless that separates some speakers. Raises InvalidDataError if the file cannot be decoded.
    """
    channels = range(file.count_channels())
    if len(channels) < 2:
        return {}
    found = {}
    for voice, stretches in solos.items():
        powers = [sum(float(file.decode(each, channel).var()) for each in stretches) for channel in channels]
        *_, second, loudest = sorted(powers)
        if loudest > _MIN_POWER_RATIO * second:
            found[voice] = int(np.argmax(powers))
    return found if len(set(found.values())) > 1 else {}
