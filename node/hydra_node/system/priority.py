"""Lower the priority of a background process, so that the owner's programs get the processor and the disk first."""

import contextlib
import ctypes
import logging
import os
import re
import sys
from pathlib import Path

import psutil

NICENESS = 10
"""The Unix nice value for background work. A program of normal priority on the same core gets 90% of that core.

At the lowest priority, 19, a trainer on a busy machine could no longer answer its peers or leave a job cleanly.
"""
_MACOS_THROTTLE_DISK = (0, 0, 3)  # IOPOL_TYPE_DISK, IOPOL_SCOPE_PROCESS, IOPOL_THROTTLE
_HYDRA_PROGRAM = re.compile(r"(^|[/\\])hydra-(node|validator)(\.exe)?$|^hydra_(node|validator)[\w.]*$")

_log = logging.getLogger(__name__)


def lower() -> None:
    """Lower the CPU and I/O priority of this process and of those that it starts. This cannot be undone."""
    try:
        if sys.platform == "win32":
            process = psutil.Process()
            if not is_low(process):
                process.nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)
            process.ionice(psutil.IOPRIO_LOW)
        elif sys.platform == "linux":
            # Each thread has its own priority, and importing NumPy has already started some.
            for thread in psutil.Process().threads():
                with contextlib.suppress(psutil.NoSuchProcess):
                    _be_nice(psutil.Process(thread.id))
                    psutil.Process(thread.id).ionice(psutil.IOPRIO_CLASS_IDLE)
            # Niceness counts only within a session, and sessions get equal shares ("autogroup" in sched(7)).
            # A session that another process leads, such as a terminal's shell, is not ours to slow down.
            autogroup = Path("/proc/self/autogroup")
            if os.getsid(0) == os.getpid() and autogroup.exists():
                autogroup.write_text(str(NICENESS), encoding="ascii")
        else:
            _be_nice(psutil.Process())
            if sys.platform == "darwin":
                ctypes.CDLL(None).setiopolicy_np(*_MACOS_THROTTLE_DISK)
    except (OSError, AttributeError, psutil.Error) as error:  # a system may forbid a call, or lack it
        _log.warning("could not fully lower this process's priority: %s", error)


def is_low(process: psutil.Process) -> bool:
    """Return whether a process runs below the normal CPU priority. Raises psutil.Error."""
    if sys.platform == "win32":
        return process.nice() in (psutil.BELOW_NORMAL_PRIORITY_CLASS, psutil.IDLE_PRIORITY_CLASS)
    return process.nice() > 0


def runs_hydra(process: psutil.Process) -> bool:
    """Return whether a process is this one, one of Hydra's commands or a sandbox. Raises psutil.NoSuchProcess."""
    try:
        return process.pid == os.getpid() or any(_HYDRA_PROGRAM.search(word) for word in process.cmdline())
    except psutil.AccessDenied:
        return False


def _be_nice(process: psutil.Process) -> None:
    process.nice(max(process.nice(), NICENESS))
