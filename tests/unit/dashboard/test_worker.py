"""A task's notes are what the organizer reads beside a plan."""

from hydra_node.dashboard import worker
from hydra_node.dashboard.actions import PlanJob
from hydra_node.dashboard.tasks import SavedTask, TaskState
from hydra_node.events import Note, Notice


def test_a_warning_replaces_the_one_that_it_repeats(tmp_path, monkeypatch):
    notes = ["read 40 rows", "WARNING: few rows", "WARNING: a voice identifies its speaker"]
    longer = "warning: trainers get the recordings: a voice identifies its speaker"

    def plan(_action, client, _folder):
        for event in [*map(Note, notes), Notice(longer)]:
            client.session.report(event)
        return {}

    monkeypatch.setenv("HYDRA_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(PlanJob, "run", plan)
    task = SavedTask(tmp_path / "train")
    task.save(PlanJob(), TaskState.RUNNING)
    worker.run(task)
    assert task.status().notes == [*notes[:2], longer]
