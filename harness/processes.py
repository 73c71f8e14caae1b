"""JSON Lines communication between a benchmark and its worker processes."""

import json
import subprocess
import sys
from typing import Any


def emit(**fields: object) -> None:
    """Send one message to the parent process."""
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


def receive(process: subprocess.Popen[str], who: str) -> Any:
    """Read a worker's next message, or abort the benchmark if the worker has exited."""
    assert process.stdout is not None
    line = process.stdout.readline()
    if not line:
        raise SystemExit(f"{who} exited unexpectedly")
    return json.loads(line)
