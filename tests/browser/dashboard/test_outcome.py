"""The results by group stay readable with many classes, hostile names and a narrow screen."""

import contextlib
from collections.abc import Iterator

import numpy as np
import pytest
from playwright.sync_api import Page, expect, sync_playwright

from hydra_node.dashboard.training import describe_outcome
from hydra_node.evaluation.comparison import count_confusions
from hydra_node.evaluation.metrics import Metric
from hydra_node.evaluation.results import Outcome
from tests.support.browser import AXE, FLAGS, SCREENSHOTS, TITLE, Background, accessibility_issues, require_browser
from tests.support.dashboards import KEY, chainless_dashboard
from tests.support.scores import summarize

pytestmark = pytest.mark.slow

RENDER = """async (results) => {
  const { outcome } = await import("/static/outcome.js");
  document.getElementById("job-outcome").replaceChildren(outcome(results, "Results by group"));
}"""


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    chromium = require_browser()
    server = chainless_dashboard(tmp_path_factory.mktemp("home")).running("127.0.0.1", 0)
    with contextlib.closing(Background()) as background, background.entered(server) as port, sync_playwright() as tools:
        page = tools.chromium.launch(executable_path=chromium, args=FLAGS).new_page()
        page.goto(f"http://127.0.0.1:{port}/#key={KEY}")
        page.goto(f"http://127.0.0.1:{port}/#job/3")
        page.evaluate(AXE.read_text(encoding="utf-8"))
        yield page


def outcome_of(metric: Metric) -> Outcome:
    names = [TITLE, "W" * 90, *(f"topic {number}" for number in range(8))]
    actual = [*np.repeat(names, 20).tolist(), "rare"]
    predicted = [names[1]] * 15 + actual[15:]
    scores = np.equal(actual, predicted)
    overall, *slices = summarize(actual, scores.tolist(), np.roll(scores, 40).tolist(), metric)
    found = {"slices": slices, "worst": slices[0], "confusion": count_confusions(actual, predicted)}
    models = {"job": 3, "model": "job 3", "reference": "job 1"}
    return Outcome(test=TITLE, metric=metric, overall=overall, **models, **found)


@pytest.mark.parametrize(
    ("metric", "scheme", "cells"),
    [
        (Metric.ACCURACY, "light", ["20", "25.0%", "11.2% to 46.9%", "100.0%", "worse"]),
        (Metric.RMSE, "dark", ["20", "0.5", "0.205 to 0.677", "1", "better"]),
    ],
)
def test_the_worst_class_and_its_mistakes_are_shown(page: Page, metric: Metric, scheme: str, cells: list[str]) -> None:
    page.emulate_media(color_scheme=scheme)
    page.evaluate(RENDER, describe_outcome(outcome_of(metric)))
    expect(page.locator(".slices tr", has_text=f"{TITLE} worst").locator("td")).to_contain_text(cells)
    expect(page.locator(".confusion tr", has_text=TITLE).last.locator(".wrong").first).to_have_text("15")
    expect(page.locator("#job-outcome img")).to_have_count(0)
    for width in (360, 820, 1200):
        page.set_viewport_size({"width": width, "height": 800})
        page.screenshot(path=SCREENSHOTS / f"outcome-{width}-{scheme}.png", full_page=True)
        assert accessibility_issues(page) == []


def test_a_link_with_a_false_key_does_not_lock_the_user_out(page: Page) -> None:
    origin = page.url.partition("#")[0]
    tab = page.context.browser.new_page()
    tab.goto(f"{origin}#key={KEY}")
    tab.locator("#campaigns table").wait_for()
    tab.goto(f"{origin}#key=from-another-site")
    tab.locator("#disconnected").wait_for()
    tab.reload()
    tab.locator("#campaigns table").wait_for()
