"""The pipe from a sandboxed process to its parent, which is its only way to get anything from outside the sandbox."""

import functools
import os
import sys
import threading
from typing import IO

from hydra_node.system.sandbox import wire

_asking = threading.Lock()


@functools.cache
def pipe() -> IO[bytes]:
    """Return the stream on which this sandboxed process writes its messages to its parent.

    The first call takes the stream from standard output, which then goes to standard error, so that nothing that a
    library prints can corrupt a message.
    """
    taken = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    return taken


def ask(query: bytes) -> bytes:
    """Send a query from inside a sandbox to the parent process, and return the answer of its `SandboxGrant.serve`.

    A HydraError of `serve` is raised here. This works only while the parent is waiting for a call to return.
    """
    with _asking:
        wire.send(pipe(), wire.Query(query), [])
        message, _ = wire.receive(sys.stdin.buffer)
    answer: bytes | wire.Raised = wire.decode(message, bytes | wire.Raised)
    if isinstance(answer, wire.Raised):
        raise answer.error()
    return answer
