"""Rules for the processes that Hydra starts: none of them runs code from the current directory.

People run commands inside folders that they have downloaded, such as a dataset or a model. By default, `python -m`
and `python -c` import from the current directory first, so a file named `typer.py` there would run with the user's
wallet.
"""

import ctypes
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[3]
"""The repository's root, if Hydra runs from one. Its tools are looked up here, never from the current directory."""
_PR_SET_PDEATHSIG = 1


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


def end_with_parent(parent: int, number: int) -> None:
    """Have Linux send this process a signal when the process `parent` dies, even by SIGKILL. Only for Linux."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number)
    if os.getppid() != parent:  # it ended before that call
        sys.exit(1)


def tied_to_parent(command: Sequence[str]) -> list[str]:
    """Return a command line that runs `command`, which Linux terminates when the thread that started it ends.

    Only the child itself can ask for that. In `preexec_fn`, it could deadlock on a lock that another thread held at the
    fork. So a new interpreter runs this file, asks, and becomes the command.
    """
    return python_command("-S", __file__, str(os.getpid()), *command)


if __name__ == "__main__":
    end_with_parent(int(sys.argv[1]), signal.SIGTERM)
    os.execvp(sys.argv[2], sys.argv[2:])  # noqa: S606  this project's own commands, no shell
