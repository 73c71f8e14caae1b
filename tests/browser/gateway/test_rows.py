"""Phones give speech, answers, labels and table rows to the campaigns of a hosted network, also from right to left."""

import io
import itertools
import json
import re
import shutil
import string
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
from PIL import Image
from playwright.sync_api import Browser, BrowserContext, Page, Route, expect

from harness.microphone import Microphone
from harness.phone_page import TIMEOUT_MS, join_page, new_phone, open_page, shows, submit
from hydra_node import Campaign, CampaignRequest
from hydra_node.chain.bindings.events import Revoked
from hydra_node.datasets import audio
from hydra_node.gateway.translation import WORDS_FILE, Translation
from tests.browser.gateway.test_people import commits_of
from tests.support.browser_wallet import BrowserWallet
from tests.support.computers import eventually
from tests.support.gateway import check_layout, phone_browser
from tests.support.hosting import Hosted, hosted

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
LAN_ADDRESS = "192.0.2.1"  # mapped to loopback, but no secure context
ARABIC = Path(__file__).with_name("arabic.json")
DRAFT_CLIP = """async () => {
  const { all } = await import("/static/data/unsent.js");
  return [...all.at(-1).cells.get("audio")];
}"""
DRAFT_CELLS = """async () => {
  const { all } = await import("/static/data/unsent.js");
  return all.map(({ cells }) => [...cells.values()]);
}"""
ALL_WORDS = """() => {
  const page = document.documentElement.cloneNode(true);
  for (const data of page.querySelectorAll("noscript, code, #campaign option")) data.remove();
  const names = [...page.querySelectorAll("[aria-label], [alt]")].map((each) => each.ariaLabel ?? each.alt);
  return [page.textContent, ...names].join(" ");
}"""
NAMES = (f"ش{number}" for number in itertools.count())  # a host takes each name once


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with hosted(tmp_path_factory.mktemp("host")) as running:
        yield running


@pytest.fixture
def microphone(tmp_path: Path) -> Microphone:
    return Microphone(tmp_path / "microphone.wav")


@pytest.fixture
def browser(microphone: Microphone) -> Iterator[Browser]:
    with phone_browser(f"--host-resolver-rules=MAP {LAN_ADDRESS} 127.0.0.1", *microphone.flags) as running:
        yield running


def write(file: Path, *lines: str) -> Path:
    file.parent.mkdir(exist_ok=True)
    file.write_text("\n".join(lines), encoding="utf-8")
    return file


def tone(hertz: int, seconds: int = 1) -> audio.Clip:
    phases = 2 * np.pi * hertz * np.arange(seconds * audio.SAMPLE_RATE) / audio.SAMPLE_RATE
    return (8000 * np.sin(phases)).astype(np.int16)


def invite(host: Hosted, reference: Path, **options: Any) -> tuple[Campaign, str]:
    """Open a campaign, and return it with the class's link."""
    campaign = host.owner.create_campaign(CampaignRequest(reference=reference, reward=200, **options))
    return campaign, host.page_link()


def join(phone: BrowserContext, link: str, campaign: Campaign) -> Page:
    """Join as a new person, and choose a campaign. The newest comes first, once the page offers it."""
    page = join_page(phone, link, next(NAMES))
    page.locator(f"#campaign:is([data-numbers='{campaign.number}'], [data-numbers^='{campaign.number},'])").wait_for(
        state="attached"
    )
    page.locator("#campaign").select_option(index=0, force=True)
    return page


def invite_to_read(
    host: Hosted, folder: Path, group: str, sentences: list[str], **options: Any
) -> tuple[Campaign, str]:
    rows = [f"{number}.wav,{sentence},ب" for number, sentence in enumerate(sentences)]
    reference = write(folder / "mine" / "metadata.csv", f"file_name,text,{group}", *rows).parent
    for number in range(len(sentences)):
        (reference / f"{number}.wav").write_bytes(audio.encode(tone(200 + 50 * number)))
    return invite(host, reference, prompts=write(folder / "sentences.txt", *sentences), encoder="none", **options)


def tap(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).tap()


def submit_and_buy(page: Page, campaign: Campaign, folder: Path) -> list[dict[str, Any]]:
    """Submit the draft, close the campaign, and return the rows of its dataset."""
    submit(page)
    shows(page, "#submitted", "The organizer has it")
    campaign.cancel()
    campaign.export(folder / "bought.parquet")
    return pq.read_table(folder / "bought.parquet").drop_columns(["contributor_id", "review_result"]).to_pylist()


def test_a_recording_is_heard_redone_and_sent_once_over_a_bad_link(
    host: Hosted, browser: Browser, microphone: Microphone, tmp_path: Path
) -> None:
    campaign, link = invite_to_read(host, tmp_path, "dialect", ["Good morning", "It rains today", "See you soon"])
    page = join(new_phone(browser, permissions=["microphone"]), link, campaign)
    page.get_by_label("dialect").fill("northern")
    for term in ("Your voice can identify you", "It is only for this group"):
        expect(page.get_by_text(term)).to_be_visible()
    check_layout(page, "rows-groups")
    tap(page, "Continue")
    skipped = page.locator("#prompt .cell").inner_text()
    tap(page, "Record")
    page.locator(".recording").wait_for()
    tap(page, "Skip")
    expect(page.locator("#prompt")).not_to_have_text(skipped)
    page.get_by_role("button", name="Record", exact=True).wait_for()
    microphone.record(page, tone(0))
    shows(page, "#add-status", "Nothing can be heard")
    tap(page, "Add")
    shows(page, "#add-status", "Make a recording first")

    microphone.record(page, tone(900))
    page.locator("#fields .play").tap()
    page.wait_for_function("() => document.querySelector('audio').ended")
    microphone.record(page, tone(440))
    tap(page, "Add")
    shows(page, "#count", "1 added")
    clip = page.evaluate(DRAFT_CLIP)
    assert np.abs(np.fft.rfft(clip)).argmax() * audio.SAMPLE_RATE / len(clip) == pytest.approx(440, abs=10)

    page.reload()
    shows(page, "#saved-groups", "dialect: northern")
    assert page.evaluate(DRAFT_CLIP) == clip

    def lose_answer(route: Route) -> None:
        route.fetch()
        route.abort()

    page.context.route(re.compile(r"/data/submissions\?"), lose_answer, times=1)
    submit(page)
    shows(page, "#submitted", "The organizer has it")
    shows(page, "#count", "0 added")
    assert commits_of(host, page, 1) == [1]
    assert page.page_errors() == []


def test_without_https_a_phone_picks_a_file(host: Hosted, browser: Browser, tmp_path: Path) -> None:
    campaign, link = invite_to_read(host, tmp_path, "dialect", ["Good evening", "It snows today"])
    page = join(new_phone(browser, color_scheme="dark"), link.replace("127.0.0.1", LAN_ADDRESS), campaign)
    tap(page, "Continue")
    page.get_by_text("no HTTPS").wait_for()

    def pick(content: bytes) -> None:
        page.get_by_label("Pick a recording").set_input_files(
            {"name": "a.wav", "mimeType": "audio/wav", "buffer": content}
        )

    pick(b"no sound")
    shows(page, "#add-status", "cannot read the recording")
    pick(audio.encode(tone(440, seconds=29)))
    shows(page, "#add-status", "can last up to")
    pick(audio.encode(tone(440)))
    shows(page, "#fields", "Play (1.0 s)")
    check_layout(page, "rows-plain-http")
    tap(page, "Add")
    shows(page, "#count", "1 added")
    assert np.abs(page.evaluate(DRAFT_CLIP) - tone(440)).max() <= 1
    submit(page)


def test_a_phone_warns_of_silence_and_clipping_and_may_keep_the_clip(
    host: Hosted, browser: Browser, microphone: Microphone, tmp_path: Path
) -> None:
    campaign, link = invite_to_read(host, tmp_path, "dialect", ["Good night", "It is windy"])
    page = join(new_phone(browser, permissions=["microphone"]), link, campaign)
    tap(page, "Continue")
    warning = page.locator("#fields").get_by_role("status")
    syllables = tone(440) * np.abs(np.sin(np.linspace(0, 3 * np.pi, audio.SAMPLE_RATE)))
    microphone.record(page, syllables.astype(np.int16))
    page.locator("#fields .play").wait_for()
    expect(warning).to_have_count(1)
    assert warning.text_content() == ""

    hiss = np.random.default_rng(0).normal(0, 500, 3 * audio.SAMPLE_RATE)
    microphone.record(page, hiss.astype(np.int16))
    shows(page, "#fields", "can hardly be heard")
    microphone.record(page, (20 * syllables).clip(-32_768, 32_767).astype(np.int16))
    shows(page, "#fields", "too loud")
    check_layout(page, "rows-warning")
    tap(page, "Add")
    shows(page, "#count", "1 added")
    expect(page.locator("#fields")).not_to_contain_text("too loud")


def test_an_answer_reaches_the_dataset_with_its_question(host: Hosted, browser: Browser, tmp_path: Path) -> None:
    reference = write(tmp_path / "answers.csv", "prompt,completion", "When do you sow maize?,After the first rains.")
    prompts = write(tmp_path / "questions.csv", "prompt", "When do you pick <b>mangoes</b>?")
    campaign, link = invite(host, reference, prompts=prompts, encoder="none", language_model="none")
    page = join(new_phone(browser), link, campaign)
    shows(page, "#prompt", "<b>mangoes</b>")
    page.get_by_role("textbox", name="Answer").fill("In December,\nwhen they are ripe.")
    page.reload()
    expect(page.get_by_role("textbox", name="Answer")).to_have_value("In December,\nwhen they are ripe.")
    check_layout(page, "rows-answer")
    tap(page, "Add")
    shows(page, "#no-prompt", "answered or skipped everything")
    row = {"prompt": "When do you pick <b>mangoes</b>?", "completion": "In December,\nwhen they are ripe."}
    assert row in submit_and_buy(page, campaign, tmp_path)


def test_a_posted_photo_is_labeled(host: Hosted, browser: Browser, tmp_path: Path) -> None:
    for name, color in [("known/ripe", "red"), ("known/unripe", "green"), ("unknown", "lime")]:
        (tmp_path / name).mkdir(parents=True)
        Image.new("RGB", (32, 48), color).save(tmp_path / name / "fruit.png")
    campaign, link = invite(host, tmp_path / "known", prompts=tmp_path / "unknown", encoder="none")
    page = join(new_phone(browser), link, campaign)
    tap(page, "Add")
    shows(page, "#add-status", "is missing")
    page.get_by_role("radio", name="unripe").check()
    check_layout(page, "rows-label")
    tap(page, "Add")
    shows(page, "#count", "1 added")

    rows = submit_and_buy(page, campaign, tmp_path)
    labels = {Image.open(io.BytesIO(row["image"]["bytes"])).getpixel((0, 0)): row["label"] for row in rows}
    assert labels[0, 255, 0] == labels[0, 128, 0] != labels[255, 0, 0]
    expect(page.locator("#submitted li", has_text="unripe").get_by_role("img")).to_be_visible(timeout=TIMEOUT_MS)
    check_layout(page, "rows-given")


def test_a_table_row_is_exact_and_is_withdrawn_from_another_phone(
    host: Hosted, browser: Browser, tmp_path: Path
) -> None:
    grams = np.random.default_rng(0).integers(300_000_000, 500_000_000, 40)
    lines = [f"{each},{['Lima', 'Pune'][n // 20]},{['late', 'punctual'][n % 2]}" for n, each in enumerate(grams)]
    campaign, link = invite(host, write(tmp_path / "ships.csv", "grams,city,label", *lines))
    page = join(new_phone(browser), link, campaign)
    page.get_by_label("grams").fill("397317001")
    page.get_by_label("city").fill("Lima")
    page.get_by_role("radio", name="late").check()
    tap(page, "Add")
    check_layout(page, "rows-table")
    assert 397317001 in [row["grams"] for row in submit_and_buy(page, campaign, tmp_path)]
    page.reload()
    shows(page, "#submitted", "of 1 accepted")
    own_link = page.locator("#person-link").input_value()

    host.network.stop()
    (relayed,) = (host.folder.path / "page").rglob("relayed")
    shutil.rmtree(relayed)  # as the gateway does after a month
    host.network.start()
    later = open_page(new_phone(browser), own_link)
    later.get_by_role("button", name="Yes, I am").tap()
    tap(later, "Withdraw")
    check_layout(later, "rows-withdraw")
    tap(later, "Yes, withdraw it")
    shows(later, "#submitted", "You have withdrawn")
    page.reload()
    shows(page, "#submitted", "You have withdrawn")
    history = host.owner.session.reader.history

    def is_revoked() -> bool:
        history.refresh()
        return len(history.find(Revoked, job_id=campaign.number)) == 1

    eventually(is_revoked, "revocation")


def test_typed_cells_are_read_as_they_were_meant(host: Hosted, browser: Browser, tmp_path: Path) -> None:
    lines = [f"2024-03-{n * 7 % 28 + 1:02},{n * 17 % 41}.5,{['Lima', 'Pune'][n // 20]},c{n % 2}" for n in range(40)]
    campaign, link = invite(host, write(tmp_path / "birds.csv", "seen,length,city,label", *lines))
    page = join(new_phone(browser), link, campaign)

    def add(length: str) -> None:
        page.get_by_label("seen", exact=True).fill("2024-04-01")
        page.get_by_label("length").clear()
        page.get_by_label("length").press_sequentially(length)
        page.get_by_label("city").fill("lima")
        page.get_by_role("radio", name="c0").check()
        tap(page, "Add")

    for length, refusal in [("4,725", "either 4725 or 4.725"), ("4x7", "not valid"), ("9" * 17, "too many digits")]:
        add(length)
        shows(page, "#add-status", refusal)
    for count, (length, meant) in enumerate([("47,3", "47.3"), ("-\u0669\u066b\u0662", "-9.2")], start=1):
        add(length)
        shows(page, "#count", f"{count} added")
        row = page.locator("#items li", has_text=meant)
        expect(row.locator(".cell div")).to_have_text(["2024-04-01", meant, "Lima"])
    check_layout(page, "rows-typed")


def test_rows_are_pasted_or_picked_and_doubtful_cells_are_named(host: Hosted, browser: Browser, tmp_path: Path) -> None:
    rows = [f"{3000 + 10 * n}.5,{('Dream', 'Biscoe')[n % 2]},{('Adelie', 'Gentoo')[n % 3 % 2]}" for n in range(40)]
    campaign, link = invite(host, write(tmp_path / "penguins.csv", "mass,island,label", *rows))
    page = join(new_phone(browser), link, campaign)
    fields, pasted = page.locator("#fields"), page.get_by_label("Rows from a spreadsheet")
    fields.get_by_label("mass").fill("1e30")
    fields.get_by_label("island").fill("Draem")
    fields.get_by_label("Gentoo").check()
    for _ in range(2):
        shows(page, "#fields", "1e+30 is far from all examples")
        shows(page, "#fields", "no example has “Draem”")
        expect(fields.get_by_label("Gentoo")).to_be_checked()
        page.reload()

    page.get_by_text("Many rows at once").tap()
    pasted.fill("3100,5\tdream\tAdelie\n3200\tBiscoe\tEmperor\n\n1e30\tDream\tGentoo\n3300\tDream\n")
    tap(page, "Add these rows")
    shows(page, "#add-status", "Item 2: For “mass”, 1e+30 is far")
    shows(page, "#add-status", "A row has 2 values instead of 3")
    check_layout(page, "rows-pasted")
    page.reload()
    expect(pasted).to_have_value("3200\tBiscoe\tEmperor\n3300\tDream")
    pasted.fill("")
    file = write(
        tmp_path / "more.csv", "\ufeffLabel,note,island,mass", 'Gentoo,"a, ""b""\nc",Biscoe,3400', "Adelie,,Dream,3050"
    )
    page.get_by_label("Pick a CSV file").set_input_files(file)
    shows(page, "#count", "4 added")
    tap(page, "Remove item 2")
    shows(page, "#count", "3 added")
    drafted = [[3100.5, "Dream", "Adelie"], [3400, "Biscoe", "Gentoo"], [3050, "Dream", "Adelie"]]
    assert page.evaluate(DRAFT_CELLS) == drafted
    submit(page)
    assert page.page_errors() == []


def test_a_hosts_page_has_nothing_of_wallets(host: Hosted, browser: Browser, tmp_path: Path) -> None:
    campaign, link = invite_to_read(host, tmp_path, "dialect", ["Good day", "It is warm"])
    wallet = BrowserWallet()
    page = join(wallet.install(new_phone(browser)), link, campaign)
    tap(page, "Continue")
    page.evaluate("for (const each of document.querySelectorAll('details')) each.open = true")
    assert re.findall(r"(?i)wallet|\bpay|\bether|token|\bkey|0x", page.inner_text("body")) == []
    assert (wallet.requests, page.evaluate("walletEvents")) == ([], {})


def write_translation(file: Path) -> Path:
    """Complete the Arabic of the first screen, by spelling all other texts in Arabic letters."""
    letters = str.maketrans(string.ascii_letters, 2 * "ابتثجحخدذرزسشصضطظعغفقكلمنو")
    words = {
        english: "".join(part if "{" in part else part.translate(letters) for part in re.split(r"(\{\w+\})", english))
        for english in Translation.load(WORDS_FILE).words
    }
    return write(
        file, json.dumps({"language": "ar", "direction": "rtl", "words": words | Translation.load(ARABIC).words})
    )


def test_one_file_translates_every_word_and_mirrors_the_page(
    host: Hosted, browser: Browser, microphone: Microphone, tmp_path: Path
) -> None:
    def english_words(page: Page) -> list[str]:
        return re.findall(r"[A-Za-z]+", re.sub(r"HYDRA|CC0|0x\w+", "", page.evaluate(ALL_WORDS)))

    host.network.start(translation=write_translation(tmp_path / "ar.json"))
    try:
        sentences = ["صباح الخير يا صديقي.", "الجو جميل اليوم.", "أين المدرسة؟"]
        campaign, link = invite_to_read(
            host, tmp_path, "اللهجة", sentences, title="أصواتنا", consent="أوافق على نشر صوتي."
        )
        page = join(new_phone(browser, permissions=["microphone"]), link, campaign)
        page.get_by_label("اللهجة").fill("\u200fمصرية")
        page.locator("#save-groups").tap()
        microphone.record(page, tone(440))
        page.locator("#add").tap()
        microphone.record(page, tone(660))
        check_layout(page, "rows-arabic")
        assert page.evaluate("add.getBoundingClientRect().x < skip.getBoundingClientRect().x")
        assert english_words(page) == []
        submit(page, "شكرًا")
        page.locator("#submitted .controls button").last.tap()
        expect(page.get_by_role("dialog")).to_be_visible()
        assert english_words(page) == []

        stranger = open_page(new_phone(browser), link)
        stranger.locator("#join-name").fill(page.locator("#person-name").inner_text())
        stranger.locator("#join-consent").check()
        stranger.locator("#join").tap()
        expect(stranger.locator("#join-status")).not_to_be_empty(timeout=TIMEOUT_MS)  # the host's own words
        assert english_words(stranger) == []
    finally:
        host.network.start(translation=WORDS_FILE)
