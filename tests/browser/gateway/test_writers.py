"""A writer loses no text to a reload, a wrong tap or a lost answer, and is given whatever waits."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, BrowserContext, Page, Route, expect

from harness.phone_page import answer_part, hear_part, shows
from hydra_node.collection import files, parts
from hydra_node.collection.entries import Archived, ArchivePart, Round
from hydra_node.collection.texts import ORGANIZER
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from tests.support.collections import SPEECH, add_archive, offer
from tests.support.gateway import check_layout, phone_browser
from tests.support.recordings import tone
from tests.support.small_host import SmallHost

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with phone_browser() as running:
        yield running


def begin(host: SmallHost, phone: BrowserContext, text: str) -> Page:
    page = host.open_as(phone, "Ada")
    page.locator("#write").wait_for()
    hear_part(page)
    page.get_by_label("What is said").fill(text)
    return page


def test_a_text_outlasts_a_reload_and_a_wrong_tap(small_host: SmallHost, small_phone: BrowserContext) -> None:
    collection = small_host.create()
    first, second = add_archive(collection, 2)
    page = begin(small_host, small_phone, "wa <b>ngo")
    text = page.get_by_label("What is said")
    page.reload()
    expect(text).to_have_value("wa <b>ngo")
    hear_part(page)
    answer_part(page, "It has no words")
    assert [each.text for each in collection.state.texts.of(first).writings] == [""]

    text.fill("the second")
    check_layout(page, "recent-answers")
    page.locator("#recent").get_by_role("button", name="Undo").tap()
    expect(text).to_have_value("wa <b>ngo")
    page.get_by_role("button", name="Save my text").tap()
    expect(text).to_have_value("the second")
    shows(page, "#recent", "wa <b>ngo")
    assert [collection.state.texts.of(each).text for each in (first, second)] == ["wa <b>ngo", ""]


def test_a_text_is_mended_after_a_lost_answer_and_later(small_host: SmallHost, small_phone: BrowserContext) -> None:
    def lose_answer(route: Route) -> None:
        response = route.fetch()
        route.abort() if '"write"' in (route.request.post_data or "") else route.fulfill(response=response)

    collection = small_host.create()
    [clip] = add_archive(collection, 1)
    page = begin(small_host, small_phone, "mistkae")
    text, save = page.get_by_label("What is said"), page.get_by_role("button", name="Save my text")
    page.route("**/texts", lose_answer)
    save.tap()
    shows(page, "#write-status", "No answer came. Your text is kept here")
    page.unroute_all(behavior="wait")
    text.fill("mistake")
    answer_part(page, "Save my text")
    assert collection.state.texts.of(clip).text == "mistake"

    page.reload()
    page.locator("#recent").get_by_role("button", name="Change").tap()
    expect(text).to_have_value("mistake")
    text.fill("too late")
    parts.write_texts(collection, clip, {ORGANIZER: "decided"})
    save.tap()
    shows(page, "#write-status", "can no longer be changed. You had written: too late")


def test_a_writer_gets_another_collections_part_with_the_groups_letters(
    small_host: SmallHost, small_phone: BrowserContext
) -> None:
    finished, waiting = small_host.create("Finished", prompted=("text",)), small_host.create("Waiting")
    parts.write_texts(finished, *add_archive(finished, 1), {ORGANIZER: "done"})
    offer(finished, "Ɔkɔ wá")
    terms = {"title": "x", "license": "x", "consent": "x", "price_wei": 1, "columns": SPEECH, "max_items": 20}
    policy = CampaignPolicy.from_fields(instructions="Écrivez avec ŋ, ɛ.", **terms).to_json().decode()
    waiting.record(lambda _: [Round(campaign=2, network="x", sponsor="x", policy=policy, items_wanted=1, seconds=1)])
    add_archive(waiting, 1, "other.wav")

    page = small_host.open_as(small_phone, "Ada")
    page.locator("#write").tap()
    expect(page.locator("#part .letters button")).to_have_text(["á", "ŋ", "ɔ", "ɛ"])
    expect(page.locator("#writing-collection")).to_have_value("2")


def test_a_part_is_paused_and_moved_but_not_skipped(small_host: SmallHost, small_phone: BrowserContext) -> None:
    clip, file = files.encode_clip(tone(440, 20))
    recording = Archived(key=1, name="a.wav", source="a", parts=(ArchivePart(clip, 0, 20),), is_whole=True)
    parts.add_parts(small_host.create(), [recording], {clip: file})
    page = small_host.open_as(small_phone, "Ada")
    page.locator("#write").tap()
    play, player = page.locator("#part .play"), page.locator("audio")
    play.tap()
    page.wait_for_function("() => document.querySelector('audio').currentTime > 0.5")
    page.get_by_role("button", name="Pause").tap()
    expect(play).to_have_text("Play (20.0 s)")
    assert player.evaluate("(player) => player.paused && player.currentTime > 0.5")
    check_layout(page, "paused")

    page.get_by_label("Position in the recording").fill("19")
    play.tap()
    assert player.evaluate("(player) => player.currentTime") >= 19
    page.wait_for_function("() => document.querySelector('audio').ended")
    expect(play).to_have_text("Play (20.0 s)")
    expect(page.get_by_role("button", name="It has no words")).to_be_disabled()

    player.evaluate("(player) => { player.playbackRate = 16; }")
    play.tap()
    expect(page.get_by_role("button", name="It has no words")).to_be_enabled()
