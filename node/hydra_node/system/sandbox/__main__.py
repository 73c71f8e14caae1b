"""The child's side of a sandbox. It answers the requests on its standard input until that is closed."""

import contextlib
import faulthandler
import importlib
import os
import pkgutil
import sys
import time
import traceback
from pathlib import Path
from typing import IO

from hydra_node.errors import HydraError, printable
from hydra_node.system import allocator, logs
from hydra_node.system.processes import end_with_parent
from hydra_node.system.sandbox import wire

_GRACE_SECONDS = 10


def main(parent: int, modules: list[str]) -> None:
    _confine(parent)
    allocator.retain_freed_memory()
    logs.configure("warning", sys.stderr)
    # Whatever a library prints must not end up among the replies.
    replies = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    with allocator.without_garbage_collection():
        for module in modules:
            importlib.import_module(module)
    with contextlib.suppress(EOFError, BrokenPipeError):  # the parent has ended
        while True:
            _serve_one(replies)


def _serve_one(replies: IO[bytes]) -> None:
    """Answer the next request. Its arrays are freed before another one arrives."""
    message, given = wire.receive(sys.stdin.buffer)
    request = wire.decode(message, wire.Request)
    if request.seconds is not None:
        # This timer needs neither the parent nor the GIL, so an orphan ends on every platform.
        faulthandler.dump_traceback_later(request.seconds + _GRACE_SECONDS, exit=True)
    returned: wire.Arrays = []
    outcome = _answer(request, given, returned)
    faulthandler.cancel_dump_traceback_later()
    cpu_time = wire.CpuTime(time.process_time(), os.times().user)
    wire.send(replies, wire.Reply(outcome, cpu_time), returned)


def _confine(parent: int) -> None:
    """End this process with its parent, and have Linux kill it before any other if memory runs out."""
    end_with_parent(parent)
    if sys.platform == "linux":
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # dumps would fill the disk, and may hold sealed data
        with contextlib.suppress(OSError):  # some containers forbid it; the parent's limit still applies
            Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")


def _answer(request: wire.Request, given: wire.Arrays, returned: wire.Arrays) -> wire.Outcome:
    try:
        with allocator.collecting_rarely():
            function = pkgutil.resolve_name(request.function)
        types = wire.annotations_of(function)
        arguments = {name: wire.decode(value, types[name], given) for name, value in request.arguments.items()}
        return wire.Returned(wire.encode(function(**arguments), returned))
    except HydraError as error:
        return wire.Raised.of(error)
    except BaseException as error:  # noqa: BLE001  the parent reports it; a panic in Rust is not an Exception
        return wire.Crashed(type(error).__name__, printable(traceback.format_exc()))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
