"""The jobs that a trainer has dropped. They are kept on disk, or it would try each again after every restart."""

import logging
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.data.samples import InvalidSamplesError
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.ipfs.disk import atomic_write
from hydra_node.ipfs.errors import INVALID_CONTENT
from hydra_node.runner.sandbox import RunawayJobError
from hydra_node.system import filesystem

JOB_FAULTS = (RunawayJobError, InvalidSamplesError, *INVALID_DATA, *INVALID_CONTENT)
"""The errors for which a job is dropped. They follow from its files, so trying again would not help."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class DroppedJobs:
    """One file for each dropped job, below the trainer's `folder`. All methods block.

    Every network counts its jobs from 1, so the files are kept apart by the network of `client`.
    """

    folder: Path
    client: ChainClient

    def add(self, job_id: int, reason: str) -> None:
        """Remember a job. A full disk must not keep the trainer from its pay, so it only causes a warning."""
        path = self._path(job_id)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with atomic_write(path) as file:
                file.write(reason.encode())
        except OSError as error:
            _log.warning("cannot note that job %d was dropped: %s", job_id, error)

    def reason(self, job_id: int) -> str:
        """Return why a job was dropped, or an empty string if it was not."""
        path = self._path(job_id)
        return path.read_text(encoding="utf-8", errors="replace") if path.exists() else ""

    def discard(self, job_id: int) -> None:
        """Give a job another chance."""
        filesystem.remove(self._path(job_id))

    def _path(self, job_id: int) -> Path:
        network = f"{self.client.deployment.chain_id}-{self.client.escrow.address}"
        return self.folder / "dropped" / network / str(job_id)
