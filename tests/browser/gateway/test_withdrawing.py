"""A withdrawal reaches the host whoever uses the phone by then, and the page tells the truth about it."""

import re
from collections.abc import Iterator

import numpy as np
import pytest
from playwright.sync_api import Browser, BrowserContext, Page, expect

from harness.phone_page import shows
from hydra_node.campaigns.free_speech import PICTURES
from hydra_node.collection.folder import MAX_UNDOS, Collection
from hydra_node.datasets import items
from tests.support.gateway import check_layout, phone_browser
from tests.support.recordings import tone
from tests.support.small_host import SmallHost

pytestmark = pytest.mark.slow
GIVEN = re.compile(r"\d/data/given")  # after the port, which leaves out the script of that name
STORED = """async () => {
  const { get, keys } = await import("/static/vendor/idb-keyval.js");
  const entries = await Promise.all((await keys()).map(async (key) => [key, await get(key)]));
  return JSON.stringify([entries, { ...localStorage }]);
}"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with phone_browser() as running:
        yield running


def tap(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).first.tap()


def texts(collection: Collection) -> list[str]:
    return [row["text"] for upload in collection.uploads() for row in upload.rows if row]


def withdraw_offline(host: SmallHost, phone: BrowserContext) -> tuple[Collection, Page]:
    collection = host.create()
    for text in ("kept", "regretted"):
        host.give(collection, "Ada", audio=tone(440), text=text)
    page = host.open_as(phone, "Ada")
    shows(page, "#submitted", "regretted")
    phone.route(GIVEN, lambda route: route.abort())
    tap(page, "Withdraw")
    tap(page, "Yes, withdraw it")
    shows(page, "#unsent-count", "Withdrawals not sent yet: 1")
    return collection, page


def test_a_withdrawal_is_sent_after_its_person_is_forgotten(small_host: SmallHost, small_phone: BrowserContext) -> None:
    collection, page = withdraw_offline(small_host, small_phone)
    tap(page, "Forget me on this device")
    shows(page, "dialog[open]", "Withdrawals not sent yet: 1")
    tap(page, "Yes, forget")
    expect(page.locator("#welcome")).to_be_visible()
    shows(page, "#others-unsent", "Withdrawals not sent yet: 1")
    expect(page.locator("#known-people")).to_be_empty()
    assert "regretted" not in page.evaluate(STORED)

    small_phone.unroute(GIVEN)
    expect(page.locator("#others-unsent")).to_be_empty()
    assert texts(collection) == ["kept"]
    ada = small_host.book.named("Ada")
    assert [each for each in (ada.secret, ada.account) if each in page.evaluate(STORED)] == []


def test_the_next_person_sends_a_withdrawal_once(small_host: SmallHost, small_phone: BrowserContext) -> None:
    collection, first = withdraw_offline(small_host, small_phone)
    first.close()
    page = small_host.open_as(small_phone, "Bola")
    shows(page, "#unsent-count", "Withdrawals not sent yet: 1")
    small_phone.unroute(GIVEN)
    shows(page, "#unsent-count", "Nothing waits")
    assert texts(collection) == ["kept"]

    collection.undo_withdrawal(2)  # as on another phone
    page = small_host.open_as(small_phone, "Ada")
    shows(page, "#submitted .summary", "Items: 2")
    assert texts(collection) == ["kept", "regretted"]


def test_the_page_promises_an_undo_only_if_there_is_one(small_host: SmallHost, small_phone: BrowserContext) -> None:
    small_host.give(small_host.create(), "Ada", audio=tone(440), text="regretted")
    page = small_host.open_as(small_phone, "Ada")
    for _ in range(MAX_UNDOS):
        tap(page, "Withdraw")
        shows(page, "dialog[open]", "You can undo this")
        tap(page, "Yes, withdraw it")
        tap(page, "Undo")
    tap(page, "Withdraw")
    shows(page, "dialog[open]", "This is final. You cannot undo it.")
    tap(page, "Yes, withdraw it")
    expect(page.locator("#submissions")).to_be_hidden()
    shows(page, "#unsent-count", "Nothing waits")


def test_an_answer_is_told_by_its_picture_and_its_sound(small_host: SmallHost, small_phone: BrowserContext) -> None:
    collection = small_host.create(columns=PICTURES.columns, prompted=("picture",))
    pictures = [np.full((8, 8, 3), shade, np.uint8) for shade in (0, 200)]
    collection.change_prompts([items.encode(PICTURES.columns[:1], {"picture": each}) for each in pictures])
    for seconds, picture in enumerate(pictures, 1):
        small_host.give(collection, "Ada", picture=picture, audio=tone(440, seconds))
    page = small_host.open_as(small_phone, "Ada")
    expect(page.locator("#submitted img")).to_have_count(2)
    latest, other = (each.get_attribute("src") or "" for each in page.locator("#submitted img").all())
    assert latest != other

    tap(page, "Withdraw")
    expect(page.locator("dialog[open] img")).to_have_attribute("src", latest)
    page.locator("dialog[open] .play").tap()
    page.wait_for_function("() => document.querySelector('audio').duration === 2")
    check_layout(page, "withdraw-answer")
    tap(page, "Yes, withdraw it")
    expect(page.locator(".withdrawn img")).to_have_attribute("src", latest)
