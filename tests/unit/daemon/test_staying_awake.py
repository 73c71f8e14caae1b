"""A computer does not fall asleep while it works on mains power, and can at any other time."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node import Client, Config
from hydra_node.daemon import governor
from hydra_node.daemon.activity import Activity
from hydra_node.events import Joined, Notice, Topic
from hydra_node.session.config import LimitSource
from hydra_node.system import power
from tests.support.desktop import HUNG_SECONDS, Desktop, desktop_session


@pytest.fixture(autouse=True)
def battery(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """The computer runs on battery while this is set."""
    unplugged = threading.Event()
    monkeypatch.setattr(power, "is_on_battery", unplugged.is_set)
    monkeypatch.setattr(power, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(governor, "CHECK_SECONDS", 0.01)
    return unplugged


@pytest.fixture
def desktop(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Desktop]:
    with desktop_session(tmp_path_factory.mktemp("bus"), monkeypatch) as running:
        yield running


def test_the_lock_follows_the_plug_and_ends_with_the_work(desktop: Desktop, battery: threading.Event) -> None:
    with pytest.raises(KeyboardInterrupt), power.stay_awake():
        desktop.wait_until(is_awake=True)
        battery.set()
        desktop.wait_until(is_awake=False)
        battery.clear()
        desktop.wait_until(is_awake=True)
        raise KeyboardInterrupt
    assert desktop.locks == {}


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_work_outlasts_the_desktop(desktop: Desktop) -> None:
    with power.stay_awake():
        desktop.wait_until(is_awake=True)
        desktop.log_out()


def test_a_server_without_a_desktop_says_nothing_and_tries_again(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, recwarn: pytest.WarningsRecorder
) -> None:
    monkeypatch.setenv("WAKEPY_FORCE_FAILURE", "1")
    monkeypatch.setattr(power, "RETRY_SECONDS", 0.01)
    caplog.set_level(logging.INFO)
    attempts = threading.Semaphore(0)

    def is_working() -> bool:
        attempts.release()
        return True

    with power.stay_awake(is_working):
        assert all(attempts.acquire(timeout=HUNG_SECONDS) for _ in range(3))
    assert (caplog.text, recwarn.list) == ("", [])


async def test_a_trainer_stays_awake_only_for_a_job_that_it_may_work_on(tmp_path: Path, desktop: Desktop) -> None:
    volunteer = Client(Config(home=tmp_path)).volunteer
    trainer = governor.Governor(LimitSource(tmp_path), Activity.starting(tmp_path, "me", tmp_path))

    async def becomes(*, is_awake: bool) -> None:
        await asyncio.to_thread(desktop.wait_until, is_awake=is_awake)

    async with trainer.enforce_limits(lambda _: None):
        for ending in (Topic.WAITING, Topic.PASSED_OVER, Topic.AWAITING_SETTLEMENT):
            trainer.observe(Notice("fetching the model", Topic.FETCHING))
            await becomes(is_awake=True)
            trainer.observe(Notice("nothing to do", ending))
            await becomes(is_awake=False)
        trainer.observe(Joined("waiting for a second trainer", job=1, steps=10, rate_wei=1))
        await becomes(is_awake=True)
        volunteer.pause()
        await becomes(is_awake=False)
        volunteer.resume()
        await becomes(is_awake=True)
    assert desktop.locks == {}
