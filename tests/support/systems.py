"""What tests can expect of each operating system."""

import stat
import sys
from pathlib import Path

import pytest

WINDOWS = sys.platform == "win32"


def not_on_windows(lacking: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(WINDOWS, reason=f"Windows has no {lacking}")


def has_mode(path: Path, mode: int) -> bool:
    """Return whether a file has these permissions. On Windows, where it inherits its folder's, it need only exist."""
    return stat.S_IMODE(path.stat().st_mode) == mode or WINDOWS
