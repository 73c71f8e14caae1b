"""What the dashboard does about its tasks by itself."""

from unittest.mock import MagicMock

from hydra_node.dashboard import upkeep
from hydra_node.dashboard.actions import ExportModel
from hydra_node.dashboard.tasks import SavedTask, TaskRunner, TaskState
from hydra_node.p2p.identity import Identity
from hydra_node.roles.sponsor.jobs.stopped import StoppedJob, StopState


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
