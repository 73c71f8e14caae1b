"""Run the first commands of docs/tutorials/quickstart.md verbatim, until the dashboard prints its URL."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import urllib.request
from pathlib import Path

import pytest

from tests.support.commands import PASSWORD, run_in
from tests.support.paths import ROOT


@pytest.mark.smoke
def test_quickstart_starts_the_dashboard(tmp_path: Path) -> None:
    page = (ROOT / "docs/tutorials/quickstart.md").read_text(encoding="utf-8")
    first = re.search(r"```bash\n(.*?)```", page, re.DOTALL)
    assert first is not None
    install, *lines = first[1].splitlines()
    assert install == "make install" and lines[-1] == "hydra-node dashboard"
    environment = {**os.environ, "HYDRA_HOME": str(tmp_path), "HYDRA_PASSWORD": PASSWORD, "COLUMNS": "400"}
    environment |= {"HYDRA_WEB": "127.0.0.1:0", "DISPLAY": "", "WAYLAND_DISPLAY": ""}
    script = "\n".join(["set -eu", *lines[:-1], f"exec {lines[-1]}"])
    with subprocess.Popen(
        ["bash", "-c", script], cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as shell:
        try:
            assert shell.stdout is not None
            printed = next(line for line in shell.stdout if "the dashboard is at" in line)
            link = re.search(r"http://\S+$", printed)
            assert link is not None
            with urllib.request.urlopen(link[0].partition("/login")[0] + "/login", timeout=20) as answer:
                assert b"This dashboard is private" in answer.read()
            shell.send_signal(signal.SIGINT)
            assert shell.wait(30) == 130
        finally:
            if shell.poll() is None:
                os.killpg(shell.pid, signal.SIGKILL)
            run_in(tmp_path, "devnet", "down")
