"""Background processes that outlive the command which starts them. A PID and a start time identify each."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

import psutil
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from hydra_node.errors import HydraError
from hydra_node.system.filesystem import write_private

if sys.platform == "win32":
    KILL = signal.SIGTERM
else:
    KILL = signal.SIGKILL
"""The signal that kills a process unconditionally. On Windows every signal does."""
STOP_SECONDS = 10.0
_POLL_SECONDS = 0.05


class ProcessStuckError(HydraError):
    """A process did not exit after being killed."""


class DevnetCorruptError(HydraError):
    """A devnet's process record or mnemonic is unreadable."""


class Daemon(BaseModel):
    """The record by which later commands find a background process. Subclasses add what it serves."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    pid: int = Field(ge=1)
    started: str

    @classmethod
    def find(cls, path: Path) -> Self | None:
        """Return the record in `path` if its process is still running. Raises DevnetCorruptError."""
        try:
            record = cls.model_validate_json(path.read_bytes())
        except FileNotFoundError:
            return None
        except (ValidationError, OSError) as error:
            raise DevnetCorruptError(
                f"cannot read {path}", remedy="stop its process manually if it is running, then delete the file"
            ) from error
        return record if started_at(record.pid) == record.started else None

    @classmethod
    def stop(cls, path: Path) -> bool:
        """Stop the process recorded in `path` and delete the file. Return whether it ran. Raises ProcessStuckError."""
        record = cls.find(path)
        if record is not None:
            terminate(record.pid)
        path.unlink(missing_ok=True)
        return record is not None

    def save(self, path: Path) -> None:
        write_private(path, self.model_dump_json(indent=2).encode())


def spawn(command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None) -> subprocess.Popen[bytes]:
    """Start a process that outlives this one, with its output in `log`."""
    with log.open("wb") as output:
        return subprocess.Popen(  # noqa: S603  this package's own commands, no shell
            command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )


def started_at(pid: int) -> str | None:
    """Return the start time of a process, which guards against PID reuse, or None if it is not running."""
    if Path("/proc/self").exists():  # psutil's start time would change whenever the clock is set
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


def terminate(pid: int) -> None:
    """Terminate a process, and kill it after STOP_SECONDS. Raises ProcessStuckError."""
    started = started_at(pid)
    if started is None:
        return
    for number in (signal.SIGTERM, KILL):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
        deadline = time.monotonic() + STOP_SECONDS
        while time.monotonic() < deadline:
            if started_at(pid) != started:
                return
            time.sleep(_POLL_SECONDS)
    raise ProcessStuckError(f"process {pid} did not exit", remedy="kill it manually")
