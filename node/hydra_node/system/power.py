"""Whether the computer runs on battery power."""

import sys
from pathlib import Path

import psutil

_LINUX_SUPPLIES = Path("/sys/class/power_supply")
_STORES_ENERGY = ("Battery", "UPS")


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
