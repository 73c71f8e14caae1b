"""Find the columns that say which part of a recording a row means, and read their times in the right unit."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

from hydra_node.datasets import audio
from hydra_node.datasets.audio.cut_off import TOLERANCE_SECONDS
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import column_names, values

_Unit = Literal["seconds", "milliseconds", "microseconds", "minutes", "clock", "frames"]

_UNITS: dict[_Unit, str] = {
    # ELAN calls its formats "hh:mm:ss.ms", "ss.msec" and "msec". Only the last one counts milliseconds.
    "clock": r"(h+_)?mm_ss(_ms|_msec|_s+|_f{3})?|hms",
    "seconds": r"s+_(ms|msec)|s|secs?|seconds?",
    "microseconds": r"[uµμ]s|[uµμ]secs?|micros|microseconds?",
    "milliseconds": r"ms|msecs?|millis|millisecs?|milliseconds?",
    "minutes": r"mins?|minutes?",
    "frames": r"(pal|ntsc|smpte)(_\w+)?|hh_mm_ss_ff",
}
"""How a column's name, in snake case, says its unit."""
_COUNTS = r"frames?|samples?"
_PER_SECOND: dict[_Unit, float] = {"seconds": 1, "milliseconds": 1e3, "microseconds": 1e6, "minutes": 1 / 60}
_NAME = r"((segment|seg|clip|audio|utterance|time|t)_)?({words})_?(time)?_?(in_)?({units})?"
_DURATION = r".*(dur|len).*"
_CLOCK = re.compile(r"(?:(\d+):)?(\d+):([0-5]?\d(?:\.\d*)?)")
_AMOUNT = re.compile(r"(\d+\.?\d*|\.\d+) ?(s|secs?|ms)?")
_TIMECODE = re.compile(r"\d+:\d+:\d+[:;]\d+")
_THOUSANDS = re.compile(r"[1-9]\d{0,2}(,\d{3})+")
_MIN_SECONDS = 0.04  # shorter than any syllable, but longer than a clip whose seconds were read as milliseconds


def find_columns(names: Collection[str]) -> list[str]:
    """Return the column in which a part of a recording starts and that of its end or duration, or else nothing."""
    starts = _named(names, "start|begin|onset") or _named(names, "offset")
    ends = _named(names, "end|stop") or _named(names, "dur|duration|length") or _named(names, "offset")
    return [starts[0], ends[0]] if starts and ends and starts != ends else []


def times_in(record: Mapping[str, object], columns: Collection[str]) -> dict[str, str]:
    """Return the cells that delimit a row's part of a recording. Dates say when a form was filled in instead."""
    times = {name: values.to_name(record.get(name)) for name in columns}
    first = next(iter(columns), "")
    if first.lower() == "offset" and first not in record and any(times.values()):
        times[first] = "0"  # as in the manifests of NeMo
    return times if any(times.values()) and not any(map(values.is_date, times.values())) else {}


class Timing:
    """Tells for each row of a table which part of its recording it means.

    A row without times means a whole file, unless other rows name parts of that file. Then its times are missing.

    Args:
        columns: The columns of the start, and of the end or the duration. Empty if the table has none.
        first_rows: The first few rows of the table.
    """

    def __init__(self, columns: Sequence[str], first_rows: Iterable[Mapping[str, object]]) -> None:
        self._columns = columns
        timed = (record for record in first_rows if times_in(record, columns))
        self._divided = {each for record in timed for each in record.items() if isinstance(each[1], str | int)}
        self._whole: dict[tuple[str, object], str] = {}  # where a row first means all of a file

    def of(self, record: Mapping[str, object], column: str, where: str) -> dict[str, str]:
        """Return the cells that delimit a row's part of the file in a `column`, or none if it means the whole file.

        Raises:
            InvalidDataError: An earlier row without times has been taken for all of the same file.
        """
        times, name = times_in(record, self._columns), record[column]
        if not (self._columns and isinstance(name, str | int)):
            return times
        file = column, name
        if times and file in self._whole:
            raise InvalidDataError(
                f"{self._whole[file]} has no {' or '.join(self._columns)}, but other rows name parts of {name!r}",
                remedy="fill in its times, or remove it",
            )
        if times:
            self._divided.add(file)
        elif not any(values.to_name(record.get(each)) for each in self._columns):
            if file in self._divided:
                return dict.fromkeys(self._columns, "")
            if str(name).rstrip().lower().endswith(audio.SUFFIXES):
                self._whole.setdefault(file, where)
        return times


def to_excerpt(times: Mapping[str, str]) -> audio.Excerpt:
    """Return the part of a recording that a row means, given its start and its end or duration by column.

    Raises:
        InvalidDataError: A cell is no time, its unit is unclear, or the part is too short to hold speech.
    """
    (start_column, start_cell), (end_column, end_cell) = times.items()
    start_unit, end_unit = _unit_of(start_column), _unit_of(end_column)
    if start_unit == "minutes" and column_names.matches(r".*max", end_column):  # as in t_min and t_max
        start_unit = "seconds"
    start = _to_seconds(start_column, start_cell, start_unit)
    end = _to_seconds(end_column, end_cell, end_unit)
    part = audio.Excerpt(start, start + end if column_names.matches(_DURATION, end_column) else end)
    if 0 < part.end - part.start < _MIN_SECONDS:
        raise InvalidDataError(
            f"the part from {part.start:g} s to {part.end:g} s is too short for speech", remedy=audio.PARTS_REMEDY
        )
    return part


def is_whole(times: Mapping[str, str], seconds: float) -> bool:
    """Return whether a row has no start, and ends with its recording of so many `seconds`. Raises InvalidDataError."""
    (start_column, start_cell), (_, end_cell) = times.items()
    if start_cell or not end_cell:
        return False
    return abs(to_excerpt({**times, start_column: "0"}).end - seconds) < TOLERANCE_SECONDS


def _named(names: Collection[str], words: str) -> list[str]:
    """Return the columns that have one of the `words` as their name, those with the most reliable unit first.

    A spreadsheet that saves a clock time rounds it, and frames are of an unknown length.
    """
    pattern = _NAME.format(words=words, units="|".join(_UNITS.values()))
    found = [name for name in names if column_names.matches(pattern, name)]
    return sorted(found, key=lambda name: (_unit_of(name) == "frames", _unit_of(name) in ("clock", "minutes")))


def _unit_of(column: str) -> _Unit:
    def says(pattern: str) -> bool:
        return column_names.matches(rf"(.*_)?({pattern})(_.*)?", column)

    if says(_UNITS["frames"]):
        return "frames"
    for unit, pattern in _UNITS.items():
        if says(pattern):
            return unit
    if column_names.matches(rf"(.*_)?({_COUNTS})", column):
        return "frames"
    return "milliseconds" if column_names.matches(r".*(ms|msec|milliseconds)", column) else "seconds"


def _to_seconds(column: str, cell: str, unit: _Unit) -> float:
    def invalid(reason: str, remedy: str = audio.PARTS_REMEDY) -> InvalidDataError:
        return InvalidDataError(f"{column!r} is {cell[:60]!r}, which {reason}", remedy=remedy)

    if not cell:
        raise InvalidDataError(f"{column!r} is empty", remedy="fill in the time, which is 0 at a recording's beginning")
    if unit == "frames" or _TIMECODE.fullmatch(cell):
        raise invalid(
            "counts frames or samples, whose rate is unknown",
            "export the times in seconds or milliseconds (in ELAN, ss.msec or msec), or pass --parts none",
        )
    plain = cell.replace(",", ".")
    if clock := _CLOCK.fullmatch(plain):
        hours, minutes, seconds = map(float, clock.groups("0"))
        return 3600 * hours + 60 * minutes + seconds
    amount = _AMOUNT.fullmatch(plain)
    if not amount:
        raise invalid("is no time")
    if amount[2]:
        unit = "milliseconds" if amount[2] == "ms" else "seconds"
    if unit == "clock":
        raise invalid("is no clock time, though the column's name says so")
    if unit in ("milliseconds", "microseconds") and _THOUSANDS.fullmatch(cell):
        raise invalid("may have a decimal comma or a thousands separator", "write whole numbers without separators")
    return float(amount[1]) / _PER_SECOND[unit]
