"""How much of a computer its trainers may use, and when. Each limit is a setting of the configuration."""

import contextlib
import datetime
from dataclasses import dataclass, field
from enum import StrEnum, auto
from typing import Annotated, Self

import psutil
from msgspec import Meta

from hydra_node.system.options import NO_FLAG, Flag, Options
from hydra_node.system.sandbox import device_names

MEMORY_SHARE = 0.75
"""The fraction of the computer's memory that a trainer may use unless its owner sets `memory_limit`.

A job is planned for about 57% of the memory of its smallest machine, so this default leaves some room to spare.
"""
STRANGER_UPLOAD_LIMIT = 0.1  # MB/s for all strangers together, which is a sixth of a slow home uplink
VOLUNTEER_BUSY_LIMIT = 0.25  # as in BOINC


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
        with contextlib.suppress(ValueError):
            start, stop = (datetime.datetime.strptime(part.strip(), "%H:%M").time() for part in text.split("-"))
            if start != stop:
                return cls(start, stop)
        raise ValueError("two different times as HH:MM-HH:MM, such as 22:00-07:30")

    def __contains__(self, now: datetime.time) -> bool:
        if self.start <= self.stop:
            return self.start <= now < self.stop
        return now >= self.start or now < self.stop

    def __str__(self) -> str:
        return f"{self.start:%H:%M}-{self.stop:%H:%M}"


def _default_memory_limit() -> float:
    return MEMORY_SHARE * psutil.virtual_memory().total // 1e6


@dataclass(frozen=True, kw_only=True)
class Limits(Options):
    """What a trainer and its node may use. A running trainer adopts a changed setting within seconds."""

    threads: Annotated[int, Meta(ge=1, le=1024)] = 1
    """CPU threads with which a trainer computes. Default: 1, and for a volunteer half of the cores."""
    cpu_limit: Annotated[float, Meta(gt=0, le=1)] = 1.0
    """Maximum fraction of the time that a trainer computes."""
    memory_limit: Annotated[float, Meta(gt=0, le=10**9)] = field(default_factory=_default_memory_limit)
    """Maximum memory of a trainer in MB. Default: three quarters of the computer's memory."""
    device: str = "cpu"
    """Where every role computes: cpu, auto (tested NVIDIA cards, or else the CPU), or cards like cuda:0,opencl:1."""
    hours: TimeRange | None = None
    """Train only during these hours, such as 22:00-07:30."""
    on_battery: Annotated[bool, Flag("--on-battery/--not-on-battery")] = False
    """Whether to train on battery power."""
    busy_limit: Annotated[float, Meta(gt=0, le=1), NO_FLAG] = 1.0
    """Pause while other programs use over this fraction of the CPU. Default: 1 (never), and for a volunteer 0.25.

    The same fraction applies to each NVIDIA card. Below 1, a shortage of memory also pauses the trainer.
    """
    priority: Annotated[Priority, NO_FLAG] = Priority.LOW
    """A trainer's CPU and disk priority from its next start: low or normal."""
    upload_limit: Annotated[float | None, Meta(gt=0), NO_FLAG] = None
    """Maximum upload rate in MB/s."""
    relay_limit: Annotated[float, Meta(ge=0), NO_FLAG] = 2.0
    """Maximum rate in MB/s at which `volunteer start --no-train` relays for peers, from its next start. Default: 2."""
    disk_limit: Annotated[float | None, Meta(gt=0, le=10**9), NO_FLAG] = None
    """Disk quota of each wallet's node in GB. Default: no quota, but a trainer uses at most half of the free space."""

    def _validate(self) -> None:
        device_names.split(self.device)

    @classmethod
    def for_volunteer(cls) -> Self:
        """Return the default limits of a background trainer: half of the cores, and a pause under other load."""
        cores = psutil.cpu_count(logical=False) or 1
        return cls(threads=max(1, cores // 2), busy_limit=VOLUNTEER_BUSY_LIMIT)

    @property
    def usable_threads(self) -> int:
        """The setting `threads`, but at most the computer's logical cores.

        More threads would wait for each other, and dilute the measured CPU time.
        """
        return min(self.threads, psutil.cpu_count() or self.threads)

    def describe(self) -> dict[str, str]:
        """Return the limits in words, by subject, such as {"hours": "all day", "on battery": "pause"}."""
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
            "disk": f"{self.disk_limit:g} GB" if self.disk_limit else "half of the free space",
            "upload": f"{upload}; at most {STRANGER_UPLOAD_LIMIT:g} MB/s of files to strangers",
        }
