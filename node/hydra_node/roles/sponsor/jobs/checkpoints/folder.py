"""What the sponsor's machine keeps of one run: its checkpoints, its curve, and whether it should stop early.

A command and the background node may both follow a job, and either may be killed. So all of their state is here.
"""

import shutil
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path
from typing import Self

from filelock import AsyncFileLock, BaseAsyncFileLock

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.spec import TrainingSpec
from hydra_node.evaluation.curve import ValidationCurve, steps_to_drop
from hydra_node.protocol.jobs.estimate import checkpoint_bytes
from hydra_node.roles.sponsor.jobs.records import load_record, save_record
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.system import filesystem

MAX_CHECKPOINT_BYTES = 2 * 10**9  # for one job
MAX_CHECKPOINTS = 16
MIN_CHECKPOINTS = 2  # the best and the latest
FREE_DISK_SHARE = 0.1


class RunTask(StrEnum):
    """Work on a run that only one process may do at a time."""

    FETCHING = auto()
    MEASURING = auto()
    STOPPING = auto()


@dataclass(frozen=True)
class RunFolder:
    """The folder that holds a run's `checkpoints`. It is created by the first write."""

    checkpoints: KeptCheckpoints

    @classmethod
    def of_job(cls, home: Path, client: ChainClient, number: int) -> Self:
        """Return the folder of a paid job. Blocking."""
        return cls(KeptCheckpoints.of_job(home, client, number))

    def curve(self) -> ValidationCurve:
        """Return what has been measured so far."""
        return load_record(self._file("curve.json"), ValidationCurve) or ValidationCurve()

    def save_curve(self, curve: ValidationCurve) -> None:
        save_record(self._file("curve.json"), curve)

    def stops_early(self) -> bool:
        """Return whether the sponsor lets the job be canceled once it no longer improves, which is the default."""
        return load_record(self._file("early-stopping.json"), bool) is not False

    def set_early_stopping(self, is_wanted: bool) -> None:
        save_record(self._file("early-stopping.json"), is_wanted)

    def has_named_model(self) -> bool:
        """Return whether the sponsor has named the model, and so gets that one even if the baseline is better."""
        return self._file("named-model.json").exists()

    def set_named_model(self) -> None:
        save_record(self._file("named-model.json"), True)

    def unmeasured(self, spec: TrainingSpec) -> list[int]:
        """Return the steps of the checkpoints that the curve lacks, with step 0, in ascending order."""
        if not spec.validation_split:
            return []
        measured = {point.step for point in self.curve().points}
        return [step for step in (0, *self.checkpoints.steps()) if step not in measured]

    def capacity(self, spec: TrainingSpec) -> int:
        """Return how many checkpoints may be kept. The folder must exist."""
        free = shutil.disk_usage(self.checkpoints.folder).free
        fitting = int(min(MAX_CHECKPOINT_BYTES, FREE_DISK_SHARE * free) // checkpoint_bytes(spec))
        return max(MIN_CHECKPOINTS, min(fitting, MAX_CHECKPOINTS))

    def prune(self, spec: TrainingSpec, capacity: int) -> None:
        """Delete checkpoints beyond `capacity`, but never the latest, the best, or one that may yet be the best."""
        kept = self.checkpoints.steps()
        protected = self.unmeasured(spec)
        best = self.curve().best  # read last, in case another process has just measured one of those
        if best:
            protected.append(best.step)
        for step in steps_to_drop(kept, protected, capacity):
            self.checkpoints.delete(step)

    def lock(self, task: RunTask) -> BaseAsyncFileLock:
        """Wait until nobody else does a task. The system releases the turn of a process that is killed."""
        filesystem.private_directory(self.checkpoints.folder)
        return AsyncFileLock(self._file(f"{task}.lock"), run_in_executor=False)

    def _file(self, name: str) -> Path:
        return self.checkpoints.folder / name
