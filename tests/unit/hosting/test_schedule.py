"""In which order a host opens follow-ups and keeps models, and when it gives up."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

from hydra_node.errors import HydraError
from hydra_node.hosting.ended_jobs import FOLLOW_UP, KEEP_MODEL, schedule
from hydra_node.hosting.ended_jobs.job_list import JobList
from hydra_node.jobs.stopped import StoppedJob, StopState, load_stopped_job
from hydra_node.tasks.runner import Runner


async def test_a_follow_up_comes_first_and_fails_for_good_but_an_export_is_tried_on(tmp_path, monkeypatch):
    jobs = MagicMock(home=tmp_path, all=lambda: [SimpleNamespace(job_id=each) for each in (2, 3)])
    jobs.awaiting_follow_up, jobs.lacks_model = lambda: JobList.awaiting_follow_up(jobs), lambda job: job.job_id == 2
    StoppedJob(number=3, stopped_at=1, state=StopState.WAITING).save(tmp_path)
    start = MagicMock(return_value=MagicMock(failure=HydraError))
    monkeypatch.setattr(schedule, "start_module", start)
    monkeypatch.setattr(schedule, "wait_for_exit", AsyncMock())
    workers = Runner(schedule.WORKER_RETRIES._replace(first_seconds=0))

    for _ in range(13):
        await schedule._do_next_task(jobs, workers)
    assert [call.args[1][1:] for call in start.call_args_list] == [[FOLLOW_UP, "3"]] * 6 + [[KEEP_MODEL, "2"]] * 7
    stopped = load_stopped_job(tmp_path, 3)
    assert stopped.state is StopState.FAILED and "the planning after job 3" in stopped.failure
    assert workers.retries.is_exhausted((KEEP_MODEL, 2))
