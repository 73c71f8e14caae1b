"""The folder in which the sponsor's machine keeps one training run's checkpoints, validation results and settings.

A command and the background node may both follow a job, and either may be killed. So all of their state is here.
"""

import shutil
from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path
from typing import Self

from filelock import AsyncFileLock, BaseAsyncFileLock

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.spec import TrainingSpec
from hydra_node.evaluation.curve import ValidationCurve, steps_to_drop
from hydra_node.jobs.records import load_record, save_record
from hydra_node.protocol.jobs.estimate import checkpoint_bytes
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.system import filesystem

MAX_CHECKPOINT_BYTES = 2 * 10**9  # for one job
MAX_CHECKPOINTS = 16
MIN_CHECKPOINTS = 2  # the best and the latest
FREE_DISK_SHARE = 0.1


class RunTask(StrEnum):
    """A task in following a training job that only one process may do at a time. See `RunFolder.lock`."""

    FETCHING = auto()
    MEASURING = auto()
    STOPPING = auto()


@dataclass(frozen=True)
class RunFolder:
    """The folder with one training run's checkpoints, its validation results, and whether it may stop early.

    The folder is created by the first write.
    """

    checkpoints: KeptCheckpoints

    @classmethod
    def of_job(cls, home: Path, client: ChainClient, number: int) -> Self:
        """Return the folder in Hydra's `home` with the checkpoints of the paid job `number`. Blocking."""
        return cls(KeptCheckpoints.of_job(home, client, number))

    def curve(self) -> ValidationCurve:
        """Read the run's validation results so far, one point for each checkpoint that has been scored."""
        return load_record(self._file("curve.json"), ValidationCurve) or ValidationCurve()

    def save_curve(self, curve: ValidationCurve) -> None:
        """Replace the run's saved validation results."""
        save_record(self._file("curve.json"), curve)

    def stops_early(self) -> bool:
        """Return whether the sponsor lets the job be canceled once it no longer improves, which is the default."""
        return load_record(self._file("early-stopping.json"), bool) is not False

    def set_early_stopping(self, is_wanted: bool) -> None:
        """Record whether the job may be canceled once its validation results no longer improve."""
        save_record(self._file("early-stopping.json"), is_wanted)

    def has_named_model(self) -> bool:
        """Return whether the sponsor chose which model to train, instead of leaving it at "auto".

        The trained model is then exported even if the simple baseline model scores better.
        """
        return self._file("named-model.json").exists()

    def set_named_model(self) -> None:
        """Record that the sponsor chose which model to train, instead of leaving it at "auto".

        The trained model is then exported even if the simple baseline model scores better.
        """
        save_record(self._file("named-model.json"), True)

    def forget_named_model(self) -> None:
        """Undo `set_named_model`, for a job that continues one whose sponsor left the model at "auto"."""
        filesystem.remove(self._file("named-model.json"))

    def unmeasured(self, spec: TrainingSpec) -> list[int]:
        """Return the steps of the checkpoints that have not been scored on the held-out rows yet, in ascending order.

        Step 0, the untrained model, counts as a checkpoint. The list is empty if the job holds out no rows.
        """
        if not spec.validation_split:
            return []
        measured = {point.step for point in self.curve().points}
        return [step for step in (0, *self.checkpoints.steps()) if step not in measured]

    def lost(self) -> set[int]:
        """Return the steps whose checkpoints must be recomputed and scored before the best one is known."""
        return (load_record(self._file("lost.json"), set[int]) or set()) - {point.step for point in self.curve().points}

    def add_lost(self, steps: Collection[int]) -> None:
        """Record that the checkpoints after these `steps` compete for being the best, but are not on this machine."""
        save_record(self._file("lost.json"), sorted(self.lost().union(steps)))

    def capacity(self, spec: TrainingSpec) -> int:
        """Return how many of the job's checkpoints this folder may hold, given their size and the free disk space.

        The folder must exist.
        """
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
        """Return a file lock for `async with`, which waits until no other process is doing this `task` for the run.

        The operating system releases the lock of a process that is killed.
        """
        filesystem.private_directory(self.checkpoints.folder)
        return AsyncFileLock(self._file(f"{task}.lock"), run_in_executor=False)

    def _file(self, name: str) -> Path:
        return self.checkpoints.folder / name
