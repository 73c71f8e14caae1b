"""An archive is drafted and corrected on phones, comes back as an ELAN file, and trains the next model."""

import contextlib
import re
import zipfile
from pathlib import Path

import pympi
import pytest
from filelock import FileLock
from playwright.sync_api import Page, expect

from harness.microphone import Microphone
from harness.organizer_page import SLOW_MS
from harness.phone_page import TIMEOUT_MS, answer_part, hear_part, join_page, new_phone, open_page, shows, submit
from hydra_node import Client, Config
from hydra_node.collection.folder import LOCK_FILE
from hydra_node.datasets import audio, sharded
from hydra_node.datasets.columns import with_role
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.jobs.job_files import load_spec
from hydra_node.session.node import WalletNode
from hydra_node.storage.datasets import run_with_peers
from tests.integration.hosting.test_collections import wait_for
from tests.support.collections import holds
from tests.support.gateway import check_layout, phone_browser
from tests.support.ipfs.datasets import picture, write_files
from tests.support.organizer import Organizer, organizer_in
from tests.support.recordings import speak
from tests.support.training.recognizer import random_recognizer_job
from tests.unit.transcription.test_archive import conversation

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
STARTS = [1, 13, 25, 37]
ARCHIVE, PICTURES = 2, 3  # the collections' numbers, after the first job's


def start_collection(organizer: Organizer, kind: str, field: str, files: list[Path], title: str) -> None:
    form = organizer.page.locator("#collect")
    organizer.go("Collect")
    form.get_by_role("radio", name=kind).check()
    form.get_by_label(field).set_input_files(files)
    form.get_by_label("Title").fill(title)
    form.get_by_label("License").select_option("CC-BY-4.0")
    if kind != "Transcripts":
        form.get_by_label("Hours of speech").fill("0.1")
    organizer.check_view(f"collect-{title}")
    organizer.press("Start collecting")
    organizer.sees("#job-title", title)


def write_part(phone: Page, text: str) -> None:
    hear_part(phone)
    phone.get_by_label("What is said").fill(text)
    answer_part(phone, "Save my text")


def correct_the_archive(organizer: Organizer, ada: Page, bola: Page) -> str:
    """Have one part corrected, one accepted, one disputed and settled, and one skipped. Return the accepted draft."""
    assert hear_part(ada)
    ada.get_by_label("What is said").fill("ada wá ng")
    ada.locator("#part .letters").get_by_role("button", name="ɔ").tap()
    check_layout(ada, "writing")
    answer_part(ada, "Save my text")
    accepted = hear_part(ada)
    answer_part(ada, "It is right")
    shows(ada, "#written", "2")
    write_part(bola, "bola oso")  # the fourth part, since Ada holds the third
    while hear_part(bola) != "ada wá ngɔ":
        answer_part(bola, "I cannot tell")
    bola.get_by_label("What is said").fill("mɛ wá ngɔ")
    answer_part(bola, "Save my text")

    card = organizer.sees("#texts-list li", "Ada: ada wá ngɔ")
    card.get_by_role("button", name="Play").click()
    card.locator("audio").wait_for()
    organizer.check_view("disagreement")
    # The list that the decision asks for never comes, so the page's own next request has to show the result.
    organizer.page.route(re.compile(r"/parts\?"), lambda _: None, times=1)
    organizer.press("Use this: Bola's text")
    organizer.sees("#texts-list", "There is no such part")
    return accepted


def download_tiers(organizer: Organizer, folder: Path) -> dict[str, list[str]]:
    organizer.press("Prepare the transcripts")
    with zipfile.ZipFile(organizer.download("Download the transcripts")) as download:
        document = pympi.Eaf(download.extract(f"hydra-transcripts-{ARCHIVE}/story.eaf", folder))
    return {name: sorted(each[2] for each in document.get_annotation_data_for_tier(name)) for name in document.tiers}


def texts_of(owner: Client, job: int) -> list[str]:
    """Return the transcripts in the dataset of a job."""
    session = owner.session
    session.reader.history.refresh()
    spec, _ = run_with_peers(session, lambda ipfs: load_spec(session.reader, ipfs, job), session.reader)
    data = sharded.open_dataset(StoreClient(WalletNode(session).block_store()), Cid.parse(spec.provenance.dataset))
    [column] = with_role(data.columns, "completion")
    return [str(row[column.name]) for row in data]


def test_an_archive_is_drafted_corrected_and_trained_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")
    microphone, home = Microphone(tmp_path / "microphone.wav"), tmp_path / "archive"
    sounds = {"story.wav": audio.encode(conversation(STARTS, 42)), "consent.wav": audio.encode(speak(60))}
    pictures = {f"{each}.png": picture((80 * each, 120, 60), (400, 300)) for each in range(3)}
    write_files(tmp_path, {**sounds, **pictures})
    with contextlib.ExitStack() as stack:
        browser = stack.enter_context(phone_browser(*microphone.flags))
        organizer = stack.enter_context(organizer_in(browser, home))
        page, owner = organizer.page, Client(Config.load(home=home))
        stack.callback(owner.volunteer.stop)
        owner.create_job(random_recognizer_job(tmp_path, min_trainers=1))
        owner.volunteer.start(stake=5000)

        start_collection(organizer, "Transcripts", "Your archive", [tmp_path / "story.wav"], "Stories")
        link = organizer.sees("#job-outcome p > .selectable", "#class=").inner_text()
        organizer.sees("#recordings-model", "Job 1")
        organizer.press("Add and draft")
        organizer.sees("#recordings-result", "Parts drafted: 4")
        assert not any(holds(each, "RIFF") for each in home.glob("dashboard/*/collect/files"))

        start_collection(organizer, "Talk", "Pictures, spoken prompts", sorted(tmp_path.glob("*.png")), "Pictures")
        page.get_by_label("The consent, spoken aloud").set_input_files(tmp_path / "consent.wav")
        organizer.press("Use this recording")
        organizer.sees("#consent-state", "Phones offer")
        newcomer = open_page(new_phone(browser), link)
        newcomer.get_by_role("button", name="Hear what you agree to").tap()
        newcomer.locator("#join-spoken .heard").wait_for()
        newcomer.context.close()

        names = ("Ada", "Bola", "Chidi")
        ada, bola, chidi = (join_page(new_phone(browser, permissions=["microphone"]), link, name) for name in names)
        chidi.locator("#prompt img").wait_for()
        microphone.record(chidi, speak(61))
        chidi.get_by_role("button", name="Add", exact=True).tap()
        chidi.locator("#spoken-consent .play").wait_for()
        check_layout(chidi, "describing")
        submit(chidi)
        expect(ada.locator("#writing")).to_be_hidden()
        organizer.sees("#job-people", "3 people wait for you")
        organizer.press("Confirm all")
        expect(page.locator("#job-people")).to_be_empty(timeout=TIMEOUT_MS)
        organizer.sees("#texts-counts", re.compile(r"Waiting\s*1"))
        for phone in (ada, bola):
            phone.reload()
            phone.locator("#writing-collection").wait_for()

        page.goto(page.url.replace(f"job/{PICTURES}", f"job/{ARCHIVE}"))
        accepted = correct_the_archive(organizer, ada, bola)
        tiers = download_tiers(organizer, tmp_path)
        assert (tiers["transcript"], tiers["accepted draft"]) == (["bola oso", "mɛ wá ngɔ"], [accepted])
        assert len(tiers["draft"]) == 1

        organizer.press("Train again")
        organizer.sees("#job-title", "Stories, after job 1")
        with ada.expect_response(lambda each: each.url.endswith("/texts")):
            ada.locator("#writing-collection").select_option(str(PICTURES))
        ada.locator("#write:visible, #part .play").wait_for()
        write_part(ada, "a described secret")
        assert owner.dataset(f"campaign:{PICTURES}").export(tmp_path / "described") == 1

        organizer.sees("#job-others", "Compared with job 1")
        page.get_by_role("button", name="Share the model").wait_for(timeout=SLOW_MS)
        organizer.press("Share the model")
        organizer.sees("#job-sharing", "can now dictate")
        organizer.check_view("trained-again")
        expect(page.locator("#drafts")).to_be_visible()
        page.goto(page.url.replace("job/4", f"job/{ARCHIVE}"))
        page.get_by_role("button", name="Adapt the model quickly").wait_for()
        expect(page.locator("#drafts")).to_be_hidden()  # which is the job's

        chidi.reload()
        chidi.locator("#dictation").wait_for()
        microphone.record(chidi, speak(62), "#dictation-field button")
        expect(chidi.locator("#dictated")).to_have_value(re.compile(r"\w"), timeout=TIMEOUT_MS)
        check_layout(chidi, "dictating")

        assert holds(home / "host/collections", "described secret")
        chidi.get_by_role("button", name="Withdraw", exact=True).tap()
        chidi.get_by_role("button", name="Yes, withdraw it").tap()
        wait_for(lambda: owner.collection(PICTURES).summary().withdrawn_items)
        with FileLock(home / f"host/collections/{PICTURES}" / LOCK_FILE):  # the withdrawal is recorded before it ends
            assert not holds(home / "host/collections", "described secret")
        assert owner.collection(PICTURES).parts() == []
        owner.collection(PICTURES).close()
        expect(ada.locator("#data")).to_be_hidden(timeout=TIMEOUT_MS)
        expect(ada.locator("#writing")).to_be_visible()
        expect(ada.locator("#data-note")).to_be_empty()
        assert [each.page_errors() for each in (ada, bola, chidi)] == [[]] * 3
        assert sorted(texts_of(owner, 4)) == sorted([*texts_of(owner, 1), accepted, "bola oso", "mɛ wá ngɔ"])
