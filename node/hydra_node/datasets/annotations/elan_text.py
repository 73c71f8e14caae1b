"""Parse what ELAN exports as "Tab-delimited Text".

By default, each line has a tier, a participant, some times and a text, and there is no heading. With "Separate column
for each tier", a heading names the times and the tiers. Either way, the start, the end and the duration are each given
in all the formats that the user has ticked. Audacity's labels are the first layout without a tier.

ELAN writes the headings in the language of its menus, and separates the cells of a .csv file by commas. An export of
several files names each one in a column, or in a row that begins with "#" above its lines.
"""

import csv
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import dropwhile, takewhile, zip_longest
from pathlib import PureWindowsPath
from typing import NamedTuple

from hydra_node.datasets import audio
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
_DOCUMENT = re.compile(r'"?#([^\t]+\.eaf)"?[\t,; ]*', re.I)
_UNITS = {
    "hh:mm:ss.ms": r"\w\w:\w\w:\w\w[.,]\w{2,5}",
    "ss.msec": r"\w\w?[.,][^\W\d]{2,5}",
    "msec": r"ms(?:e[ckg])?|мс(?:ек)?|毫秒|ミリ秒",
    "frames": r"PAL|PAL-?50(?:fps)?|NTSC",
}
"""The formats of times by their English names, and how the headings of any language spell them."""
_ANY_TIME_HEADING = re.compile(rf"(.+) - ({'|'.join(_UNITS.values())})", re.I)
_TIME_HEADING = re.compile(r"(Begin Time|End Time|Duration)(?: - (.*))?", re.I)
_FILE_HEADINGS = ("file", "file path", "filepath")
_TIME = re.compile(r"(?:\d+:){0,2}\d+(?:[.,]\d+)?")
_CLOCK = re.compile(r"00:\d\d:\d\d\.\d{3}")
_FRAMES = re.compile(r"\d+:\d+:\d+[:;]\d+")
_QUOTED = re.compile(r'"((?:[^"]++|"")*+)"')
_FIRST_LINES = 5
_JUDGED_LINES = 30  # by which the separator is told
_MAX_LINKS = 20  # of one document
_UNNAMED_TIER = "default"
_ROUNDING_SECONDS = 0.01
_NO_TIMES = "it needs a start, and an end or a duration, as hh:mm:ss.ms, ss.msec or msec"


class _Line(NamedTuple):
    number: int
    cells: Sequence[str]
    links: tuple[MediaLink, ...] = ()  # the files that the nearest rows of comments above it name

    def cell(self, place: int | None) -> str:
        return self.cells[place] if place is not None and place < len(self.cells) else ""

    def seconds(self, place: int, per_second: int) -> float:
        if not _TIME.fullmatch(self.cell(place)):
            raise ValueError(f"line {self.number}: {self.cell(place)[:40]!r} is no time")
        return clock_seconds(self.cell(place)) / per_second


class _Origin(NamedTuple):
    """What tells the lines of one recording from those of others: the comments above them, and their cell of a file."""

    links: tuple[MediaLink, ...]
    file: str


def is_export(start: str) -> bool:
    """Return whether a file that begins with the text `start` has the shape of ELAN's tab-delimited text."""
    lines = _lines(start)
    if any(_is_heading(line) or (line.links and _has_times(line)) for line in lines):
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
    if any(int(each[2]) for each in map(_MEDIA.match, split_lines(text)) if each):
        raise ValueError("its recording has an offset, which its times may or may not include; use the .eaf file")
    lines = list(dropwhile(lambda line: not any(line.cells[1:]), _lines(text)))  # titles
    top = next((place for place, line in enumerate(lines) if _is_heading(line)), None)
    if top is None:
        segments = _without_heading(lines)
    else:
        body = [line for line in lines[top + 1 :] if line.cells != lines[top].cells]
        _refuse_broken_cells(body, len(lines[top].cells))
        segments = _with_heading(_in_english(lines[top].cells, body), body)
    found: dict[_Origin, dict[str, list[Segment]]] = defaultdict(lambda: defaultdict(list))
    for origin, segment in segments:
        found[origin][segment.tier].append(segment)
    # Comments above the lines of several files do not say which of those they mean.
    files_below = Counter(origin.links for origin in found)
    return [
        Annotations(
            [Tier(name, sorted(each)) for name, each in by_tier.items()],
            [*(links if files_below[links] == 1 else ()), *([MediaLink(file)] if file else ())],
        )
        for (links, file), by_tier in found.items()
    ]


def _lines(text: str) -> list[_Line]:
    written = split_lines(text)
    return _split(written, next((each for each in ",;" if _is_separated_by(written[:_JUDGED_LINES], each)), "\t"))


def _is_separated_by(written: Sequence[str], separator: str) -> bool:
    """Return whether the first lines of a file are an export whose cells a comma or a semicolon separates.

    Any table may have two columns of numbers. So this takes a mark of ELAN's own, and no name of a recording.
    """
    if any(len(each) > csv.field_size_limit() for each in written):
        return False
    lines = list(dropwhile(lambda line: not any(line.cells[1:]), _split(written, separator)))  # titles
    if not lines or any(cell.lower().endswith(audio.SUFFIXES) for line in lines for cell in line.cells):
        return False
    first = lines[0]
    text = written[first.number - 1]
    is_marked = first.links or text.startswith('"') or any(map(_CLOCK.fullmatch, first.cells[1:3]))
    return "\t" not in text.partition('"')[0] and (_is_heading(first) or (_has_times(first) and bool(is_marked)))


def _split(written: Sequence[str], separator: str) -> list[_Line]:
    """Return the lines that are neither empty nor comments."""
    lines: list[_Line] = []
    links: tuple[MediaLink, ...] = ()
    is_among_links = False
    for number, line in enumerate(written, 1):
        if link := _MEDIA.match(line) or _DOCUMENT.fullmatch(line):
            is_same_file = is_among_links and (link.re is _MEDIA or _name(link[1]) == _name(links[-1].path))
            links = (*links[:_MAX_LINKS], MediaLink(link[1])) if is_same_file else (MediaLink(link[1]),)
        else:
            cells = _cells(line, separator, number)
            if any(cells) and (any(cells[1:]) or not cells[0].startswith("#")):
                lines.append(_Line(number, cells, links))
        is_among_links = bool(link)
    return lines


def _name(path: str) -> str:
    return PureWindowsPath(path).name  # which knows the separators of all systems


def _cells(line: str, separator: str, number: int) -> list[str]:
    if separator == "\t":
        return list(map(_unquoted, line.split("\t")))
    try:
        return list(map(one_line, next(csv.reader([line], delimiter=separator, skipinitialspace=True))))
    except csv.Error as error:
        raise ValueError(f"line {number}: {error}") from error


def _unquoted(cell: str) -> str:
    """ELAN quotes no cell, but a spreadsheet that saves the file again does."""
    quoted = _QUOTED.fullmatch(cell.strip())
    return one_line(quoted[1].replace('""', '"') if quoted else cell)


def _refuse_broken_cells(lines: Sequence[_Line], width: int) -> None:
    """Raise ValueError if a spreadsheet has quoted a text with a tab or a line break, whose rest would be lost."""
    for line, following in zip_longest(lines, lines[1:]):
        goes_on = any(line.cells[width:]) or (following and not _has_times(following))
        if goes_on and any(cell.startswith('"') and cell.count('"') % 2 for cell in line.cells):
            raise ValueError(f"line {line.number} has a tab or a line break within a text; replace it with a space")


def _is_heading(line: _Line) -> bool:
    is_translated = all(map(_ANY_TIME_HEADING.fullmatch, line.cells[:2]))
    return len(line.cells) > 2 and (is_translated or _has_english_times(line.cells))


def _has_english_times(headings: Sequence[str]) -> bool:
    return any(each.lower().startswith("begin time - ") for each in headings)


def _in_english(headings: Sequence[str], lines: Sequence[_Line]) -> Sequence[str]:
    """Return the headings of the times and of the files in English. In any language, the times have the same order."""
    if _has_english_times(headings):
        return headings
    times = list(filter(None, takewhile(bool, map(_ANY_TIME_HEADING.fullmatch, headings))))
    units = [next(name for name, form in _UNITS.items() if re.fullmatch(form, each[2], re.I)) for each in times]
    names = list(dict.fromkeys(each[1] for each in times))
    usable = [place for place, unit in enumerate(units) if unit != "frames"]
    alike = [place for place in usable if units[place] == units[usable[0]]]
    if len(names) not in (2, 3) or len(alike) != len(names):
        raise ValueError(_NO_TIMES)
    seconds = [[line.seconds(place, 1) for place in alike] for line in lines if _has_times(line)]
    meanings = ("Begin Time", "Duration") if _has_durations(seconds) else ("Begin Time", "End Time", "Duration")
    english = [f"{meanings[names.index(each[1])]} - {unit}" for each, unit in zip(times, units, strict=True)]
    for place, heading in enumerate(headings[len(times) :], len(times)):
        names_files = any(line.cell(place).lower().endswith(".eaf") for line in lines[:_FIRST_LINES])
        english.append(("File Path" if "File" in english else "File") if names_files else heading)
    return english


def _has_durations(times: Sequence[Sequence[float]]) -> bool:
    """Return whether the second of each line's two times is a duration, since it is mostly less than the start."""
    return 2 * sum(len(each) == 2 and each[1] < each[0] for each in times) > len(times)


def _is_time(cell: str) -> bool:
    return bool(_TIME.fullmatch(cell) or _FRAMES.fullmatch(cell))


def _has_times(line: _Line) -> bool:
    return any(_is_time(line.cell(place)) and _is_time(line.cell(place + 1)) for place in range(3)) and (
        len(line.cells) > 2
    )


def _with_heading(headings: Sequence[str], lines: Sequence[_Line]) -> Iterator[tuple[_Origin, Segment]]:
    """Yield the origin and the segment of each cell below the name of a tier."""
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
        found: list[tuple[_Origin, Segment]] = []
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
            origin = _Origin(line.links, line.cell(file))
            # ELAN repeats a sentence in the line of each of its words.
            if found and found[-1][0] == origin and _continues(found[-1][1], segment):
                segment = found.pop()[1]._replace(end=end)
            found.append((origin, segment))
        yield from found


def _continues(earlier: Segment, later: Segment) -> bool:
    return earlier[2:] == later[2:] and earlier.start <= later.start <= earlier.end + _ROUNDING_SECONDS


def _without_heading(lines: Sequence[_Line]) -> Iterator[tuple[_Origin, Segment]]:
    """Yield the origin and the segment of each line. What the columns are is told from their values."""
    timed = list(filter(_has_times, lines))
    # The column of texts is no time, although it may have numbers.
    width = max(map(_text_place, timed), default=0)
    times = [place for place in range(width) if 2 * sum(_is_time(line.cell(place)) for line in timed) > len(timed)]
    chosen, per_second = _one_format(timed, times)
    values = [[line.seconds(place, per_second) for place in chosen] for line in lines]
    is_duration = _has_durations(values)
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
        yield _Origin(line.links, file), Segment(start, start + second if is_duration else second, text, speaker, name)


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
