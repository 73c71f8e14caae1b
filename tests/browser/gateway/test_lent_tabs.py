"""A Whisper job on a hosted network starts with only the host and one person's tab, and credits that person."""

import contextlib
import re
from pathlib import Path
from urllib.parse import urljoin

import pytest
from playwright.sync_api import Page, expect

from harness.phone_page import join_page, shows
from hydra_node import Client, JobRequest, TrainingOptions
from hydra_node.chain.bindings.events import TrainerBanned, TrainerJoined
from hydra_node.datasets import audio
from hydra_node.events import Event, Notice, Plan, Topic
from hydra_node.gateway.people.store import PeopleStore
from hydra_node.models.recipe import SMALL_SPEECH_MODEL
from tests.support.browser import SCREENSHOTS
from tests.support.commands import PASSWORD
from tests.support.gateway import phone_browser
from tests.support.hosting import hosted
from tests.support.hub import require_model
from tests.support.recordings import tone

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]
TRAINING_MS = 900_000
CLIPS = 48
WORDS_OF_A_CHAIN = re.compile(r"\b(stake|gas|commission|tokens?|HYDRA|0x[0-9a-f]+)\b")


def write_clips(folder: Path) -> Path:
    folder.mkdir()
    rows = [f"{number}.wav,Tone number {number}" for number in range(CLIPS)]
    (folder / "metadata.csv").write_text("\n".join(["file_name,text", *rows]))
    for number in range(CLIPS):
        (folder / f"{number}.wav").write_bytes(audio.encode(tone(200 + 20 * number, 1)))
    return folder


def hide(page: Page) -> None:
    page.evaluate(
        """() => {
            Object.defineProperty(document, "hidden", { value: true });
            document.dispatchEvent(new Event("visibilitychange"));
        }"""
    )


def test_a_tab_trains_a_whisper_job_and_its_person_is_credited(tmp_path: Path) -> None:
    require_model(SMALL_SPEECH_MODEL)
    with contextlib.ExitStack() as stack:
        browser = stack.enter_context(phone_browser())
        host = stack.enter_context(hosted(tmp_path / "host"))
        told: list[Event] = []
        organizer = Client(host.owner.config, password=PASSWORD, on_event=told.append)
        training = TrainingOptions(steps=200, validation_split=0, target_language="en")
        organizer.create_job(
            JobRequest(model=SMALL_SPEECH_MODEL, data=write_clips(tmp_path / "clips"), training=training)
        )
        [plan] = [each for each in told if isinstance(each, Plan)]
        print(plan.message)
        assert "laptops' browser tabs" in plan.message and "LoRA rank 16" in plan.message
        assert plan.spec["global_batch"] == 16
        [warning] = [each for each in told if isinstance(each, Notice) and each.topic is Topic.UNSERVED]
        assert "browser tab" in warning.message

        laptop = browser.new_context(ignore_https_errors=True)
        laptop.set_default_timeout(TRAINING_MS)
        urls: list[str] = []
        laptop.on("request", lambda request: urls.append(request.url))
        page = join_page(laptop, host.page_link(), "Ann")
        page.on("websocket", lambda socket: urls.append(socket.url))
        with PeopleStore.opened(host.folder.people_file) as book:
            ann = book.named("Ann")
        shows(page, "#compute-status", "The organizer has to confirm you")
        host.network.confirm_people("Ann")
        shows(page, "#compute-status", "whenever the organizer has a job")
        history = organizer.session.reader.history
        history.refresh()
        assert not history.find(TrainerJoined), "the page takes no seat until somebody presses the button"

        page.get_by_role("button", name="Start computing").click()
        hide(page)
        expect(page.locator("#compute-limit")).to_have_value("Infinity")
        expect(page.locator("#compute-credited")).to_contain_text(re.compile(r"\d\d samples"), timeout=TRAINING_MS)
        assert [each.name for each in organizer.computers() if each.is_tab and each.cores] == ["Ann"]
        assert page.evaluate("crossOriginIsolated"), "only an isolated page can use several cores"
        assert not WORDS_OF_A_CHAIN.search(page.locator("#compute").inner_text())
        assert any("/compute/socket/" in url for url in urls) and not any(ann.secret in url for url in urls)
        page.screenshot(path=SCREENSHOTS / "lent-tab.png", full_page=True)

        # The transfer of the credits follows the job's settlement, which would take many more minutes.
        account = urljoin(page.url, "/compute/accounts/me")
        headers = {"Authorization": f"Bearer {ann.secret}"}
        while not int(laptop.request.get(account, headers=headers).json()["certified_wei"]):
            page.wait_for_timeout(1000)
        [listed] = host.network.people()
        assert listed.samples >= 10 and not listed.barred
        history.refresh()
        assert not history.find(TrainerBanned)
        assert page.page_errors() == []
