"""A host is restored from an older backup in an empty home, and a speaker's page makes up for what that lacks."""

from pathlib import Path

import pytest
from playwright.sync_api import BrowserContext, Page, expect

from harness.microphone import Microphone
from harness.phone_page import TIMEOUT_MS, join_page, shows, submit
from hydra_node import CampaignRequest, Client, Config, HostedNetwork
from tests.browser.gateway.test_people import SENTENCES, enqueue, tap
from tests.browser.gateway.test_people import browser as browser  # noqa: PLC0414
from tests.browser.gateway.test_people import microphone as microphone  # noqa: PLC0414
from tests.browser.gateway.test_people import phone as phone  # noqa: PLC0414
from tests.browser.gateway.test_speakers import GIVEN, held_by, lists, sentence_of, withdraw_one
from tests.support.gateway import check_layout
from tests.support.hosting import Hosted, hosted
from tests.support.recordings import tone

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def record(page: Page, microphone: Microphone, hertz: int) -> str:
    sentence = sentence_of(page)
    microphone.record(page, tone(hertz, 1))
    page.locator("#fields .play").wait_for()
    page.locator("#add").tap()
    expect(page.locator("#prompt .cell")).not_to_have_text(sentence)
    return sentence


def test_a_page_repeats_its_withdrawal_and_offers_what_was_lost(
    phone: BrowserContext, microphone: Microphone, tmp_path: Path
) -> None:
    (tmp_path / "sentences.txt").write_text("\n".join(SENTENCES))
    with hosted(tmp_path / "old") as old:
        old.owner.create_campaign(CampaignRequest(prompts=tmp_path / "sentences.txt", hours=1, reward=200))
        page = join_page(phone, old.page_link(), "Ada")
        withdrawn, undone = record(page, microphone, 400), record(page, microphone, 500)
        submit(page)
        old.network.backup(tmp_path / "network.zip")

        withdraw_one(page, undone)
        tap(page, "Undo")
        expect(page.locator(GIVEN)).to_have_count(2)
        page.locator(GIVEN, has_text=withdrawn).get_by_role("button", name="Withdraw").tap()
        check_layout(page, "speakers-question")
        tap(page, "Yes, withdraw it")
        shows(page, ".withdrawn", withdrawn)
        lost = record(page, microphone, 600)
        enqueue(page)
        lists(page, [lost, undone])
    queued = record(page, microphone, 700)
    enqueue(page)
    shows(page, "#data-note", "No connection")
    check_layout(page, "speakers-host-away")

    owner = Client(Config(home=tmp_path / "new"))
    new = Hosted(HostedNetwork(owner), owner)
    try:
        new.network.start(restore=tmp_path / "network.zip", address="127.0.0.1", at_boot=False)
        expect(page.locator("#items .cell")).to_have_text([lost], timeout=TIMEOUT_MS)
        shows(page, ".withdrawn", withdrawn)
        lists(page, [queued, undone])
        check_layout(page, "speakers-restored")
        enqueue(page)
        lists(page, [lost, queued, undone])
        assert held_by(new, "Ada") == sorted([undone, lost, queued])
    finally:
        try:
            owner.volunteer.stop()
        finally:
            new.network.stop()
