"""What the dashboard does when a second tab, a withdrawal, a crash or another user of the computer gets in its way."""

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import MagicMock

import aiohttp
import pytest

from hydra_node.campaigns.reviews import Reviews
from hydra_node.chain.bindings.events import Revoked
from hydra_node.collection.entries import Terms
from hydra_node.collection.folder import Collections
from hydra_node.dashboard import upkeep, worker
from hydra_node.dashboard.actions import (
    DRAFT,
    OUTPUT,
    CreateCampaign,
    ExportDataset,
    ExportModel,
    MakeBackup,
    PlanJob,
    Predict,
    StartJob,
)
from hydra_node.dashboard.copies import withdrawal_mark
from hydra_node.dashboard.tasks import SavedTask, TaskRunner, TaskState, TaskStatus
from hydra_node.dashboard.upkeep import keep_tasks_going
from hydra_node.dashboard.view import ChainView
from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.errors import HydraError
from hydra_node.events import Notice, Topic
from hydra_node.system import filesystem, supervisor
from hydra_node.tasks.workers import Workers
from hydra_node.web import server
from tests.integration.dashboard.test_tasks import install_model, wait_for_end
from tests.support.dashboards import WITH_KEY, chainless_dashboard
from tests.support.events import make_event
from tests.unit.dashboard.test_pages import ADA, snapshot

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def runner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TaskRunner:
    """A runner that starts no process, so that a test plays the worker."""
    monkeypatch.setattr(Workers, "start", lambda *_: None)
    monkeypatch.setattr(upkeep, "TASK_CHECK_SECONDS", 0)
    return TaskRunner(tmp_path, {})


def finish(task: SavedTask, **result: object) -> None:
    task.save_status(TaskStatus(state=TaskState.DONE, result=result))


def plan(runner: TaskRunner, campaign: int) -> StartJob:
    """Make a plan, and return what its button sends."""
    runner.start(PlanJob(campaigns=[campaign], withdrawals={campaign: "0"}))
    task, action, _ = runner.tasks()["train"]
    finish(task, plan={"message": ""})
    return StartJob(campaigns=[campaign], request_id=action.request_id)


def prepare_download(runner: TaskRunner, campaign: int, mark: str = "0") -> SavedTask:
    runner.start(ExportDataset(number=campaign, withdrawals={campaign: mark}))
    task = SavedTask(runner.folder / f"dataset-{campaign}")
    (task.folder / OUTPUT).mkdir()
    (task.folder / OUTPUT / "data.zip").touch()
    finish(task)
    return task


async def tend(runner: TaskRunner, view: ChainView) -> None:
    """Let the dashboard look after its tasks once."""
    watcher = MagicMock(snapshot=lambda overview: contextlib.nullcontext(view))
    await keep_tasks_going(runner, watcher, MagicMock(), until=iter([False, True]).__next__)


def test_a_plan_opens_one_job_and_none_after_it_was_replaced(runner: TaskRunner) -> None:
    replaced, current = plan(runner, 1), plan(runner, 2)
    with pytest.raises(HydraError, match="this plan"):
        runner.start(replaced)
    runner.start(current)
    finish(runner.tasks()["train"][0], job=3)
    with pytest.raises(HydraError, match="this plan"):
        runner.start(current)


def test_a_job_trains_on_what_the_campaign_had_when_it_was_planned(runner: TaskRunner) -> None:
    client = MagicMock(plan_job=lambda _: {})
    client.dataset().cid = "planned"
    start = plan(runner, 1)
    task, planning, _ = runner.tasks()["train"]
    planning.run(client, task.folder)
    client.dataset().cid = "with-later-junk"
    runner.start(start)
    task.action().run(client, task.folder)
    assert client.create_job.call_args.args[0].data == ["planned"]


def test_a_plan_reads_all_chosen_collections_and_files_and_no_earlier_file(runner: TaskRunner, tmp_path: Path) -> None:
    client = MagicMock(dataset=lambda name: MagicMock(cid=f"cid of {name}"))
    client.plan_job.return_value = {}
    (tmp_path / "upload" / "data").mkdir(parents=True)
    for name in ("a.csv", "b.zip"):
        (tmp_path / "upload" / "data" / name).touch()
    for upload, files in ((tmp_path / "upload", ["a.csv", "b.zip"]), (None, [])):
        runner.start(PlanJob(campaigns=[1, 2]), upload)
        task, action, _ = runner.tasks()["train"]
        finish(task, **action.run(client, task.folder))
        sources = [Path(each).name for each in client.plan_job.call_args.args[0].data]
        assert sources == ["cid of campaign:1", "cid of campaign:2", *files]
        assert action.known_names(task.folder)["cid of campaign:2"] == "collection 2"


def test_a_review_ends_the_plan_and_the_download_of_its_campaign(runner: TaskRunner) -> None:
    start, download, other = plan(runner, 1), prepare_download(runner, 1), prepare_download(runner, 2)
    runner.expire(1)
    assert other.archive() and not download.archive() and "has changed" in download.status().error
    with pytest.raises(HydraError, match="this plan"):
        runner.start(start)


@pytest.mark.parametrize("campaign", [1, 2])
async def test_a_withdrawal_deletes_the_download(runner: TaskRunner, campaign: int) -> None:
    download, _ = prepare_download(runner, 1), plan(runner, 1)
    await tend(runner, snapshot(make_event(Revoked, job_id=campaign, submission_id=7, contributor=ADA, deferred=False)))
    assert (download.archive() is None) == (not runner.tasks()["train"][2].result) == (campaign == 1)


async def test_a_withdrawal_that_no_chain_knows_deletes_the_download(runner: TaskRunner, tmp_path: Path) -> None:
    collections, columns = Collections(tmp_path / "host"), (Column("text", "text", "input", shape=(100,)),)
    terms = Terms(campaign=1, network="", sponsor=ADA, title="", columns=columns, license="", consent="")
    collection = collections.create(terms)
    collection.receive([items.encode(columns, {"text": "habari"})], ADA, "payload", b"commitment")
    view = snapshot(reviews=Reviews(collections, is_own_host=True))
    download = prepare_download(runner, 1, withdrawal_mark(view, 1))
    await tend(runner, view)
    assert download.archive()
    collection.withdraw([1])
    await tend(runner, view)
    assert download.archive() is None and "withdrawn" in download.status().error


@pytest.mark.parametrize(("moment", "opened"), [("reading", []), ("sending", [3]), ("done", [3])])
async def test_cancel_leaves_no_collection_open_whenever_it_comes(
    runner: TaskRunner, monkeypatch: pytest.MonkeyPatch, moment: str, opened: list[int]
) -> None:
    task, campaigns, canceled = SavedTask(runner.folder / "collect"), [], []

    def client(on_event, confirm):
        def create_campaign(_request):
            if moment == "reading":  # the worker is told to stop, but gets a little further
                with monkeypatch.context() as patch:
                    patch.setattr(TaskRunner, "delete", lambda *_: None)
                    runner.cancel(task)
            if not confirm("Open it?"):
                raise HydraError("declined")
            if moment == "sending":
                runner.cancel(task)
                assert task.action(), "or nobody would learn what the transaction opens"
            campaigns.append(3)
            on_event(Notice("campaign 3 is open", Topic.CAMPAIGN_CREATED, job=3))
            return MagicMock(number=3)

        return MagicMock(create_campaign=create_campaign)

    monkeypatch.setattr(worker, "Client", client)
    monkeypatch.setattr(upkeep, "Client", MagicMock())
    monkeypatch.setattr("hydra_node.jobs.canceling.cancel", lambda _session, number: canceled.append(number))
    monkeypatch.setattr("hydra_node.dashboard.actions.CampaignRequest", MagicMock())
    runner.start(CreateCampaign(license="CC0-1.0", consent="Yes"))
    worker.run(task)
    if moment == "done":
        runner.cancel(task)
    await tend(runner, snapshot())
    assert campaigns == canceled == opened and not runner.tasks()


@pytest.mark.parametrize(("hours", "stays"), [(23, True), (25, False)])
async def test_a_backup_is_deleted_after_a_day(runner: TaskRunner, hours: int, stays: bool) -> None:
    runner.start(MakeBackup(withdrawals=MakeBackup().withdrawal_marks(snapshot())))
    task = SavedTask(runner.folder / "backup")
    task.save_status(TaskStatus(state=TaskState.DONE, started_at=int(time.time()) - hours * 3600))
    await tend(runner, snapshot())
    assert task.is_done == task.folder.exists() == stays


@pytest.mark.usefixtures("runner")
def test_a_new_chain_leaves_no_copy_of_items_in_the_folder_of_the_old(tmp_path: Path) -> None:
    old, new = (TaskRunner(filesystem.private_directory(tmp_path / name), {}) for name in ("old", "new"))
    for each in (old, new):
        prepare_download(each, 1)
        each.start(MakeBackup())
        each.start(ExportModel(number=2))
    upkeep.delete_copies_of_other_chains(new)
    assert set(old.tasks()) == {"model-2"} and set(new.tasks()) == {"dataset-1", "backup", "model-2"}


def test_a_new_export_waits_for_a_running_prediction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = "import pathlib, sys\nwith open(sys.argv[1]) as pipe:\n    pipe.read()\n"
    install_model(tmp_path, script + "print(pathlib.Path(__file__).with_name('weights').read_text())", takes="TEXT")
    export, pipe = SavedTask(tmp_path / "model-1"), tmp_path / "pipe"
    (export.folder / OUTPUT / "hydra-job-1" / "weights").write_text("earlier")
    export.save(ExportModel(number=1))
    monkeypatch.setattr(ExportModel, "run", lambda _action, _client, folder: (folder / DRAFT / "later").touch() or {})
    monkeypatch.setattr(worker, "Client", MagicMock())
    os.mkfifo(pipe)
    runner = TaskRunner(tmp_path, {"HYDRA_HOME": str(tmp_path / "home")})
    runner.start(Predict(number=1, texts=[str(pipe)]))
    with ThreadPoolExecutor(1) as thread, pipe.open("w"):  # which opens once the script runs, and then lets it go on
        exporting = thread.submit(worker.run, export)
        with pytest.raises(TimeoutError):
            exporting.result(timeout=1)
    assert wait_for_end(runner, SavedTask(tmp_path / "predict-1")).result == {"answer": "earlier"}
    assert export.is_done and (export.folder / OUTPUT / "later").exists()


def test_a_restart_clears_a_half_deleted_task_and_a_half_received_upload(runner: TaskRunner, tmp_path: Path) -> None:
    kept = prepare_download(runner, 1)
    runner.start(PlanJob())
    (tmp_path / "train" / "action.json").unlink()  # the first step of a cancellation
    (tmp_path / ".upload-1" / "files").mkdir(parents=True)
    with runner.running():
        runner.start(PlanJob())
        assert kept.archive() and not (tmp_path / ".upload-1").exists()


def test_two_dashboards_do_not_share_tasks(runner: TaskRunner, tmp_path: Path) -> None:
    with runner.running(), pytest.raises(HydraError, match="already runs"), TaskRunner(tmp_path, {}).running():
        pass


def test_a_canceled_task_leaves_no_temporary_files(tmp_path: Path) -> None:
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    waiting = "import sys, tempfile, time\nwith tempfile.TemporaryDirectory(dir=sys.argv[1]) as folder:\n"
    install_model(tmp_path, waiting + "    open(folder + '/clip', 'w').close(); time.sleep(300)", takes="TEXT")
    runner = TaskRunner(tmp_path, {"HYDRA_HOME": str(tmp_path / "home")})
    runner.start(Predict(number=1, texts=[str(scratch)]))
    assert supervisor.poll(lambda: list(scratch.glob("*/clip")), 250)
    runner.delete(SavedTask(tmp_path / "predict-1"))
    assert not list(scratch.iterdir())


async def test_another_users_connections_do_not_displace_an_upload(
    tmp_path: Path, runner: TaskRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 8)
    head = b'--b\r\nContent-Disposition: form-data; name="action"\r\n\r\n{"action": "predict", "number": 1}\r\n'
    head += b'--b\r\nContent-Disposition: form-data; name="input"; filename="a"\r\n\r\n' + 2**16 * b"a"
    tail = b"\r\n--b--\r\n"

    async def body() -> AsyncIterator[bytes]:
        yield head
        assert await asyncio.to_thread(supervisor.poll, lambda: list(tmp_path.glob("tasks/.upload-*")), 60)
        flood = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(16)]
        await asyncio.to_thread(flood[0].recv, 1)  # which ends when the server has made room
        yield tail

    headers = WITH_KEY | {"Content-Type": "multipart/form-data; boundary=b", "Content-Length": str(len(head + tail))}
    async with chainless_dashboard(tmp_path).running("127.0.0.1", 0) as port, aiohttp.ClientSession() as http:
        with contextlib.ExitStack() as stack:
            assert (await http.post(f"http://127.0.0.1:{port}/tasks", data=body(), headers=headers)).ok
