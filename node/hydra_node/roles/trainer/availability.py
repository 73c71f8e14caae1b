"""Time-of-day and battery restrictions on when a machine trains."""

import datetime
from dataclasses import dataclass
from typing import Self

import psutil

from hydra_node.errors import HydraError


@dataclass(frozen=True, slots=True)
class TimeRange:
    """A daily interval [start, stop) in local time, which may span midnight."""

    start: datetime.time
    stop: datetime.time

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse HH:MM-HH:MM, such as 22:00-07:30, or raise HydraError."""
        try:
            start, stop = (datetime.datetime.strptime(part.strip(), "%H:%M").time() for part in text.split("-"))
        except ValueError:
            raise HydraError(f"invalid hours {text!r}", expected="HH:MM-HH:MM such as 22:00-07:30") from None
        return cls(start, stop)

    def __contains__(self, now: datetime.time) -> bool:
        if self.start <= self.stop:
            return self.start <= now < self.stop
        return now >= self.start or now < self.stop


@dataclass(frozen=True, slots=True)
class Availability:
    """When a machine may train. The default is at any time, but never on battery power."""

    hours: TimeRange | None = None
    on_battery: bool = False

    def pause_reason(self, now: datetime.time, *, plugged: bool) -> str:
        """Return why training must pause, or an empty string if it may run."""
        if self.hours is not None and now not in self.hours:
            return f"the local time is not between {self.hours.start:%H:%M} and {self.hours.stop:%H:%M}"
        return "" if plugged or self.on_battery else "running on battery power"

    def current_pause_reason(self) -> str:
        # psutil lacks this function on some platforms, and returns None on machines without a battery.
        battery = psutil.sensors_battery() if hasattr(psutil, "sensors_battery") else None
        plugged = battery is None or battery.power_plugged is not False
        return self.pause_reason(datetime.datetime.now().time(), plugged=plugged)
