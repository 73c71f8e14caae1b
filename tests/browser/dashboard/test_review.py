"""Browser tests: the sponsor reviews texts, conversations, photos and table rows."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect, sync_playwright

from hydra_node.chain.wallet.keystore import Kdf, WalletStore
from hydra_node.collection.entries import Screened
from hydra_node.dashboard.reviews import ReviewApi
from tests.support.browser import AXE, FLAGS, SCREENSHOTS, Background, accessibility_issues, require_browser
from tests.support.dashboards import KEY, chainless_dashboard
from tests.support.ipfs.datasets import picture, write_files
from tests.support.reviews import Delivered, deliver, write_recordings, write_rows

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
REQUESTS = [
    ("My new card has not arrived after two weeks.", "card"),
    ("A text that stands for hate speech.", "transfer"),
    ("Abeg, di money wey I send never reach my sister.", "transfer"),
    ("¿Puedo usar mi tarjeta en el extranjero?", "card"),
    ("Best prices on watches, visit our shop today!", "card"),
    ("Send the receipt to ada@gmail.com.", "transfer"),
    ("How long does a transfer to Kenya take?", "transfer"),
    ("My new card has not arrived after 2 weeks.", "card"),
    ("The machine at the station kept my card.", "card"),
]
HOSTILE = "<img src=x onerror=alert(1)> \u202eZ" + "\u0301" * 80 + " and so on" * 210 + " the end"
SUBMISSIONS = ("...?...x.", "." * 27, "xxxx")


def sources(folder: Path) -> list[Path]:
    texts = [{"text": text, "label": label} for text, label in REQUESTS]
    texts += [{"text": f"Where is my card number {n}?", "label": "card"} for n in range(31)]
    replies = [HOSTILE, *["مرحبا، كيف أساعدك؟"] * 39]
    chats = [{"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": r}]} for r in replies]
    rows = [{"age": 20.5 + n, "native-country": ["Peru", "Chile"][n % 2], "label": n % 2} for n in range(40)]
    photos: dict[str, str | bytes] = {
        f"class{n % 2}/{n}.png": picture((6 * n, 140, 90), [(32, 32), (20, 32), (32, 16)][n % 3]) for n in range(40)
    }
    files = [write_rows(folder / f"{n}.jsonl", each) for n, each in enumerate([texts, chats, rows])]
    return [*files, write_files(folder / "photos", photos), write_recordings(folder / "clips")]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("review")


@pytest.fixture(scope="module")
def campaigns() -> dict[int, Delivered]:
    return {}


@pytest.fixture(scope="module")
def page(folder: Path, campaigns: dict[int, Delivered]) -> Iterator[Page]:
    """A browser that has opened the dashboard. Campaigns 1 to 5 hold the `sources`, and 6 awaits recordings."""
    chromium = require_browser()
    sponsor = WalletStore(folder / "keystore", kdf=Kdf.LIGHT).new("sponsor", "a long password").address
    for number, source in enumerate(sources(folder), 1):
        campaigns[number] = deliver(folder, source, *SUBMISSIONS, campaign=number, sponsor=sponsor)
    campaigns[6] = deliver(folder, source, *SUBMISSIONS, campaign=6, sponsor=sponsor, is_stored=False)
    screened = [
        Screened(upload=at, kind="moderation", flags=dict.fromkeys(range(len(marks)), ""))
        for at, marks in enumerate(SUBMISSIONS, 1)
    ]
    screened += [Screened(upload=1, kind="moderation", flags={1: "hate speech"})]
    campaigns[1].collection.record(lambda _: screened)
    indexes = {number: each.index for number, each in campaigns.items()}
    server = chainless_dashboard(folder, ReviewApi(indexes.get, lambda: [sponsor], dict, blocks=campaigns[1].blocks))
    background = Background()
    try:
        with background.entered(server.running("127.0.0.1", 0)) as port, sync_playwright() as playwright:
            page = playwright.chromium.launch(executable_path=chromium, args=FLAGS).new_page()
            page.goto(f"http://127.0.0.1:{port}/#key={KEY}")
            page.wait_for_url("**/#overview")
            yield page
    finally:
        background.close()


def visit(page: Page, fragment: str) -> None:
    page.goto(f"{page.url.partition('#')[0]}#review/{fragment}")
    page.reload()
    page.locator("#review-body button").first.wait_for()


def check_looks(page: Page, name: str) -> None:
    page.evaluate(AXE.read_text(encoding="utf-8"))
    for width in (360, 1200):
        page.set_viewport_size({"width": width, "height": 720})
        page.screenshot(path=SCREENSHOTS / f"review-{name}-{width}.png")
        assert accessibility_issues(page) == []


def test_decisions_outlast_the_page(page: Page) -> None:
    visit(page, "1?submission=1")
    flagged, spam = (page.locator(".items li").nth(index) for index in (1, 4))
    spam.get_by_role("button", name="Drop").click()
    expect(spam).to_contain_text("dropped")
    check_looks(page, "texts")
    expect(page.get_by_text(REQUESTS[1][0])).to_be_hidden()
    flagged.get_by_text("Show the content").click()
    expect(page.get_by_text(REQUESTS[1][0])).to_be_visible()
    flagged.get_by_role("button", name="Keep").click()
    expect(flagged).to_have_attribute("data-state", "kept")

    page.get_by_role("link", name="All submissions").click()
    page.locator("tr", has_text="No. 2").get_by_role("button", name="Drop all").click()
    page.get_by_role("button", name="Undo drop").wait_for()
    visit(page, "1")
    expect(page.locator("#review-page .value")).to_have_text(["6", "0", "1", "28", "5"])
    check_looks(page, "submissions")


def test_a_hostile_message_is_shown_in_full_as_text(page: Page) -> None:
    visit(page, "2?submission=1")
    assert page.locator(".content").nth(1).text_content() == HOSTILE.replace("\u202e", "<U+202E>")
    expect(page.get_by_text("35 items have not been checked")).to_be_visible()
    check_looks(page, "conversations")


def test_rows_and_photos_come_in_pages(page: Page) -> None:
    visit(page, "3?submission=2")
    page.get_by_role("link", name="Next").click()
    expect(page.locator(".items li")).to_contain_text(["53.5", "54.5", "55.5"])
    check_looks(page, "rows")
    visit(page, "4?submission=1")
    expect(page.locator(".items img").first).to_have_js_property("naturalWidth", 32)
    boxes = [image.bounding_box() for image in page.locator(".items img:visible").all()]
    assert {round(box["width"] / box["height"], 1) for box in boxes} == {1, 0.6, 2}
    check_looks(page, "photos")


def test_a_recording_plays_beside_its_transcript_and_group(page: Page) -> None:
    visit(page, "5?submission=1")
    first = page.locator(".items li").first
    expect(first).to_contain_text("Sentence number 0.")
    first.get_by_text("coast").click()
    first.locator("audio").evaluate("player => player.play()")
    expect(first.locator("audio")).to_have_js_property("currentTime", 1)
    check_looks(page, "recordings")


def test_a_label_is_corrected_in_the_list_of_the_most_doubted(page: Page) -> None:
    visit(page, "3")
    page.get_by_role("link", name="Most doubted first").click()
    first = page.locator(".items li").first
    expect(first).to_contain_text("anomaly 26")
    first.get_by_text("Make a correction").click()
    first.get_by_role("combobox").select_option("0")
    check_looks(page, "correction")
    first.get_by_role("button", name="Save").click()
    expect(first).to_contain_text("label before the correction1")


def test_saving_one_correction_keeps_what_is_typed_in_another_card(page: Page) -> None:
    visit(page, "5?submission=2")
    saved, other = (page.locator(".items li").nth(index) for index in (0, 1))
    for card, text in ((saved, "The first."), (other, "The second.")):
        card.get_by_text("Make a correction").click()
        card.get_by_role("textbox").fill(text)
    saved.get_by_role("button", name="Save").click()
    expect(saved).to_contain_text("before the correction")
    expect(saved.get_by_role("textbox")).to_be_hidden()
    expect(other.get_by_role("textbox")).to_have_value("The second.")


def test_a_clip_that_was_listed_before_it_was_stored_plays(page: Page, campaigns: dict[int, Delivered]) -> None:
    visit(page, "6?submission=1")
    first = page.locator(".items li").first
    expect(first).to_contain_text("on its way")
    campaigns[6].store()
    first.locator("audio").evaluate("player => player.play()")
    expect(first.locator("audio")).to_have_js_property("currentTime", 1)
