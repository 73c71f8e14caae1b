"""When a machine may work for others: at certain hours, and not on its battery."""

import asyncio
import datetime
from dataclasses import dataclass
from typing import Self

import psutil

from hydra_node.errors import HydraError

LOOK_SECONDS = 5.0


class InvalidTimeRangeError(HydraError):
    """Hours of the day that are none."""


@dataclass(frozen=True, slots=True)
class Hours:
    """A time of the day from `start` to `stop`, which may be past midnight; local time."""

    start: datetime.time
    stop: datetime.time

    @classmethod
    def parse(cls, text: str) -> Self:
        """Reads HH:MM-HH:MM, such as 22:00-07:30; raises InvalidTimeRangeError."""
        try:
            start, stop = (datetime.datetime.strptime(part.strip(), "%H:%M").time() for part in text.split("-"))
        except ValueError:
            raise InvalidTimeRangeError(f"{text!r} are no hours", expected="HH:MM-HH:MM such as 22:00-07:30") from None
        return cls(start, stop)

    def hold(self, now: datetime.time) -> bool:
        """Whether `now` is within."""
        if self.start <= self.stop:
            return self.start <= now < self.stop
        return now >= self.start or now < self.stop


@dataclass(frozen=True, slots=True)
class Limits:
    """What the owner of a machine allows. By default any time, but never on the battery."""

    hours: Hours | None = None
    on_battery: bool = False

    def refusal(self, now: datetime.time, *, plugged: bool) -> str:
        """Why there is to be no work now; empty if there may be."""
        if self.hours is not None and not self.hours.hold(now):
            return f"it is not between {self.hours.start:%H:%M} and {self.hours.stop:%H:%M}"
        return "" if plugged or self.on_battery else "this machine runs on its battery"

    def refusal_now(self) -> str:
        """The same for this machine at this moment."""
        # Not everywhere is there a sensor, and psutil gives None where there is no battery.
        battery = psutil.sensors_battery() if hasattr(psutil, "sensors_battery") else None
        plugged = battery is None or battery.power_plugged is not False
        return self.refusal(datetime.datetime.now().time(), plugged=plugged)

    async def until(self, *, allowed: bool) -> str:
        """Waits until work is allowed, or until it no longer is, and tells why then."""
        while True:
            reason = self.refusal_now()
            if bool(reason) is not allowed:
                return reason
            await asyncio.sleep(LOOK_SECONDS)
