"""Measure how much the owner's programs, such as a game, use an NVIDIA card. NVIDIA's library NVML knows that.

Only time on the card counts. The list of its processes would not do, since every window of a desktop is on that list,
and Windows does not report a process's memory.
"""

import logging
import statistics
from collections import defaultdict
from collections.abc import Iterable
from enum import Enum, auto
from typing import Any, NamedTuple

import psutil

from hydra_node.system import priority

_DESKTOP = (
    *("dwm.exe", "csrss.exe", "explorer.exe", "system"),
    *("xorg", "xwayland", "gnome-shell", "kwin_x11", "kwin_wayland", "plasmashell", "cinnamon", "xfwm4", "marco"),
    *("mutter", "cosmic-comp", "hyprland", "sway", "niri", "weston", "picom"),
)
"""The programs that draw a desktop. They use the card whether or not anybody sits at the computer."""

_log = logging.getLogger(__name__)


class CardUser(Enum):
    """Whose process has used a card."""

    HYDRA = auto()
    DESKTOP = auto()
    OWNER = auto()
    UNKNOWN = auto()
    """The driver does not tell, as under WSL, or names a process outside this container."""


def owner_share(uses: Iterable[tuple[CardUser, float]], *, clock: float, is_hydra_on_it: bool) -> float:
    """Return the fraction of a card's full speed that its owner's programs use.

    Args:
        uses: For each process, the fraction of the time in which it ran on the card.
        clock: The card's clock rate as a fraction of its highest. An idle card slows down so much that a browser's
            animation can fill a large part of its time.
        is_hydra_on_it: Whether Hydra may be computing on the card. Unknown processes then do not count, or a trainer
            would pause for itself.
    """
    counted = {CardUser.OWNER} if is_hydra_on_it else {CardUser.OWNER, CardUser.UNKNOWN}
    return clock * min(1.0, sum(share for user, share in uses if user in counted))


class CardLoad(NamedTuple):
    """How a card has been used lately. `owner_share` explains `uses` and `clock`."""

    uses: list[tuple[CardUser, float]]
    clock: float = 1.0

    def share(self, *, is_hydra_on_it: bool) -> float:
        """Return the fraction of the card's full speed that its owner's programs use."""
        return owner_share(self.uses, clock=self.clock, is_hydra_on_it=is_hydra_on_it)


class CardMeter:
    """Asks NVML who uses one card. That takes none of the card's memory.

    Args:
        uuid: The ID under which NVIDIA's tools list the card.
    """

    def __init__(self, uuid: str) -> None:
        self._uuid = uuid
        self._handle: object = None
        self._last_seen = 0  # the time of the newest sample, by the driver's clock
        self._last_error = ""

    def measure(self) -> CardLoad | None:
        """Return the use of the card since the last call, or None if NVML is missing or fails."""
        try:
            import pynvml
        except ImportError as error:
            self._log_once(error)
            return None
        try:
            if self._handle is None:
                pynvml.nvmlInit()
                self._handle = pynvml.nvmlDeviceGetHandleByUUID(self._uuid)
            return CardLoad(self._uses(pynvml), self._clock(pynvml))
        except pynvml.NVMLError as error:
            self._handle = None  # the driver may have been restarted
            self._log_once(error)
            return None

    def _uses(self, nvml: Any) -> list[tuple[CardUser, float]]:
        try:
            samples = nvml.nvmlDeviceGetProcessUtilization(self._handle, self._last_seen)
        except nvml.NVMLError as error:
            if error.value == nvml.NVML_ERROR_NOT_FOUND:  # no process has run since then
                return []
            return [(CardUser.UNKNOWN, nvml.nvmlDeviceGetUtilizationRates(self._handle).gpu / 100)]
        shares = defaultdict[int, list[float]](list)
        for sample in samples:
            if sample.pid and sample.smUtil <= 100:  # otherwise it is an unused entry of the driver's buffer
                shares[sample.pid].append(sample.smUtil / 100)
                self._last_seen = max(self._last_seen, sample.timeStamp)
        return [(_user_of(pid), statistics.fmean(each)) for pid, each in shares.items()]

    def _clock(self, nvml: Any) -> float:
        try:
            now = nvml.nvmlDeviceGetClockInfo(self._handle, nvml.NVML_CLOCK_SM)
            highest = nvml.nvmlDeviceGetMaxClockInfo(self._handle, nvml.NVML_CLOCK_SM)
        except nvml.NVMLError:  # some drivers report no clocks; counting all of the time errs on the owner's side
            return 1.0
        return min(1.0, float(now / highest)) if highest else 1.0

    def _log_once(self, error: Exception) -> None:
        if str(error) != self._last_error:
            _log.warning("cannot tell whether other programs use the graphics card: %s", error)
        self._last_error = str(error)


def _user_of(pid: int) -> CardUser:
    try:
        process = psutil.Process(pid)
        if priority.runs_hydra(process):
            return CardUser.HYDRA
        return CardUser.DESKTOP if process.name().lower() in _DESKTOP else CardUser.OWNER
    except psutil.AccessDenied:  # a game's protection against cheating may hide it, but Hydra's processes are readable
        return CardUser.OWNER
    except psutil.NoSuchProcess:
        return CardUser.UNKNOWN
