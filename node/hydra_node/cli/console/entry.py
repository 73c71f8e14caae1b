"""Run one of Hydra's programs: set up the process, print errors on one line, and choose the exit status."""

import atexit
import errno
import gc
import os
import signal
import sys
import threading
from importlib.metadata import version
from typing import Annotated

import typer

from hydra_node.chain.wallet import password
from hydra_node.cli.console.typer_adapter import INTERRUPTED, Commands, Group
from hydra_node.errors import HydraError
from hydra_node.session import config
from hydra_node.system import allocator, extras, logs, processes, terminal

EXIT_STATUS = "Exit status: 0 success; 1 prompt declined or check failed; 2 error; 130 interrupted."
EXIT_GRACE_SECONDS = 2.0
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def _print_version(wanted: bool) -> None:
    if wanted:
        sys.stdout.write(version("hydra-node") + "\n")
        raise typer.Exit


VersionOption = Annotated[
    bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
]


def program(group: type[Group] = Group) -> Commands:
    """Create the root of a command-line program, to which commands can then be added. `group` is its Click group class.

    The program has shell completion, and its help lists the exit statuses.
    """
    # Rich help truncates option names on narrow terminals.
    return Commands(
        cls=group, no_args_is_help=True, pretty_exceptions_enable=False, rich_markup_mode=None, epilog=EXIT_STATUS
    )


def run(app: typer.Typer, name: str) -> None:
    """Set up logging and signals, and run the program `app`, whose error messages begin with its `name`.

    After a HydraError or a file error, this prints one line to stderr instead of a traceback, and exits with status 2.
    """
    allocator.retain_freed_memory()
    atexit.register(gc.freeze)  # or the exit spends seconds looking for garbage in the imported libraries
    processes.hide_triton()
    processes.disable_imports_from_cwd()
    password.withhold_from_descendants()
    terminal.prepare_streams()
    processes.on_stop_request(signal.default_int_handler)  # a shell starts its background jobs with SIGINT ignored
    try:
        logs.configure(config.read_setting(config.default_home(), "log"), sys.stderr)
        with extras.explain_missing_imports():
            app(terminal.arguments())
    except (HydraError, OSError) as error:
        sys.stderr.write(f"{name}: {_explain(error)}\n")
        sys.exit(2)
    except SystemExit as end:
        if end.code == INTERRUPTED:
            _schedule_exit()
        raise


def _schedule_exit() -> None:
    """Force an exit soon, even if a thread is blocked on an unresponsive RPC endpoint.

    The interpreter would otherwise join that thread. All work done in threads is crash-safe.
    """

    def force_exit() -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(INTERRUPTED)

    timer = threading.Timer(EXIT_GRACE_SECONDS, force_exit)
    timer.daemon = True
    timer.start()


def _explain(error: HydraError | OSError) -> str:
    """Return an error's message with a remedy. One that the user cannot remedy is raised, to show its traceback."""
    if isinstance(error, HydraError):
        return str(error)
    if error.errno in _NO_SPACE:
        return f"{error.strerror}; free some space and try again"
    if error.filename is None:
        raise error
    return f"{error.filename}: {error.strerror}; check the path, permissions and disk"
