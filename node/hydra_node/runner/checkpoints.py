"""The training states that a sponsor's machine keeps of a run, to export the best one and to verify in parallel.

Nothing here is trusted. Whoever loads a state compares its digest with the certified one.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import numpy as np

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.engine.layout import ProgramLayout
from hydra_node.compute.engine.state import TrainState
from hydra_node.ipfs.disk import atomic_write
from hydra_node.system import filesystem

_FILE_NAME = re.compile(r"state-([0-9]{1,10})")


@dataclass(frozen=True, slots=True)
class KeptCheckpoints:
    """A `folder` in which the file `state-N` holds the state after N steps. All methods block.

    While the job runs, another process may delete a state at any time.
    """

    folder: Path

    @classmethod
    def of_job(cls, home: Path, client: ChainClient, job_id: int) -> Self:
        """Return the checkpoints of a paid job, which need not exist."""
        return cls(home / "checkpoints" / f"{client.deployment.fingerprint}-job-{job_id}")

    def steps(self) -> list[int]:
        """Return the steps whose states are kept, in ascending order."""
        names = (_FILE_NAME.fullmatch(path.name) for path in self.folder.glob("state-*"))
        return sorted(int(name[1]) for name in names if name)

    def path(self, step: int) -> Path:
        """Return the file of a state, in the format of `TrainState.to_bytes`."""
        return self.folder / f"state-{step}"

    def load(self, program: ProgramLayout, step: int, threads: int = 1) -> TrainState:
        """Read a state. Raises FileNotFoundError or InvalidStateError."""
        return TrainState.from_bytes(program, np.fromfile(self.path(step), np.uint8).data, threads)

    def add(self, state: TrainState) -> None:
        """Save a state atomically."""
        filesystem.private_directory(self.folder)
        with atomic_write(self.path(state.step)) as file:
            file.writelines(state.buffers())
