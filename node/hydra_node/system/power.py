"""Tell whether the computer runs on battery power, and keep it from falling asleep while it works on mains power.

Operating systems measure idleness by the keyboard and the mouse, so a busy processor does not keep a laptop awake.
"""

import contextlib
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

CHECK_SECONDS = 2.0
RETRY_SECONDS = 60.0
"""How long to wait after the system has refused to stay awake. A host that has just booted has no desktop yet."""
_LINUX_SUPPLIES = Path("/sys/class/power_supply")
_STORES_ENERGY = ("Battery", "UPS")

_log = logging.getLogger(__name__)
# A server without a desktop would otherwise log each failed attempt.
logging.getLogger("wakepy").setLevel(logging.WARNING)


@contextlib.contextmanager
def stay_awake(is_working: Callable[[], bool] = lambda: True) -> Iterator[None]:
    """During a `with` block, hold off idle sleep whenever `is_working` returns True and the computer has mains power.

    The screen still turns off and locks, and closing the lid still suspends a laptop. On a system that offers no way to
    hold off sleep, such as a server without a desktop, this does nothing.

    Args:
        is_working: Called every few seconds from another thread. It must not block.
    """
    ended = threading.Event()

    def is_wanted() -> bool:
        return not ended.is_set() and is_working() and not is_on_battery()

    def watch() -> None:
        while not ended.is_set():
            is_refused = is_wanted() and not _hold_off_sleep(is_wanted, ended)
            ended.wait(RETRY_SECONDS if is_refused else CHECK_SECONDS)

    # wakepy's calls block, and one thread must both take and release its lock.
    watcher = threading.Thread(target=watch, name="stay-awake", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        ended.set()
        watcher.join()


def _hold_off_sleep(is_wanted: Callable[[], bool], ended: threading.Event) -> bool:
    """Block while `is_wanted` returns True, and keep the computer awake. Return False at once if the system refuses."""
    from wakepy import keep  # which would slow down the start of every command

    try:
        with keep.running(on_fail="pass") as mode:
            is_held = mode.active
            while is_held and is_wanted():
                ended.wait(CHECK_SECONDS)
    except RuntimeError as error:  # the desktop has gone, as after a logout, and the lock with it
        _log.debug("cannot release the lock on sleep: %s", error)
        return False
    return is_held


def is_on_battery() -> bool:
    """Return whether this computer currently runs on battery power. The result is False if the system cannot tell."""
    if sys.platform == "linux":
        # psutil would report any battery here, even that of a desktop's wireless mouse.
        return is_discharging(_LINUX_SUPPLIES)
    battery = psutil.sensors_battery() if hasattr(psutil, "sensors_battery") else None
    return battery is not None and battery.power_plugged is False


def is_discharging(folder: Path) -> bool:
    """Return whether a Linux computer runs on battery, given the `folder` /sys/class/power_supply.

    The kernel describes the files in Documentation/ABI/testing/sysfs-class-power.
    """
    supplies = [each for each in folder.glob("*") if _attribute(each, "scope") != "Device"]
    batteries = [each for each in supplies if _attribute(each, "type") in _STORES_ENERGY]
    adapters = [each for each in supplies if each not in batteries]
    # A battery may discharge while plugged in, such as down to the level at which its owner keeps it.
    if any(_attribute(each, "online") not in ("", "0") for each in adapters):
        return False
    return any(_attribute(each, "status") == "Discharging" for each in batteries)


def _attribute(supply: Path, name: str) -> str:
    try:
        return (supply / name).read_text(encoding="utf-8").strip()
    except OSError:  # every attribute is optional, and a device may be unplugged at any time
        return ""
