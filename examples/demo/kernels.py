"""Compile the participants' Numba kernels while the chain starts, which leaves a core idle.

After an installation, this takes about 15 seconds. A participant that needs a kernel meanwhile waits for this process.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from hydra_node.system import allocator, supervisor
from hydra_node.system.processes import python_command


@contextlib.contextmanager
def compiling(folder: Path) -> Iterator[None]:
    """Run this file in another process, with its log in `folder`. If it fails, the participants compile instead."""
    child = supervisor.start("the compiler", python_command(__file__), folder / "kernels.log", outlives=False)
    try:
        yield
    finally:
        child.stop()


if __name__ == "__main__":
    with allocator.without_garbage_collection():
        from hydra_node.compute.engine.kernels import compile_kernels
        from hydra_validator.scoring import linalg

        linalg.compile_kernels()  # the campaign comes first
        compile_kernels()
