"""Read dates as people write them, and turn them into the features of a model.

A date is stored as a number: the whole seconds since 1970 on the clock as it was written. A time zone is dropped,
because what people do depends on their local time.

One cell cannot tell whether 03/04/2024 is in March or in April, and parsers that guess for each cell mix both within a
column. So `DateTally` first sees the whole column, and `parse_date` then reads every cell in the order that it proves.

An export's `predict.py` holds a copy of this module's code, so the module must not import anything from Hydra.
"""

import math
import re
from collections import defaultdict
from contextlib import suppress
from datetime import datetime, timedelta
from enum import StrEnum
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

DAY = 86_400
WEEK = 7 * DAY
YEAR = 31_556_952  # on average
DATE_FEATURES = 13
_EPOCH = datetime(1970, 1, 1)
_SECOND = timedelta(seconds=1)
EARLIEST = (datetime.min - _EPOCH) // _SECOND
LATEST = (datetime.max - _EPOCH) // _SECOND
MAX_DEVIATIONS = 3
_FIRST_SHORT_YEAR = 1950
_MAX_SHORT_SPAN = 80 * YEAR  # beyond this, years of two digits probably lie on both sides of `_FIRST_SHORT_YEAR`
_CACHED_DATES = 32_768  # the days of a lifetime
_REWRITE = "write dates as 2024-12-31"


class DateOrder(StrEnum):
    """How a column's source means a date such as 03/04/2024. Where the order was always `EVIDENT`, that is refused."""

    EVIDENT = "evident"
    DAY_FIRST = "day first"
    MONTH_FIRST = "month first"


# Not from `calendar`, whose names follow the machine's language. Any start that only one month has stands for it.
_MONTH_NAMES = (
    "january januari janvier enero janeiro gennaio ocak январь января",
    "february februari février fevrier febrero fevereiro febbraio şubat февраль февраля",
    "march märz mrz mars marzo março maart mrt maret machi mart март марта",
    "april avril abril aprile aprili nisan апрель апреля",
    "may mayo maio maggio mei mayıs май мая",
    "june juni juin junio junho giugno haziran июнь июня",
    "july juli juillet julio julho luglio julai temmuz июль июля",
    "augustus août aout agosto agosti agustus ağustos август августа",
    "september septembre septiembre setembro settembre septemba eylül сентябрь сентября",
    "october oktober octobre octubre outubro ottobre oktoba ekim октябрь октября",
    "november novembre noviembre novembro novemba kasım ноябрь ноября",
    "december dezember décembre diciembre dezembro dicembre desember desemba aralık декабрь декабря",
)
_FIELDS = {
    "d": r"(?P<day>\d\d?)(?:st|nd|rd|th|er|º)?",
    "m": r"(?P<month>\d\d?)",
    "month": r"(?P<month>[^\W\d_]{3,10})\.?",
    "y": r"['’]?(?P<year>\d{4}|\d\d)(?: ?г\.?)?",
    "yyyy": r"(?P<year>\d{4})",
    "recent": r"(?P<year>(?:19|20)\d\d)",
    "weekday": r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]{0,6}\.?,? )?",
    "time": r"(?:(?:t|,? | at | - )(?P<hour>\d\d?)(?=[:.h]\d| ?[ap]\.? ?m)(?:[:.h](?P<minute>\d\d))?"
    r"(?:[:.](?P<second>\d\d)(?:[.,]\d+)?)?(?: ?(?P<half>[ap])\.? ?m\.?)?"
    r"(?: ?(?:z|utc|[a-z]{1,3}t|(?:utc|gmt)?[+-]\d\d?(?::?\d\d)?))?)?",
}


def _layouts(*patterns: str) -> list[re.Pattern[str]]:
    return [re.compile(pattern.format_map(_FIELDS)) for pattern in patterns]


_EVIDENT = _layouts(
    r"{weekday}{yyyy}[-/.年년] ?{m}[-/.月월] ?{d}[.日일]?{time}",
    r"{weekday}{yyyy}[-/ ]{month}[-/ ]{d}{time}",
    r"{weekday}{d}(?: of | de |\. |[-/. ])?{month}(?: de |, |[-/ ])?{y}{time}",
    r"{weekday}{month}[-/ ]{d}(?:, |[-/, ]){y}{time}",
    r"{weekday}{month} {d}{time} {yyyy}",
)
_DAY_FIRST = _layouts(r"{weekday}{d}[-/.] ?{m}[-/.] ?{y}\.?{time}")
_MONTH_FIRST = _layouts(r"{weekday}{m}[-/.] ?{d}[-/.] ?{y}\.?{time}")
_YEAR_FIRST = _layouts(r"(?P<year>\d\d)[-/.]{m}[-/.]{d}{time}")
_WHOLE_MONTH = _layouts(
    r"{recent}[-/](?=\d\d){m}", r"{recent}[年년] ?{m}[月월]", r"(?=\d\d){m}[-/]{recent}", r"{month},?[-/ ]{recent}"
)
_INCOMPLETE = _layouts(r"{d}[-/ ]{month}{time}", r"{month}[-/ ]'?{d}{time}")
_ALL = "|".join(each.pattern for each in _EVIDENT + _DAY_FIRST + _YEAR_FIRST + _WHOLE_MONTH + _INCOMPLETE)
ANY_LAYOUT = "(?i)^(?:" + re.sub(r"\?P<\w+>|\(\?=[^)]*\)", "", _ALL) + ")$"
"""A pattern without lookahead that each date or part of one matches, if it is in ASCII and has only single spaces."""
_MAY_BE_DATE = re.compile(r"(?=\D*\d).{5,64}")
_DOTTED = re.compile(r"\D*\d\d?\.")


@lru_cache(256)
def _month_number(name: str) -> int:
    found = [n for n, names in enumerate(_MONTH_NAMES, 1) if any(each.startswith(name) for each in names.split())]
    return found[0] if len(found) == 1 else 0


def _read(layouts: list[re.Pattern[str]], text: str) -> int | None:
    """Return the seconds that a text stands for in the first of the `layouts` that fits, or None if none does."""
    plain = " ".join(text.lower().split())
    for match in filter(None, (layout.fullmatch(plain) for layout in layouts)):
        fields = {"year": "2000", "day": "1"} | {name: each for name, each in match.groupdict().items() if each}
        year, day, hour, minute, second = (int(fields.get(n, 0)) for n in ("year", "day", "hour", "minute", "second"))
        month = int(fields["month"]) if fields["month"].isdecimal() else _month_number(fields["month"])
        if len(fields["year"]) == 2:
            year = _FIRST_SHORT_YEAR + (year - _FIRST_SHORT_YEAR) % 100
        if "half" in fields:
            hour = hour % 12 + (12 if fields["half"] == "p" else 0)
        with suppress(ValueError):  # there is no such day
            return (datetime(year, month, day, hour, minute, second) - _EPOCH) // _SECOND
    return None


@lru_cache(_CACHED_DATES)
def date_readings(text: str) -> dict[DateOrder, int]:
    """Return the seconds that a text stands for, under each order of day and month in which the text is a date."""
    if not _MAY_BE_DATE.fullmatch(text):
        return {}
    if (seconds := _read(_EVIDENT + _WHOLE_MONTH, text)) is not None:
        return dict.fromkeys(DateOrder, seconds)
    both = {DateOrder.DAY_FIRST: _read(_DAY_FIRST, text), DateOrder.MONTH_FIRST: _read(_MONTH_FIRST, text)}
    found = {order: seconds for order, seconds in both.items() if seconds is not None}
    # Nearly everybody who writes 3.4.2024 with points means the third of April.
    if len(set(found.values())) == 1 or (found and _DOTTED.match(text)):
        found[DateOrder.EVIDENT] = next(iter(found.values()))
    return found


def parse_date(text: str, order: DateOrder) -> int:
    """Return the seconds since 1970 of a date in a column whose days and months have this `order`.

    Raises:
        ValueError: The text is no date, or none in that order.
    """
    found = date_readings(text)
    if not found and _read(_INCOMPLETE, text) is not None:
        raise ValueError(f"the date {text!r} lacks its year or its day; {_REWRITE}")
    if not found:
        raise ValueError(f"{text[:60]!r} is not a date; {_REWRITE}, and leave a cell empty if its date is unknown")
    if order not in found:
        raise ValueError(f"the order of day and month in {text!r} is unclear; {_REWRITE}")
    return found[order]


class DateSums:
    """The number of some dates, their range, and the sums from which their mean and their deviation follow."""

    def __init__(self) -> None:
        self.count = self.total = self.squares = 0
        self.first, self.last = LATEST, EARLIEST

    def add(self, seconds: int, times: int = 1) -> None:
        """Count a date that occurs so many `times`."""
        self.count += times
        self.total += seconds * times
        self.squares += seconds**2 * times
        self.first, self.last = min(self.first, seconds), max(self.last, seconds)

    def add_all(self, seconds: NDArray[np.int64], times: NDArray[np.intp]) -> None:
        """Count some dates, each of which occurs so many `times`."""
        days, rest = np.divmod(seconds, DAY)  # the squares of the seconds would overflow
        self.count += int(times.sum())
        self.total += int(seconds @ times)
        self.squares += DAY**2 * int(days**2 @ times) + 2 * DAY * int((days * rest) @ times) + int(rest**2 @ times)
        self.first, self.last = int(seconds.min(initial=self.first)), int(seconds.max(initial=self.last))

    @property
    def span(self) -> int:
        """The seconds from the first date to the last."""
        return self.last - self.first

    @property
    def deviation(self) -> float:
        """The standard deviation of the dates, in seconds."""
        return math.sqrt(self.count * self.squares - self.total**2) / self.count


@lru_cache(_CACHED_DATES)
def _other_readings(text: str) -> tuple[int | None, bool]:
    """Return the seconds of a text if it may start with a year of two digits, and whether it names less than a day."""
    return _read(_YEAR_FIRST, text), _read(_WHOLE_MONTH + _INCOMPLETE, text) is not None


class DateTally:
    """What the cells of one column show about how its dates are written.

    Attributes:
        days: The number of cells that name a day, in any order of its parts.
        fragments: The number of cells that name less, such as 2024-03 or 10-Mar. They might also be codes.
        sums: The cells that are dates, under each order of day and month.
    """

    def __init__(self) -> None:
        self.days = self.fragments = 0
        self.sums = defaultdict[DateOrder, DateSums](DateSums)
        self._year_first = DateSums()
        self._short_years = DateSums()

    def add(self, text: str, times: int = 1) -> None:
        """Count a cell that occurs so many `times`. It need not be a date."""
        if not _MAY_BE_DATE.fullmatch(text):
            return
        found = date_readings(text)
        for order, seconds in found.items():
            self.sums[order].add(seconds, times)
        if found and not re.search(r"\d{4}", text):
            self._short_years.add(min(found.values()), times)
        year_first, is_fragment = _other_readings(text)
        if year_first is not None:
            self._year_first.add(year_first, times)
        if is_fragment:
            self.fragments += times
        elif found or year_first is not None:
            self.days += times

    def add_evident(self, seconds: NDArray[np.int64], times: NDArray[np.intp]) -> None:
        """Count whole dates that have only one reading, given the `seconds` of each and how many `times` it occurs."""
        for order in DateOrder:
            self.sums[order].add_all(seconds, times)
        self.days += int(times.sum())

    def order(self, known: DateOrder = DateOrder.EVIDENT) -> DateOrder:
        """Return the order of day and month that the cells prove, or else the one that is `known` from training.

        Raises:
            ValueError: The cells allow several readings.
        """
        day_first, month_first = self.sums[DateOrder.DAY_FIRST], self.sums[DateOrder.MONTH_FIRST]
        order = known
        if day_first.count != month_first.count:
            order = DateOrder.DAY_FIRST if day_first.count > month_first.count else DateOrder.MONTH_FIRST
        if known is not DateOrder.EVIDENT:
            return order
        # With the year last, the days of March in 24/03/01 to 24/03/31 would be spread over thirty years.
        year_last = max(day_first, month_first, key=lambda each: each.count)
        fits_better = self._year_first.count > year_last.count or self._year_first.span < year_last.span
        if 0 < self.days == self._year_first.count and fits_better:
            raise ValueError(f"cannot tell whether the year of two digits comes first or last; {_REWRITE}")
        if self.sums[order].count < year_last.count:
            raise ValueError(f"cannot tell whether the day or the month comes first; {_REWRITE}")
        if self._short_years.span > _MAX_SHORT_SPAN:
            raise ValueError(f"cannot tell the century of the years of two digits; {_REWRITE}")
        return order


def to_datetime(seconds: float) -> datetime:
    """Return a stored date. An untrusted number outside the calendar becomes its first or last moment."""
    return _EPOCH + timedelta(seconds=min(max(seconds, EARLIEST), LATEST))


def date_features(seconds: NDArray[np.float64], mean: float, scale: float) -> NDArray[np.float64]:
    """Map dates (n,), with NaN for a gap, to their trend, season, time of day, weekday and a mark of gaps (n, 13).

    The trend is standardized with the `mean` and the `scale` of the training data.
    """
    is_missing = np.isnan(seconds)
    seconds = np.nan_to_num(seconds)
    # A model is used after the period that it was trained on. Without a limit, the trend would outweigh all else.
    trend = np.clip((seconds - mean) / scale, -MAX_DEVIATIONS, MAX_DEVIATIONS)
    weekday = np.equal.outer(seconds % WEEK // DAY, np.arange(7))
    known = np.column_stack([trend, *_cycle(seconds, YEAR), *_cycle(seconds, DAY), weekday])
    known[is_missing] = 0
    return np.column_stack([known, is_missing])


def _cycle(seconds: NDArray[np.float64], period: int) -> list[NDArray[np.float64]]:
    """Return two triangle waves, a quarter of a period apart. Unlike sines, they have the same bits everywhere."""
    return [np.abs(4 * ((seconds + shift) % period) / period - 2) - 1 for shift in (0, period // 4)]
