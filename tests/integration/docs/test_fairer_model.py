"""Run the commands of docs/tutorials/fairer-model.md verbatim, and then use what they have left behind."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from playwright.sync_api import expect, sync_playwright

from hydra_node import CampaignRequest, Client, Config, HydraError, JobRequest, events, run_dashboard
from tests.support.browser import FLAGS, SCREENSHOTS, require_browser
from tests.support.commands import run_in
from tests.support.tutorials import blocks_of, shell_running

COMMANDS = [command for block in blocks_of("fairer-model.md") for command in block]
PASSWORD = "only for trying out"
HOME = Path("build", "fairer")
LOANS = Path("build", "loans")
WEAKEST = "work=freelance, outcome=repaid"
BANK_ROWS = 460

pytestmark = pytest.mark.timeout(1500)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield the working directory before the last command, which stops the devnet."""
    folder = tmp_path_factory.mktemp("fairer")
    with shell_running(COMMANDS[:-1], folder, folder / HOME) as shell:
        printed, _ = shell.communicate(timeout=1200)
        (folder / "printed.txt").write_text(printed)
        assert shell.returncode == 0, printed
        yield folder


def client_in(folder: Path, on_event: events.Listener = events.print_event) -> Client:
    return Client(Config(home=folder / HOME), password=PASSWORD, on_event=on_event)


def test_the_tutorial_takes_at_most_ten_plain_commands() -> None:
    assert len(COMMANDS) <= 10 and COMMANDS[-1] == "hydra-node devnet down"
    assert [command for command in COMMANDS if re.search(r"[;&|(]", command)] == []


@pytest.mark.slow
def test_the_weakest_group_is_found_and_improved(folder: Path) -> None:
    printed = (folder / "printed.txt").read_text()
    assert re.search(rf"worst subgroup .*: {WEAKEST}:", printed)
    assert any(f"--want {WEAKEST.replace(' ', '')} " in command for command in COMMANDS)
    assert f"better: {WEAKEST}" in printed

    test_set = ("--test", str(folder / LOANS / "test.csv"), "--group-by", "work")
    lines = run_in(folder / HOME, "job", "evaluate", "1", "3", *test_set, "--json", timeout=300).stdout.splitlines()
    before, after = (json.loads(line)["outcome"]["worst"] for line in lines)
    assert before["name"] == WEAKEST and before["score"]["value"] < 0.3 and after["score"]["value"] > 0.8
    client_in(folder).job(3).export(folder / "model")
    assert re.search(rf"\| {WEAKEST} \| 100 \|.*better \|", (folder / "model" / "README.md").read_text())


@pytest.mark.slow
def test_the_dashboard_shows_the_gain(folder: Path) -> None:
    chromium = require_browser()
    viewer = Client(Config(home=folder / HOME, wallet="viewer"))
    with run_dashboard(viewer, web="127.0.0.1:0") as serving, sync_playwright() as playwright:
        url = next(event.url for event in serving.watch() if isinstance(event, events.DashboardStarted))
        page = playwright.chromium.launch(executable_path=chromium, args=FLAGS).new_page()
        page.goto(url)
        page.goto(f"{url.partition('#')[0]}#job/3")
        expect(page.locator("#job-outcome tr", has_text=WEAKEST)).to_contain_text("better", timeout=90_000)
        for width in (360, 1200):
            page.set_viewport_size({"width": width, "height": 800})
            page.screenshot(path=SCREENSHOTS / f"fairer-{width}.png", full_page=True)
        page.locator("#job-outcome").screenshot(path=SCREENSHOTS / "outcome.png")


@pytest.mark.slow
def test_a_campaign_can_be_named_wherever_data_is(folder: Path) -> None:
    run_in(folder / HOME, "dataset", "pull", "campaign:2", "--out", str(folder / "pulled.parquet"), password=PASSWORD)
    rows = pq.read_metadata(folder / "pulled.parquet").num_rows
    assert rows > BANK_ROWS + 100

    client = client_in(folder)
    plan = client.plan_job(JobRequest(model="mlp", data=[folder / LOANS / "bank.csv", client.campaign(2)]))
    assert plan.train_samples + plan.validation_samples == rows
    assert client.create_dataset("campaign:2").export(folder / "copy.parquet") == rows
    [outcome] = client.evaluate(1, test="campaign:2")
    trained_on = BANK_ROWS - client.job(1).curve().samples
    assert f"{trained_on} of the {rows} test rows also occur" in outcome.warnings[0]
    following = client.create_campaign(CampaignRequest(reference="campaign:2", reward=100))
    assert sum(group.reference for group in following.status().coverage) == rows
    with pytest.raises(HydraError, match="1 is a training job"):
        client.dataset("campaign:1")


@pytest.mark.slow
def test_a_request_is_resumed_only_while_the_review_is_the_same(folder: Path) -> None:
    client = client_in(folder)

    def opened() -> set[int]:
        job = client.create_job(JobRequest(model="mlp", data="campaign:2", reward=100))
        return {job.number, client.create_campaign(CampaignRequest(reference="campaign:2", reward=100)).number}

    first = opened()
    review = client.campaign(2).review()
    item = review.items(1, state="kept")[0].index
    review.drop(1, [item])
    assert opened().isdisjoint(first)
    review.restore(1, [item])
    assert opened() == first
