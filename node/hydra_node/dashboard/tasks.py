"""The dashboard's background tasks, which are saved on disk so that neither a closed page nor a restart loses one.

A task is a folder with `action.json`, `status.json` and the action's files. A worker process does the work, and is the
only writer of the status while it lives. A task that is running without a live worker has been interrupted, and gets a
new worker.
"""

import contextlib
import os
import secrets
import time
from collections import ChainMap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path
from typing import Any

import msgspec
from filelock import FileLock, Timeout

from hydra_node.dashboard import actions
from hydra_node.dashboard.actions import DRAFT, FILES, OUTPUT, PageAction, Predict, StartJob
from hydra_node.dashboard.transcripts.actions import AddRecordings, DownloadTranscripts, SpeakConsent, TrainAgain
from hydra_node.errors import HydraError
from hydra_node.jobs.records import load_record, save_record
from hydra_node.system import filesystem
from hydra_node.tasks.workers import LOG_FILE, Workers

_CANCELED = "canceled"

AnyAction = (
    actions.CreateCampaign
    | actions.PlanJob
    | StartJob
    | actions.StartVolunteer
    | actions.ExportModel
    | actions.ExportDataset
    | actions.ExportDatasets
    | actions.AddSentences
    | actions.ReopenCollection
    | actions.MakeBackup
    | actions.CompareJobs
    | Predict
    | actions.DraftTranscripts
    | AddRecordings
    | DownloadTranscripts
    | SpeakConsent
    | TrainAgain
)


class FolderInUseError(HydraError):
    """Another dashboard has locked a folder of tasks."""


class TaskState(StrEnum):
    """The state of one of the dashboard's background tasks.

    Only a model's export, and its comparison with an earlier model, can be `WAITING` for training to end.
    """

    WAITING = auto()
    RUNNING = auto()
    DONE = auto()
    FAILED = auto()


class TaskStatus(msgspec.Struct, kw_only=True):
    """The progress and the result of one of the dashboard's background tasks, as its worker saves them for the page.

    Attributes:
        state: Whether the task is waiting, running, done or has failed.
        started_at: The Unix time at which the task was asked for.
        stage: What the worker is doing, or whom it waits for.
        notes: The remarks and warnings so far, such as which sentences were left out.
        error: Why the task has failed. It names options by their flags, as the command line does.
        columns: The headings of the table that has caused the error, which the page then offers in its fields.
        result: What the action has returned.
        may_have_opened: Whether a worker has reached the point after which it opens a job or a campaign.
        opened: The ID of that job or campaign once it is known, or else 0.
    """

    state: TaskState = TaskState.RUNNING
    started_at: int = msgspec.field(default_factory=lambda: int(time.time()))
    stage: str = "starting"
    notes: list[str] = []
    error: str = ""
    columns: tuple[str, ...] = ()
    result: dict[str, Any] = {}
    may_have_opened: bool = False
    opened: int = 0


@dataclass(frozen=True)
class SavedTask:
    """One of the dashboard's background tasks on disk: a `folder` with its action, status, uploads and output."""

    folder: Path

    def action(self) -> PageAction | None:
        """Read the action that the task carries out. Return None if the task has been deleted."""
        action: PageAction | None = load_record(self.folder / "action.json", AnyAction)  # type: ignore[arg-type]  # a union
        return action

    def status(self) -> TaskStatus | None:
        """Return the task's progress, or None if the task has been deleted."""
        return load_record(self.folder / "status.json", TaskStatus)

    @property
    def is_done(self) -> bool:
        """Whether the task exists, and has succeeded."""
        status = self.status()
        return status is not None and status.state is TaskState.DONE

    @property
    def is_canceled(self) -> bool:
        """Whether the user has canceled the task, which lasts only until all that it has opened is canceled too."""
        return (self.folder / _CANCELED).exists()

    def save(self, action: PageAction, state: TaskState = TaskState.RUNNING, error: str = "") -> None:
        """Write a new action into the task's folder, with a fresh status.

        The task's uploads and any earlier output stay.
        """
        filesystem.remove(self.folder / "status.json")  # after a crash, it would describe the new action
        save_record(self.folder / "action.json", action)
        self.save_status(TaskStatus(state=state, error=error))

    def save_status(self, status: TaskStatus) -> None:
        """Replace the task's saved progress, which the page shows."""
        save_record(self.folder / "status.json", status)

    def has_plan(self, request_id: str) -> bool:
        """Return whether the task's result is the plan of a training job that the request with this ID has made."""
        action, status = self.action(), self.status()
        return bool(action and status and action.request_id == request_id and "plan" in status.result)

    def archive(self) -> Path | None:
        """Return the zip file or the table that the task has prepared for download, if there is one."""
        output = self.folder / OUTPUT
        return next(output.glob("*.zip"), None) or next(output.glob("*.csv"), None)


class TaskRunner:
    """Saves, cancels and deletes the dashboard's tasks, and has `workers` carry them out.

    Args:
        folder: The directory with one subdirectory for each task.
        settings: The environment variables that configure the workers' `Client`.
    """

    def __init__(self, folder: Path, settings: Mapping[str, str]) -> None:
        self.folder = folder
        self.environment = ChainMap(dict(settings), os.environ)
        self.workers = Workers("hydra_node.dashboard.worker", self.environment)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Lock the folder of tasks for the duration of the context, and stop all workers at its end.

        Their tasks go on the next time that the dashboard runs.

        Raises:
            FolderInUseError: Another dashboard has locked the folder. Each would give the same task a worker.
        """
        try:
            held = FileLock(self.folder / "lock").acquire(timeout=0)
        except Timeout:
            remedy = "use that one, or stop it; on a host, its link comes from: hydra-node host start"
            raise FolderInUseError("a dashboard for this network already runs in this home", remedy=remedy) from None
        with held:
            # A crash can leave half an upload, or half a task that the page neither shows nor can replace.
            whole = self.tasks()
            for each in list(self.folder.iterdir()):
                if each.is_dir() and each.name not in whole:
                    self.delete(SavedTask(each))
            try:
                yield
            finally:
                self.workers.stop_all()

    def tasks(self) -> dict[str, tuple[SavedTask, PageAction, TaskStatus]]:
        """Read all saved tasks from the disk, and return each with its action and its status, by the task's name."""
        found = {}
        for file in self.folder.glob("*/status.json"):
            task = SavedTask(file.parent)
            action, status = task.action(), task.status()
            if action and status:
                found[task.folder.name] = (task, action, status)
        return found

    def start(self, action: PageAction, uploads: Path | None = None) -> None:
        """Save an action as a task, in place of the last one with the same name, and start a worker process for it.

        Args:
            action: What to do.
            uploads: A folder of files, which is moved into the task. Without it, the task keeps the files that it has
                if the action `keeps_files`.

        Raises:
            HydraError: The last task with this name is still running, unless the action is a `Predict`, which stops
                that task instead. Or the action is a `StartJob` whose plan has been started or replaced meanwhile.
        """
        task = SavedTask(filesystem.private_directory(self.folder / action.task_name))
        status = task.status()
        if isinstance(action, Predict):  # refused, it would leave the page showing the last answer for the new input
            self.workers.stop(task.folder)
        elif task.is_canceled or (status and status.state is TaskState.RUNNING):
            raise HydraError("this is already under way", remedy="wait for it, or cancel it")
        if not isinstance(action, StartJob):
            action = msgspec.structs.replace(action, request_id=secrets.token_hex(8))
        elif not task.has_plan(action.request_id):  # a second tab would open a second job, or one on other data
            raise HydraError("this plan has been started or replaced meanwhile", remedy="make a new one")
        if uploads or not action.keeps_files:
            filesystem.remove(task.folder / "status.json")  # after a crash, its plan would stand for the new files
            filesystem.remove(task.folder / FILES)
        if uploads:
            filesystem.replace(uploads, task.folder / FILES)
        task.save(action)
        self.workers.retries.forget(task.folder)
        self.workers.start(task.folder)

    def resume_interrupted(self) -> None:
        """Start a new worker for each running task whose worker has died, or fail the task if too many have."""
        for task, _, _ in self.tasks().values():
            # The status is read after the worker is known to be gone, since the worker may just have finished.
            status = None if self.workers.is_alive(task.folder) else task.status()
            if status is None or status.state is not TaskState.RUNNING:
                continue
            if not self.workers.retries.is_exhausted(task.folder):
                self.workers.start(task.folder)
            else:
                filesystem.remove(task.folder / DRAFT)  # which may hold items, and which no withdrawal would reach
                error = "the work has stopped unexpectedly, perhaps for lack of memory or disk space; free some, and "
                error += f"try again. The details are in {task.folder / LOG_FILE}"
                task.save_status(msgspec.structs.replace(status, state=TaskState.FAILED, error=error))

    def cancel(self, task: SavedTask) -> None:
        """Delete a task or, if it may have opened a job or a campaign, mark it as canceled. Blocking.

        A worker that was stopped in the middle of a transaction would never say what it has opened. So it goes on until
        it has, and `upkeep` then cancels that. The worker saves `may_have_opened` before it looks for the mark, and
        this method does the reverse, so at least one of them sees the other.
        """
        filesystem.write_private(task.folder / _CANCELED, b"")
        status = task.status()
        if not (status and status.may_have_opened):
            self.delete(task)

    def discard(self, task: SavedTask, action: PageAction, reason: str) -> None:
        """Delete all files of a task, and leave its `action` on the page as one that has failed. Blocking."""
        self.delete(task)
        task.save(action, TaskState.FAILED, reason)

    def delete(self, task: SavedTask) -> None:
        """Stop a task's worker if it is running, and delete the task with all its files."""
        filesystem.remove(task.folder / "action.json")  # first, so that the task is not resumed
        self.workers.stop(task.folder)
        filesystem.remove(task.folder)

    def expire(self, campaign: int) -> None:
        """Delete the results of the tasks that have copied a campaign's data, because that data has changed. Blocking.

        Call this after an item was dropped or corrected. It affects a planned job and a dataset download.
        Their tasks are marked as failed, with a message that asks the user to repeat them.
        """
        for task, action, status in self.tasks().values():
            if campaign in action.copied_campaigns and status.state is not TaskState.FAILED:
                self.discard(task, action, "the data has changed through your review, so do this again")
