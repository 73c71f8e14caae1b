"""The process that carries out one of the dashboard's tasks: `python -m hydra_node.dashboard.worker FOLDER`."""

import signal
import sys
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hydra_node.client.client import Client
from hydra_node.dashboard.actions import (
    DRAFT,
    FILES,
    OUTPUT,
    CompareJobs,
    CreateCampaign,
    ExportModel,
    PageAction,
    StartJob,
    output_lock,
)
from hydra_node.dashboard.tasks import SavedTask, TaskState, TaskStatus
from hydra_node.dashboard.transcripts.actions import TrainAgain
from hydra_node.dashboard.wording import without_flags
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.errors import HydraError
from hydra_node.events import Busy, Event, Note, Notice, Planning, Topic
from hydra_node.system import extras, filesystem, logs, processes

MAX_NOTES = 40
MAX_COLUMNS = 200
MAX_TEXT_LENGTH = 2000
_OPENED = (Topic.JOB_CREATED, Topic.CAMPAIGN_CREATED)


@dataclass
class _Reporter:
    """Writes a client's events, which come from any thread, to the `status` of a `task`."""

    task: SavedTask
    action: PageAction
    status: TaskStatus
    _lock: threading.Lock = field(default_factory=threading.Lock, init=False)

    def report(self, event: Event) -> None:
        is_warning = isinstance(event, Notice) and event.topic is Topic.NOTICE
        text = without_flags(self.shorten(str(event)))
        with self._lock:
            if isinstance(event, Busy):
                self.status.stage = text
            elif isinstance(event, Notice) and event.topic in _OPENED and event.job and self.action.opens_job:
                self.status.opened = event.job
            elif (is_warning or isinstance(event, Note | Planning)) and text and text not in self.status.notes:
                # A job on recordings repeats the warning of their files, and adds who gets them.
                others = (each for each in self.status.notes if not text.endswith(each.removeprefix("WARNING")))
                self.status.notes = [*(others if is_warning else self.status.notes), text][:MAX_NOTES]
            else:
                return
            self.task.save_status(self.status)

    def announce_opening(self) -> None:
        with self._lock:
            self.status.may_have_opened = True
            self.task.save_status(self.status)

    def shorten(self, text: str) -> str:
        """Bound a message, and let it name files and collections as their owner knows them."""
        for internal, known in self.action.known_names(self.task.folder).items():
            text = text.replace(internal, known)
        return text[:MAX_TEXT_LENGTH]


def run(task: SavedTask) -> None:
    """Carry out the action of one of the dashboard's saved tasks, and save its result or its error.

    Any exception other than a `HydraError` ends this process, and the dashboard then starts a new worker.
    """
    action, earlier = task.action(), task.status()
    if action is None or earlier is None:
        return
    status = TaskStatus(started_at=earlier.started_at, may_have_opened=earlier.may_have_opened, opened=earlier.opened)
    reporter = _Reporter(task, action, status)
    draft = task.folder / DRAFT

    def confirm(_question: str) -> bool:
        has_warnings = any("warning" in note.lower() for note in status.notes)
        if has_warnings and isinstance(action, CreateCampaign) and not action.accepts_warnings:
            status.result = {"has_warnings": True}
            raise HydraError("nothing has started yet", remedy="read the warnings below, and mend the file or go on")
        if action.opens_job:
            reporter.announce_opening()
        return not task.is_canceled  # the button was the answer

    try:
        # The action writes to a draft folder that replaces the output only on success, so no download is ever half
        # written.
        filesystem.remove(draft)
        draft.mkdir()
        with extras.explain_missing_imports():
            result = action.run(Client(on_event=reporter.report, confirm=confirm), task.folder)
        with output_lock(task.folder):
            filesystem.remove(task.folder / OUTPUT)
            filesystem.replace(draft, task.folder / OUTPUT)
    except HydraError as error:
        filesystem.remove(draft)  # which may hold items, and which no withdrawal would reach
        error.respell({})  # back to flags, each of which the page replaces by the title of a field
        status.error = reporter.shorten(str(error))
        status.columns = error.columns[:MAX_COLUMNS] if isinstance(error, InvalidDataError) else ()
        status.state = TaskState.FAILED
    else:
        for later in _following(action, result):
            SavedTask(task.folder.parent / later.task_name).save(later, TaskState.WAITING)
        status.result = result
        status.state = TaskState.DONE
    task.save_status(status)
    for name in action.spent_fields if status.state is TaskState.DONE else ():
        filesystem.remove(task.folder / FILES / name)


def _following(action: PageAction, result: dict[str, Any]) -> list[PageAction]:
    """Return what is to follow an action, so that a job's result is ready when the organizer comes back."""
    if isinstance(action, TrainAgain):
        return [ExportModel(number=result["job"]), CompareJobs(number=result["job"], earlier=action.earlier)]
    return [ExportModel(number=result["job"])] if isinstance(action, StartJob) else []


if __name__ == "__main__":
    logs.configure("warning", sys.stderr)
    processes.on_stop_request(signal.default_int_handler)  # so that temporary copies of the data are deleted
    run(SavedTask(Path(sys.argv[1])))
