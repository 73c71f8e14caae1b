"""The dashboard's slow actions keep their files and their errors, and outlast their processes."""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from hydra_node.dashboard.actions import OUTPUT, ExportDataset, Predict, StartJob
from hydra_node.dashboard.tasks import SavedTask, TaskRunner, TaskState, TaskStatus
from hydra_node.errors import HydraError
from hydra_node.system import supervisor
from hydra_node.tasks import workers
from tests.support.dashboards import WITH_KEY, chainless_dashboard

pytestmark = pytest.mark.timeout(300)
ECHO = "import sys; print(open(sys.argv[1]).read().upper())"


def install_model(folder: Path, script: str, takes: str = "ROWS.csv") -> None:
    """Make it look as if the model of job 1 had been exported with this script, which `takes` a kind of argument."""
    export = folder / "model-1" / OUTPUT / "hydra-job-1"
    export.mkdir(parents=True)
    (export / "predict.py").write_text(f"# Run this model: python predict.py {takes}\n{script}")


@pytest.fixture
async def http(tmp_path: Path) -> AsyncIterator[aiohttp.ClientSession]:
    async with (
        chainless_dashboard(tmp_path).running("127.0.0.1", 0) as port,
        aiohttp.ClientSession(f"http://127.0.0.1:{port}", headers=WITH_KEY) as session,
    ):
        yield session


async def predict(http: aiohttp.ClientSession, name: str, field: str = "input") -> aiohttp.ClientResponse:
    form = aiohttp.FormData({"action": json.dumps({"action": "predict", "number": 1})}, quote_fields=False)
    form.add_field(field, b"habari", filename=name)
    return await http.post("/tasks", data=form)


async def finished(http: aiohttp.ClientSession) -> dict[str, Any]:
    while (task := (await (await http.get("/jobs")).json())["tasks"]["predict-1"])["state"] == "running":  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    return dict(task)


async def test_an_error_names_a_file_as_its_owner_knows_it(http: aiohttp.ClientSession, tmp_path: Path) -> None:
    install_model(tmp_path / "tasks", "import sys; sys.exit(f'error: {sys.argv[1]} is no photo')")
    assert (await predict(http, "my cat.txt")).ok
    assert (await finished(http))["error"] == "my cat.txt is no photo"
    assert (await http.delete("/tasks/predict-1")).ok
    assert not (tmp_path / "tasks" / "predict-1").exists()


@pytest.mark.parametrize(("field", "name"), [("input", "../../../escaped"), ("..", "escaped"), ("input", "a" * 300)])
async def test_an_upload_stays_in_its_folder(
    http: aiohttp.ClientSession, tmp_path: Path, field: str, name: str
) -> None:
    assert (await predict(http, name, field)).status == 400
    assert [name for _, _, names in os.walk(tmp_path) for name in names] == []


def wait_for_end(runner: TaskRunner, task: SavedTask) -> TaskStatus:
    def ended() -> TaskStatus | None:
        runner.resume_interrupted()
        status = task.status()
        return status if status and status.state is not TaskState.RUNNING else None

    status = supervisor.poll(ended, 250)
    assert status is not None
    return status


def test_a_task_goes_on_after_everything_was_killed(tmp_path: Path) -> None:
    install_model(tmp_path, ECHO)
    (tmp_path / "upload" / "input").mkdir(parents=True)
    (tmp_path / "upload" / "input" / "text").write_text("habari")
    settings = {"HYDRA_HOME": str(tmp_path / "home")}
    runner, task = TaskRunner(tmp_path, settings), SavedTask(tmp_path / "predict-1")
    runner.start(Predict(number=1), tmp_path / "upload")
    request_id = task.action().request_id
    os.kill(supervisor.find(task.folder / workers.WORKER_FILE, object).process.pid, signal.SIGKILL)

    assert wait_for_end(TaskRunner(tmp_path, settings), task).result == {"answer": "HABARI"}
    assert task.action().request_id == request_id, "or a repeated request would open a second job"


def test_a_task_whose_workers_die_fails_in_the_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "REPLACEMENTS", workers.REPLACEMENTS._replace(max_failures=1))
    install_model(tmp_path, "import os; os._exit(9)")
    runner = TaskRunner(tmp_path, {"HYDRA_HOME": str(tmp_path / "home")})
    runner.start(Predict(number=1, texts=["a"]))
    assert "stopped unexpectedly" in wait_for_end(runner, SavedTask(tmp_path / "predict-1")).error


def test_a_request_cannot_make_a_model_read_a_file_of_this_computer(tmp_path: Path) -> None:
    install_model(tmp_path, "import sys; sys.exit(open(sys.argv[1]).read() if sys.argv[1] else 'no file')")
    (tmp_path / "host.key").write_text("the secret")
    runner = TaskRunner(tmp_path, {"HYDRA_HOME": str(tmp_path / "home")})
    runner.start(Predict(number=1, texts=[str(tmp_path / "host.key")]))
    assert wait_for_end(runner, SavedTask(tmp_path / "predict-1")).error == "no file"


@pytest.mark.parametrize("model", ["/home/ann/private-model", "..", "openai/whisper-tiny/../../private", "~"])
def test_a_request_cannot_train_a_folder_of_this_computer(model: str) -> None:
    assert msgspec.convert({"action": "train", "model": "openai/whisper-small"}, StartJob)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"action": "train", "model": model}, StartJob)


def test_a_model_that_is_tried_can_download_nothing(tmp_path: Path) -> None:
    install_model(tmp_path, "from huggingface_hub import constants; print(constants.HF_HUB_OFFLINE)", takes="TEXT")
    runner = TaskRunner(tmp_path, {"HYDRA_HOME": str(tmp_path / "home")})
    runner.start(Predict(number=1, texts=["habari"]))
    assert wait_for_end(runner, SavedTask(tmp_path / "predict-1")).result == {"answer": "True"}


def test_an_action_that_is_under_way_is_not_begun_twice(tmp_path: Path) -> None:
    (tmp_path / "dataset-1").mkdir()
    SavedTask(tmp_path / "dataset-1").save(ExportDataset(number=1))
    with pytest.raises(HydraError, match="already under way"):
        TaskRunner(tmp_path, {}).start(ExportDataset(number=1))


def test_a_second_try_is_answered_in_place_of_the_first(tmp_path: Path) -> None:
    install_model(tmp_path, ECHO)
    runner = TaskRunner(tmp_path, {"HYDRA_HOME": str(tmp_path / "home")})
    for text in ("habari", "kwaheri"):
        (tmp_path / "upload" / "input").mkdir(parents=True)
        (tmp_path / "upload" / "input" / "text").write_text(text)
        runner.start(Predict(number=1), tmp_path / "upload")
    assert "kwaheri" in wait_for_end(runner, SavedTask(tmp_path / "predict-1")).result["answer"].lower()
