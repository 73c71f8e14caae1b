"""Preparation of a job's model as a zip file, one job at a time."""

import asyncio
import logging
import zipfile
from enum import StrEnum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.errors import HydraError
from hydra_node.evaluation.curve import Metrics
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.system import extras, filesystem
from hydra_node.system.allocator import release_freed_memory

if TYPE_CHECKING:
    from hydra_node.roles.sponsor.jobs.trained_model import TrainedModel

log = logging.getLogger(__name__)


class _State(StrEnum):
    NONE = auto()
    RUNNING = auto()
    FAILED = auto()
    READY = auto()


class Exporter:
    """Runs `job export` in the background. Only the latest archive is kept, in `folder`, which it owns.

    Once the archive is ready, it measures the model unless that is done. The metrics are kept in the user's `home`.
    """

    def __init__(self, client: ChainClient, ipfs: IpfsClient, folder: Path, home: Path) -> None:
        self._home = home
        self._client = client
        self._ipfs = ipfs
        self._folder = folder
        self._job = 0
        self._status: dict[str, Any] = {}
        self._task: asyncio.Task[None] | None = None

    async def aclose(self) -> None:
        """Abandon a running export and delete the archive."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await asyncio.to_thread(filesystem.discard, self._folder)

    def status(self, job: int) -> dict[str, Any]:
        """Return a job's `state`, any `error`, and once it is ready its `size` and, later, its `metrics`."""
        return self._status if job == self._job and self._status else {"state": _State.NONE}

    def start(self, job: int) -> None:
        """Begin an export. Raises HydraError."""
        if self._task is not None and not self._task.done():
            raise HydraError(f"the model of job {self._job} is being prepared", remedy="wait for it")
        self._job = job
        self._status = {"state": _State.RUNNING}
        self._task = asyncio.create_task(self._run(job), name="export")

    def archive(self, job: int) -> Path:
        """Return a job's finished archive. Raises HydraError."""
        if self.status(job)["state"] != _State.READY:
            raise HydraError(f"the model of job {job} is not prepared", remedy="open the job's page")
        return self._folder / f"hydra-job-{job}.zip"

    async def _run(self, job: int) -> None:
        try:
            with extras.explained():
                trained = await asyncio.to_thread(self._export, job)
                size = (self._folder / f"hydra-job-{job}.zip").stat().st_size
                self._status = {
                    "state": _State.READY,
                    "size": size,
                    "step": trained.step,
                    "is_final": trained.is_final,
                    "warnings": trained.warnings,
                }
                metrics = await asyncio.to_thread(self._measure, job, trained)
                self._status = self._status | {"metrics": metrics}
        except (HydraError, OSError) as error:
            self._fail(str(error)[:500])
        except Exception:
            log.exception("failed to export job %d", job)
            self._fail("an unexpected error occurred; see the dashboard's log")

    def _fail(self, reason: str) -> None:
        if self._status["state"] == _State.READY:
            self._status = self._status | {"error": f"the model was not measured: {reason}"}
        else:
            self._status = {"state": _State.FAILED, "error": reason}

    def _export(self, job: int) -> "TrainedModel":
        from hydra_node.roles.sponsor.jobs import (
            export,  # imports torch, which would block the event loop for seconds
            trained_model,
        )
        from hydra_node.roles.sponsor.jobs.candidates import open_candidates

        trained = asyncio.run(trained_model.find_model(self._client, self._ipfs, self._home, job))
        filesystem.discard(self._folder)
        files = self._folder / f"hydra-job-{job}"
        self._folder.mkdir(parents=True)
        with open_candidates(self._ipfs, trained, self._home) as candidates:
            export.write_folder(candidates, files, export.load_outcome(self._home, candidates))
        with zipfile.ZipFile(files.with_suffix(".zip"), "w") as archive:
            for path in sorted(files.rglob("*")):
                archive.write(path, path.relative_to(self._folder))
        filesystem.remove(files)
        release_freed_memory()
        return trained

    def _measure(self, job: int, trained: "TrainedModel") -> Metrics:
        from hydra_node.roles.sponsor.jobs.trained_model import find_model

        if not trained.metrics:
            trained = asyncio.run(find_model(self._client, self._ipfs, self._home, job, trained.step, measure=True))
        return trained.metrics
