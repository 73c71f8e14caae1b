"""Read the setting `device`, and tell from it alone which drivers a sandbox needs. No driver is loaded for that."""

import ctypes.util
import re
import sys
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path

from hydra_node.errors import InvalidOptionError
from hydra_node.system import extras

AUTO = "auto"
"""The value of `device` that selects every NVIDIA card that passes its tests, or the CPU if there is none."""

own_device = ContextVar[Callable[[], str]]("own_device", default=lambda: "cpu")
"""A function that returns the user's setting `device`, for models that the current operation runs for that user.

A client sets it in each of its operations, such as an evaluation. Any other thread stays on the CPU.
"""

_CARD = "(cuda|opencl):(0|[1-9][0-9]{0,3})"
_NVIDIA_FILES = ("/dev/nvidiactl", "/usr/lib/wsl/lib/libcuda.so.1")


def split(device: str) -> list[str]:
    """Return the names in a value of `device`: "auto", "cpu", or one or more cards such as "cuda:0,cuda:1".

    Raises:
        InvalidOptionError: A name is mistyped or repeated.
    """
    names = [name.strip() for name in device.split(",")]
    are_cards = all(re.fullmatch(_CARD, name) for name in names) and len(set(names)) == len(names)
    if not are_cards and device not in (AUTO, "cpu", "reference"):
        raise InvalidOptionError(
            f"device {device[:80]!r} is not available",
            expected="auto, cpu, cuda:N, opencl:N, or different cards separated by commas",
            remedy="to list this machine's, run: hydra-node doctor",
        )
    return names


def drivers_of(device: str) -> set[str]:
    """Return the drivers, of "cuda" and "opencl", that a value of `device` may need on this machine.

    For "auto", that is CUDA if NVIDIA's driver and the extra `gpu` are installed, and otherwise none. OpenCL is used
    only on request, since no card of another vendor has run its kernels. Raises HydraError for an invalid name.
    """
    if device == AUTO:
        return {"cuda"} if has_nvidia_driver() and extras.installed(extras.Extra.GPU) else set()
    return {name.partition(":")[0] for name in split(device) if ":" in name}


def has_nvidia_driver() -> bool:
    """Return whether NVIDIA's driver is installed on this machine, without loading it."""
    if sys.platform == "win32":
        return ctypes.util.find_library("nvcuda") is not None
    return any(Path(file).exists() for file in _NVIDIA_FILES)
