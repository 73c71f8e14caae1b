"""What the dashboard does about its tasks by itself."""

import shutil
from unittest.mock import MagicMock

import pytest

from hydra_node.collection.folder import Collections
from hydra_node.dashboard import upkeep
from hydra_node.dashboard.actions import DRAFT, OUTPUT, ExportModel, MakeBackup
from hydra_node.dashboard.tasks import SavedTask, TaskRunner, TaskState, TaskStatus
from hydra_node.jobs.stopped import StoppedJob, StopState
from hydra_node.p2p.identity import Identity
from tests.support.collections import create, give
from tests.support.kept_models import keep_ngrams, withdraw_from_ngrams


def test_the_model_of_a_follow_up_is_awaited_once_if_that_of_the_stopped_job_was(tmp_path):
    for number in (2, 4):
        StoppedJob(number=number, stopped_at=1, state=StopState.CONTINUED, follow_up=number + 1).save(tmp_path)
    client = MagicMock()
    client.session.config.home = tmp_path
    client.session.host_key = Identity.load_or_create(tmp_path / "host/host.key").public_key
    runner = TaskRunner(tmp_path / "tasks", {})

    def states():
        upkeep._await_follow_ups(runner, client)
        return {name: status.state for name, (_, _, status) in runner.tasks().items()}

    SavedTask(runner.folder / "model-2").save(ExportModel(number=2), TaskState.DONE)
    assert states() == {"model-2": TaskState.DONE, "model-3": TaskState.WAITING}
    SavedTask(runner.folder / "model-3").save(ExportModel(number=3), TaskState.DONE)
    assert states() == {"model-2": TaskState.DONE, "model-3": TaskState.DONE}


@pytest.mark.parametrize("state", [TaskState.DONE, TaskState.FAILED])  # a failed repetition keeps the earlier output
@pytest.mark.parametrize("written", [(), ("ab",)])
def test_a_prepared_model_is_prepared_again_once_after_a_withdrawal(tmp_path, state, written):
    give(create(tmp_path / "host"), "ccc")
    kept, runner, watcher = keep_ngrams(tmp_path / "host", written), TaskRunner(tmp_path / "tasks", {}), MagicMock()
    view = watcher.snapshot.return_value.__enter__.return_value
    view.reviews.collections, view.projection.jobs = Collections(tmp_path / "host"), {}
    task = SavedTask(runner.folder / "model-2")

    def prepare(action):
        task.save(action)
        task.save_status(TaskStatus(state=state, result={"is_final": True}))
        shutil.copytree(kept, task.folder / OUTPUT / "hydra-job-2")

    def due():
        upkeep._expire_withdrawn(runner, watcher)
        return upkeep._due_exports(runner, watcher)

    prepare(ExportModel(number=2))
    assert due() == [] and (task.folder / OUTPUT).exists()
    withdraw_from_ngrams(tmp_path / "host")
    [again] = due()
    assert not (task.folder / OUTPUT).exists()
    prepare(again)
    (task.folder / OUTPUT / "hydra-job-2/ngrams.arpa").write_text("counted in another order")
    assert due() == []


def test_a_backup_whose_workers_keep_dying_leaves_no_file(tmp_path):
    runner, task = TaskRunner(tmp_path, {}), SavedTask(tmp_path / "backup")
    task.save(MakeBackup())
    (task.folder / DRAFT).mkdir()
    (task.folder / DRAFT / "backup.zip").touch()
    for _ in range(3):
        runner.workers.retries.record_failure(task.folder)
    runner.resume_interrupted()
    assert task.status().state is TaskState.FAILED and not list(tmp_path.rglob("*.zip"))
