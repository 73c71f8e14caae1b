"""Rules for the processes that Hydra starts: none of them runs code from the current directory.

People run commands inside folders that they have downloaded, such as a dataset or a model. By default, `python -m`
and `python -c` import from the current directory first, so a file named `typer.py` there would run with the user's
wallet.
"""

import ctypes
import os
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[3]
"""The repository's root, if Hydra runs from one. Its tools are looked up here, never from the current directory."""
_PR_SET_PDEATHSIG = 1
_prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else None  # looking it up after a fork could deadlock


def python_command(*arguments: str) -> list[str]:
    """Return the command line that runs this interpreter with `arguments`, without imports from the current directory.

    Example:
        >>> subprocess.run(python_command("-m", "hydra_node", "--version"))
    """
    return [sys.executable, "-P", *arguments]  # noqa: TID251  the only place that may name the interpreter


def protect_descendants() -> None:
    """Apply the same rule to processes whose command line a library builds, such as `multiprocessing`'s helpers."""
    os.environ["PYTHONSAFEPATH"] = "1"
    # Windows would otherwise prefer a program in the current directory to one on PATH.
    os.environ["NODEFAULTCURRENTDIRECTORYINEXEPATH"] = "1"


def end_with_parent(signal: int) -> None:
    """Have Linux send this process a signal when its parent dies, even by SIGKILL. Does nothing elsewhere."""
    if _prctl is not None:
        _prctl(_PR_SET_PDEATHSIG, signal)
