"""The organizer sees which computers are ready, training, paused or away, and why."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node import Client, Computer, ComputerState, Config, JobRequest, TrainingOptions
from hydra_node.datasets.readers import ReadOptions
from hydra_node.events import Event, Progress
from hydra_node.system import supervisor
from tests.support.commands import PASSWORD
from tests.support.hosting import Hosted, hosted

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with hosted(tmp_path_factory.mktemp("host")) as running:
        yield running


def until(client: Client, name: str, state: ComputerState) -> Computer:
    def find() -> Computer | None:
        return next((each for each in client.computers() if (each.name, each.state) == (name, state)), None)

    found = supervisor.poll(find, 120)
    assert found
    return found


def test_a_sponsor_sees_who_has_paused_before_and_while_the_job_waits(
    host: Hosted, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")  # other tests keep this machine busy
    rows = tmp_path / "rows.csv"
    rows.write_text("x,label\n" + "".join(f"{x / 60},{'low' if x < 30 else 'high'}\n" for x in range(60)))
    told: list[Event] = []
    sponsor = Client(Config.load(home=host.home), password=PASSWORD, on_event=told.append)
    ann = host.member(tmp_path / "ann", "Ann")
    assert [each.state for each in sponsor.computers()] == [ComputerState.AWAY] * 2
    assert ann.computers() == []

    with contextlib.ExitStack() as stack:
        stack.callback(ann.volunteer.stop)
        ann.volunteer.start()
        assert until(sponsor, "Ann", ComputerState.READY).cores >= 1
        measured = supervisor.poll(
            lambda: next((each for each in sponsor.computers() if each.speed * each.uplink), None), 120
        )
        assert measured.speed > 1e8 and measured.round_trip < 1 and measured.uplink > 1e5
        columns = ReadOptions(label="label")
        plan = sponsor.plan_job(JobRequest(data=rows, model="mlp", columns=columns))
        assert plan.spec["min_trainers"] == 1 and "with 1 computer ready now" in plan.message
        assert "--local is at least as fast" in plan.message
        alone = sponsor.plan_job(JobRequest(data=rows, model="mlp", columns=columns, trainers=[ann.address]))
        assert alone.spec["seats"] == 1
        ann.volunteer.pause(hours=1)
        assert until(sponsor, "Ann", ComputerState.PAUSED).reason.startswith("paused by its owner until ")
        (listed,) = (each for each in host.network.members() if each.name == "Ann")
        assert listed.state == "paused" and "by its owner" in listed.reason

        training = TrainingOptions(steps=20)
        job = sponsor.create_job(JobRequest(data=rows, model="mlp", columns=columns, reward=200, training=training))
        (warning,) = (each.message for each in told if each.kind == "unserved")
        assert "Ann is paused (paused by its owner until " in warning and "is away (not volunteering" in warning
        assert job.status().phase.startswith("waiting for computers: Ann is paused")

        # A changed pause leaves no trace on the chain, and yet the line follows it.
        for event in job.watch():
            if isinstance(event, Progress) and "by its owner until" in event.message:
                ann.volunteer.pause()
            if isinstance(event, Progress) and "Ann is paused (paused by its owner)" in event.message:
                ann.volunteer.resume()
        assert job.status().certified_steps


def test_only_the_owner_learns_whose_tab_is_lent(host: Hosted, tmp_path: Path) -> None:
    other = host.member(tmp_path, "Other sponsor", may_sponsor=True)
    with host.phone("Cy") as (session, page):
        host.network.confirm_people("Cy")
        session.get(f"{page}compute/offer", params={"cores": 8, "pause": "on battery"}).raise_for_status()
    assert until(host.owner, "Cy", ComputerState.PAUSED) == Computer("Cy", True, ComputerState.PAUSED, "on battery", 8)
    assert [each.name for each in other.computers() if each.is_tab] == ["somebody"]
