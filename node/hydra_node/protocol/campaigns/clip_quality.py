"""Rank a campaign's recordings by how likely each is to be faulty, and name the likeliest fault.

A validator measures each clip once, when the clip arrives. Whoever reviews a campaign passes the measures of all clips
so far to `assess_clips`. The result decides what people listen to first. It is advice, and changes nobody's pay.

Fixed thresholds would put all clips of a fast talker, a rare accent or a cheap microphone first. So a measure is
compared with what is usual for the clip's own speaker, and the evidence for a fault is the number of standard
deviations by which the measure falls short. That alone would excuse a speaker whose clips are all bad. So what counts
as usual for a speaker has a lower limit, and silence and clipping are judged without any comparison.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum, auto
from typing import Annotated, NamedTuple

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from hydra_node.system.schema import Document

MAX_DECIBELS = 120
"""The bound, in either sign, of every measure of a recording that is in decibels.

A recording of pure zeros, whose level would be minus infinity, counts as this far below full scale.
"""
MAX_GAIN = 6
"""The bound, in nats, on how much one token of a sentence counts toward `ClipMeasures.fit`, in either sign.

That measure of whether a recording says its sentence is a mean over the tokens, which no single token should decide.
"""

_Decibels = Annotated[float, Meta(ge=-MAX_DECIBELS, le=MAX_DECIBELS)]
_Seconds = Annotated[float, Meta(ge=0, le=3600)]
_Fit = Annotated[float, Meta(ge=-MAX_GAIN, le=MAX_GAIN)]
_Values = NDArray[np.float64]
_Groups = NDArray[np.intp]


class ClipMeasures(Document, frozen=True, kw_only=True):
    """What a validator has measured of one recording and its sentence. The defaults describe an ordinary clip.

    Attributes:
        seconds: The length of the recording.
        seconds_per_letter: The time of speech, without pauses, for each letter of the sentence.
        level: The level of the loudest moment, in decibels relative to full scale.
        above_noise: The decibels by which the speech exceeds the quietest moments. Steady noise alone has about 2, and
            speech in equally loud noise about 7.
        fade: The decibels by which the last moment is quieter than the loudest.
        clipped: The share of the samples that are piled up at the limit of the recorder.
        spectrum: The mean level of the speech in four bands from low to high, in decibels relative to full scale.
        fit: The nats by which the recording makes the average token of its sentence likelier to a speech model. That
            is about 0 for a wrong sentence, and 1 to 5 for the right one. It is None if no model has listened.
        ending_fit: The same as `fit`, for the second half of the sentence.
    """

    seconds: _Seconds
    seconds_per_letter: _Seconds = 0.06
    level: _Decibels = -20.0
    above_noise: _Decibels = 30.0
    fade: _Decibels = 30.0
    clipped: Annotated[float, Meta(ge=0, le=1)] = 0.0
    spectrum: tuple[_Decibels, _Decibels, _Decibels, _Decibels] = (-30.0, -30.0, -35.0, -40.0)
    fit: _Fit | None = None
    ending_fit: _Fit | None = None


class ClipFault(StrEnum):
    """What may be wrong with a recording.

    `CUT_OFF` means that the recording ends before its sentence does. An `OUTLIER` sounds unlike the other clips of its
    speaker, or has far more speech than its sentence needs.
    """

    NONE = auto()
    SILENCE = auto()
    CLIPPING = auto()
    NOISE = auto()
    WRONG_SENTENCE = auto()
    CUT_OFF = auto()
    OUTLIER = auto()


class ClipAssessment(NamedTuple):
    """How likely a recording is to be faulty, and why.

    Attributes:
        score: A number from 0, for an ordinary clip, to 1, for a certain fault.
        fault: The likeliest fault. It is `NONE` unless the evidence is strong enough to tell a person, which takes a
            score of at least 0.5.
    """

    score: float
    fault: ClipFault


@dataclass(frozen=True)
class _Norm:
    """The normal range of one measure of a recording's quality. A value far below that range suggests a fault.

    Attributes:
        typical: The value that is assumed until a campaign has a few clips.
        spread: The least standard deviation that is assumed among one speaker's clips. Without it, a speaker of very
            even clips would be told of differences that nobody can hear.
        least: The lowest value that can count as usual for a speaker.
        allowance: How far a speaker's usual value can lie below that of the campaign's median speaker.
    """

    typical: float
    spread: float
    least: float = -np.inf
    allowance: float = np.inf


_FIT = _Norm(typical=2.5, spread=0.45, least=1.5, allowance=2.0)
_ENDING_FIT = _Norm(typical=2.5, spread=0.7, allowance=2.0)
_PACE = _Norm(typical=np.log(0.06), spread=0.12, allowance=0.3)  # of the logarithm of the seconds per letter
_ABOVE_NOISE = _Norm(typical=24.0, spread=3.7, least=18.0)
_FADE = _Norm(typical=25.0, spread=6.0, least=12.0)
_BAND = _Norm(typical=-35.0, spread=3.0)

_CONVINCING = 3.0  # standard deviations, from which a person is told a reason
_CERTAIN = 30.0
_INAUDIBLE, _STEADY = -60.0, 3.0  # decibels: the `level` of a muted microphone, and `above_noise` of an empty room
_FULL_FADE = 45.0  # decibels
_AUDIBLY_CLIPPED = 0.02
_BY_CHANCE = 0.8  # the highest fit that a wrong sentence usually has
_CLIPS_FOR_A_MEDIAN, _CLIPS_FOR_A_SPREAD = 2, 8  # up to so many clips, a speaker is assumed to be like the others
_WIDEST_SPREAD = 1.5  # times the campaign's; a wider one would let a speaker's faulty clips hide one another
_KNOWN_SPEAKER = 5  # clips, from which one of them can be an outlier
_OUTLIER_WEIGHT = 0.5  # people change rooms, and an odd clip is more often usable than a clip with a known fault


def assess_clips(measures: Sequence[ClipMeasures], speakers: Sequence[str]) -> list[ClipAssessment]:
    """Score how likely each of a campaign's recordings is to be faulty, by comparing it with its speaker's other clips.

    The score of a recording does not depend on the order of the recordings.

    Args:
        measures: The acoustic measures of any number of recordings.
        speakers: A name for the speaker of each recording. Recordings of unknown speakers may share one name.

    Raises:
        ValueError: The two sequences differ in length.
    """
    if len(measures) != len(speakers):
        raise ValueError(f"{len(measures)} recordings have {len(speakers)} speakers; expected one speaker for each")
    if not measures:
        return []
    _, groups = np.unique(speakers, return_inverse=True)
    evidence = _weigh_faults(measures, groups)
    strongest = np.max(list(evidence.values()), axis=0)
    # This maps the evidence to the range from 0 to 1, and gives 0.5 where it becomes convincing.
    scores = strongest**2 / (strongest**2 + _CONVINCING**2)

    is_convincing = {fault: values >= _CONVINCING for fault, values in evidence.items()}
    is_convincing[ClipFault.WRONG_SENTENCE] &= np.array([_fits_by_chance(clip) for clip in measures])
    # `np.select` takes the first convincing fault, so a cause is named before its effects.
    reasons = np.select(list(is_convincing.values()), range(1, len(evidence) + 1))
    faults = [ClipFault.NONE, *evidence]
    return [
        ClipAssessment(score, faults[reason]) for score, reason in zip(scores.tolist(), reasons.tolist(), strict=True)
    ]


def _fits_by_chance(clip: ClipMeasures) -> bool:
    """Return whether a sentence fits no better than any other would, and not merely worse than its speaker's others."""
    if clip.fit is None or clip.ending_fit is None:
        return False
    # The first half counts more, since it also fits a recording that is cut off.
    opening_fit = 2 * clip.fit - clip.ending_fit
    return (opening_fit + clip.fit) / 2 < _BY_CHANCE


def _weigh_faults(measures: Sequence[ClipMeasures], groups: _Groups) -> dict[ClipFault, _Values]:
    """Return each clip's evidence for each fault, given its speaker's number. Outliers' evidence is never negative.

    A cause precedes its effects: a silent clip does not fit its sentence either, but its speaker is told of silence.
    """

    def column(name: str) -> _Values:
        return np.array([getattr(clip, name) for clip in measures], np.float64)  # None becomes NaN

    above_noise = column("above_noise")
    is_silent = (column("seconds") == 0) | (column("level") < _INAUDIBLE) | (above_noise < _STEADY)
    # Beyond some point, a quieter room or a deeper fade makes a clip no better.
    noise = _shortfall(np.minimum(above_noise, _ABOVE_NOISE.typical), groups, _ABOVE_NOISE)
    abruptness = _shortfall(np.minimum(column("fade"), _FULL_FADE), groups, _FADE)
    abruptness = np.minimum(abruptness, _CONVINCING)  # a quick finger on the button ends a complete clip abruptly too
    haste = _shortfall(np.log(column("seconds_per_letter") + 1e-3), groups, _PACE)
    unheard_ending = _shortfall(column("ending_fit"), groups, _ENDING_FIT)

    bands = [_shortfall(levels, groups, _BAND) for levels in column("spectrum").T]
    oddness = np.maximum(np.sqrt(np.mean(np.square(bands), axis=0)), -haste)
    is_known = np.bincount(groups)[groups] >= _KNOWN_SPEAKER
    return {
        ClipFault.SILENCE: _CERTAIN * is_silent,
        ClipFault.CLIPPING: _CONVINCING * column("clipped") / _AUDIBLY_CLIPPED,
        ClipFault.NOISE: noise,
        ClipFault.WRONG_SENTENCE: _shortfall(column("fit"), groups, _FIT),
        # Each of the three signs also occurs by itself in good clips. Their sum has the deviation sqrt(3).
        ClipFault.CUT_OFF: (haste + abruptness + unheard_ending) / np.sqrt(3),
        ClipFault.OUTLIER: _OUTLIER_WEIGHT * oddness * is_known,
    }


def _shortfall(values: _Values, groups: _Groups, norm: _Norm) -> _Values:
    """Return by how many standard deviations each clip's value is below the usual one of the clip's speaker.

    Medians ignore the faulty clips. A speaker with few clips is assumed to be like the others. A NaN is a measure that
    is missing, and has the shortfall 0.
    """
    is_missing = np.isnan(values)
    values = np.where(is_missing, norm.typical, values)
    # Each speaker counts once, so that a prolific one does not set the standard.
    in_campaign = float(np.median(_medians(values, groups, norm.typical)))
    own = _medians(values, groups, in_campaign)
    usual = np.maximum(own, max(norm.least, in_campaign - norm.allowance))

    # The median absolute deviation of a normal distribution is 0.675 of its standard deviation.
    deviations = np.abs(values - own[groups]) / 0.675
    common_spread = max(norm.spread, float(np.median(np.append(deviations, [norm.spread] * _CLIPS_FOR_A_SPREAD))))
    spread = _medians(deviations, groups, common_spread, copies=_CLIPS_FOR_A_SPREAD)
    spread = np.clip(spread, norm.spread, _WIDEST_SPREAD * common_spread)
    return np.where(is_missing, 0.0, (usual[groups] - values) / spread[groups])


def _medians(values: _Values, groups: _Groups, assumed: float, copies: int = _CLIPS_FOR_A_MEDIAN) -> _Values:
    """Return the median (speakers,) of each speaker's values, together with some `copies` of an `assumed` value."""
    added = np.repeat(np.arange(groups.max() + 1), copies)
    groups = np.append(groups, added)
    values = np.append(values, np.full(len(added), assumed))
    ordered = values[np.lexsort((values, groups))]
    counts = np.bincount(groups)
    starts = np.cumsum(counts) - counts
    return np.asarray((ordered[starts + (counts - 1) // 2] + ordered[starts + counts // 2]) / 2)
