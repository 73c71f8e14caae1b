"""People on a host's page: their links, a shared phone, a bad connection, and a campaign that closes too early."""

import io
import json
import re
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
from playwright.sync_api import Browser, BrowserContext, Page, Request, Route, expect

from harness.microphone import Microphone
from harness.phone_page import TIMEOUT_MS, join_page, new_phone, open_page, shows, submit
from hydra_node import Campaign, CampaignRequest
from hydra_node.chain.bindings.events import Committed, Revoked
from hydra_node.collection.state import Upload
from hydra_node.datasets import audio
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.gateway.translation import WORDS_FILE
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from tests.support.computers import eventually
from tests.support.firefox import Firefox, firefox
from tests.support.gateway import check_layout, phone_browser
from tests.support.hosting import Hosted, hosted
from tests.support.recordings import tone

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
LAN_ADDRESS = "192.0.2.1"  # without HTTPS, there is no service worker, and a phone picks files, which is quick
SENTENCES = [f"This is the sentence with the number {number}." for number in range(60)]
UPLOAD = re.compile(r"/data/submissions\?")
JARGON = re.compile(r"token|stake|\bgas\b|\bfee|gateway|wallet|HYDRA|0x[0-9a-fA-F]{6}")
ARRIVED = "The organizer has it"
UNSENT = "import('/static/data/unsent.js').then((module) => module.all.length)"
RECORD_EARLY_FORM = """
window.shownEarly = [];
new MutationObserver(() => {
  if (document.getElementById("data-title")?.textContent !== "") return;
  shownEarly.push(...["collect", "by-command"].filter((id) => document.getElementById(id)?.checkVisibility()));
}).observe(document, { subtree: true, attributes: true });
"""


def open_campaign(host: Hosted, folder: Path, sentences: list[str], **options: Any) -> Campaign:
    reference = folder / "mine"
    reference.mkdir(parents=True)
    rows = [f"{number}.wav,Example {number},north" for number in range(3)]
    (reference / "metadata.csv").write_text("\n".join(["file_name,text,dialect", *rows]))
    for number in range(len(rows)):
        (reference / f"{number}.wav").write_bytes(audio.encode(tone(200 + 50 * number, 1)))
    (folder / "sentences.txt").write_text("\n".join(sentences))
    request = CampaignRequest(
        reference=reference, prompts=folder / "sentences.txt", encoder="none", reward=200, **options
    )
    return host.owner.create_campaign(request)


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    """A host with one open campaign. A test that opens another one closes it again."""
    with hosted(tmp_path_factory.mktemp("host")) as running:
        open_campaign(running, tmp_path_factory.mktemp("campaign"), SENTENCES, title="Our voices")
        yield running


@pytest.fixture(scope="module")
def microphone(tmp_path_factory: pytest.TempPathFactory) -> Microphone:
    return Microphone(tmp_path_factory.mktemp("microphone") / "microphone.wav")


@pytest.fixture(scope="module")
def browser(microphone: Microphone) -> Iterator[Browser]:
    with phone_browser(f"--host-resolver-rules=MAP {LAN_ADDRESS} 127.0.0.1", *microphone.flags) as running:
        yield running


@pytest.fixture
def phone(browser: Browser) -> Iterator[BrowserContext]:
    """A phone whose pages must not throw, and must not put a link's secret into the URL of any request."""
    requests: list[Request] = []
    errors: list[str] = []
    context = new_phone(browser, permissions=["microphone"])
    context.on("request", lambda request: requests.append(request))  # noqa: PLW0108  Playwright takes no built-in
    context.on("weberror", lambda failure: errors.append(str(failure.error.stack)))
    yield context
    for each in browser.contexts:
        each.close()
    assert errors == []
    sent = [each.url.partition("#")[0] + each.headers.get("referer", "") for each in requests]
    secrets = {each.headers.get("authorization", "").removeprefix("Bearer ") for each in requests} - {""}
    assert [url for url in sent if re.search("class=|person=", url) or any(each in url for each in secrets)] == []


def on_lan(link: str) -> str:
    return link.replace("127.0.0.1", LAN_ADDRESS)


def tap(page: Page, name: str) -> None:
    page.get_by_role("button", name=name).tap()


def start(phone: BrowserContext, link: str, name: str, dialect: str = "") -> Page:
    page = join_page(phone, link, name)
    page.get_by_label("dialect").fill(dialect)
    tap(page, "Continue")
    return page


def add(page: Page, hertz: int) -> str:
    """Answer the current sentence with a tone from a file, and return the sentence."""
    sentence = page.locator("#prompt .cell").inner_text()
    count = page.locator("#items li").count()
    sound = audio.encode(tone(hertz, 1))
    page.get_by_label("Pick a recording").set_input_files({"name": "a", "mimeType": "audio/wav", "buffer": sound})
    shows(page, "#fields", "Play (1.0 s)")
    page.locator("#add").tap()
    shows(page, "#count", f"{count + 1} added")
    expect(page.locator("#fields .play")).to_have_count(0)
    return sentence


def enqueue(page: Page) -> None:
    page.locator("#consent").check()
    page.locator("#submit").tap()
    shows(page, "#count", "0 added")


def commits_of(host: Hosted, page: Page, items: int) -> list[int]:
    """Wait until the chain has this many items of the page's person, and return the size of each submission."""
    account = page.evaluate("import('/static/person.js').then((module) => module.currentAccount)")
    history = host.owner.session.reader.history

    def sizes() -> list[int]:
        history.refresh()
        return [each.item_count for each in history.find(Committed, contributor=account)]

    eventually(lambda: sum(sizes()) >= items, "commitment")
    return sizes()


def revocations(host: Hosted) -> int:
    history = host.owner.session.reader.history
    history.refresh()
    return len(history.find(Revoked))


def last_upload(host: Hosted) -> Upload:
    return host.folder.collections.all()[0].uploads()[-1]


def withdraw(page: Page) -> None:
    tap(page, "Withdraw")
    tap(page, "Yes, withdraw it")
    shows(page, "#submitted", "You have withdrawn")


def pitch(file: bytes) -> int:
    clip = audio.decode(file)
    return int(round(np.abs(np.fft.rfft(clip)).argmax() * audio.SAMPLE_RATE / len(clip), -1))


def test_a_person_records_loses_the_storage_and_withdraws_with_the_link(
    host: Hosted, browser: Browser, phone: BrowserContext, microphone: Microphone
) -> None:
    before = host.network.people()
    preview = open_page(phone, f"{host.page_link()}&computer=ignored")
    preview.locator("#join-name").fill("Ada")
    preview.locator("#join").tap()  # without consent
    check_layout(preview, "people-join")
    assert "#" not in preview.url
    assert host.network.people() == before

    page = start(phone, host.page_link(), "Ada")
    shows(page, "#person-state", "Once the organizer has confirmed you")
    link = page.get_by_role("textbox", name="Your personal link").input_value()
    assert link == host.network.person_link("Ada")
    microphone.record(page, tone(440, 1))
    page.locator("#fields .play").wait_for()
    check_layout(page, "people-recording")
    page.locator("#add").tap()
    shows(page, "#unsent-count", "Not sent yet: 1")
    submit(page)
    shows(page, "#unsent-count", "Nothing waits")
    shows(page, "#submitted", ARRIVED)
    expect(page.locator("#listening")).to_be_hidden()
    assert JARGON.findall(page.locator("body").inner_text()) == []

    # Her link has the host's old address, so she pastes it.
    later = open_page(new_phone(browser), on_lan(link.partition("#")[0]))
    later.get_by_label("Paste your personal link").fill(link)
    tap(later, "Open my link")
    tap(later, "Yes, I am Ada")
    assert commits_of(host, page, 1) == [1]
    withdrawn = revocations(host)
    withdraw(later)
    eventually(lambda: revocations(host) == withdrawn + 1, "revocation")
    check_layout(later, "people-withdrawn")
    page.reload()
    shows(page, "#submitted", "You have withdrawn")


def test_in_firefox_too_the_link_is_enough_to_withdraw(host: Hosted, tmp_path: Path) -> None:
    def press(tab: Firefox, name: str) -> None:
        tab.click(f"//button[normalize-space()='{name}']")

    with firefox(tmp_path / "first") as tab:
        tab.open(host.page_link())
        tab.type("//*[@id='join-name']", "Fola")
        tab.click("//*[@id='join-consent']")
        press(tab, "Join")
        press(tab, "Continue")
        press(tab, "Record")
        tab.find("//button[@class='recording']")
        tab.evaluate("new Promise((resolve) => setTimeout(resolve, 2000))")  # the length of the recording
        press(tab, "Speak now, then tap to stop")
        tab.find("//*[@id='fields']//button[contains(., 'Play')]")
        press(tab, "Add")
        tab.click("//*[@id='consent']")
        press(tab, "Submit")
        tab.find(f"//*[@id='submitted']//p[contains(., '{ARRIVED}')]")
        link = tab.evaluate("document.getElementById('person-link').value")

    assert not last_upload(host).withdrawn
    with firefox(tmp_path / "second") as tab:
        tab.open(link)
        for name in ("Yes, I am Fola", "Withdraw", "Yes, withdraw it"):
            press(tab, name)
        tab.find("//*[@id='submitted']//h4[contains(., 'You have withdrawn')]")
    assert last_upload(host).withdrawn


def test_two_people_share_a_phone(host: Hosted, phone: BrowserContext) -> None:
    link = on_lan(host.page_link())
    page = start(phone, link, "Bola", "northern")
    phone.route(UPLOAD, lambda route: route.fulfill(status=503, body="Busy."))
    add(page, 500)
    enqueue(page)
    shows(page, "#sending", "tries again by itself")
    kept = add(page, 600)

    people = host.network.people()
    page.goto(link)  # as after scanning the code again
    shows(page, "#known-people", "Go on as BolaNot sent yet: 2")
    check_layout(page, "people-shared")
    assert host.network.people() == people
    page.close()

    phone.unroute(UPLOAD)
    page = start(phone, link, "Chidi")
    shows(page, "#saved-groups", "No details given")
    eventually(lambda: page.evaluate(UNSENT) == 1, "upload of what Bola had submitted")
    shows(page, "#unsent-count", "Nothing waits")
    shows(page, "#count", "0 added")
    expect(page.locator("#submissions")).to_be_hidden()
    add(page, 700)

    page.goto(on_lan(host.network.person_link("Bola")))
    shows(page, "dialog[open]", "Are you Bola?")
    tap(page, "Go back")
    tap(page, "Go on as Chidi")
    tap(page, "Forget me")
    shows(page, "dialog[open]", "deletes 1 items that are not sent yet")
    tap(page, "Yes, forget")
    expect(page.locator("#known-people button")).to_have_text([re.compile("Bola")], timeout=TIMEOUT_MS)
    tap(page, "Go on as Bola")
    shows(page, "#saved-groups", "dialect: northern")
    shows(page, "#items", kept)
    shows(page, "#submitted", ARRIVED)
    assert commits_of(host, page, 1) == [1]


def test_switching_asks_first_if_the_page_could_not_load_again(host: Hosted, phone: BrowserContext) -> None:
    page = start(phone, on_lan(host.page_link()), "Алёна")
    page.locator("#prompt .cell").wait_for()
    phone.set_offline(True)
    tap(page, "Switch")
    tap(page, "Go back")
    add(page, 700)


def test_a_confirmed_person_can_listen_without_waiting_for_a_review(host: Hosted, phone: BrowserContext) -> None:
    page = start(phone, on_lan(host.page_link()), "Ерлан")
    shows(page, "#compute", "The organizer has to confirm you")
    # From here on, no review falls due by itself.
    phone.clock.set_fixed_time(page.evaluate("Date.now()") / 1000)
    host.network.confirm_people("Ерлан")
    expect(page.locator("#listening")).to_be_visible(timeout=TIMEOUT_MS)
    expect(page.locator("#person-state")).to_be_empty()


def test_a_replaced_link_keeps_the_drafts_and_a_removed_person_withdraws(host: Hosted, phone: BrowserContext) -> None:
    page = start(phone, on_lan(host.page_link()), "Dayo")
    add(page, 800)
    replacement = on_lan(host.network.person_link("Dayo", replace=True))
    enqueue(page)
    shows(page, "#person-state", "Your link no longer works")
    shows(page, "#unsent-count", "Not sent yet: 1")
    check_layout(page, "people-replaced")

    page.goto(replacement)
    shows(page, "#submitted", ARRIVED)
    assert "#" not in page.url
    drafted = add(page, 900)
    host.network.remove_person("Dayo")
    page.reload()
    shows(page, "#person-state", "The organizer has removed you")
    expect(page.locator("#data")).to_be_hidden()
    shows(page, "#leftovers", drafted)
    withdraw(page)
    check_layout(page, "people-removed")


def test_the_page_opens_and_records_offline_and_sends_one_submission_later(
    host: Hosted, phone: BrowserContext, microphone: Microphone
) -> None:
    page = start(phone, host.page_link(), "Efe")
    page.locator("#prompt .cell").wait_for()
    page.evaluate("navigator.serviceWorker.ready.then(() => {})")
    phone.set_offline(True)
    for count in (1, 2):
        page.reload()
        shows(page, "#data-note", "No connection")
        assert page.evaluate("crossOriginIsolated")
        microphone.record(page, tone(400 * count, 1))
        page.locator("#fields .play").wait_for()
        page.locator("#add").tap()
        enqueue(page)
        shows(page, "#unsent-count", f"Not sent yet: {count}")
    assert len(set(page.locator("#leftovers .cell").all_inner_texts())) == 2
    check_layout(page, "people-offline")

    phone.set_offline(False)
    shows(page, "#submitted", ARRIVED)
    shows(page, "#unsent-count", "Nothing waits")
    assert commits_of(host, page, 2) == [2]
    cached = page.evaluate(
        "caches.keys().then(async ([name]) => (await (await caches.open(name)).keys()).map((each) => each.url))"
    )
    assert page.url in cached
    assert all(re.fullmatch(r"http://[\d.:]+/(static/[\w/.-]+)?", url) for url in cached)


def test_a_closed_tab_a_lost_answer_and_full_storage_lose_and_repeat_nothing(
    host: Hosted, phone: BrowserContext
) -> None:
    page = start(phone, on_lan(host.page_link()), "Gina")
    page.evaluate("() => { IDBObjectStore.prototype.put = () => { throw new DOMException('QuotaExceededError'); }; }")
    sound = {"name": "a", "mimeType": "audio/wav", "buffer": audio.encode(tone(300, 1))}
    page.get_by_label("Pick a recording").set_input_files(sound)
    shows(page, "#fields", "Play")
    page.locator("#add").tap()
    shows(page, "#add-status", "could not store that")
    shows(page, "#fields", "Play")
    page.reload()

    asked: list[str] = []
    add(page, 900)
    page.route(
        UPLOAD, lambda route: route.fetch(url=route.request.url.replace(LAN_ADDRESS, "127.0.0.1"), headers=own(route))
    )
    with page.expect_request(UPLOAD):
        enqueue(page)  # the host takes it, but its answer never arrives
    page.on("request", lambda request: asked.append(request.url))
    add(page, 1000)
    enqueue(page)
    page.wait_for_timeout(15_000)  # longer than the pause between two polls
    assert asked == []
    url = page.url
    page.close()

    page = open_page(phone, url)
    shows(page, "#unsent-count", "Nothing waits")
    shows(page, "#submitted", f"{ARRIVED}. Items: 2.")
    assert commits_of(host, page, 2) == [1, 1]


def own(route: Route) -> dict[str, str]:
    """Return the headers with which the test repeats a request at the host's real address."""
    return {"Authorization": route.request.headers["authorization"]}


def test_unsent_recordings_outlast_their_campaign_and_keep_their_sentences(
    host: Hosted, phone: BrowserContext, tmp_path: Path
) -> None:
    first = open_campaign(host, tmp_path / "first", SENTENCES[:4], title="Monday")
    page = join_page(phone, on_lan(host.page_link()), "Hauwa")
    page.get_by_label("Campaign").select_option(label="Monday")
    tap(page, "Continue")
    # The host loses the first, the second is queued, and the third is a draft.
    page.route(UPLOAD, lambda route: route.fulfill(json={"id": "lost", "commitment": "0x01"}))
    page.route("**/data/given?*", lambda route: route.abort())
    failed = add(page, 500)
    submit(page)
    page.route(UPLOAD, lambda route: route.abort())
    queued = add(page, 700)
    enqueue(page)
    drafted = add(page, 900)
    first.cancel()
    page.unroute("**/data/given?*")
    shows(page, "#leftovers", "This campaign has closed")
    shows(page, "#unsent-count", "Not sent yet: 3")
    page.unroute_all()
    page.reload()
    page.locator("#leftovers .play").first.tap()
    page.wait_for_function("() => document.querySelector('audio').ended")

    with page.expect_download() as download:
        tap(page, "Save as a file")
    download.value.save_as(saved := tmp_path / download.value.suggested_filename)
    with tarfile.open(saved) as archive:
        files = {each.name: file.read() for each in archive if (file := archive.extractfile(each))}
    rows = map(json.loads, io.BytesIO(files["metadata.jsonl"]))
    assert {row["text"]: pitch(files[row["file_name"]]) for row in rows} == {failed: 500, queued: 700, drafted: 900}
    with open_table(saved, ReadOptions(), print) as table:
        assert "audio" in [column.kind for column in infer_columns(table)]

    terms = {"title": "Tuesday", "consent": "I agree on Tuesday too."}
    second = open_campaign(host, tmp_path / "second", ["Something new", drafted, "Another", failed], **terms)
    page.get_by_label("Campaign").select_option(label="Tuesday")
    page.get_by_role("button", name="Move to “Tuesday”").wait_for()
    check_layout(page, "people-unsent")
    tap(page, "Move to “Tuesday”")
    shows(page, "#count", "2 added")
    shows(page, "#unsent-status", "does not ask for them")
    expect(page.locator("#leftovers .cell")).to_have_text([queued])
    expect(page.get_by_label(terms["consent"])).not_to_be_checked()
    submit(page)
    shows(page, "#submitted", ARRIVED)
    second.cancel()
    second.export(tmp_path / "bought.parquet")
    bought = {
        row["text"]: pitch(row["audio"]["bytes"]) for row in pq.read_table(tmp_path / "bought.parquet").to_pylist()
    }
    assert (bought[failed], bought[drafted]) == (500, 900)
    assert queued not in bought


def test_a_page_says_why_it_stops_sending_once_the_last_campaign_closes(host: Hosted, phone: BrowserContext) -> None:
    page = start(phone, on_lan(host.page_link()), "李小龙")
    offer = page.evaluate("import('/static/request.js').then((module) => module.getJson('/data/campaigns'))")
    page.route(UPLOAD, lambda route: route.abort())
    add(page, 500)
    enqueue(page)
    shows(page, "#sending", "tries again")
    page.route("**/data/campaigns", lambda route: route.fulfill(json=offer | {"campaigns": []}))
    shows(page, "#leftovers", "This campaign has closed")
    expect(page.locator("#sending")).to_be_empty()
    page.reload()
    shows(page, "#leftovers", "This campaign has closed")


def test_what_a_campaign_has_no_room_for_stays_on_the_phone(host: Hosted, phone: BrowserContext) -> None:
    page = start(phone, on_lan(host.page_link()), "Ife")
    sentences = [add(page, hertz) for hertz in (500, 700, 900)]
    uploads: list[Request] = []
    page.on("request", lambda request: uploads.append(request) if UPLOAD.search(request.url) else None)

    def admit(route: Route) -> None:
        room = 1 if len(uploads) < 2 else 0
        route.fulfill(json={"room": room, "total_room": room})

    page.route("**/admission*", admit)
    submit(page)
    shows(page, "#admission", "no room for more")
    expect(page.locator("#leftovers .cell")).to_have_text(sentences[2:])
    shows(page, "#leftovers", "no room for these now")
    assert commits_of(host, page, 2) == [1, 1]

    page.unroute("**/admission*")  # as when the organizer raises the target
    page.reload()
    shows(page, "#submitted", f"{ARRIVED}. Items: 3.")


def test_no_form_is_shown_before_its_campaign(host: Hosted, phone: BrowserContext) -> None:
    phone.add_init_script(RECORD_EARLY_FORM)
    page = start(phone, host.page_link(), "Zainab")
    assert page.evaluate("shownEarly") == []


def test_a_phone_gets_the_new_files_of_its_host(host: Hosted, phone: BrowserContext, tmp_path: Path) -> None:
    page = start(phone, host.page_link(), "Juma")
    page.evaluate("navigator.serviceWorker.ready.then(() => {})")
    translation = tmp_path / "sw.json"
    translation.write_text(json.dumps({"language": "sw", "direction": "ltr", "words": {"Skip": "Ruka"}}))
    host.network.start(translation=translation)
    try:
        page.reload()
        shows(page, "#skip", "Ruka")
    finally:
        host.network.start(translation=WORDS_FILE)
