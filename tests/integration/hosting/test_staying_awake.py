"""The commands that run through a night hold off their computer's idle sleep, and let go when they are done."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from hydra_node import CampaignRequest, Client, Config, JobRequest, TrainingOptions
from hydra_node.events import Event, Progress
from hydra_node.system import power
from tests.support.desktop import Desktop, desktop_session
from tests.support.hosting import hosted

pytestmark = [pytest.mark.slow, pytest.mark.skipif(power.is_on_battery(), reason="this computer runs on battery")]


@pytest.fixture
def desktop(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Desktop]:
    with desktop_session(tmp_path_factory.mktemp("bus"), monkeypatch) as running:
        yield running


@pytest.fixture
def job(tmp_path: Path) -> JobRequest:
    rows = [f"{number},{number % 7},{'high' if number > 100 else 'low'}" for number in range(200)]
    (tmp_path / "table.csv").write_text("\n".join(["a,b,label", *rows]))
    return JobRequest(model="mlp", data=tmp_path / "table.csv", training=TrainingOptions(steps=3))


def test_a_local_job(desktop: Desktop, job: JobRequest, tmp_path: Path) -> None:
    steps: list[Event] = []

    def observe(event: Event) -> None:
        if isinstance(event, Progress):
            desktop.wait_until(is_awake=True)
            steps.append(event)

    Client(Config(home=tmp_path / "home"), on_event=observe).train_locally(job, tmp_path / "model")
    assert steps and desktop.locks == {}


def test_a_host_with_an_open_campaign(desktop: Desktop, tmp_path: Path) -> None:
    (tmp_path / "sentences.txt").write_text("\n".join(f"This is sentence {number}." for number in range(60)))
    with hosted(tmp_path / "host") as host:
        pid = host.network.status().pid
        assert desktop.locks == {}
        request = CampaignRequest(prompts=tmp_path / "sentences.txt", hours=1, encoder="none")
        campaign = host.owner.create_campaign(request)
        desktop.wait_until(is_awake=True, pid=pid)
        campaign.cancel()
        desktop.wait_until(is_awake=False, pid=pid)


def test_a_sponsor_who_follows_a_job(desktop: Desktop, job: JobRequest, tmp_path: Path) -> None:
    with hosted(tmp_path / "host") as host, ThreadPoolExecutor(1) as pool:
        opened = host.owner.create_job(job)  # nobody volunteers, so it stays open
        following = pool.submit(opened.wait)
        try:
            desktop.wait_until(is_awake=True, pid=os.getpid())
            desktop.wait_until(is_awake=True, pid=host.network.status().pid)
        finally:
            opened.cancel()
            wait([following])
        desktop.wait_until(is_awake=False)
