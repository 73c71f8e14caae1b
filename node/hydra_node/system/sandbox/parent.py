"""A child's pipe to its parent, which is its only way to reach anything outside the sandbox."""

import functools
import os
import sys
import threading
from typing import IO

from hydra_node.system.sandbox import wire

_asking = threading.Lock()


@functools.cache
def pipe() -> IO[bytes]:
    """Return the pipe. The first call takes it from standard output, so that what libraries print stays out of it."""
    taken = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    return taken


def ask(query: bytes) -> bytes:
    """Return the answer of the parent's `SandboxGrant.serve`, or raise its HydraError. Works only during a call."""
    with _asking:
        wire.send(pipe(), wire.Query(query), [])
        message, _ = wire.receive(sys.stdin.buffer)
    answer: bytes | wire.Raised = wire.decode(message, bytes | wire.Raised)
    if isinstance(answer, wire.Raised):
        raise answer.error()
    return answer
