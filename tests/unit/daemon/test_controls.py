"""An owner's limits and pauses reach a running trainer, which says what it is doing."""

import asyncio
import datetime
import errno
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from unittest.mock import MagicMock

import psutil
import pytest

from hydra_node import Client, ComputerState, Config, HydraError, Limits, Volunteer
from hydra_node.cli.console.flags import FlagsOf
from hydra_node.daemon import activity, governor, saved_password
from hydra_node.daemon.__main__ import EnrolledDaemon
from hydra_node.daemon.activity import Activity, TrainerState
from hydra_node.daemon.enrollment import Enrollment
from hydra_node.daemon.training import limit_source
from hydra_node.events import Joined, Notice, Topic
from hydra_node.p2p.transport.upload_scheduler import BULK, UploadScheduler
from hydra_node.runner import disk
from hydra_node.session import config
from hydra_node.session.config import LimitSource
from hydra_node.session.limits import TimeRange
from hydra_node.session.registry import Rank, register
from tests.support.sessions import node_in


@pytest.fixture
def volunteer(tmp_path: Path) -> Volunteer:
    return Client(Config(home=tmp_path)).volunteer


@pytest.mark.parametrize(
    ("hours", "now", "is_refused"),
    [
        ("22:00-07:30", "23:10", False),
        ("22:00-07:30", "07:29", False),
        ("22:00-07:30", "07:30", True),
        ("09:00-17:00", "08:59", True),
        ("09:00-17:00", "09:00", False),
    ],
)
def test_hours(hours: str, now: str, is_refused: bool) -> None:
    limits = Limits(hours=TimeRange.parse(hours))
    assert bool(governor.restriction(limits, datetime.time.fromisoformat(now), is_on_battery=False)) is is_refused


def test_battery_power_pauses_unless_it_is_allowed() -> None:
    assert "battery" in governor.restriction(Limits(), datetime.time(12), is_on_battery=True)
    assert not governor.restriction(Limits(on_battery=True), datetime.time(12), is_on_battery=True)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *[("hours", text) for text in ("7-9", "22:00", "25:00-07:00", "a-b", "1:00-2:00-3:00", "08:00-08:00")],
        ("threads", 0),
        ("cpu_limit", 50),
        ("memory_limit", "nan"),
        ("disk_limit", -1),
        ("on_battery", "maybe"),
        ("rpc", "http://elsewhere"),
    ],
)
def test_an_invalid_limit_saves_nothing(tmp_path: Path, volunteer: Volunteer, name: str, value: object) -> None:
    with pytest.raises(HydraError, match=name):
        volunteer.set_limits(busy_limit=0.5, **{name: value})
    assert config.saved(tmp_path) == {}


def test_arguments_stay_and_the_rest_follows_the_settings(tmp_path: Path, volunteer: Volunteer) -> None:
    volunteer.set_limits(upload_limit=1, cpu_limit=0.5)
    following = limit_source(Config.load(home=tmp_path), threads=None)
    fixed = limit_source(Config.load(home=tmp_path), threads=7)
    volunteer.set_limits(upload_limit=2, threads=3, cpu_limit=None)
    assert (following.read().upload_limit, following.read().threads, following.read().cpu_limit) == (2, 3, 1)
    assert (fixed.read().upload_limit, fixed.read().threads) == (2, 7)


def test_flags_override_the_saved_limits(tmp_path: Path, volunteer: Volunteer) -> None:
    volunteer.set_limits(memory_limit=1000, hours="09:00-10:00", on_battery=True)
    typed = {"threads": None, "cpu_limit": None, "memory_limit": "4000", "hours": "22:00-07:30", "on_battery": False}
    typed["device"] = "cpu"
    limits = limit_source(Config.load(home=tmp_path), **FlagsOf(Limits).given(typed)).read()
    assert (limits.memory_limit, str(limits.hours), limits.on_battery) == (4000, "22:00-07:30", False)
    assert limits.device == "cpu"


def test_a_job_leaves_half_of_the_disk_unless_the_owner_allows_more(tmp_path: Path, volunteer: Volunteer) -> None:
    store = node_in(tmp_path).block_store()
    free = shutil.disk_usage(tmp_path).free
    with pytest.raises(HydraError, match="quota"):
        disk.require_room(store, int(0.7 * free))
    volunteer.set_limits(disk_limit=free / 1e9)
    disk.require_room(store, int(0.7 * free))


async def test_a_running_node_follows_the_disk_limit_but_not_a_typing_error(tmp_path: Path) -> None:
    async with node_in(tmp_path).running(None) as host:
        for setting, quota in (("2", 2 * 10**9), ("2 GB", 2 * 10**9), (None, None)):
            config.update({"disk_limit": setting}, tmp_path)
            assert host.store.quota == quota


@pytest.mark.parametrize("name", ["thread", "disk_limit", "priority"])
def test_a_trainer_refuses_an_argument_that_it_would_ignore(tmp_path: Path, name: str) -> None:
    with pytest.raises(HydraError, match=f"unknown argument {name}"):
        limit_source(Config(home=tmp_path), **{name: 1})


async def test_an_upload_limit_can_be_set_later() -> None:
    uploads = UploadScheduler()
    uploads.set_rate(1)
    await uploads.acquire(BULK, 1000)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(uploads.acquire(BULK, 1), 0.05)


def test_a_timed_pause_ends_by_itself(volunteer: Volunteer, monkeypatch: pytest.MonkeyPatch) -> None:
    volunteer.pause(hours=1)
    assert "until" in volunteer.status().paused
    later = time.time() + 3601
    monkeypatch.setattr(time, "time", lambda: later)
    assert not volunteer.status().paused


async def test_a_running_trainer_follows_its_owner(
    tmp_path: Path, volunteer: Volunteer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(governor, "CHECK_SECONDS", 0.01)
    first = Activity.starting(tmp_path, "me", tmp_path)
    trainer = governor.Governor(LimitSource(tmp_path), first)
    applied = asyncio.Queue[Limits]()

    async def until(condition: Callable[[Limits], object]) -> None:
        while not condition(await applied.get()):
            pass

    volunteer.pause()
    with register(tmp_path, Rank.EXCLUSIVE):
        async with asyncio.timeout(30), trainer.enforce_limits(applied.put_nowait):
            assert trainer.pause_reason and volunteer.status().trainers[0].state is TrainerState.PAUSED
            assert str(trainer.describe()[0]).endswith("is paused (paused by its owner)")
            volunteer.resume()
            await until(lambda _: not trainer.pause_reason)
            trainer.observe(Notice("skipping job 3: it does not fit in memory; raise the limit", Topic.PASSED_OVER))
            trainer.observe(Notice("job 2 has paid"))
            (told,) = trainer.describe()
            assert (told.state, told.reason) == (ComputerState.READY, "skipping job 3: it does not fit in memory")
            now = datetime.datetime.now()
            volunteer.set_limits(threads=3, hours=f"{(now.hour + 2) % 24}:00-{(now.hour + 3) % 24}:00")
            await until(lambda limits: limits.threads == 3)
            assert "outside the hours" in volunteer.status().trainers[0].detail
            config.update({"hours": "at night"}, tmp_path)
            await until(lambda _: "keeping the earlier limits" in caplog.text)
            assert (await applied.get()).threads == 3 and trainer.pause_reason
        assert volunteer.status().trainers[0].state is TrainerState.STOPPED


def test_a_killed_trainer_is_shown_as_stopped_and_keeps_its_jobs(tmp_path: Path, volunteer: Volunteer) -> None:
    activity.publish(tmp_path, Activity.starting(tmp_path, "me", tmp_path).after(Joined("", 9, 10**30, job=4)))
    assert volunteer.status().trainers[0].state is TrainerState.STOPPED
    assert Activity.starting(tmp_path, "me", tmp_path).jobs[4].rate_wei == 10**30


def test_news_of_an_earlier_job_does_not_hide_the_current_one(tmp_path: Path) -> None:
    report = Activity.starting(tmp_path, "me", tmp_path).after(Notice("fetching", Topic.FETCHING, job=2))
    for _ in range(100):
        report = report.after(Notice("no result yet", Topic.SETTLEMENT_UNAVAILABLE, job=1))
    assert report.detail == "fetching" and [text for _, text in report.messages] == ["fetching", "no result yet"]


def test_a_failed_audit_pauses_until_the_owner_resumes(tmp_path: Path, volunteer: Volunteer) -> None:
    enrollment = Enrollment(
        wallet="me", trains=True, address="0x1", keyring_entry="0x1", escrow="0x2", min_pay_wei=None, variables={}
    )
    EnrolledDaemon(tmp_path, enrollment).on_event(Notice("banned", Topic.BANNED, job=3))
    assert "wrong result in job 3" in volunteer.status().paused


def test_a_trainer_uses_no_more_threads_than_the_computer_has() -> None:
    assert Limits(threads=1).usable_threads == 1
    assert Limits(threads=1024).usable_threads == psutil.cpu_count()


def test_a_missing_keyring_has_a_remedy() -> None:
    with pytest.raises(HydraError, match="config set password_file"):
        saved_password.load("0x1")


@pytest.mark.parametrize("is_banned", [False, True])
def test_a_ban_while_the_computer_was_off_pauses_once(tmp_path: Path, volunteer: Volunteer, is_banned: bool) -> None:
    activity.publish(tmp_path, Activity.starting(tmp_path, "me", tmp_path).after(Joined("", 9, 1, job=3)))
    service = EnrolledDaemon(
        tmp_path,
        Enrollment(
            wallet="me", trains=True, address="0x1", keyring_entry="0x1", escrow="0x2", min_pay_wei=None, variables={}
        ),
    )
    chain = MagicMock()
    chain.training.trainer.return_value.banned = is_banned
    service.review_audits(chain)
    assert ("wrong result in job 3" in volunteer.status().paused) is is_banned
    volunteer.resume()
    service.review_audits(chain)
    assert not volunteer.status().paused


def test_a_full_disk_does_not_prevent_a_pause(volunteer: Volunteer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", MagicMock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    volunteer.pause()
    assert volunteer.status().paused
