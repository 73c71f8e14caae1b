"""What tests can expect of each operating system."""

import os
import stat
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

WINDOWS = sys.platform == "win32"
WINE = WINDOWS and "WINEPREFIX" in os.environ
needs_dev_tools = pytest.mark.skipif(find_spec("importlinter") is None, reason="it needs the tools of `make install`")


def not_on_windows(lacking: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(WINDOWS, reason=f"Windows has no {lacking}")


def not_under_wine(flaw: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(WINE, reason=f"Wine {flaw}")


def has_mode(path: Path, mode: int) -> bool:
    """Return whether a file has these permissions. On Windows, where it inherits its folder's, it need only exist."""
    return stat.S_IMODE(path.stat().st_mode) == mode or WINDOWS
