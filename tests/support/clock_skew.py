"""Run a module with a skewed clock: `python -m tests.support.clock_skew SECONDS MODULE [ARGUMENT ...]`."""

import runpy
import sys
import time

if __name__ == "__main__":
    _, ahead, module, *arguments = sys.argv
    seconds = int(ahead)
    right, right_ns = time.time, time.time_ns
    time.time = lambda: right() + seconds
    time.time_ns = lambda: right_ns() + seconds * 10**9
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)
