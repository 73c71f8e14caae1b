"""What the demo's programs share: how they report errors, print JSON and stop."""

import asyncio
import atexit
import gc
import json
import os
import signal
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Annotated, Any

import typer

from hydra_node.chain.wallet import password
from hydra_node.errors import HydraError
from hydra_node.p2p import tasks
from hydra_node.system import allocator, logs, processes

ERROR = 2
INTERRUPTED = 130
EXIT_GRACE_SECONDS = 3.0

AsJson = Annotated[bool, typer.Option("--json", help="Print output as JSON, one object per line.")]
Seed = Annotated[int, typer.Option(min=0, help="Random seed for the data.")]


def start(command: Callable[..., None], *, extra_options: bool = False) -> None:
    """Call `command` with this process's arguments. On an error, print one line and exit with status 2.

    With `extra_options`, unknown options are left in the `args` of the command's `typer.Context`.
    """
    allocator.retain_freed_memory()
    gc.freeze()  # as in `hydra-node`: the imported modules are no garbage, so no collection need scan them
    atexit.register(gc.freeze)
    processes.hide_triton()
    processes.disable_imports_from_cwd()
    password.withhold_from_descendants()
    logs.configure(os.environ.get("HYDRA_LOG") or "warning", sys.stderr)
    app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)
    app.command(context_settings={"allow_extra_args": extra_options, "ignore_unknown_options": extra_options})(command)
    try:
        with allocator.infrequent_garbage_collection():
            app()
    except (HydraError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(ERROR)


def print_event(kind: str, **fields: Any) -> None:
    """Print one line of JSON, in the format of `hydra-node --json`."""
    print(json.dumps({"event": kind, **fields}, default=str), flush=True)


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine. Ctrl-C and SIGTERM cancel it, so that it stops its participants, and exit with status 130."""

    async def cancellable() -> T:
        task = asyncio.create_task(main)
        if sys.platform != "win32":
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        try:
            return await task
        except asyncio.CancelledError:
            # A thread may still be retrying the chain that has just been stopped, and Python would wait for it.
            deadline = threading.Timer(EXIT_GRACE_SECONDS, os._exit, [INTERRUPTED])
            deadline.daemon = True
            deadline.start()
            raise SystemExit(INTERRUPTED) from None

    return tasks.run(cancellable())
