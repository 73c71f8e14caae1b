"""An interrupted demo leaves no orphans and can be run again."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.paths import ROOT

MOMENTS = [
    ("trains a first model", signal.SIGINT, 130),
    ("share the work", signal.SIGTERM, 130),
    ("submit true images", signal.SIGKILL, -signal.SIGKILL),
]
END_SECONDS = 60.0  # a participant may retry the stopped chain for 30 s


def of_workspace(workspace: Path) -> list[int]:
    """Return the processes whose command line or environment mentions the workspace."""
    found = []
    for process in psutil.process_iter(["pid", "cmdline", "environ"]):
        parts = [*(process.info["cmdline"] or []), *(process.info["environ"] or {}).values()]
        if process.pid != os.getpid() and any(str(workspace) in part for part in parts):
            found.append(process.pid)
    return found


@pytest.mark.parametrize(("stage", "number", "status"), MOMENTS, ids=["ctrl-c", "terminated", "killed"])
def test_an_interrupted_demo_leaves_nothing_behind(
    tmp_path: Path, stage: str, number: signal.Signals, status: int
) -> None:
    out = tmp_path / "demo-report.json"
    command = [sys.executable, "-m", "examples.demo", "--out", str(out)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as demo:
        try:
            assert demo.stdout is not None
            assert any(stage in line for line in demo.stdout), "the demo ended before the stage"
            assert len(of_workspace(tmp_path)) > 3
            demo.send_signal(number)
            assert demo.wait(60) == status
        finally:
            with contextlib.suppress(ProcessLookupError):
                demo.kill()
    if number == signal.SIGKILL:
        # The demo could not reap its children. They exit on the kernel's parent-death signal.
        left = [psutil.Process(pid) for pid in of_workspace(tmp_path)]
        psutil.wait_procs(left, timeout=END_SECONDS)
    assert of_workspace(tmp_path) == []
    assert not out.exists()
