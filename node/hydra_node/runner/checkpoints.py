"""Store whole training states on this machine's disk, for exporting the best one, verifying in parallel, or resuming.

Each state is saved with its digest, which reveals damage to the file. That digest does not prove that the state is the
job's true one, so verifying a job compares each state with the digest that validators have signed instead.
"""

from __future__ import annotations

import contextlib
import re
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Self

import numpy as np

from hydra_node.chain.bindings.events import JobOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.chain.deployment import chain_name
from hydra_node.ipfs.atomic_files import atomic_write
from hydra_node.system import filesystem

if TYPE_CHECKING:
    from hydra_node.compute.engine.manifest import ProgramLayout
    from hydra_node.compute.engine.state import TrainState
    from hydra_node.compute.optim.optimizers import Vector

_FILE_NAME = re.compile(r"state-([0-9]{1,10})")


@dataclass(frozen=True, slots=True)
class KeptCheckpoints:
    """A `folder` of training checkpoints, in which the file `state-N` holds the whole state after N steps.

    All methods block. While a job runs, another process may delete a state at any time.
    """

    folder: Path

    @classmethod
    def of_job(cls, home: Path, client: ChainClient, job_id: int) -> Self:
        """Return the folder of checkpoints that this machine keeps for a job on the chain. It need not exist."""
        network = f"{chain_name(client.rpc)}-{client.deployment.fingerprint}"
        name = f"job-{job_id}"
        if client.rpc.host_key is not None:  # a host that restores a backup gives the later numbers to other jobs
            if not client.history.latest(JobOpened, job_id=job_id):
                client.history.refresh()
            name += f"-{opening_event(client.history, job_id).block_hash[:4].hex()}"
        return cls(home / "checkpoints" / network / name)

    def steps(self) -> list[int]:
        """Return the step numbers for which the folder has a checkpoint, in ascending order."""
        names = (_FILE_NAME.fullmatch(path.name) for path in self.folder.glob("state-*"))
        return sorted(int(name[1]) for name in names if name)

    def path(self, step: int) -> Path:
        """Return the path of the checkpoint after `step` steps. The file has the format of `TrainState.to_bytes`."""
        return self.folder / f"state-{step}"

    def load(self, program: ProgramLayout, step: int) -> TrainState:
        """Read the whole training state after `step` steps. Raises FileNotFoundError or InvalidStateError."""
        from hydra_node.compute.engine.state import TrainState  # imports the kernels, which a listing does not need

        return TrainState.from_bytes(program, np.fromfile(self.path(step), np.uint8).data)

    def load_intact(self, program: ProgramLayout, step: int) -> TrainState:
        """Read the whole training state after `step` steps, and check it against the digest that was saved with it.

        Raises:
            InvalidStateError: The checkpoint is missing or damaged.
        """
        from hydra_node.compute.engine.state import InvalidStateError

        with contextlib.suppress(FileNotFoundError, InvalidStateError):
            state = self.load(program, step)
            if state.step == step and state.digest() == self._digest_file(step).read_bytes():
                return state
        raise InvalidStateError(f"{self.path(step)} is missing or damaged", remedy="delete it, and try again")

    def read_parameters(self, program: ProgramLayout, step: int) -> Vector:
        """Return the trainable weights after `step` steps; for step 0, the initial ones. Raises InvalidStateError."""
        return self.load_intact(program, step).parameters if step else program.read_parameters()

    def add(self, state: TrainState) -> None:
        """Save a training state atomically as the checkpoint of its step, together with its digest."""
        filesystem.private_directory(self.folder)
        for unfinished in self.folder.glob(".state-*"):  # of a process that was killed while it saved
            filesystem.discard(unfinished)
        with atomic_write(self._digest_file(state.step)) as file:
            file.write(state.digest())
        with atomic_write(self.path(state.step)) as file:
            file.writelines(state.buffers())

    def keep_only(self, state: TrainState) -> None:
        """Save a training state atomically, and then delete the checkpoints of all earlier steps."""
        self.add(state)
        for step in self.steps():
            if step < state.step:
                self.delete(step)

    def delete(self, step: int) -> None:
        """Delete the checkpoint after `step` steps, if it exists."""
        filesystem.remove(self.path(step))
        filesystem.remove(self._digest_file(step))

    def _digest_file(self, step: int) -> Path:
        return self.folder / f"digest-{step}"
