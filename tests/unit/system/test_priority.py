"""A low priority reaches everything that a trainer runs."""

import os
import subprocess
import sys
from pathlib import Path

import psutil

from hydra_node.system import priority
from hydra_node.system.processes import python_command, spawn

PROGRAM = """
import sys, threading
from hydra_node.system import priority, processes
threading.Thread(target=threading.Event().wait, daemon=True).start()
priority.lower()
with processes.spawn(processes.python_command("-c", "import sys; sys.stdin.read()"), stdin=sys.stdin) as child:
    print(child.pid, flush=True)
"""


def test_earlier_threads_and_later_children_give_way() -> None:
    with spawn(python_command("-c", PROGRAM), outlives=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        child = psutil.Process(int(parent.stdout.readline()))
        assert priority.is_low(psutil.Process(parent.pid))
        if "WINEPREFIX" not in os.environ:  # unlike Windows, Wine does not pass a priority class on
            assert priority.is_low(child)
        if sys.platform == "linux":
            assert all(priority.is_low(psutil.Process(each.id)) for each in psutil.Process(parent.pid).threads())
            assert child.ionice().ioclass == psutil.IOPRIO_CLASS_IDLE
            autogroup = Path(f"/proc/{child.pid}/autogroup")
            assert not autogroup.exists() or autogroup.read_text(encoding="utf-8").endswith(
                f"nice {priority.NICENESS}\n"
            )
