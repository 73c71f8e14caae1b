"""How much of a computer its trainers may use, and when. Each limit is a setting of the configuration."""

import datetime
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum, auto
from pathlib import Path
from typing import Any, Self

import psutil

from hydra_node.session import config
from hydra_node.session.config import InvalidConfigError
from hydra_node.system import priority

MEMORY_SHARE = 0.75
"""Of the computer's memory. A job is planned to take at most two thirds of the smallest machine that it names."""
STRANGER_UPLOAD_LIMIT = 0.1  # MB/s for all strangers together, which is a sixth of a slow home uplink
VOLUNTEER_BUSY_LIMIT = 0.25  # as in BOINC
MAX_THREADS = 1024


class Priority(StrEnum):
    """How a trainer's process competes with others for the processor and the disk."""

    LOW = auto()
    NORMAL = auto()


@dataclass(frozen=True, slots=True)
class TimeRange:
    """A daily interval [start, stop) in local time, which may span midnight."""

    start: datetime.time
    stop: datetime.time

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse HH:MM-HH:MM, such as 22:00-07:30, or raise ValueError."""
        start, stop = (datetime.datetime.strptime(part.strip(), "%H:%M").time() for part in text.split("-"))
        if start == stop:
            raise ValueError("the interval is empty")
        return cls(start, stop)

    def __contains__(self, now: datetime.time) -> bool:
        if self.start <= self.stop:
            return self.start <= now < self.stop
        return now >= self.start or now < self.stop

    def __str__(self) -> str:
        return f"{self.start:%H:%M}-{self.stop:%H:%M}"


@dataclass(frozen=True, kw_only=True)
class Limits:
    """What a trainer may use. The limit on the disk is not here: it is the quota of the wallet's node.

    Attributes:
        threads: CPU threads that compute. Default: 1, and for a volunteer half of the cores.
        cpu_limit: The highest fraction of the time to compute.
        memory_limit: In MB. Default: three quarters of the computer's memory.
        upload_limit: The total in MB/s. With or without it, strangers get at most 0.1 MB/s, and nothing is relayed.
        hours: When to train.
        on_battery: Whether to train on battery power.
        busy_limit: Pause while other programs use more than this fraction of the processor, or memory runs short.
            At 1, neither pauses the trainer. Default: 1, and for a volunteer 0.25.
        priority: That of a trainer with a process of its own. A change takes effect at its next start.
    """

    threads: int = 1
    cpu_limit: float = 1.0
    memory_limit: float = field(default_factory=lambda: MEMORY_SHARE * psutil.virtual_memory().total // 1e6)
    upload_limit: float | None = None
    hours: TimeRange | None = None
    on_battery: bool = False
    busy_limit: float = 1.0
    priority: Priority = Priority.LOW

    @classmethod
    def for_volunteer(cls) -> Self:
        """Return the defaults of a trainer that runs in the background while its owner works."""
        cores = psutil.cpu_count(logical=False) or 1
        return cls(threads=max(1, cores // 2), busy_limit=VOLUNTEER_BUSY_LIMIT)

    @property
    def usable_threads(self) -> int:
        """At most the computer's threads. More would only wait for each other, and dilute the measured CPU time."""
        return min(self.threads, psutil.cpu_count() or self.threads)

    def describe(self) -> dict[str, str]:
        """Return the limits in words, by subject."""
        processor = f"{self.usable_threads} of {psutil.cpu_count()} threads, at {self.priority} priority"
        if self.cpu_limit < 1:
            processor += f", {self.cpu_limit:.0%} of the time"
        when_busy = f"pause if they use over {self.busy_limit:.0%} of the processor"
        upload = f"{self.upload_limit:g} MB/s" if self.upload_limit else "what jobs need"
        return {
            "hours": str(self.hours or "all day"),
            "on battery": "keep training" if self.on_battery else "pause",
            "other programs": when_busy if self.busy_limit < 1 else "keep training",
            "processor": processor,
            "memory": f"{self.memory_limit:,.0f} MB",
            "upload": f"{upload}; at most {STRANGER_UPLOAD_LIMIT:g} MB/s of files to strangers",
        }


@dataclass(frozen=True)
class LimitSource:
    """Where a trainer's limits come from: its `arguments` unless None, the settings of `home`, and the `defaults`."""

    home: Path
    arguments: Mapping[str, object] = field(default_factory=dict)
    defaults: Limits = field(default_factory=Limits)

    def read(self) -> Limits:
        """Return the limits that hold now. Raises InvalidConfigError."""
        settings = {name: text for name, text in config.current(self.home).items() if name in NAMES}
        arguments = {name: str(value) for name, value in self.arguments.items() if value is not None}
        chosen = {name: parse(name, text) for name, text in (settings | arguments).items() if text}
        return replace(self.defaults, **chosen)


def apply_priority(home: Path) -> None:
    """Give this process the priority that the settings of `home` ask for. It should do nothing but train."""
    if LimitSource(home).read().priority is Priority.LOW:
        priority.lower()


def parse(name: str, text: str) -> Any:
    """Return the value of an attribute of `Limits` that is given as text. Raises InvalidConfigError."""
    convert, expected = _FORMATS[name]
    try:
        return convert(text)
    except (ValueError, KeyError):
        raise InvalidConfigError(f"invalid {name} {text[:80]!r}", expected=expected) from None


def _positive(number: float, highest: float = 1e12) -> float:
    if not 0 < number <= highest:
        raise ValueError("out of range")
    return number


_ANSWERS = {"yes": True, "true": True, "no": False, "false": False}
_FRACTION = (lambda text: _positive(float(text), 1), "a fraction above 0, up to 1")
_FORMATS: Mapping[str, tuple[Callable[[str], object], str]] = {
    "threads": (lambda text: _positive(int(text), MAX_THREADS), f"1 to {MAX_THREADS}"),
    "cpu_limit": _FRACTION,
    "memory_limit": (lambda text: _positive(float(text)), "a positive number of MB, such as 4000"),
    "upload_limit": (config.parse_rate, "a positive number of MB/s"),
    "hours": (TimeRange.parse, "two different times as HH:MM-HH:MM, such as 22:00-07:30"),
    "on_battery": (lambda text: _ANSWERS[text.lower()], "yes or no"),
    "busy_limit": _FRACTION,
    "priority": (Priority, "low or normal"),
}
NAMES = tuple(_FORMATS)
