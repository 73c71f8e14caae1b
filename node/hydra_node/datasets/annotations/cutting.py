"""Bring segments to the length of an utterance: cut long ones where a finer tier has times, and join single words."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from itertools import accumulate, pairwise
from pathlib import Path

from hydra_node.datasets.annotations import Segment, Tier, marks

_PAUSE_SECONDS = 0.4  # longer than the closure of any consonant
_SLACK_SECONDS = 0.1  # by which tiers that were aligned apart may disagree

aligner = ContextVar[Callable[[Path, Segment], list[Segment]] | None]("aligner", default=None)
"""Set by a caller that has a speech model: returns the words of a segment of a recording with their times, or none."""


def join_words(words: Sequence[Segment], max_seconds: float) -> list[Segment]:
    """Join the aligned words of one tier into the stretches between pauses, each of at most `max_seconds`."""
    runs: list[list[Segment]] = []
    for word in words:
        if runs and word.start - runs[-1][-1].end < _PAUSE_SECONDS and word.speaker == runs[-1][-1].speaker:
            runs[-1].append(word)
        else:
            runs.append([word])
    return [_joined(group) for run in runs for group in _divide(run, max_seconds)]


def cut(segment: Segment, tiers: Iterable[Tier], max_seconds: float) -> list[Segment]:
    """Cut a long segment at the longest pauses in one of the `tiers` that has the same words with times of their own.

    The pieces keep the segment's own spelling and punctuation. Without such a tier, the segment is returned whole.
    """
    spoken = marks.blank(segment.text)
    places = [place for place, each in enumerate(spoken) if each.isalnum()]
    best = [segment]
    for tier in tiers:
        first = bisect_left(tier.segments, segment.start - _SLACK_SECONDS, key=lambda each: each.start)
        last = bisect_left(tier.segments, segment.end, key=lambda each: each.start)
        within = [each for each in tier.segments[first:last] if each.end <= segment.end + _SLACK_SECONDS]
        finer = [each for each in within if _letters(each.text) and not is_pause(each.text)]
        if len(finer) < 2 or [letter for each in finer for letter in _letters(each.text)] != _letters(segment.text):
            continue
        pieces = [_joined(group) for group in _divide(finer, max_seconds)]
        counts = accumulate(len(_letters(piece.text)) for piece in pieces[:-1])
        cuts = [_cut_place(spoken, places[count - 1], places[count]) for count in counts]
        if None not in cuts and _longest(pieces) < _longest(best):
            texts = (segment.text[start:end].strip() for start, end in pairwise([0, *cuts, None]))
            best = [
                segment._replace(start=piece.start, end=piece.end, text=text)
                for piece, text in zip(pieces, texts, strict=True)
            ]
        if _longest(best) <= max_seconds:
            break
    return best


def is_pause(text: str) -> bool:
    """Return whether a segment's whole text is what aligners write for silence, or CHAT for a turn without words."""
    return text in ("sil", "sp", "SIL", "<sil>", "<eps>", "<p:>", "<p>", "#", "_", "+", "0.")


def _divide(segments: Sequence[Segment], max_seconds: float) -> Iterator[Sequence[Segment]]:
    """Yield consecutive groups that last at most `max_seconds`, unless a single segment is longer."""
    first = 0
    while first < len(segments):
        start, last = segments[first].start, first + 1
        while last < len(segments) and segments[last].end - start <= max_seconds:
            last += 1
        if last < len(segments):
            # Only the later half is considered, or each cut might split off a single word.
            ends = range((first + last + 1) // 2, last + 1)
            last = max(ends, key=lambda end: (round(segments[end].start - segments[end - 1].end, 2), -end))
        yield segments[first:last]
        first = last


def _cut_place(text: str, before: int, after: int) -> int | None:
    """Return where to cut a text between two of its letters, or None if they belong to one word."""
    if " " not in text.strip():  # a script without spaces
        return after
    space = text.rfind(" ", before, after)
    return space + 1 if space >= 0 else None


def _joined(segments: Sequence[Segment]) -> Segment:
    return segments[0]._replace(end=segments[-1].end, text=" ".join(each.text for each in segments))


def _letters(text: str) -> list[str]:
    return [each.lower() for each in marks.blank(text) if each.isalnum()]


def _longest(segments: Iterable[Segment]) -> float:
    return max(each.end - each.start for each in segments)
