"""A speaker on a host's page loses no work, is told the truth about it, and can take it back."""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from playwright.sync_api import Browser, BrowserContext, Page, Route, expect

from harness.phone_page import TIMEOUT_MS, join_page, new_phone, open_page, shows, submit
from hydra_node import CampaignRequest
from hydra_node.datasets import audio
from hydra_node.gateway.translation import WORDS_FILE, Translation
from tests.browser.gateway.test_people import ARRIVED, SENTENCES, UPLOAD, add, enqueue, on_lan, pitch, tap
from tests.browser.gateway.test_people import browser as browser  # noqa: PLC0414
from tests.browser.gateway.test_people import microphone as microphone  # noqa: PLC0414
from tests.browser.gateway.test_people import phone as phone  # noqa: PLC0414
from tests.support.gateway import check_layout
from tests.support.hosting import Hosted, hosted
from tests.support.recordings import tone

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
COLLECTION = 1
GIVEN = "#submitted article > div > .given > li"
LISTING = re.compile(r"/data/given\?")
KEEP_PLAYED = """
const { createObjectURL } = URL;
URL.createObjectURL = (blob) => createObjectURL((window.played = blob));
"""
PLAYED = "played.arrayBuffer().then((buffer) => [...new Uint8Array(buffer)])"
STORE_AS_0_6_0 = """async () => {
  const { get, set, setMany, delMany, keys, values, createStore } = await import("/static/vendor/idb-keyval.js");
  const store = createStore("hydra-unsent", "items");
  const offer = await get("campaigns");
  const [queued, failed] = (await values(store)).map(({ id, cells, prompt, campaign, account, draft }) => {
    const { prompts_version, ...described } = campaign;
    const { version, ...asked } = prompt;
    return { id, cells, prompt: asked, campaign: described, account, draft, stage: "queued", refusal: "" };
  });
  await delMany(await keys());
  await delMany([failed.id], store);
  await setMany([[queued.id, queued]], store);
  await set("campaigns", { ...offer, campaigns: [queued.campaign] });
  const { account, draft, campaign } = failed;
  const record = { account, draft, campaign: campaign.number, title: campaign.title, count: 1, time: 1, items: [[]] };
  await set("records", [{ ...record, id: "1", commitment: "0x01", isReceived: true }]);
  await set("kept 0x01", [failed]);
}"""
NOTE_WITHDRAWAL_AS_0_6_0 = """async () => {
  const { update } = await import("/static/vendor/idb-keyval.js");
  await update("records", ([latest, ...others]) => [{ ...latest, isWithdrawn: true }, ...others]);
}"""


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    """A host that collects sentences under the default title and consent, as its organizer's page would."""
    sentences = tmp_path_factory.mktemp("campaign") / "sentences.txt"
    sentences.write_text("\n".join(SENTENCES))
    with hosted(tmp_path_factory.mktemp("host")) as running:
        running.owner.create_campaign(CampaignRequest(prompts=sentences, hours=1, reward=200))
        yield running


def join(host: Hosted, phone: BrowserContext, name: str) -> Page:
    page = join_page(phone, on_lan(host.page_link()), name)
    page.locator("#prompt .cell").wait_for()
    return page


def take(page: Page, hertz: int) -> str:
    """Answer the current sentence without adding the answer, and return the sentence."""
    sound = {"name": "a", "mimeType": "audio/wav", "buffer": audio.encode(tone(hertz, 1))}
    page.get_by_label("Pick a recording").set_input_files(sound)
    shows(page, "#fields", "Play (1.0 s)")
    return sentence_of(page)


def sentence_of(page: Page) -> str:
    return page.locator("#prompt .cell").inner_text()


def poll_now(page: Page) -> None:
    page.evaluate("dispatchEvent(new Event('hydra-confirmed'))")


def lists(page: Page, sentences: list[str]) -> None:
    """Wait until the page lists exactly these sentences as given, the latest first."""
    expect(page.locator(f"{GIVEN} .cell")).to_have_text(sentences, timeout=TIMEOUT_MS)


def held_by(host: Hosted, name: str) -> list[str]:
    """Return the sentences of the recordings that the host's collection has from a person."""
    with host.network._people() as book:
        account = book.named(name).account
    collection = host.folder.collections.get(COLLECTION)
    assert collection is not None
    uploads = [each for each in collection.uploads() if each.received.contributor == account]
    return sorted(row["text"] for each in uploads for row in each.rows if row)


def open_own_link(host: Hosted, browser: Browser, name: str) -> Page:
    other = new_phone(browser)
    other.add_init_script(KEEP_PLAYED)
    page = open_page(other, on_lan(host.network.person_link(name)))
    tap(page, f"Yes, I am {name}")
    return page


def withdraw_one(page: Page, sentence: str) -> None:
    page.locator(GIVEN, has_text=sentence).get_by_role("button", name="Withdraw").tap()
    shows(page, "dialog[open]", "Older backups, downloads and trained models cannot be recalled")
    tap(page, "Yes, withdraw it")


def test_a_repeated_join_succeeds_and_the_first_screen_has_the_sentence(host: Hosted, phone: BrowserContext) -> None:
    def lose_answer(route: Route) -> None:
        route.fetch()
        route.abort()

    page = open_page(phone, host.page_link())
    page.route("**/people", lose_answer, times=1)
    page.locator("#join-name").fill("Ada")
    page.locator("#join-consent").check()
    page.locator("#join").tap()
    shows(page, "#join-status", "cannot be reached")
    page.locator("#join").tap()
    expect(page.locator("#prompt .cell")).to_be_in_viewport(ratio=1, timeout=TIMEOUT_MS)
    for button in ("Record", "Add"):
        expect(page.get_by_role("button", name=button, exact=True)).to_be_in_viewport(ratio=1)
    expect(page.locator("#compute")).to_be_hidden()
    expect(page.locator("#person-link")).to_be_visible()
    assert page.locator("#person-link").input_value() == host.network.person_link("Ada")
    check_layout(page, "speakers-first")


def test_a_recording_that_is_not_added_outlasts_a_reload_and_is_submitted(host: Hosted, phone: BrowserContext) -> None:
    page = join(host, phone, "Bola")
    take(page, 400)
    shows(page, "#unsent-count", "Not sent yet: 1")
    tap(page, "Skip")
    shows(page, "#unsent-count", "Nothing waits")

    first = take(page, 500)
    shows(page, "#unsent-count", "Not sent yet: 1")
    page.reload()
    shows(page, "#fields", "Play (1.0 s)")
    assert sentence_of(page) == first
    page.locator("#add").tap()
    expect(page.locator("#prompt .cell")).not_to_have_text(first)
    second = take(page, 600)
    submit(page)
    lists(page, [second, first])
    shows(page, "#unsent-count", "Nothing waits")
    assert held_by(host, "Bola") == sorted([first, second])


def test_a_removed_clip_is_asked_for_again(host: Hosted, phone: BrowserContext) -> None:
    page = join(host, phone, "Chidi")
    first, second = add(page, 500), add(page, 600)
    tap(page, "Remove item 2")
    expect(page.locator("#prompt .cell")).to_have_text(second)
    take(page, 700)
    tap(page, "Remove item 1")
    shows(page, "#count", "0 added")
    assert sentence_of(page) == second, "the sentence of a recording does not change under it"
    page.locator("#add").tap()
    expect(page.locator("#prompt .cell")).to_have_text(first)


def test_two_tabs_never_answer_one_sentence(host: Hosted, phone: BrowserContext) -> None:
    one = join(host, phone, "Dayo")
    two = open_page(phone, one.url)
    read = [take(one, 500), take(two, 600)]
    for count, page in enumerate((one, two), 1):
        page.locator("#add").tap()
        shows(one, "#count", f"{count} added")
    expect(two.locator("#fields .play")).to_have_count(0)
    read += [add(two, 700), take(one, 800)]
    shows(two, "#unsent-count", "Not sent yet: 4")

    three = open_page(phone, one.url)  # which cannot know whether the first has crashed
    shows(three, "#fields", "Play (1.0 s)")
    expect(one.locator("#prompt .cell")).not_to_have_text(read[3])
    expect(one.locator("#fields .play")).to_have_count(0)
    submit(three)
    assert held_by(host, "Dayo") == sorted(set(read)) and len(set(read)) == 4


@pytest.mark.parametrize(
    ("status", "kind", "body"),
    [(502, "text/html", "<h1>Bad Gateway</h1>"), (502, "text/plain", "error code: 502"), (503, "text/plain", "")],
)
def test_a_proxy_without_its_host_is_no_connection(
    host: Hosted, phone: BrowserContext, status: int, kind: str, body: str
) -> None:
    page = join(host, phone, f"Efe {len(body)}")
    page.route(re.compile("/(data|people)/"), lambda route: route.fulfill(status=status, content_type=kind, body=body))
    poll_now(page)
    expect(page.locator("#data-note")).to_have_text("No connection. You can go on, and the page sends later.")
    sentence = add(page, 500)
    enqueue(page)
    page.unroute_all()
    poll_now(page)
    lists(page, [sentence])
    expect(page.locator("#data-note")).to_be_empty()


def test_the_counts_are_this_persons_and_tell_queued_items_from_a_draft(host: Hosted, phone: BrowserContext) -> None:
    phone.route(UPLOAD, lambda route: route.abort())
    page = join(host, phone, "Fola")
    queued = [add(page, 500), add(page, 600)]
    enqueue(page)
    add(page, 700)
    shows(page, "#unsent-count", "Not sent yet: 3")
    shows(page, "#unsent-draft", "Waiting for your tap on Add or Submit: 1")
    shows(page, "#leftovers", "Items: 2. These are sent by themselves")
    expect(page.locator("#leftovers .cell")).to_have_text(queued)
    check_layout(page, "speakers-counts")
    page.close()

    page = join(host, phone, "Gina")
    shows(page, "#unsent-count", "Nothing waits")
    expect(page.locator("#unsent")).to_be_hidden()


def test_the_default_title_and_consent_are_translated(host: Hosted, phone: BrowserContext) -> None:
    words = {each: re.sub(r"(\{\w+\})|[A-Za-z]", r"\1ж", each) for each in Translation.load(WORDS_FILE).words}
    module = f"export default {json.dumps({'language': 'ru', 'direction': 'ltr', 'words': words})};"
    phone.route("**/translation.js", lambda route: route.fulfill(body=module, content_type="text/javascript"))
    page = join(host, phone, "Жанна")
    for count in (1, 2):
        sound = {"name": "a", "mimeType": "audio/wav", "buffer": audio.encode(tone(400 * count, 1))}
        page.locator("#fields input").set_input_files(sound)
        page.locator("#fields .play").wait_for()
        page.locator("#add").tap()
        expect(page.locator("#fields .play")).to_have_count(0)
        if count == 1:
            submit(page, "ж")
            page.locator(GIVEN).wait_for()
    expect(page.locator("#consent-text")).to_be_visible()
    shown = re.sub(r"This is the sentence with the number|LicenseRef\S*", "", page.locator("body").inner_text())
    assert re.findall("[A-Za-z]+", shown) == []


def test_in_another_browser_a_person_hears_withdraws_and_undoes(
    host: Hosted, browser: Browser, phone: BrowserContext
) -> None:
    page = join(host, phone, "Hauwa")
    first, second, third = (add(page, hertz) for hertz in (500, 700, 900))
    submit(page)

    other = open_own_link(host, browser, "Hauwa")
    lists(other, [third, second, first])
    shows(other, "#submitted h3", "Sentences to read aloud")
    other.locator(GIVEN, has_text=second).get_by_role("button", name="Play").tap()
    other.wait_for_function("() => document.querySelector('audio').ended")
    assert pitch(bytes(other.evaluate(PLAYED))) == 700

    withdraw_one(other, second)
    lists(other, [third, first])
    shows(other, ".withdrawn", second)
    assert held_by(host, "Hauwa") == sorted([first, third])
    check_layout(other, "speakers-withdrawn")
    tap(other, "Withdraw all of these")
    tap(other, "Yes, withdraw them")
    shows(other, ".withdrawn", "You have withdrawn: 3")
    assert held_by(host, "Hauwa") == []

    tap(other, "Undo all")
    expect(other.locator(GIVEN)).to_have_count(3)
    assert held_by(host, "Hauwa") == sorted([first, second, third])
    assert other.page_errors() == []


def test_a_page_repeats_a_withdrawal_that_its_host_has_lost_but_none_that_was_undone(
    host: Hosted, browser: Browser, phone: BrowserContext
) -> None:
    def listing() -> Any:
        return page.evaluate("import('/static/request.js').then((module) => module.getJson('/data/given'))")

    def load_with(answer: Any) -> list[Any]:
        """Return the withdrawals that a visit sends if the host first answers as an older backup would."""
        sent: list[Any] = []
        page.route(LISTING, lambda route: route.fulfill(json=answer), times=1)

        def note(route: Route) -> None:
            sent.append(route.request.post_data_json)
            route.fallback()

        page.route("**/given/withdraw", note)
        with page.expect_response(LISTING):
            page.reload()
        page.evaluate("import('/static/data/given.js').then((module) => module.refreshGiven())")
        page.unroute_all()
        return sent

    page = join(host, phone, "Ife")
    first, second = add(page, 500), add(page, 700)
    submit(page)
    lists(page, [second, first])
    before = listing()
    key = before["collections"][0]["uploads"][0]["items"][0]["key"]

    phone.set_offline(True)
    withdraw_one(page, first)
    shows(page, "#submitted", "Being withdrawn: 1")
    phone.set_offline(False)
    shows(page, ".withdrawn", first)
    assert load_with(before) == [{"collection": COLLECTION, "names": [key]}]

    other = open_own_link(host, browser, "Ife")
    tap(other, "Undo")
    expect(other.locator(GIVEN)).to_have_count(2)
    assert load_with(listing()) == []
    assert load_with(before) == []
    assert held_by(host, "Ife") == sorted([first, second])


def test_what_0_6_0_has_stored_is_sent_and_its_withdrawals_are_repeated(host: Hosted, phone: BrowserContext) -> None:
    page = join(host, phone, "Juma")
    queued, failed = add(page, 500), add(page, 700)
    url = page.url
    page.goto(f"{url}static/icon.svg")
    page.evaluate(STORE_AS_0_6_0)
    page.goto(url)
    lists(page, [queued])
    shows(page, "#items", failed)
    shows(page, "#refusals", "Submit them again")
    submit(page)
    lists(page, [failed, queued])

    page.evaluate(NOTE_WITHDRAWAL_AS_0_6_0)
    page.reload()
    shows(page, ".withdrawn", failed)
    assert held_by(host, "Juma") == [queued]


def test_changed_sentences_replace_the_stored_ones_and_a_withdrawn_one_is_offered_again(
    host: Hosted, phone: BrowserContext
) -> None:
    collection = host.owner.collection(COLLECTION)
    page = join(host, phone, "Kemi")
    mistaken = sentence_of(page)
    [index] = (each.index for each in collection.sentences() if each.text == mistaken)
    collection.correct_sentence(index, "A corrected sentence.")
    expect(page.locator("#prompt .cell")).not_to_have_text(mistaken, timeout=TIMEOUT_MS)

    recorded = take(page, 500)
    offered = [each.index for each in collection.sentences() if not each.is_retired]
    collection.add_sentences(["The only new sentence."])
    try:
        with page.expect_response(lambda each: "/prompts?" in each.url and len(each.json() or []) == 1):
            collection.retire_sentences(offered)
            poll_now(page)
        assert sentence_of(page) == recorded
        page.locator("#add").tap()
        expect(page.locator("#prompt .cell")).to_have_text("The only new sentence.")
        submit(page)
        assert held_by(host, "Kemi") == [recorded]

        last = add(page, 700)
        enqueue(page)
        shows(page, "#no-prompt", "You have answered or skipped everything")
        withdraw_one(page, last)
        expect(page.locator("#prompt .cell")).to_have_text(last, timeout=TIMEOUT_MS)
        tap(page, "Undo")
        shows(page, "#no-prompt", "You have answered or skipped everything")
    finally:
        collection.restore_sentences(offered)


def test_queued_recordings_are_sent_when_their_collection_reopens(host: Hosted, phone: BrowserContext) -> None:
    collection = host.owner.collection(COLLECTION)
    page = join(host, phone, "Lola")
    page.route(UPLOAD, lambda route: route.abort())
    sentence = add(page, 500)
    enqueue(page)
    collection.close()
    shows(page, "#leftovers", "These are sent by themselves if it opens again")
    page.unroute_all()
    page.reload()
    collection.reopen()
    lists(page, [sentence])
    shows(page, "#submitted", ARRIVED)
    shows(page, "#unsent-count", "Nothing waits")


def test_a_recording_keeps_its_sentence_if_the_host_has_given_the_index_to_another(
    host: Hosted, phone: BrowserContext
) -> None:
    """That happens to a sentence that was added after the backup which the host has restored."""

    def shift_indices(route: Route) -> None:
        prompts = route.fetch().json()
        route.fulfill(json=[each | {"index": (each["index"] + 1) % len(SENTENCES)} for each in prompts])

    phone.route(re.compile(r"/prompts\?"), shift_indices)
    page = join_page(phone, host.page_link(), "Shifted")
    page.locator("#prompt .cell").wait_for()
    sentence = add(page, 450)
    submit(page)
    assert held_by(host, "Shifted") == [sentence]
