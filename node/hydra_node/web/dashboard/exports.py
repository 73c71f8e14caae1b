"""Preparation of a job's model as a zip file, one job at a time."""

import asyncio
import logging
import zipfile
from enum import StrEnum, auto
from pathlib import Path
from typing import Any

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.errors import HydraError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.roles.sponsor import evaluations
from hydra_node.roles.sponsor.outcome import records, wording
from hydra_node.system import extras, filesystem
from hydra_node.system.allocator import release_freed_memory

log = logging.getLogger(__name__)


class _State(StrEnum):
    NONE = auto()
    RUNNING = auto()
    FAILED = auto()
    READY = auto()


class Exporter:
    """Runs `job export` in the background. Only the latest archive is kept, in `folder`, which it owns.

    The metrics are kept in the user's `home`.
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
        """Return a job's `state`, with the `error` or the `size` and `metrics`."""
        return self._status if job == self._job and self._status else {"state": _State.NONE}

    def start(self, job: int) -> None:
        """Begin an export. Raises HydraError."""
        if self._status.get("state") == _State.RUNNING:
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
                self._status = await asyncio.to_thread(self._export, job)
        except (HydraError, OSError) as error:
            self._status = {"state": _State.FAILED, "error": str(error)[:500]}
        except Exception:
            log.exception("failed to export job %d", job)
            self._status = {"state": _State.FAILED, "error": "an unexpected error occurred; see the dashboard's log"}

    def _export(self, job: int) -> dict[str, Any]:
        from hydra_node.roles.sponsor import export  # imports torch, which would block the event loop for seconds

        trained = asyncio.run(export.find_model(self._client, self._ipfs, job))
        filesystem.discard(self._folder)
        files = self._folder / f"hydra-job-{job}"
        self._folder.mkdir(parents=True)
        outcome = records.load_outcome(self._home, str(trained.checkpoint))
        metrics = export.write_folder(self._ipfs, trained, files, wording.for_card(outcome))
        evaluations.save(self._home, str(trained.checkpoint), metrics)
        with zipfile.ZipFile(files.with_suffix(".zip"), "w") as archive:
            for path in sorted(files.rglob("*")):
                archive.write(path, path.relative_to(self._folder))
        filesystem.remove(files)
        size = files.with_suffix(".zip").stat().st_size
        release_freed_memory()
        return {"state": _State.READY, "size": size, "metrics": metrics, "warnings": trained.warnings}
