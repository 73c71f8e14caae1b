"""How Hydra starts and ends processes on each system. None of them runs code from the current directory.

People run commands inside folders that they have downloaded, such as a dataset or a model. By default, `python -m`
and `python -c` import from the current directory first, so a file named `typer.py` there would run with the user's
wallet.
"""

import ctypes
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import Any

if sys.platform == "win32":
    from hydra_node.system import windows

    KILL = signal.SIGTERM
else:
    KILL = signal.SIGKILL
"""The signal that kills a process unconditionally. On Windows every signal does."""
CHECKOUT = Path(__file__).resolve().parents[3]
"""The root of the repository, if Hydra runs from a checkout.

The repository's tools are looked up here, and never in the current directory.
"""
WAKE_SECONDS = 0.25
"""The longest that the main thread should block on a lock or a queue at once.

Windows delivers Ctrl-C only between such waits.
"""
_OPEN_FILES = 10_240  # the most that every macOS grants
_PR_SET_PDEATHSIG = 1
_WATCH_SECONDS = 0.5


def python_command(*arguments: str) -> list[str]:
    """Return the command line that runs this interpreter with `arguments`, without imports from the current directory.

    Example:
        >>> subprocess.run(python_command("-m", "hydra_node", "--version"))
    """
    return [sys.executable, "-P", *arguments]  # noqa: TID251  the only place that may name the interpreter


def disable_imports_from_cwd() -> None:
    """Set environment variables that keep all descendant processes from running code in the current directory.

    This covers the processes whose command line a library builds, such as the helpers of `multiprocessing`.
    """
    os.environ["PYTHONSAFEPATH"] = "1"
    # Windows would otherwise prefer a program in the current directory to one on PATH.
    os.environ["NODEFAULTCURRENTDIRECTORYINEXEPATH"] = "1"


def hide_triton() -> None:
    """Make this process's libraries take Triton for missing. Call it only in a program of Hydra's own.

    torch's default build comes with that compiler for GPUs, which Hydra never uses. Once it is imported, an exit
    without a last garbage collection prints hundreds of lines about leaks.
    """
    sys.modules.setdefault("triton", None)  # type: ignore[arg-type]
    logging.getLogger("torch.utils.flop_counter").setLevel(logging.ERROR)  # or torch warns that Triton is missing


def allow_many_open_files() -> None:
    """Raise the limit on open files and sockets. On macOS it starts at 256, which a node's peers alone can use up."""
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(_OPEN_FILES, hard)
        if soft != resource.RLIM_INFINITY and soft < wanted:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def spawn(
    command: Sequence[str], environment: Mapping[str, str] | None = None, *, outlives: bool = False, **streams: Any
) -> subprocess.Popen[bytes]:
    """Start a child process that Ctrl-C in the terminal does not reach, and return it without waiting.

    For a `python_command`, the PID is that of the interpreter itself, even in a virtual environment on Windows.

    Args:
        command: The program and its arguments.
        environment: The child's whole environment. The default is this process's environment.
        outlives: Whether the child leaves this process's session, to keep running after it. If not, Windows kills the
            child when this process ends. On other systems, the child has to call `end_with_parent` for that.
        streams: `stdin`, `stdout` and `stderr`, as for `subprocess.Popen`.
    """
    if sys.platform == "win32":
        return windows.spawn(command, os.environ if environment is None else environment, outlives=outlives, **streams)
    group = None if outlives else 0  # a new session has a new group anyway
    return subprocess.Popen(  # noqa: S603  this project's own commands, no shell
        command, env=environment, start_new_session=outlives, process_group=group, **streams
    )


def end_with_parent(parent: int, number: int = KILL) -> None:
    """Arrange for this process to receive the signal `number` as soon as its parent, with the PID `parent`, ends.

    It works however the parent ends, even if it is killed. The parent must have started this process with `spawn`.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number)
        if os.getppid() != parent:  # it ended before that call
            sys.exit(1)
    elif sys.platform != "win32":  # there, `spawn` has arranged it
        threading.Thread(target=_watch_parent, args=(parent, number), name="parent", daemon=True).start()


def _watch_parent(parent: int, number: int) -> None:
    while os.getppid() == parent:  # an orphan gets another parent
        time.sleep(_WATCH_SECONDS)
    os.kill(os.getpid(), number)


def on_stop_request(handler: Callable[[int, FrameType | None], object]) -> None:
    """Install a signal handler for Ctrl-C, and for every other way in which this process can be asked to exit."""
    signal.signal(signal.SIGINT, handler)
    signal.signal(signal.SIGTERM, handler)
    if sys.platform == "win32":
        signal.signal(signal.SIGBREAK, handler)
        windows.accept_stop_requests()


def tied_to_parent(command: Sequence[str]) -> list[str]:
    """Wrap a command line, so that Linux terminates the command when the thread that started it ends.

    Only the child itself can ask for that. In `preexec_fn`, it could deadlock on a lock that another thread held at the
    fork. So a new interpreter runs this file, asks, and becomes the command.
    """
    return python_command("-S", __file__, str(os.getpid()), *command)


if __name__ == "__main__":
    end_with_parent(int(sys.argv[1]), signal.SIGTERM)
    os.execvp(sys.argv[2], sys.argv[2:])  # noqa: S606  this project's own commands, no shell
