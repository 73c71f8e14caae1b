"""Browser tests: data submission with a browser wallet, and accessibility."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.contracts.actions import max_submission_fee
from hydra_node.chain.wallet.keystore import Wallet
from tests.support.browser import (
    ANNOUNCE,
    AXE,
    FLAGS,
    SCREENSHOTS,
    TITLE,
    Background,
    BrowserWallet,
    browser_wallet,
    dashboard,
    require_browser,
    sponsored,
)
from tests.support.commands import save
from tests.support.validator.validators import HYDRA, TERMS, WINDOW, World, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
TIMEOUT_MS = 90_000
PAGES = ("overview", "swarm", "training", "data", "money")


@dataclass
class Scene:
    """An open campaign, the dashboard URL and a browser."""

    world: World
    campaign: int
    url: str
    browser: Browser

    def open(self, **options: Any) -> Page:
        page = self.browser.new_context(**options).new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.goto(self.url)
        return page


def relay_once(world: World, campaign: int) -> tuple[str, ...]:
    """Return the options for a relayer that can afford one submission."""
    budget = TERMS.bond + max_submission_fee(world.client("relayer"), campaign)
    return "--relayer", "relayer", "--relay-budget", format_hydra(budget, "exact")


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    chromium = require_browser()
    background = Background()
    for world in running_world(tmp_path_factory.mktemp("browser")):
        world.fund("sponsor", "visitor", "validator", "relayer")
        with (
            background.entered(sponsored(world)) as (host, campaign),
            dashboard(world, str(host.address), *relay_once(world, campaign)) as url,
            sync_playwright() as playwright,
        ):
            world.validator("validator", str(host.address))
            browser = playwright.chromium.launch(executable_path=chromium, args=FLAGS)
            yield Scene(world, campaign, url, browser)
            browser.close()
    background.close()


def sign(page: Page, title: str, button: str = "Open the wallet") -> None:
    """Wait for the transaction dialog, then sign with the wallet."""
    expect(page.locator("#dialog-title")).to_have_text(title, timeout=TIMEOUT_MS)
    page.get_by_role("button", name=button, exact=True).click()


def connected(scene: Scene, wallet: BrowserWallet) -> Page:
    """Open the Data page with `wallet` connected."""
    page = scene.open()
    page.on("dialog", lambda _: pytest.fail("a script in a name was run"))
    page.expose_function("askTheTest", wallet.answer)
    page.add_init_script(ANNOUNCE)
    page.reload()
    page.get_by_role("button", name="Connect wallet").click()
    page.get_by_role("link", name="Data", exact=True).click()
    expect(page.locator("#campaign option")).to_have_text(f"{scene.campaign}: {TITLE}", timeout=TIMEOUT_MS)
    return page


def test_unsupported_file_type_is_rejected(scene: Scene) -> None:
    wallet = browser_wallet(scene.world, "visitor")
    page = connected(scene, wallet)
    name = "<img src=x onerror=alert(1)>.doc"
    page.get_by_label("File").set_input_files({"name": name, "mimeType": "text/plain", "buffer": b"notes"})
    page.get_by_label("I made these digits myself").check()
    page.get_by_role("button", name="Check the file").click()
    refusal = "_img src_x onerror_alert_1_.doc has no data in a supported format; expected .csv"
    expect(page.locator("#give-status")).to_contain_text(refusal, timeout=TIMEOUT_MS)
    assert wallet.signed == []


def upload(scene: Scene, wallet: BrowserWallet, file: str) -> Page:
    page = connected(scene, wallet)
    page.get_by_label("File").set_input_files(file)
    page.get_by_label("I made these digits myself").check()
    page.get_by_role("button", name="Check the file").click()
    return page


def finish(page: Page, title: str, button: str = "Open the wallet") -> None:
    sign(page, title, button)
    expect(page.locator("#dialog-title")).to_have_text("Done", timeout=TIMEOUT_MS)
    page.get_by_role("button", name="Close").click()


def test_submit_score_and_claim_with_and_without_tokens(scene: Scene) -> None:
    world, client = scene.world, scene.world.client("visitor")
    wallet, empty = browser_wallet(world, "visitor"), BrowserWallet(world.rpc, Wallet.from_key(b"\7" * 32))
    before = client.token.balance_of(client.address)
    relayed = upload(scene, empty, save(world.folder / "sponsored.npz", 1670, 1790))
    finish(relayed, "Submit your data")

    # The relayer's budget is now exhausted.
    named = world.folder / "<img src=x onerror=alert(1)>.npz"
    named.write_bytes((world.folder / "honest.npz").read_bytes())
    page = upload(scene, wallet, str(named))
    sign(page, "Approve the bond and fee")
    expect(page.locator("#dialog-body")).to_contain_text("You deposit a bond of 1 HYDRA", timeout=TIMEOUT_MS)
    page.screenshot(path=SCREENSHOTS / "before-the-wallet.png")
    finish(page, "Submit your data")

    # The submission resumes after a reload.
    page.reload()
    both = ((relayed, "Send"), (page, "Open the wallet"))
    world.rpc.request("evm_increaseTime", WINDOW)
    for each, button in both:
        each.get_by_role("button", name="Reveal …").click()
        finish(each, "Reveal your data", button)

    world.rpc.request("evm_increaseTime", WINDOW)
    for each, button in both:
        scored = re.compile("of 120 items accepted.*; ready to claim")
        expect(each.locator("#mine")).to_contain_text(scored, timeout=TIMEOUT_MS)
        each.get_by_role("button", name="Claim …").click()
        finish(each, "Claim your reward", button)
        expect(each.locator("#mine")).to_contain_text("; paid", timeout=TIMEOUT_MS)
    page.get_by_role("button", name="Withdraw the bond …").click()
    finish(page, "Withdraw your bond")

    paid, sponsored_pay = (
        client.escrow.claimed(scene.campaign, client.address),
        client.token.balance_of(empty.wallet.address),
    )
    assert client.token.balance_of(client.address) == before + paid - client.submissions.submission_fee(
        scene.campaign, 2
    )
    assert paid + sponsored_pay > 900 * HYDRA and min(paid, sponsored_pay) > 0
    assert (len(empty.signed), len(wallet.signed)) == (1, 5), "one message; approve, submit, reveal, claim, withdraw"

    page.locator("#campaigns").get_by_role("link", name=TITLE).click()
    page.get_by_role("link", name="Examples of").first.click()
    expect(page.locator("#job-examples img")).to_have_count(24, timeout=TIMEOUT_MS)
    expect(page.locator("#job-examples")).to_contain_text("of 64.")
    page.evaluate("Promise.all([...document.images].map((image) => image.decode()))")
    page.evaluate(AXE.read_text(encoding="utf-8"))
    for width in (360, 1200):
        page.set_viewport_size({"width": width, "height": 800})
        page.screenshot(path=SCREENSHOTS / f"examples-{width}.png", full_page=True)
        assert accessibility_issues(page) == []


def accessibility_issues(page: Page) -> list[str]:
    """Return serious axe violations and horizontal overflow."""
    wider = page.evaluate("document.documentElement.scrollWidth > innerWidth")
    found = page.evaluate("axe.run()")["violations"]
    serious = [each for each in found if each["impact"] in {"serious", "critical"}]
    return ["too wide"] * wider + [f"{each['id']}: {each['nodes'][0]['html']}" for each in serious]


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_pages_are_accessible_on_mobile_and_desktop(scene: Scene, scheme: str) -> None:
    axe = AXE.read_text(encoding="utf-8")
    page = scene.open(color_scheme=scheme)
    page.locator("#happened li").first.wait_for()
    page.evaluate(axe)
    for width in (360, 1200):
        page.set_viewport_size({"width": width, "height": 800})
        for name in PAGES:
            page.get_by_role("link", name=name.capitalize(), exact=True).click()
            page.locator(f"#{name}").wait_for()
            page.screenshot(path=SCREENSHOTS / f"{name}-{width}-{scheme}.png", full_page=True)
            assert (name, width, accessibility_issues(page)) == (name, width, [])
    page.context.clear_cookies()
    page.goto(scene.url.partition("/login")[0])
    page.get_by_label("Password").wait_for()
    page.evaluate(axe)
    for width in (360, 1200):
        page.set_viewport_size({"width": width, "height": 800})
        assert ("login", width, accessibility_issues(page)) == ("login", width, [])
    page.get_by_label("Password").fill(scene.url.partition("secret=")[2])
    page.get_by_role("button", name="Sign in").click()
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()


def test_keyboard_navigation(scene: Scene) -> None:
    page = scene.open()
    page.locator("#happened li").first.wait_for()
    page.keyboard.press("Tab")
    expect(page.get_by_role("link", name="Skip to content")).to_be_focused()
    for _ in range(6):
        page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="Money", exact=True)).to_be_visible()
