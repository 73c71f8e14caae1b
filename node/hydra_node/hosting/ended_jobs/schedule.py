"""When a host stops jobs, opens their follow-ups, keeps their models and erases their samples."""

import asyncio
from collections.abc import Callable, Container
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from hydra_node.chain.tx.sender import Sender
from hydra_node.devnet.services import environment_for
from hydra_node.hosting.ended_jobs import FOLLOW_UP, KEEP_MODEL, stopping
from hydra_node.hosting.ended_jobs.erasing import erase_from_jobs
from hydra_node.hosting.ended_jobs.job_list import JobList
from hydra_node.jobs.kept_models import load_kept_model
from hydra_node.jobs.stopped import StoppedJob, StopState, load_stopped_job
from hydra_node.p2p.tasks import in_background
from hydra_node.tasks.processes import start_module, wait_for_exit
from hydra_node.tasks.retries import EVERY_ROUND, RetryRule
from hydra_node.tasks.runner import Runner

POLL_SECONDS = 2.0
ERASING_SECONDS = 10.0
WORKER_RETRIES = RetryRule(first_seconds=60, max_seconds=61_440, max_failures=6)
"""Once an export or a follow-up has failed for half an hour, the job's samples are erased all the same."""
_LOG_FILE = "models.log"


class _Task(NamedTuple):
    kind: str
    job: int

    def __str__(self) -> str:
        return f"the export of job {self.job}" if self.kind == KEEP_MODEL else f"the planning after job {self.job}"


async def follow_jobs(jobs: JobList, operator: Sender, drained: Callable[[], Container[int]]) -> None:
    """Stop jobs, open follow-ups, keep models and erase samples as they become due, until canceled.

    Args:
        jobs: The host's jobs.
        operator: Sends transactions from the account that may cancel any job.
        drained: Returns the jobs of which the validator has no more steps to certify.
    """
    workers = Runner[_Task](WORKER_RETRIES)

    def is_export_hopeless(number: int) -> bool:
        return workers.retries.is_exhausted(_Task(KEEP_MODEL, number))

    steps = {
        "stopping jobs with withdrawn items": partial(asyncio.to_thread, stopping.stop_due_jobs, jobs, operator),
        "ending canceled jobs": partial(asyncio.to_thread, stopping.cut_idle_notices, jobs, operator, drained),
        "erasing withdrawn items from datasets": partial(asyncio.to_thread, erase_from_jobs, jobs, is_export_hopeless),
    }
    exports = {"keeping the owner's models and opening follow-ups": partial(_do_next_task, jobs, workers)}
    await asyncio.sleep(POLL_SECONDS)  # in which the services start
    async with in_background(Runner[str](RetryRule(POLL_SECONDS, 60)).repeat(exports, POLL_SECONDS)):
        await Runner[str](EVERY_ROUND).repeat(steps, ERASING_SECONDS)


async def _do_next_task(jobs: JobList, workers: Runner[_Task]) -> None:
    """Open one follow-up or keep one model, since each takes the memory of a model."""
    task = next(filter(workers.retries.is_due, await asyncio.to_thread(_pending, jobs)), None)
    if task:
        await workers.attempt(task, partial(_run_worker, jobs, task))
        stopped = _still_waiting(jobs, task) if workers.retries.is_exhausted(task) else None
        if stopped:
            failure = stopped.failure or f"{task} keeps ending unexpectedly; see {jobs.folder.run_folder / _LOG_FILE}"
            replace(stopped, state=StopState.FAILED, failure=failure).save(jobs.home)


def _pending(jobs: JobList) -> list[_Task]:
    """Return the tasks that are undone. Follow-ups come first, because the trainers wait for them."""
    ended, waiting = list(filter(jobs.has_ended, jobs.all())), jobs.awaiting_follow_up()
    follow_ups = [_Task(FOLLOW_UP, job.job_id) for job in ended if job.job_id in waiting]
    return follow_ups + [_Task(KEEP_MODEL, job.job_id) for job in ended if jobs.lacks_model(job)]


async def _run_worker(jobs: JobList, task: _Task) -> None:
    """Carry out a task as the host's owner. Raises HydraError if it is still undone."""
    environment = environment_for(jobs.home) | ({"OMP_NUM_THREADS": "1"} if task.kind == KEEP_MODEL else {})
    arguments = ["hydra_node.hosting.ended_jobs.worker", task.kind, str(task.job)]
    child = start_module(str(task), arguments, jobs.folder.run_folder / _LOG_FILE, environment)
    await wait_for_exit(child)
    if _still_waiting(jobs, task):
        raise child.failure("a new job was opened")
    if task.kind == KEEP_MODEL and load_kept_model(jobs.home, task.job) is None:
        raise child.failure("the model was kept")


def _still_waiting(jobs: JobList, task: _Task) -> StoppedJob | None:
    stopped = load_stopped_job(jobs.home, task.job) if task.kind == FOLLOW_UP else None
    return stopped if stopped and stopped.state is StopState.WAITING else None
