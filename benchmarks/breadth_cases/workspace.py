"""`Workspace`, in which the cases of one size keep their files, run their commands and share a host."""

import contextlib
import itertools
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import psutil

from benchmarks.long_campaign import cpu_seconds
from benchmarks.support import process_cost

_ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}
_SHOWN_CHARACTERS = 2000


def hydra(*arguments: object) -> list:
    """Return the arguments with which Python runs `hydra-node`."""
    return ["-m", "hydra_node", *arguments]


class Workspace(contextlib.ExitStack):
    """Holds what several cases share. Whatever they have started ends on exit.

    Args:
        inputs: The folder for input files, which outlasts the workspace.
        folder: The folder for everything else.
    """

    def __init__(self, inputs: Path, folder: Path) -> None:
        super().__init__()
        self.inputs, self.folder = inputs.absolute(), folder
        self.home = folder / "home"
        self._made: dict[object, Any] = {}
        self._numbers = itertools.count()
        for each in (inputs, folder):
            each.mkdir(parents=True, exist_ok=True)

    def once[T](self, make: Callable[..., T], *arguments: object) -> T:
        """Return `make(self, *arguments)`, which is called only the first time."""
        if (make, arguments) not in self._made:
            self._made[make, arguments] = make(self, *arguments)
        return self._made[make, arguments]

    def input(self, name: str, write: Callable[[Path], object]) -> Path:
        """Return the input file or folder with this name, which `write` creates unless it exists."""
        path = self.inputs / name
        if not path.exists():
            with tempfile.TemporaryDirectory(dir=self.inputs) as unfinished:
                write(Path(unfinished, name))
                Path(unfinished, name).rename(path)
        return path

    def new_path(self, suffix: str = "") -> Path:
        """Return a path that does not exist yet."""
        return self.folder / f"out-{next(self._numbers)}{suffix}"

    def cost_of(self, arguments: Sequence, *, with_host: bool = False) -> dict[str, float]:
        """Run Python in the workspace's home, and return its cost by metric. Raises CalledProcessError."""
        before = cpu_seconds(psutil.Process())
        try:
            with (self.folder / "output.txt").open("w") as output:
                cost = process_cost.of_python(arguments, {"HYDRA_HOME": str(self.home), **_ONE_THREAD}, output)
        except subprocess.CalledProcessError as error:
            error.add_note(self.latest_output())
            raise
        return cost | {"cpu_seconds": cpu_seconds(psutil.Process()) - before} if with_host else cost

    def latest_output(self) -> str:
        """Return the end of what the latest command has printed."""
        return (self.folder / "output.txt").read_text(encoding="utf-8", errors="replace")[-_SHOWN_CHARACTERS:]
