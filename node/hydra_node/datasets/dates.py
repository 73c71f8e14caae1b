"""Dates as inputs of a model.

A date is stored as a number: the whole seconds since 1970 on the clock as it was written. A time zone is dropped,
because what people do depends on their local time.
"""

import re
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.columns import Column, DateOrder

DAY = 86_400
WEEK = 7 * DAY
YEAR = 31_556_952  # on average
FEATURES = 13
_EPOCH = datetime(1970, 1, 1)
_SECOND = timedelta(seconds=1)
EARLIEST = (datetime.min - _EPOCH) // _SECOND
LATEST = (datetime.max - _EPOCH) // _SECOND
MAX_DEVIATIONS = 3

# Not from `calendar`, whose names follow the machine's language.
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH = rf"(?P<month>{'|'.join(_MONTHS)})[a-z]{{0,6}}\.?"
_TIME = (
    r"(?:(?:T|,? )(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,]\d+)?)?"
    r"(?:\s?(?P<half>[ap])m)?(?: ?(?:Z|UTC|[A-Z]{1,3}T|(?:UTC|GMT)?[+-]\d\d?(?::?\d\d)?))?)?"
)
_YEAR = re.compile(r"\d{4}")
_LAYOUTS = tuple(
    (order, re.compile(layout + _TIME, re.IGNORECASE))
    for order, layout in (
        (DateOrder.EVIDENT, r"(?P<year>\d{4})[-/.年년] ?(?P<month>\d\d?)[-/.月월] ?(?P<day>\d\d?)[.日일]?"),
        (DateOrder.EVIDENT, r"(?P<day>\d\d?)\. ?(?P<month>\d\d?)\. ?(?P<year>\d{4})"),
        (DateOrder.EVIDENT, rf"(?P<day>\d\d?)[ -]{_MONTH}[ -](?P<year>\d{{4}})"),
        (DateOrder.EVIDENT, rf"{_MONTH} (?P<day>\d\d?),? (?P<year>\d{{4}})"),
        (DateOrder.DAY_FIRST, r"(?P<day>\d\d?)[-/](?P<month>\d\d?)[-/](?P<year>\d{4})"),
        (DateOrder.MONTH_FIRST, r"(?P<month>\d\d?)[-/](?P<day>\d\d?)[-/](?P<year>\d{4})"),
    )
)


@lru_cache(4096)
def readings(text: str) -> dict[DateOrder, int]:
    """Return the seconds that a text stands for, under each order in which it is a date."""
    found: dict[DateOrder, int] = {}
    if not _YEAR.search(text):
        return found
    for order, layout in _LAYOUTS:
        match = layout.fullmatch(text)
        if match:
            with suppress(ValueError):  # there is no such day
                found[order] = _to_seconds(match)
        if DateOrder.EVIDENT in found:
            return dict.fromkeys(DateOrder, found[order])
    meanings = set(found.values())
    if len(meanings) == 1:
        found[DateOrder.EVIDENT] = meanings.pop()
    return found


def parse(text: str, order: DateOrder) -> int:
    """Return the seconds of a date. Raises ValueError."""
    found = readings(text)
    if not found:
        raise ValueError(f"{text[:60]!r} is not a date such as 2024-12-31")
    if order not in found:
        raise ValueError(f"the order of day and month in {text!r} is unclear; write dates as 2024-12-31")
    return found[order]


def to_datetime(seconds: float) -> datetime:
    """Return a stored date. An untrusted number outside the calendar becomes its first or last moment."""
    return _EPOCH + timedelta(seconds=min(max(seconds, EARLIEST), LATEST))


def to_features(column: Column, seconds: NDArray[np.float64]) -> NDArray[np.float64]:
    """Map dates (n,), with NaN for a gap, to their trend, season, time of day, weekday and a mark of gaps (n, 13)."""
    is_missing = np.isnan(seconds)
    seconds = np.nan_to_num(seconds)
    # A model is used after the period that it was trained on. Without a limit, the trend would outweigh all else.
    trend = np.clip((seconds - column.mean) / column.scale, -MAX_DEVIATIONS, MAX_DEVIATIONS)
    weekday = np.equal.outer(seconds % WEEK // DAY, np.arange(7))
    known = np.column_stack([trend, *_cycle(seconds, YEAR), *_cycle(seconds, DAY), weekday])
    known[is_missing] = 0
    return np.column_stack([known, is_missing])


def _cycle(seconds: NDArray[np.float64], period: int) -> list[NDArray[np.float64]]:
    """Return two triangle waves, a quarter of a period apart. Unlike sines, they have the same bits everywhere."""
    return [np.abs(4 * ((seconds + shift) % period) / period - 2) - 1 for shift in (0, period // 4)]


def _to_seconds(match: re.Match[str]) -> int:
    year, day, hour, minute, second = (int(match[name] or 0) for name in ("year", "day", "hour", "minute", "second"))
    written = match["month"].lower()
    month = int(written) if written.isdigit() else _MONTHS.index(written) + 1
    if match["half"]:
        hour = hour % 12 + {"a": 0, "p": 12}[match["half"].lower()]
    return (datetime(year, month, day, hour, minute, second) - _EPOCH) // _SECOND
