"""From an empty home and one command to a tried text classifier: a CSV file, and one member who trains."""

import contextlib
import itertools
import re
import zipfile
from pathlib import Path

import pytest
from playwright.sync_api import expect

from harness.organizer_page import SLOW_MS
from harness.phone_page import TIMEOUT_MS
from hydra_node.models.recipe import TEXT_MODEL
from tests.support.commands import run_in
from tests.support.gateway import phone_browser
from tests.support.hub import require_model
from tests.support.organizer import Organizer, organizer_in

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]
THINGS = ["soup", "bread", "rice", "tea", "fish", "stew", "cake", "salad", "coffee", "curry", "pie", "juice"]
OPINIONS = {
    "happy": ["was delicious", "made my day", "is wonderful", "tasted great", "was fresh and lovely", "is the best"],
    "<b>angry</b>": ["was awful", "made me ill", "is terrible", "tasted rotten", "was cold and stale", "is the worst"],
}


def write_reviews(path: Path) -> Path:
    """Write 288 reviews, and one with an e-mail address, which must stop the plan at first."""
    rows = ["review,mood"]
    for mood, opinions in OPINIONS.items():
        for start, thing, opinion in itertools.product(["The", "Honestly the"], THINGS, opinions):
            rows.append(f"{start} {thing} {opinion},{mood}")
    path.write_text("\n".join([*rows, "Write to ada.lovelace@gmail.com about the soup,happy"]))
    return path


def make_plan(organizer: Organizer, file: Path) -> None:
    """Give the file, and follow the advice of the errors about its label and its one row with personal data."""
    organizer.go("Train")
    form = organizer.page.locator("#plan")
    form.get_by_label("Files", exact=True).set_input_files(file)
    if not form.get_by_label("Column with the answers").input_value():
        organizer.press("Make a plan")
        organizer.sees(".field:has(#plan-data) .field-error", "set “Column with the answers” to mood")
        expect(organizer.page.locator("#column-names option[value=mood]")).to_be_attached()
        form.get_by_label("Column with the answers").fill("mood")
        organizer.press("Make a plan")
        organizer.sees(".field:has(#plan-data) .field-error", "set “Rows with personal data” to skip")
        organizer.check_view("personal-data")
        form.get_by_label("Rows with personal data").select_option("skip")
    organizer.press("Make a plan")
    organizer.sees("#plan-task", "so far")


def try_by_typing(organizer: Organizer, text: str, expected: str) -> None:
    organizer.page.get_by_label("Type a text").fill(text, timeout=SLOW_MS)
    organizer.page.keyboard.press("Tab")
    organizer.page.keyboard.press("Enter")
    organizer.sees("#try-answer output", expected)


def test_a_member_trains_on_the_organizers_texts(tmp_path: Path) -> None:
    require_model(TEXT_MODEL)
    reviews = write_reviews(tmp_path / "reviews.csv")
    member = tmp_path / "member"

    def as_member(*arguments: str) -> None:
        done = run_in(member, *arguments, password=None, timeout=600)
        assert done.returncode == 0, done.stderr

    with contextlib.ExitStack() as stack:
        browser = stack.enter_context(phone_browser())
        organizer = stack.enter_context(organizer_in(browser, tmp_path / "texts"))
        stack.callback(as_member, "volunteer", "stop")
        page = organizer.page
        for view in ("Results", "This computer", "Train", "Collect", "People"):
            organizer.go(view)
            organizer.check_view(f"empty-{view.split()[0].lower()}")

        page.get_by_text("To lend a laptop for training").click()
        link = organizer.sees("details .selectable", "volunteer start").inner_text().split('"')[1]
        for setting, value in {"priority": "normal", "busy_limit": "1", "on_battery": "yes", "threads": "1"}.items():
            as_member("config", "set", setting, value)
        as_member("volunteer", "start", link, "--name", "Ann", "--yes")
        organizer.sees("#people-computers", "One computer waits for you")
        organizer.press("Confirm: Ann")
        as_member("volunteer", "pause")
        organizer.sees("#people-computers tr:has-text('Ann')", "paused by its owner")
        organizer.press("Let it start collections and jobs: Ann")
        organizer.press("Stop letting it start work: Ann")

        # The host restarts in the middle of the plan, which then goes on by itself.
        make_plan(organizer, reviews)
        organizer.stop()
        organizer.sees("#disconnected:visible", "hydra-node host start")
        organizer.check_view("disconnected")
        organizer.start()
        organizer.go("Train")
        organizer.sees("#train-plan", "No computer is ready")
        organizer.check_view("plan-without-computers")
        organizer.press("Start the quick job")
        organizer.sees("#job-title", "waiting for computers")
        organizer.sees("#job-people tr:has-text('Ann')", "paused")
        organizer.check_view("waiting-for-computers")

        # Nobody looks at the page while the job trains, and its model is ready all the same.
        job_link = page.url
        page.goto("about:blank")
        as_member("volunteer", "resume")
        while not list(organizer.home.glob("dashboard/*/model-1/output/*.zip")):
            page.wait_for_timeout(1000)
        page.goto(job_link)
        organizer.sees("#job-outcome", "Accuracy of the baseline")
        organizer.sees("#job-outcome table", "<b>angry</b>")
        try_by_typing(organizer, "The noodles were awful and made me ill", "<b>angry</b>")
        try_by_typing(organizer, "The noodles were delicious", "happy")
        organizer.check_view("text-result")
        with zipfile.ZipFile(organizer.download("Download the model")) as model:
            assert "hydra-job-1/predict.py" in model.namelist()

        make_plan(organizer, reviews)
        organizer.sees(".choices li:has-text('Overnight')", "the one computer that is ready")
        organizer.press("Start the overnight job")
        organizer.sees("#job-title", "overnight")
        organizer.press("Compare with job 1")
        organizer.sees("#job-others", re.compile("Accuracy of job 1"))
        organizer.check_view("comparison")
        organizer.go("Results")
        expect(page.locator("#results-list tbody tr")).to_have_count(2, timeout=TIMEOUT_MS)
        organizer.check_view("results")
