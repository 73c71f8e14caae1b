"""Measure the CPU time and the peak memory of a command.

A process inherits its parent's peak of memory, so a small process in between starts the command.
"""

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence

_STARTER = """
import json, resource, subprocess, sys
subprocess.run(sys.argv[1:], stdout=sys.stderr, check=True)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
peak = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
print(json.dumps({"cpu_seconds": usage.ru_utime + usage.ru_stime, "peak_bytes": peak}))
"""


def of_python(arguments: Sequence, environment: Mapping[str, str]) -> dict[str, float]:
    """Run Python with these arguments and further variables, and return its `cpu_seconds` and `peak_bytes`."""
    command = [sys.executable, "-c", _STARTER, sys.executable, *arguments]
    return json.loads(subprocess.check_output(command, env={**os.environ, **environment}))
