"""The steps of docs/tutorials/speech.md, played on emulated computers for `benchmarks.story`.

The organizer's page and the first phone run in Chromium, whose microphone plays recordings in real time. The other
phones are the scripts of `benchmarks.support.speakers`, which send the page's requests without waiting for the sound.
"""

import contextlib
import csv
import io
import re
import sys
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
from playwright.sync_api import Page, expect, sync_playwright

from benchmarks.support.speakers import Notes, recordings_by_sentence, sentence_key
from harness import hosted_group
from harness.browser_engine import Brand
from harness.hosted_group import MEMBERS, Computer, Event, Group
from harness.microphone import Microphone
from harness.organizer_page import SLOW_MS, OrganizerPage
from harness.phone_page import hear_next_clip, join_page, new_phone, shows, submit, vote
from hydra_node.datasets import audio

PEOPLE = 30
CLIPS_IN_CHROMIUM = 5
TITLE = "Our language"
HOURS = 3
PATIENCE_SECONDS = 8 * 3600.0
NOTES = "notes.json"
HALF_OR_MORE = re.compile(r"([5-9]\d|100)%")


@dataclass
class Weekend:
    """A running network, and the browsers of its organizer and of one speaker.

    Attributes:
        group: The computers.
        organizer: The organizer's page.
        link: The link with which phones join.
        phone: The tab of the first speaker.
        microphone: The microphone of that speaker's phone.
        recordings: The folder with a recording of each sentence.
        screenshots: The folder that receives the tutorial's pictures.
    """

    group: Group
    organizer: OrganizerPage
    link: str
    phone: Page
    microphone: Microphone
    recordings: Path
    screenshots: Path

    def start_collection(self) -> None:
        """Ask for recordings of all sentences."""
        organizer, page = self.organizer, self.organizer.page
        sentences = self.group.home(Computer.HOST) / "sentences.txt"
        sentences.write_text("\n".join(recordings_by_sentence(self.recordings)), encoding="utf-8")
        page.get_by_role("link", name="Start a collection").click()
        page.get_by_label("File of sentences").set_input_files(sentences)
        page.get_by_label("Hours of speech").fill(str(HOURS))
        page.get_by_label("Title").fill(TITLE)
        page.get_by_label("License").select_option("CC-BY-4.0")
        organizer.press("Start collecting")
        warning = page.get_by_role("button", name="Start anyway")
        warning.or_(page.locator("#job-title", has_text=TITLE)).wait_for()
        if warning.is_visible():  # that the file is short, as in a trial
            print(page.locator("#collect-task").inner_text(), file=sys.stderr)
            warning.click()
        organizer.sees("#job-title", TITLE)

    def record(self) -> None:
        """Let the first speaker read a few sentences, and the others the rest."""
        files = recordings_by_sentence(self.recordings)
        notes = Notes()
        self.phone.reload()
        for count in range(1, CLIPS_IN_CHROMIUM + 1):
            sentence = sentence_key(self.phone.locator("#prompt .cell").inner_text())
            self.microphone.record(self.phone, audio.decode(files[sentence].read_bytes()))
            self.phone.get_by_role("button", name="Record again").wait_for()
            self.phone.locator("#data").screenshot(path=self.screenshots / "speech.png")
            self.phone.get_by_role("button", name="Add", exact=True).tap()
            shows(self.phone, "#count", f"{count} added")
            notes.sentences.add(sentence)
        submit(self.phone)
        (self.group.home(Computer.HOST) / NOTES).write_bytes(msgspec.json.encode(notes))
        self._run_scripted_phones("record", self.link, str(self.recordings), NOTES, "--people", str(PEOPLE - 1))

    def listen(self) -> int:
        """Confirm everybody, let them check one another's recordings, and return the number of votes."""
        organizer = self.organizer
        organizer.sees("#job-people", f"{PEOPLE} people wait for you")
        organizer.press("Confirm all")
        organizer.page.get_by_role("button", name="Confirm all").wait_for(state="detached")
        # A listener gets only clips that the validator has checked, and the scripts have sent hours of speech at once.
        organizer.sees("#job-summary", re.compile(rf"Recordings received\s*{len(self.notes().sentences):,}"))
        organizer.page.get_by_text("not checked yet").wait_for(state="detached", timeout=1000 * PATIENCE_SECONDS)

        self.phone.reload()
        sentence = sentence_key(hear_next_clip(self.phone))
        vote(self.phone, "The words differ" if sentence in self.notes().spoiled else "It is right")
        self.phone.close()
        votes = 1 + int(self._run_scripted_phones("listen", NOTES)["listened"]["votes"])
        organizer.sees("#job-summary", f"{votes:,} checks by listeners")
        self._take_screenshot("collection")
        return votes

    def close_collection(self) -> set[str]:
        """Look at the review, close the collection, and return the sentences of the dataset's download."""
        organizer, page = self.organizer, self.organizer.page
        page.get_by_role("link", name="Review the data").click()
        page.locator(".items li").first.wait_for()
        self._take_screenshot("doubted")
        page.go_back()
        organizer.press("Close the collection")
        organizer.press("Prepare the dataset")
        with zipfile.ZipFile(organizer.download("Download the dataset")) as dataset:
            tables = [dataset.read(name).decode() for name in dataset.namelist() if name.endswith("metadata.csv")]
        return {sentence_key(row["text"]) for table in tables for row in csv.DictReader(io.StringIO(table))}

    def train(self) -> None:
        """Start the quick job, and wait until its model is tested."""
        organizer, page = self.organizer, self.organizer.page
        page.get_by_role("link", name="Train on it").click()
        organizer.press("Make a plan")
        organizer.sees(".choices li:has-text('Quick')", f"with the {len(MEMBERS)} computers that are ready")
        self._take_screenshot("plan")
        organizer.press("Start the quick job")
        page.locator("#job-curves canvas").first.wait_for(timeout=1000 * PATIENCE_SECONDS)
        progress = page.get_by_role("progressbar", name="Progress", exact=True).first
        expect(progress.locator("..")).to_contain_text(HALF_OR_MORE, timeout=1000 * PATIENCE_SECONDS)
        self._take_screenshot("training")
        page.locator("#record").wait_for(timeout=1000 * PATIENCE_SECONDS)

    def try_and_download(self, recording: Path, export: Path) -> None:
        """Have the page transcribe a `recording`, and unpack the model's download as the folder `export`."""
        organizer = self.organizer
        organizer.page.get_by_label("Or choose a recording").set_input_files(recording)
        organizer.sees("#try-answer output", re.compile(r"\w"))
        self._take_screenshot("result")
        with zipfile.ZipFile(organizer.download("Download the model")) as model:
            model.extractall(export.parent)
            folder, _, _ = model.namelist()[0].partition("/")
        (export.parent / folder).rename(export)

    def notes(self) -> Notes:
        """Return which sentences the phones have recorded, and which of those they have spoiled."""
        return msgspec.json.decode((self.group.home(Computer.HOST) / NOTES).read_bytes(), type=Notes)

    def _run_scripted_phones(self, *arguments: str) -> dict[str, Event]:
        command = [sys.executable, "-m", "benchmarks.support.speakers", *arguments]
        return hosted_group.finish(self.group.spawn(Computer.HOST, command), PATIENCE_SECONDS)

    def _take_screenshot(self, name: str) -> None:
        self.organizer.page.screenshot(path=self.screenshots / f"{name}.png", full_page=True)
        text = self.organizer.page.locator("main").inner_text()
        (self.screenshots / f"{name}.txt").write_text(text, encoding="utf-8")


@contextlib.contextmanager
def new_weekend(recordings: Path, folder: Path) -> Iterator[Weekend]:
    """Start a host and its members in a `folder`. Yield the weekend before its first step."""
    chromium = Brand.CHROMIUM.executable or sys.exit(Brand.CHROMIUM.absence)
    computers, screenshots = folder / "computers", folder / "screenshots"
    computers.mkdir()
    screenshots.mkdir()
    microphone = Microphone(folder / "microphone.wav")
    flags = ["--disable-gpu", "--disable-background-networking", *microphone.flags]
    with hosted_group.group(computers) as group, group.network.joined(Computer.HOST), sync_playwright() as playwright:
        started = group.set_up()
        link = started["invitation"]["page_link_by_address"]
        with playwright.chromium.launch(executable_path=chromium, args=flags) as browser:
            page = browser.new_page(viewport={"width": 1200, "height": 800})
            page.set_default_timeout(SLOW_MS)
            page.on("pageerror", lambda error: print(error.stack, file=sys.stderr))
            page.on("dialog", lambda question: question.accept())
            page.goto(started["organizer_page"]["url"])
            profile = new_phone(browser, permissions=["microphone"], ignore_https_errors=True)
            phone = join_page(profile, link, f"Speaker {PEOPLE}")
            try:
                yield Weekend(group, OrganizerPage(page), link, phone, microphone, recordings, screenshots)
            except BaseException:
                page.screenshot(path=screenshots / "failure.png", full_page=True)
                raise
