"""The child's side of a sandbox. It answers the requests on its standard input until that is closed."""

import contextlib
import faulthandler
import importlib
import logging
import os
import pkgutil
import sys
import time
import traceback
from typing import IO

from hydra_node.errors import HydraError, printable
from hydra_node.system import allocator
from hydra_node.system.processes import end_with_parent, hide_triton
from hydra_node.system.sandbox import seccomp, wire

_GRACE_SECONDS = 10


def main(parent_id: int, call_filter: str, modules: list[str]) -> None:
    """Confine this process, import `modules`, and answer the parent's function calls until its pipe closes.

    `call_filter` selects the allowed system calls: "cpu", "cuda", "opencl", or "none" for no filter.
    """
    _confine(parent_id, call_filter)
    allocator.retain_freed_memory()
    logging.basicConfig(format="%(message)s")  # the parent logs each line
    hide_triton()
    replies = wire.pipe_to_parent()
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


def _confine(parent_id: int, call_filter: str) -> None:
    """End this process with its parent, and filter its system calls for a `DeviceAccess`, or "none".

    Landlock has restricted its files since before the interpreter started.
    """
    end_with_parent(parent_id)
    if sys.platform == "linux":
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # dumps would fill the disk, and may hold private data
    if call_filter != "none":
        seccomp.restrict(drivers=call_filter != "cpu", processes=call_filter == "opencl")


def _answer(request: wire.Request, given: wire.Arrays, returned: wire.Arrays) -> wire.Outcome:
    try:
        with allocator.infrequent_garbage_collection():
            function = pkgutil.resolve_name(request.function)
        types = wire.annotations_of(function)
        arguments = {name: wire.decode(value, types[name], given) for name, value in request.arguments.items()}
        return wire.Returned(wire.encode(function(**arguments), returned))
    except HydraError as error:
        return wire.Raised.of(error)
    except BaseException as error:  # noqa: BLE001  the parent reports it; a panic in Rust is not an Exception
        return wire.Crashed(type(error).__name__, printable(traceback.format_exc()))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], sys.argv[3:])
