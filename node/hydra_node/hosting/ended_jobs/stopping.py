"""Decide when a host stops a running job that holds a withdrawn item, and clear up after the job that follows it.

Stopping a job costs its trainers some minutes. So the host waits after the first withdrawal, and one stop serves all
that come meanwhile. The new job holds none of those, and so gets the same time before it can be stopped in turn.
"""

import time
from collections.abc import Callable, Container
from pathlib import Path

from msgspec.structs import replace

from hydra_node.chain.bindings.events import JobOpened
from hydra_node.chain.contracts.lifecycle import job_state, training_terms
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.tx.sender import Sender
from hydra_node.hosting.cancellation import cancel_jobs, has_long_notice
from hydra_node.hosting.ended_jobs.job_list import JobList, first_lineage
from hydra_node.hosting.upkeep import block_stores
from hydra_node.jobs.stopped import (
    StoppedJob,
    StopState,
    last_model_folder,
    list_stopped_jobs,
    load_stopped_job,
)
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.storage.withdrawals import first_withdrawal
from hydra_node.system import filesystem

BATCH_SECONDS = 1800
"""How long a job goes on after the first withdrawal of one of its items. The rest of the hour is for its audit."""


def stop_due_jobs(jobs: JobList, operator: Sender) -> None:
    """Cancel the jobs that have trained on a withdrawn item for as long as they may. Blocking."""
    if not jobs.has_withdrawals():
        return
    history, now, stores = jobs.client.history, time.time(), block_stores(jobs.folder)
    for job in jobs.all():
        spec = jobs.spec_of(job, stores) if can_train(history, job.job_id) else None
        # The source comes first, since the samples of an earlier release do not name their items.
        lineage = first_lineage(stores, jobs.source_of(job, spec), spec.dataset) if spec else None
        if lineage and is_due(first_withdrawal(jobs.folder.collections, lineage), now):
            record_stop(jobs.home, history, job.job_id, now, is_owners=jobs.is_owners(job))
            cancel_jobs(jobs.client, operator, [job.job_id])
    clear_up(jobs.home, history)


def cut_idle_notices(jobs: JobList, operator: Sender, drained: Callable[[], Container[int]]) -> None:
    """Give the operator's short notice to the canceled jobs that are `drained` of steps to certify. Blocking.

    A notice lasts a voting window, which can be hours, so that a job's last steps can be certified. Once the validator
    has done that, the rest would only delay the pay and the model.
    """
    history = jobs.client.history
    numbers = [job.job_id for job in jobs.all() if job.job_id in drained()]
    if idle := [number for number in numbers if has_long_notice(job_state(history, number), history.now)]:
        cancel_jobs(jobs.client, operator, idle)


def is_due(withdrawn_at: int | None, now: float) -> bool:
    """Return whether to stop a job at the Unix time `now`, given the time of the first withdrawal from it, if any."""
    # A clock that has been set back must not postpone the stop without limit.
    return withdrawn_at is not None and abs(now - withdrawn_at) >= BATCH_SECONDS


def can_train(history: EventStore, number: int) -> bool:
    """Return whether the job `number` can still take steps. Any other job has ended, or only awaits its audit."""
    job = job_state(history, number)
    if job.ended_at or (job.started_at and history.now >= job.work_end):
        return False
    return certified_head_of(history, number).step < training_terms(history, number).steps


def record_stop(home: Path, history: EventStore, number: int, now: float, *, is_owners: bool) -> None:
    """Record that the host in `home` is about to cancel a job. A job that is canceled already gets no follow-up."""
    if not job_state(history, number).canceled_at and load_stopped_job(home, number) is None:
        state = StopState.WAITING if is_owners else StopState.LEFT_TO_MEMBER
        StoppedJob(number=number, stopped_at=int(now), state=state).save(home)


def clear_up(home: Path, history: EventStore) -> None:
    """Give up the follow-ups of jobs whose chain is gone, and delete the exports from which no job will start."""
    jobs = list_stopped_jobs(home)
    waiting = {each.number for each in jobs if each.state is StopState.WAITING}

    def is_known(number: int) -> bool:
        return history.latest(JobOpened, job_id=number) is not None

    def is_needed(stopped: StoppedJob) -> bool:
        # A follow-up that is stopped before its first step needs the same export again.
        if stopped.number in waiting or stopped.follow_up in waiting:
            return True
        later = stopped.follow_up
        return bool(later) and not (is_known(later) and job_state(history, later).ended_at)

    for stopped in jobs:
        if not is_known(stopped.number) and stopped.number in waiting:
            failure = "the network has been restored or repaired since"
            replace(stopped, state=StopState.FAILED, failure=failure).save(home)
        if not (is_known(stopped.number) and is_needed(stopped)):
            filesystem.remove(last_model_folder(home, stopped.number).parent)
