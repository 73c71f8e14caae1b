"""The way in and out of a program: its version, and what fails in one line with status 2."""

from __future__ import annotations

import errno
import sys
from importlib.metadata import version
from typing import Annotated

import typer

from hydra_node import allocator, logs
from hydra_node.console import settings
from hydra_node.errors import HydraError

EXIT_STATUS = (
    "Exit status: 0 done; 1 you said no, or a check failed; 2 something is wrong, said in one line with what to do; "
    "130 interrupted."
)


_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def _print_version(wanted: bool) -> None:
    if wanted:
        sys.stdout.write(version("hydra-node") + "\n")
        raise typer.Exit


VersionOption = Annotated[
    bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and end.")
]


def run(app: typer.Typer, program: str) -> None:
    """Run a command line with the user's defaults.

    A HydraError, or a file that the system refuses, is one line on standard error and status 2.
    """
    allocator.keep_freed()
    try:
        settings.apply()
        logs.configure(settings.log_level(), sys.stderr)
        app()
    except HydraError as error:
        sys.stderr.write(f"{program}: {error}\n")
    except OSError as error:
        if error.errno in _FULL:
            sys.stderr.write(f"{program}: {error.strerror}; free some space and try again\n")
            sys.exit(2)
        if error.filename is None:
            raise
        sys.stderr.write(f"{program}: {error.filename}: {error.strerror}; check the path, its permissions, the disk\n")
    else:
        return
    sys.exit(2)
