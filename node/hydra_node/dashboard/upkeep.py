"""What the dashboard does about its tasks by itself, whether or not the page is open."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from functools import partial

from hydra_node.client.client import Client
from hydra_node.daemon.activity import TrainerState
from hydra_node.dashboard.actions import OUTPUT, CompareJobs, ExportModel, MakeBackup, StartVolunteer, output_lock
from hydra_node.dashboard.group import own_trainer_state
from hydra_node.dashboard.tasks import FolderInUseError, SavedTask, TaskRunner, TaskState
from hydra_node.dashboard.training import is_trained
from hydra_node.dashboard.view import ChainWatcher
from hydra_node.errors import HydraError
from hydra_node.jobs import canceling
from hydra_node.jobs.stopped import stopped_by_own_host
from hydra_node.system import filesystem
from hydra_node.tasks.retries import EVERY_ROUND
from hydra_node.tasks.runner import Runner, Work

TASK_CHECK_SECONDS = 2.0
BACKUP_SECONDS = 86_400
"""How long a backup waits for its download. It is as large as all collections, and of no use on the host's own disk."""


async def keep_tasks_going(
    runner: TaskRunner, watcher: ChainWatcher, client: Client, until: Callable[[], bool]
) -> None:
    """Resume interrupted tasks, undo canceled ones, delete withdrawn items, and export the jobs that have trained."""
    # If the page has lent this computer, a restart must not leave a job waiting for it all night.
    lending = SavedTask(runner.folder / StartVolunteer().task_name)
    if lending.is_done:
        runner.start(StartVolunteer())

    async def resume() -> None:
        runner.resume_interrupted()

    def end_lending() -> None:
        if lending.is_done and own_trainer_state(client) is TrainerState.STOPPED:
            runner.delete(lending)  # since its owner has ended that

    async def start_due() -> None:
        await asyncio.to_thread(_await_follow_ups, runner, client)
        for export in await asyncio.to_thread(_due_exports, runner, watcher):
            runner.start(export)
        for comparison in await asyncio.to_thread(_due_comparisons, runner):
            runner.start(comparison)

    steps: dict[str, Work] = {
        "resuming the dashboard's tasks": resume,
        "deleting copies of withdrawn items": partial(asyncio.to_thread, _expire_withdrawn, runner, watcher),
        "deleting an old backup": partial(asyncio.to_thread, _delete_old_backup, runner),
        "undoing canceled tasks": partial(asyncio.to_thread, _finish_cancellations, runner, client),
        "checking this computer's trainer": partial(asyncio.to_thread, end_lending),
        "preparing trained models": start_due,
    }
    await Runner[str](EVERY_ROUND).repeat(steps, TASK_CHECK_SECONDS, until)


def _expire_withdrawn(runner: TaskRunner, watcher: ChainWatcher) -> None:
    """Delete each copy of a campaign's items from which somebody has withdrawn since its task began."""
    for task, action, status in runner.tasks().values():
        if isinstance(action, ExportModel):
            if status.state is not TaskState.RUNNING:
                _expire_model(task, action, watcher)
        elif (action.copied_campaigns or action.withdrawals) and status.state is not TaskState.FAILED:
            with watcher.snapshot(overview=True) as view:
                marks = action.withdrawal_marks(view)
            if marks != action.withdrawals:
                reason = "somebody has withdrawn data, or was removed, since you asked for this, so do it again"
                runner.discard(task, action, reason)


def _expire_model(task: SavedTask, action: ExportModel, watcher: ChainWatcher) -> None:
    """Delete a prepared model whose n-grams may spell out a withdrawn transcript, and have it prepared again."""
    with watcher.snapshot(overview=True) as view:
        marks = action.withdrawal_marks(view)
        # A model that was prepared before the host kept its own copy has no marks, and is usually still right.
        is_outdated = marks != action.withdrawals and action.has_other_ngrams(view, task.folder)
    if is_outdated:
        with output_lock(task.folder):
            filesystem.remove(task.folder / OUTPUT)
        task.save(ExportModel(number=action.number, has_job_ended=True, withdrawals=marks), TaskState.WAITING)


def _delete_old_backup(runner: TaskRunner) -> None:
    task = SavedTask(runner.folder / MakeBackup().task_name)
    status = task.status()
    if status and status.state is not TaskState.RUNNING and time.time() > status.started_at + BACKUP_SECONDS:
        runner.delete(task)


def delete_copies_of_other_chains(runner: TaskRunner) -> None:
    """Delete the downloads and backups from before the host replaced its chain, which no withdrawal would reach."""
    for folder in runner.folder.parent.iterdir():
        if folder.is_dir() and folder != runner.folder:
            other = TaskRunner(folder, {})
            # If the folder is locked, a dashboard for another network runs there, and looks after it.
            with contextlib.suppress(FolderInUseError), other.running():
                for task, action, _ in other.tasks().values():
                    if action.copied_campaigns or isinstance(action, MakeBackup):
                        other.delete(task)


def _finish_cancellations(runner: TaskRunner, client: Client) -> None:
    """Cancel the job or campaign that a canceled task has opened. See `TaskRunner.cancel`."""
    for task, action, status in runner.tasks().values():
        if not task.is_canceled or (status.state is TaskState.RUNNING and not status.opened):
            continue
        try:
            if status.opened:
                runner.workers.stop(task.folder)
                canceling.cancel(Client(client.config).session, status.opened)  # requests use `client` meanwhile
        except HydraError as error:
            runner.discard(task, action, f"it has started all the same, so end it on its own page: {error}")
        else:
            runner.delete(task)
            runner.delete(SavedTask(runner.folder / ExportModel(number=status.opened).task_name))


def _await_follow_ups(runner: TaskRunner, client: Client) -> None:
    """Have the model of a job prepared when it is trained, if the job follows a stopped one whose model is prepared."""
    tasks = runner.tasks()
    for _, action, _ in tasks.values():
        stopped = stopped_by_own_host(client.session, action.number) if isinstance(action, ExportModel) else None
        if stopped and stopped.follow_up and (export := ExportModel(number=stopped.follow_up)).task_name not in tasks:
            SavedTask(runner.folder / export.task_name).save(export, TaskState.WAITING)


def _due_comparisons(runner: TaskRunner) -> list[CompareJobs]:
    """Return the waiting comparisons of the jobs whose models have been prepared."""
    waiting = (action for _, action, status in runner.tasks().values() if status.state is TaskState.WAITING)
    comparisons = [each for each in waiting if isinstance(each, CompareJobs)]
    return [
        each for each in comparisons if SavedTask(runner.folder / ExportModel(number=each.number).task_name).is_done
    ]


def _due_exports(runner: TaskRunner, watcher: ChainWatcher) -> list[ExportModel]:
    """Return the exports to start: the first when training is over, and another when the job's audit is final."""
    due = []
    for _, action, status in runner.tasks().values():
        if not isinstance(action, ExportModel) or status.state is TaskState.RUNNING:
            continue
        is_waiting = status.state is TaskState.WAITING
        if is_waiting and action.has_job_ended:  # after a withdrawal, also if the job was on an earlier chain
            due.append(action)
            continue
        if not is_waiting and (action.has_job_ended or status.result.get("is_final")):
            continue
        with watcher.snapshot(overview=True) as view:
            job = view.projection.jobs.get(action.number)
            if job and (job.ended_at or (is_waiting and is_trained(view, action.number))):
                due.append(ExportModel(number=action.number, has_job_ended=bool(job.ended_at)))
    return due
