"""Parse what ELAN exports as "Tab-delimited Text".

By default, each line has a tier, a participant, some times and a text, and there is no heading. With "Separate column
for each tier", a heading names the times and the tiers. Either way, the start, the end and the duration are each given
in all the formats that the user has ticked. Audacity's labels are the first layout without a tier.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import dropwhile
from typing import NamedTuple

from hydra_node.datasets.annotations import (
    Annotations,
    MediaLink,
    Segment,
    Tier,
    clock_seconds,
    one_line,
    split_lines,
    tiers,
)

_MEDIA = re.compile(r'"?#(.+?) -- offset: (-?\d+)')
_TIME_HEADING = re.compile(r"(Begin Time|End Time|Duration)(?: - (.*))?", re.I)
_FILE_HEADINGS = ("file", "file path", "filepath")
_TIME = re.compile(r"(?:\d+:){0,2}\d+(?:[.,]\d+)?")
_CLOCK = re.compile(r"00:\d\d:\d\d\.\d{3}")
_FRAMES = re.compile(r"\d+:\d+:\d+[:;]\d+")
_QUOTED = re.compile(r'"((?:[^"]++|"")*+)"')
_FIRST_LINES = 5
_UNNAMED_TIER = "default"
_ROUNDING_SECONDS = 0.01
_NO_TIMES = "it needs a start, and an end or a duration, as hh:mm:ss.ms, ss.msec or msec"


class _Line(NamedTuple):
    number: int
    cells: Sequence[str]

    def cell(self, place: int | None) -> str:
        return self.cells[place] if place is not None and place < len(self.cells) else ""

    def seconds(self, place: int, per_second: int) -> float:
        if not _TIME.fullmatch(self.cell(place)):
            raise ValueError(f"line {self.number}: {self.cell(place)[:40]!r} is no time")
        return clock_seconds(self.cell(place)) / per_second


def is_export(start: str) -> bool:
    """Return whether a file that begins with the text `start` has the shape of ELAN's tab-delimited text."""
    lines = _lines(start)
    if any(_is_heading(line) for line in lines):
        return True
    whole = lines[:-1] or lines  # the last may be cut off
    return 2 * sum(map(_has_times, whole)) > len(whole)


def has_own_marks(start: str) -> bool:
    """Return whether an export begins with something that only ELAN writes: its headings, or its form of a time."""
    return any(
        _is_heading(line) or any(map(_CLOCK.fullmatch, line.cells[1:3])) for line in _lines(start)[:_FIRST_LINES]
    )


def parse(text: str) -> list[Annotations]:
    """Return the annotations of each recording in an export. Raises ValueError if it is malformed."""
    media = list(filter(None, map(_MEDIA.match, split_lines(text))))
    if any(int(each[2]) for each in media):
        raise ValueError("its recording has an offset, which its times may or may not include; use the .eaf file")
    lines = list(dropwhile(lambda line: not any(line.cells[1:]), _lines(text)))  # titles
    top = next((place for place, line in enumerate(lines) if _is_heading(line)), None)
    found: dict[str, dict[str, list[Segment]]] = defaultdict(lambda: defaultdict(list))
    for file, segment in _without_heading(lines) if top is None else _with_heading(lines[top].cells, lines[top + 1 :]):
        found[file][segment.tier].append(segment)
    linked = [MediaLink(each[1]) for each in media] if len(found) == 1 else []
    return [
        Annotations(
            [Tier(name, sorted(each)) for name, each in by_tier.items()], linked + [MediaLink(file)] * bool(file)
        )
        for file, by_tier in found.items()
    ]


def _lines(text: str) -> list[_Line]:
    lines = (_Line(number, list(map(_unquoted, line.split("\t")))) for number, line in enumerate(split_lines(text), 1))
    return [line for line in lines if any(line.cells) and (any(line.cells[1:]) or not line.cells[0].startswith("#"))]


def _unquoted(cell: str) -> str:
    """ELAN quotes no cell, but a spreadsheet that saves the file again does."""
    quoted = _QUOTED.fullmatch(cell.strip())
    return one_line(quoted[1].replace('""', '"') if quoted else cell)


def _is_heading(line: _Line) -> bool:
    return len(line.cells) > 2 and any(cell.lower().startswith("begin time - ") for cell in line.cells)


def _is_time(cell: str) -> bool:
    return bool(_TIME.fullmatch(cell) or _FRAMES.fullmatch(cell))


def _has_times(line: _Line) -> bool:
    return any(_is_time(line.cell(place)) and _is_time(line.cell(place + 1)) for place in range(3)) and (
        len(line.cells) > 2
    )


def _with_heading(headings: Sequence[str], lines: Sequence[_Line]) -> Iterator[tuple[str, Segment]]:
    """Yield the file and the segment of each cell below the name of a tier."""
    times = {place: match for place, each in enumerate(headings) if (match := _TIME_HEADING.fullmatch(each))}
    # A spreadsheet that saves a clock time rounds it, so that format comes last.
    columns = {
        match[1].lower(): (place, 1000 if unit == "msec" else 1)
        for unit in ("hh:mm:ss.ms", "ss.msec", "msec")
        for place, match in times.items()
        if (match[2] or "").lower() == unit
    }
    if "begin time" not in columns or len(columns) < 2:
        raise ValueError(_NO_TIMES)
    places = {each.lower(): place for place, each in enumerate(headings)}
    file = next((places[each] for each in _FILE_HEADINGS if each in places), None)
    tier, participant = places.get("tier"), places.get("participant", places.get("speaker"))
    others = {*times, *map(places.get, _FILE_HEADINGS), tier, participant}
    for place in (place for place, each in enumerate(headings) if each and place not in others):
        found: list[tuple[str, Segment]] = []
        for line in (line for line in lines if line.cell(place)):
            start = line.seconds(*columns["begin time"])
            end = (
                line.seconds(*columns["end time"])
                if "end time" in columns
                else start + line.seconds(*columns["duration"])
            )
            name = line.cell(tier) or headings[place]
            speaker = tiers.as_speaker(line.cell(participant)) or tiers.speaker_in(name)
            segment = Segment(start, end, line.cell(place), speaker, name)
            # ELAN repeats a sentence in the line of each of its words.
            if found and found[-1][0] == line.cell(file) and _continues(found[-1][1], segment):
                segment = found.pop()[1]._replace(end=end)
            found.append((line.cell(file), segment))
        yield from found


def _continues(earlier: Segment, later: Segment) -> bool:
    return earlier[2:] == later[2:] and earlier.start <= later.start <= earlier.end + _ROUNDING_SECONDS


def _without_heading(lines: Sequence[_Line]) -> Iterator[tuple[str, Segment]]:
    """Yield the file and the segment of each line. What the columns are is told from their values."""
    timed = list(filter(_has_times, lines))
    # The column of texts is no time, although it may have numbers.
    width = max(map(_text_place, timed), default=0)
    times = [place for place in range(width) if 2 * sum(_is_time(line.cell(place)) for line in timed) > len(timed)]
    chosen, per_second = _one_format(timed, times)
    values = [[line.seconds(place, per_second) for place in chosen] for line in lines]
    is_duration = len(chosen) == 2 and 2 * sum(second < first for first, second in values) > len(values)
    for line, (start, second, *duration) in zip(lines, values, strict=True):
        if any(abs(second - start - each) > _ROUNDING_SECONDS for each in duration):
            raise ValueError(f"line {line.number}: its times are not a start, an end and a duration")
        names = [each for each in line.cells[: min(chosen[0], 2)] if not _is_time(each) or chosen[0] == 2]
        name = names[0] if names and names[0] else _UNNAMED_TIER
        speaker = tiers.as_speaker("".join(names[1:])) or tiers.speaker_in(name)
        text, *further = line.cells[times[-1] + 1 :] or [""]
        if any(each and not each.lower().endswith(".eaf") for each in further):
            raise ValueError(f"line {line.number} has several texts; remove the tab or the column after the transcript")
        file = next((each for each in further if each.lower().endswith(".eaf")), "")
        yield file, Segment(start, start + second if is_duration else second, text, speaker, name)


def _text_place(line: _Line) -> int:
    """Return the place of a line's text. Only a file's name and path follow it, in an export of several files."""
    place = max(place for place, cell in enumerate(line.cells) if cell and not cell.lower().endswith(".eaf"))
    is_empty = line.cells[place + 1 : place + 2] == [""] and len(line.cells[place]) > 2 and _is_time(line.cells[place])
    return place + is_empty


def _one_format(lines: Sequence[_Line], times: Sequence[int]) -> tuple[list[int], int]:
    """Return the places of the times in one format, and how many of that format's units a second has."""
    formats = defaultdict(list)
    for place in times:
        cells = [line.cell(place) for line in lines]
        if not any(map(_FRAMES.fullmatch, cells)):
            signs = set("".join(cells))
            formats["clock" if ":" in signs else "seconds" if signs & {".", ","} else "whole"].append(place)
    for name in ("clock", "seconds", "whole"):
        if len(formats[name]) in (2, 3):
            return formats[name], 1000 if name == "whole" else 1
    raise ValueError(_NO_TIMES)
