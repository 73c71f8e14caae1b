"""Parse subtitles in SubRip (.srt) and WebVTT (.vtt), which is specified at https://www.w3.org/TR/webvtt1/."""

import html
import re
from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile
from typing import NamedTuple

from hydra_node.datasets.annotations import Annotations, Segment, Tier, clock_seconds, one_line, split_lines

TIER = "subtitles"
"""The name of the only tier of subtitles whose file's name states no language."""

_TIME = r"(?:\d{1,4}:)?\d\d?:\d\d?(?:[.,]\d{1,6}|:\d{3})?"
_FRACTION = re.compile(r"(?:[.,]|:(?=\d{3}))(\d+)$")
_TIMING = re.compile(rf"\s*({_TIME})\s*--?>\s*({_TIME})(?:\s.*)?")
_BROKEN_TIMING = re.compile(r"\s*-?\d[\d:.,; ]*+-->")
_VOICE = re.compile(r"<v(?:\.[^\s<>]*+)?\s([^<>]*+)>")
# Other words in angle brackets, such as <unk>, are a transcriber's marks.
_STYLING = re.compile(
    rf"<rt>[^<]*+|</?(?:[biusvc]|font|span|lang|ruby|rt|em|strong)(?:[\s.][^<>]*+)?>|<{_TIME}>"
    r"|\{(?:\\|[yc]:)[^{}]*+\}",
    re.I,
)
# Marks of direction, and what joined files and old editors leave behind.
_INVISIBLE = re.compile("[\x00\x1a\u200e\u200f\u202a-\u202e\ufeff]")
_BREAK = re.compile(r"<br ?/?>|\\N")
_TURN = re.compile(r"^\s*(?:[-–—](?!\d)|>>+)")
_LABEL = re.compile(r"\[?([^\W\d_][\w .,'()/-]{0,40})\]?: ")
_MIN_ROLLING = 3
_MOST = 0.75


class _Cue(NamedTuple):
    start: float
    end: float
    lines: Sequence[str]
    voices: frozenset[str]


def parse(text: str, tier: str = TIER) -> Annotations:
    """Return subtitles as one `tier`, without their styling. Raises ValueError if they are malformed.

    A speaker is named by WebVTT's voice tag, or by a label such as "ANN:". A cue of several speakers gets none.
    """
    cues = list(_cues(split_lines(_INVISIBLE.sub("", text))))
    if not cues and text.strip() and not text.lstrip().startswith("WEBVTT"):
        raise ValueError("it has no line of times, such as 00:00:01,000 --> 00:00:02,500")
    rolling = sum(len(late.lines) > 1 and late.lines[0] in early.lines[-1:] for early, late in pairwise(cues))
    if rolling >= max(_MIN_ROLLING, len(cues) / 4):
        raise ValueError("its cues repeat each other's lines, as automatic captions do, so it is no checked transcript")
    # In some spellings, a colon marks a long vowel. So a word before one is a name only in capitals, or as a habit.
    labeled = sum(bool(cue.lines and _label(cue.lines[0], is_usual=True)) for cue in cues)
    has_labels = labeled > max(1, _MOST * len(cues))
    segments = []
    for cue in cues:
        labels = [_label(line, is_usual=has_labels and not place) for place, line in enumerate(cue.lines)]
        spoken = (line[label.end() :] if label else line for line, label in zip(cue.lines, labels, strict=True))
        speakers = cue.voices or {label[1].strip() for label in labels if label}
        segments.append(
            Segment(cue.start, cue.end, " ".join(spoken), min(speakers) if len(speakers) == 1 else "", tier)
        )
    return Annotations([Tier(tier, sorted(segments))])


def _cues(lines: Sequence[str]) -> Iterator[_Cue]:
    is_webvtt = next(filter(str.strip, lines), "").lstrip().startswith("WEBVTT")
    timings = {}
    for place, line in enumerate(lines):
        if timing := _TIMING.fullmatch(line):
            timings[place] = timing
        elif _BROKEN_TIMING.match(line):
            raise ValueError(f"line {place + 1}: {line[:60]!r} is not a start and an end")
    # Microsoft Teams writes 80 milliseconds as ".80". Other programs that shorten a time would never write ".570".
    fractions = (each for timing in timings.values() for time in timing.groups() for each in _FRACTION.findall(time))
    counts_milliseconds = any(len(each) == 3 and each.endswith("0") for each in fractions)
    is_numbered = any(line.strip().isdecimal() for line in lines[: min(timings, default=0)])
    for place, following in pairwise([*timings, len(lines)]):
        body = lines[place + 1 : following]
        if is_webvtt:  # after an empty line come comments, styles and the next cue's name
            body = list(takewhile(bool, body))
        filled = list(filter(str.strip, body))
        reaches_next = following < len(lines) and len(body) == following - place - 1
        if is_numbered and reaches_next and filled and filled[-1].strip().isdecimal():
            filled.pop()
        written = _BREAK.sub("\n", "\n".join(filled)).replace("\\h", " ")
        voices = frozenset(one_line(html.unescape(each)) for each in _VOICE.findall(written))
        unstyled = _INVISIBLE.sub("", html.unescape(_STYLING.sub("", written)))
        plain = (one_line(_TURN.sub("", each)) for each in unstyled.split("\n"))
        start, end = (_seconds(each, counts_milliseconds=counts_milliseconds) for each in timings[place].groups())
        yield _Cue(start, end, list(filter(None, plain)), voices)


def _seconds(time: str, *, counts_milliseconds: bool) -> float:
    return clock_seconds(_FRACTION.sub(lambda found: "." + found[1].zfill(3 if counts_milliseconds else 0), time))


def _label(line: str, *, is_usual: bool) -> re.Match[str] | None:
    found = _LABEL.match(line)
    is_name = found and not found[1][0].islower() and (is_usual or (found[1].isupper() and len(found[1]) > 1))
    return found if is_name and not line.isupper() else None
