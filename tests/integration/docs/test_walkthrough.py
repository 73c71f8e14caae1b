"""Run the commands of docs/tutorials/walkthrough.md verbatim."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT


def lines_of(document: Path) -> str:
    return "\n".join(re.findall(r"```bash\n(.*?)```", document.read_text(encoding="utf-8"), re.DOTALL))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_walkthrough_works_as_written(tmp_path: Path) -> None:
    script = lines_of(ROOT / "docs/tutorials/walkthrough.md")
    home = "$PWD/build/walkthrough"
    assert home in script and "devnet down" in script
    script = "set -eu\n" + script.replace(home, str(tmp_path / "home"))
    # A file, not a pipe: programs in the background would keep a pipe open after the script has failed.
    log_file = tmp_path / "told.txt"
    with log_file.open("w") as output:
        walk = subprocess.Popen(
            ["bash", "-c", script],
            cwd=ROOT,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        status = walk.wait(timeout=840)
        printed = log_file.read_text()
        assert status == 0, printed
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(walk.pid, signal.SIGKILL)
        subprocess.run(
            [str(ROOT / ".venv" / "bin" / "hydra-node"), "devnet", "down", "--dir", str(tmp_path / "home" / "devnet")],
            check=False,
            capture_output=True,
        )
    assert re.search(r"^\d+ of \d+ items accepted", printed, re.MULTILINE)
    assert (tmp_path / "home" / "model.safetensors").stat().st_size > 1000
