"""From an empty home and one command to a tried speech recognizer: phones record and listen, and two tabs train."""

import contextlib
import itertools
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import numpy as np
import pytest
from playwright.sync_api import Browser, Page, expect

from harness import voices
from harness.microphone import HAS_PLAYED, WATCH, Microphone
from harness.organizer_page import SLOW_MS
from harness.phone_page import TIMEOUT_MS, hear_next_clip, join_page, new_phone, open_page, shows, submit, vote
from hydra_node.datasets import audio
from hydra_node.models.recipe import SMALL_SPEECH_MODEL, SPEECH_MODEL
from tests.support.gateway import phone_browser
from tests.support.hub import require_model
from tests.support.organizer import Organizer, organizer_in

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]
SUBJECTS = ["Mama", "Baba", "Mtoto", "Mwalimu", "Rafiki", "Dada", "Kaka", "Bibi"]
ACTIONS = ["anapika", "anasoma", "anaimba", "analala", "anacheza", "anakuja", "anaandika"]
SENTENCES = [f"{subject} {action} leo." for subject, action in itertools.product(SUBJECTS, ACTIONS)]
SPEAKERS = {"Amani": "m1", "Baraka <img src=x onerror=alert(1)>": "m3", "Chausiku": "f2"}
CLIPS_EACH = 12
TITLE = "Kiswahili <script>alert(1)</script>"
MORE_STEPS = """seen => {
    const steps = document.querySelector("#job-page progress[aria-label=Progress]")?.value;
    return document.querySelector("#record") ? true : steps > seen && steps;
}"""


def start_collection(organizer: Organizer, folder: Path) -> str:
    """Fill in the form, at first with a wrong file, and return the link for phones."""
    page = organizer.page
    organizer.check_view("empty")
    page.get_by_role("link", name="Start a collection").click()
    page.get_by_label("Title").fill(TITLE)
    page.get_by_label("Language code").fill("sw")
    page.get_by_label("Hours of speech").fill("0.2")
    page.get_by_label("License").select_option("CC-BY-4.0")
    wrong = {"name": "<img src=x onerror=alert(1)>.csv", "mimeType": "text/csv", "buffer": b"age,height\n3,90\n4,99\n"}
    page.get_by_label("File of sentences").set_input_files(wrong)  # type: ignore[arg-type]  # it is a FilePayload
    organizer.press("Start collecting")
    error = organizer.sees(".field:has(#collect-prompts) .field-error", "has no column of sentences")
    assert str(folder) not in error.inner_text()
    expect(page.get_by_label("Title")).to_have_value(TITLE)
    organizer.check_view("wrong-file")

    (folder / "sentensi.txt").write_text("\n".join(SENTENCES))
    page.get_by_label("File of sentences").set_input_files(folder / "sentensi.txt")
    organizer.press("Start collecting")
    organizer.sees("#collect-task", "so far")
    organizer.check_view("opening")
    organizer.sees("#collect-task", "the file is too short for 0.2 h")
    organizer.check_view("warnings")
    organizer.press("Start anyway")
    organizer.sees("#job-title", TITLE)
    link = organizer.sees("#job-outcome p > .selectable", "#class=").inner_text()
    organizer.check_view("collection-empty")
    organizer.press("Show large, or print")
    organizer.check_view("poster")
    page.keyboard.press("Escape")
    return link


def read_aloud(phone: Page, microphone: Microphone, voice: str) -> None:
    random = np.random.default_rng(list(voice.encode()))
    for count in range(1, CLIPS_EACH + 1):
        microphone.record(phone, voices.say(phone.locator("#prompt .cell").inner_text(), "sw", voice, random))
        phone.get_by_role("button", name="Add", exact=True).tap()
        shows(phone, "#count", f"{count} added")
    submit(phone)


def try_by_speaking(organizer: Organizer, microphone: Microphone, sentence: str) -> str:
    clip = voices.say(sentence, "sw", "f4", np.random.default_rng(1))
    microphone.file.write_bytes(audio.encode(clip))
    organizer.page.evaluate(WATCH)
    organizer.press("Record")
    organizer.sees("#record", "Stop")
    organizer.page.wait_for_function(HAS_PLAYED, arg=1000 * len(clip) / audio.SAMPLE_RATE + 500, polling=100)
    organizer.press("Stop, and write it down")
    return organizer.sees("#try-answer output", re.compile(r"\w")).inner_text()


def collect(organizer: Organizer, browser: Browser, microphone: Microphone, tmp_path: Path) -> None:
    page = organizer.page
    link = start_collection(organizer, tmp_path)

    phones = [join_page(new_phone(browser, permissions=["microphone"]), link, name) for name in SPEAKERS]
    for phone, voice in zip(phones, SPEAKERS.values(), strict=True):
        read_aloud(phone, microphone, voice)
    organizer.sees("#job-people", "3 people wait for you")
    organizer.check_view("collection-waiting")
    organizer.press("Confirm all")
    expect(page.locator("#job-people")).to_be_empty(timeout=TIMEOUT_MS)
    for phone in phones[:2]:
        phone.reload()
        for _ in range(2):
            hear_next_clip(phone)
            vote(phone, "It is right")
    organizer.sees("#job-summary", "4 checks by listeners")
    for name in SPEAKERS:
        organizer.sees(f"#job-audits tr:has-text('{name}') td[data-label='Given']", str(CLIPS_EACH))
    organizer.check_view("collection")
    for phone in phones:
        phone.context.close()

    page.get_by_role("link", name="Review the data").click()
    card = page.locator(".items li").first
    card.get_by_text("Make a correction", exact=True).click()
    card.get_by_role("textbox").fill("Babu anakula leo.")
    card.get_by_role("button", name="Save").click()
    expect(card).to_contain_text("before the correction", timeout=TIMEOUT_MS)
    organizer.check_view("review")


def train(organizer: Organizer, browser: Browser) -> None:
    page = organizer.page
    organizer.go("People")
    for name in ("Amani", "Chausiku"):
        laptop = open_page(browser.new_context(), organizer.link_of(name))
        laptop.get_by_role("button", name=f"Yes, I am {name}").click(timeout=TIMEOUT_MS)
        laptop.get_by_role("button", name="Start computing").click(timeout=TIMEOUT_MS)
        organizer.sees(f"#people-computers tr:has-text('{name} (browser tab)')", "ready")
    organizer.check_view("people")

    organizer.go("Collect")
    page.locator("#collect-list").get_by_role("link", name=TITLE).click()
    organizer.press("Close the collection")
    page.get_by_role("link", name="Train on it").click()
    organizer.press("Make a plan")
    organizer.sees("#plan-task", "so far")
    organizer.check_view("planning")
    organizer.sees(".choices li:has-text('Quick')", "with the 2 computers that are ready")
    organizer.check_view("plan")
    organizer.press("Start the quick job")
    organizer.sees("#job-people", "training")
    page.locator("#job-curves canvas").first.wait_for(timeout=SLOW_MS)
    organizer.check_view("training")


def wait_for_the_model(page: Page) -> None:
    """Wait for as long as the job makes progress, since a step takes several times as long on some processors."""
    steps = 0
    while not page.locator("#record").count():
        steps = page.wait_for_function(MORE_STEPS, arg=steps, timeout=SLOW_MS, polling=1000).json_value()


def use_the_result(organizer: Organizer, microphone: Microphone) -> None:
    page = organizer.page
    wait_for_the_model(page)
    organizer.sees("#job-outcome", "Character error of the untrained model")
    organizer.sees("#job-outcome .slices", re.compile("Amani|Baraka|Chausiku"))
    heard = try_by_speaking(organizer, microphone, "Mama anasoma leo.")
    print(heard, page.locator("#job-outcome").inner_text())
    assert "leo" in heard.lower()
    organizer.check_view("speech-result")
    with zipfile.ZipFile(organizer.download("Download the model")) as model:
        assert {"hydra-job-2/README.md", "hydra-job-2/model.safetensors"} <= set(model.namelist())
    page.get_by_label("Recordings or videos").set_input_files(microphone.file)
    page.get_by_label("Write the drafts as").select_option("srt")
    organizer.press("Transcribe")
    page.get_by_role("link", name="Download the draft").wait_for(timeout=SLOW_MS)
    with zipfile.ZipFile(organizer.download("Download the draft")) as drafts:
        assert "leo" in drafts.read("drafts/microphone.srt").decode().lower()
    organizer.go("People")
    for name in ("Amani", "Chausiku"):
        organizer.sees(f"#people-list tr:has-text('{name}') td[data-label='Samples trained']", re.compile("[1-9]"))

    organizer.go("Overview")
    organizer.sees("#steps [aria-current]", "Try the model")
    organizer.check_view("overview")
    page.locator("#campaigns").get_by_role("link", name=TITLE).click()
    organizer.press("Prepare the dataset")
    with zipfile.ZipFile(organizer.download("Download the dataset")) as dataset:
        assert "cc-by-4.0" in dataset.read("hydra-dataset-1/README.md").decode().lower()


def score_again(home: Path, campaign: int) -> str:
    """Have the organizer check the pay for a campaign, and return what the command prints."""
    command = [sys.executable, "-m", "hydra_validator", "verify", str(campaign)]
    environment = os.environ | {"HYDRA_HOME": str(home)}
    return subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT, text=True)


def test_a_group_makes_a_speech_recognizer(tmp_path: Path) -> None:
    require_model(SPEECH_MODEL)  # which is planned, although tabs then train the small one
    require_model(SMALL_SPEECH_MODEL)
    if not shutil.which(voices.SYNTHESIZER):
        pytest.skip(f"{voices.SYNTHESIZER} is not installed")
    microphone = Microphone(tmp_path / "microphone.wav")
    with contextlib.ExitStack() as stack:
        browser = stack.enter_context(phone_browser(*microphone.flags))
        organizer = stack.enter_context(organizer_in(browser, tmp_path / "speech"))
        collect(organizer, browser, microphone, tmp_path)
        train(organizer, browser)
        use_the_result(organizer, microphone)
        assert "the result of round 1 holds" in score_again(organizer.home, campaign=1)
