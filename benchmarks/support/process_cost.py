"""Measure the CPU time, the duration and the peak memory of a command.

A process inherits its parent's peak of memory, so a small process in between starts the command.
"""

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import IO

_STARTER = """
import json, resource, subprocess, sys, time
started = time.monotonic()
subprocess.run(sys.argv[1:], stdout=sys.stderr, check=True)
seconds = time.monotonic() - started
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
peak = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
print(json.dumps({"cpu_seconds": usage.ru_utime + usage.ru_stime, "seconds": seconds, "peak_bytes": peak}))
"""


def of_python(arguments: Sequence, environment: Mapping[str, str], output: IO | None = None) -> dict[str, float]:
    """Run Python with these arguments and further variables, and return its `cpu_seconds`, `seconds` and `peak_bytes`.

    What it prints goes to the file `output`, or else to the standard error. Raises CalledProcessError if it fails.
    """
    command = [sys.executable, "-c", _STARTER, sys.executable, *map(str, arguments)]
    return json.loads(subprocess.check_output(command, env={**os.environ, **environment}, stderr=output))
