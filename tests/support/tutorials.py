"""Run the commands of a tutorial in a shell."""

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.commands import PASSWORD, run_in
from tests.support.paths import ROOT


def blocks_of(tutorial: str) -> list[list[str]]:
    """Return the commands in each of a tutorial's bash blocks."""
    return blocks_in(ROOT / "docs" / "tutorials" / tutorial)


def blocks_in(page: Path) -> list[list[str]]:
    """Return the commands in each of a page's bash blocks."""
    blocks = re.findall(r"```bash\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL)
    return [block.replace("\\\n", "").splitlines() for block in blocks]


@contextlib.contextmanager
def shell_running(commands: Sequence[str], folder: Path, home: Path) -> Iterator[subprocess.Popen[str]]:
    """Run commands in `folder` and confirm one prompt. On exit, stop them and the nodes and devnet in `home`."""
    for name in (".venv", "examples"):
        (folder / name).symlink_to(ROOT / name)
    environment = {**os.environ, "HYDRA_HOME": str(home), "HYDRA_PASSWORD": PASSWORD, "OMP_NUM_THREADS": "1"}
    environment |= {"DISPLAY": "", "WAYLAND_DISPLAY": ""}
    with subprocess.Popen(
        ["bash", "-c", "\n".join(["set -eu", "exec <<< y", *commands])],
        cwd=folder,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as shell:
        try:
            yield shell
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            for node in home.glob("nodes/*"):
                run_in(home, "volunteer", "stop", "--wallet", node.name)
            run_in(home, "devnet", "down")
