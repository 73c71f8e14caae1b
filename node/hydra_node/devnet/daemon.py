"""Daemon processes, identified by PID and start time."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

import psutil

from hydra_node.errors import HydraError

if sys.platform == "win32":
    KILL = signal.SIGTERM
else:
    KILL = signal.SIGKILL
"""The signal that kills a process unconditionally. On Windows every signal does."""
STOP_SECONDS = 10.0
_POLL_SECONDS = 0.05


class ProcessStuckError(HydraError):
    """A process did not exit after being killed."""


def started_at(pid: int) -> str | None:
    """Return the start time of a process, which guards against PID reuse, or None if it is not running."""
    if Path("/proc/self").exists():
        try:
            stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
        except OSError:
            return None
        fields = stat.rpartition(")")[2].split()
        return None if fields[0] == "Z" else fields[19]  # state; start time in ticks since the machine booted
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(pid)
        return None if process.status() == psutil.STATUS_ZOMBIE else str(process.create_time())
    return None


def terminate_process(pid: int, started: str) -> None:
    """Terminate a process, and kill it after STOP_SECONDS. Raises ProcessStuckError."""
    for number in (signal.SIGTERM, KILL):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
        deadline = time.monotonic() + STOP_SECONDS
        while time.monotonic() < deadline:
            if started_at(pid) != started:
                return
            time.sleep(_POLL_SECONDS)
    raise ProcessStuckError(f"process {pid} did not exit", remedy="kill it manually")
