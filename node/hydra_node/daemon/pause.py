"""Pause and resume all trainers that share one Hydra home directory.

A pause is saved as a file, so that it outlasts restarts of a trainer and of the computer.
"""

import datetime
import logging
import time
from pathlib import Path

import msgspec

from hydra_node.daemon import volunteer_folder
from hydra_node.system import filesystem

_log = logging.getLogger(__name__)


class Pause(msgspec.Struct, frozen=True):
    """A request that this computer's trainers pause, for a `reason`, `until` a Unix time or else until it is ended."""

    reason: str = "you have asked for a pause"
    until: float | None = None

    def __str__(self) -> str:
        if self.until is None:
            return self.reason
        return f"{self.reason} until {datetime.datetime.fromtimestamp(self.until):%H:%M on %d %b}"


def begin(home: Path, pause: Pause) -> None:
    """Pause all trainers that use `home`, by writing a file that they check. It replaces any earlier pause."""
    filesystem.private_directory(volunteer_folder(home))
    try:
        filesystem.write_private(_file(home), msgspec.json.encode(pause))
    except OSError as error:
        _file(home).write_bytes(b"")  # which fits on a full disk, and counts as a pause
        _log.warning("cannot save the pause (%s), so it lasts until you resume", error.strerror)


def end(home: Path) -> None:
    """Let the trainers that use `home` resume, if they have been paused."""
    filesystem.remove(_file(home))


def current(home: Path) -> Pause | None:
    """Return the pause that applies to the trainers of `home` now, or None if there is none or it has expired."""
    try:
        pause = msgspec.json.decode(filesystem.read_shared(_file(home)), type=Pause)
    except FileNotFoundError:
        return None
    except ValueError, RecursionError:  # a damaged file still shows that a pause was wanted
        return Pause()
    is_over = pause.until is not None and pause.until <= time.time()
    return None if is_over else pause


def _file(home: Path) -> Path:
    return volunteer_folder(home) / "pause.json"
