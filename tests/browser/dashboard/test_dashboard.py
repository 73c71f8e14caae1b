"""Browser tests: a scored campaign's page, and accessibility."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from hydra_node import Client, Config
from hydra_node.campaigns.contributing.submit import Submitter
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.p2p.host import Host
from tests.support.browser import (
    AXE,
    FLAGS,
    SCREENSHOTS,
    TITLE,
    Background,
    accessibility_issues,
    dashboard,
    require_browser,
    sponsored,
)
from tests.support.submissions import prepare
from tests.support.validator.validators import HYDRA, PASSWORD, World, quiet, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
TIMEOUT_MS = 90_000
PAGES = {"overview": "Overview", "machine": "This computer"}


@dataclass
class Scene:
    """An open campaign, the dashboard URL and a browser."""

    world: World
    campaign: int
    url: str
    browser: Browser
    background: Background
    host: Host

    def open(self, **options: Any) -> Page:
        page = self.browser.new_context(**options).new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.goto(self.url)
        return page


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    chromium = require_browser()
    background = Background()
    for world in running_world(tmp_path_factory.mktemp("browser")):
        world.fund("sponsor", "visitor", "validator")
        with (
            background.entered(sponsored(world)) as (host, campaign),
            dashboard(world, str(host.address)) as url,
            sync_playwright() as playwright,
        ):
            world.validator("validator", str(host.address))
            browser = playwright.chromium.launch(executable_path=chromium, args=FLAGS)
            yield Scene(world, campaign, url, browser, background, host)
            browser.close()
    background.close()


async def contribute(scene: Scene) -> int:
    """Submit digits from the sponsor's node as the visitor, and return the unclaimed reward."""
    world = scene.world
    secrets = SecretStore(world.folder / "secrets")
    submitter = Submitter(scene.host, world.client("visitor"), secrets, scene.campaign, quiet)
    prepared = prepare(await submitter.policy(), world.folder / "honest.npz")
    async with world.time_warp(contributors=1):
        return (await submitter.outcome(await submitter.contribute(prepared, wait=False))).amount_wei


def test_see_a_scored_campaign(scene: Scene) -> None:
    assert scene.background.run(contribute(scene), 300) > 50 * HYDRA
    page = scene.open()
    page.on("dialog", lambda _: pytest.fail("a script in a name was run"))
    page.locator("#campaigns").get_by_role("link", name=TITLE).click()
    expect(page.locator("#job-model tbody tr", has_text=" of ")).to_have_count(10, timeout=TIMEOUT_MS)  # the classes
    expect(page.locator("#job-summary")).to_contain_text("Submissions1Awarded")
    page.evaluate(AXE.read_text(encoding="utf-8"))
    for width in (360, 1200):
        page.set_viewport_size({"width": width, "height": 800})
        page.screenshot(path=SCREENSHOTS / f"campaign-{width}.png", full_page=True)
        assert accessibility_issues(page) == []


def test_a_wallet_has_its_balance_stake_and_jobs(scene: Scene) -> None:
    page = scene.open()
    page.get_by_role("link", name="This computer").click()
    sponsor = page.locator("#machine-details section", has=page.get_by_role("heading", name="Wallet sponsor"))
    expect(sponsor.locator("tbody tr")).to_contain_text([f"Campaign {scene.campaign}sponsor"])
    expect(sponsor).to_contain_text(re.compile(r"Balance[1-9].*Stake0"))


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_pages_are_accessible_on_mobile_and_desktop(scene: Scene, scheme: str) -> None:
    axe = AXE.read_text(encoding="utf-8")
    page = scene.open(color_scheme=scheme)
    page.locator("#campaigns a").first.wait_for()
    page.evaluate(axe)
    for width in (360, 1200):
        page.set_viewport_size({"width": width, "height": 800})
        for name, title in PAGES.items():
            page.get_by_role("link", name=title, exact=True).click()
            page.locator(f"#{name}-page").wait_for()
            page.screenshot(path=SCREENSHOTS / f"{name}-{width}-{scheme}.png", full_page=True)
            assert (name, width, accessibility_issues(page)) == (name, width, [])
    page.evaluate("localStorage.clear()")
    page.get_by_role("heading", name="no longer connected").wait_for()
    assert accessibility_issues(page) == []
    page.goto(scene.url)
    expect(page.get_by_role("heading", name="no longer connected")).to_be_hidden(timeout=TIMEOUT_MS)


def test_pause_this_machine_from_its_page(scene: Scene) -> None:
    world = scene.world
    network = {"rpc": world.chain.rpc_url, "deployment": world.folder / "deployment.json"}
    client = Client(Config(home=world.folder / "visitor", **network), password=PASSWORD)
    page = scene.open()
    page.get_by_role("link", name="This computer").click()
    page.get_by_text("has not trained yet").wait_for()
    with client.train(follow=True):
        page.get_by_role("button", name="Pause for an hour").click()
        page.get_by_role("heading", name="Paused").wait_for()
        assert "until" in client.volunteer.status().paused
        page.evaluate(AXE.read_text(encoding="utf-8"))
        page.set_viewport_size({"width": 360, "height": 800})
        assert accessibility_issues(page) == []
        page.get_by_role("button", name="Resume").click()
        page.get_by_role("heading", name="Waiting").wait_for()
    page.get_by_role("heading", name="Stopped").wait_for()


def test_keyboard_navigation(scene: Scene) -> None:
    page = scene.open()
    page.locator("#campaigns a").first.wait_for()
    page.keyboard.press("Tab")
    expect(page.get_by_role("link", name="Skip to content")).to_be_focused()
    for _ in range(4):
        page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.locator("#job-summary").get_by_text("Submissions", exact=True)).to_be_visible()
