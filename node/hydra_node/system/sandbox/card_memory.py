"""Ask NVIDIA's driver how much of a card's memory a sandbox holds, since the sandbox itself might lie.

NVML needs no context on the card. It cannot tell on Windows, under WSL, or in a container with its own process IDs.
"""

import functools
import logging
from typing import Any

_log = logging.getLogger(__name__)


def held_by(process_id: int) -> int:
    """Return the most bytes that a process holds on any one NVIDIA card, or 0 if the driver does not tell."""
    nvml = _library()
    if nvml is None:
        return 0
    held = 0
    try:
        for index in range(nvml.nvmlDeviceGetCount()):
            users = nvml.nvmlDeviceGetComputeRunningProcesses(nvml.nvmlDeviceGetHandleByIndex(index))
            held = max(held, sum(user.usedGpuMemory or 0 for user in users if user.pid == process_id))
    except nvml.NVMLError as error:  # a sandbox that uses a lost card reports that itself
        _log.debug("cannot measure a sandbox's memory on the GPU: %s", error)
    return held


@functools.cache
def _library() -> Any:
    try:
        import pynvml
    except ImportError:
        return None
    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError as error:  # as with another vendor's card
        _log.debug("cannot measure a sandbox's memory on the GPU: %s", error)
        return None
    return pynvml
