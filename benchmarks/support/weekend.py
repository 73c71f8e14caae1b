"""The steps of docs/tutorials/speech.md, played on emulated computers for `benchmarks.story`.

The organizer's page and the first phone run in Chromium, whose microphone plays recordings in real time. The other
phones are the scripts of `benchmarks.support.speakers`, which send the page's requests without waiting for the sound.

Each step finds its own way to the view that it needs, so that it can be the first after the computers have restarted.
"""

import base64
import contextlib
import csv
import io
import json
import math
import re
import sys
import tempfile
import time
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
from playwright.sync_api import Browser, Locator, Page, Route, expect, sync_playwright
from playwright.sync_api import TimeoutError as PageTimeoutError

from benchmarks.support.fieldwork import Fieldwork, sentence_key
from benchmarks.support.speakers import Notes
from harness import hosted_group, phone_page
from harness.browser_engine import Brand
from harness.hosted_group import MEMBERS, Computer, Event, Group
from harness.microphone import Microphone
from harness.organizer_page import SLOW_MS, OrganizerPage
from hydra_node.datasets import audio
from hydra_node.system import filesystem

PEOPLE = 30
CLIPS_IN_CHROMIUM = 5
CLIPS_IN_AN_HOUR = 500
"""Fewer than fit into an hour, so that the collection has room for every recording."""
SENTENCES, INTERVIEWS = "Our language", "Interviews"
"""The titles of the two collections."""
FIRST_JOB, SECOND_JOB = re.compile(f"^{SENTENCES} .*overnight$"), re.compile(f"^{INTERVIEWS}, after job")
NOTES = "notes.json"
HALF_OR_MORE = re.compile(r"([5-9]\d|100)%")
REPORT_MS = 60_000
ERRORS = "main p[role=alert]:visible"
Counts = dict[str, float]


class StepFailedError(Exception):
    """The organizer's page shows an error."""


@dataclass
class Weekend:
    """A running network, and the browser of its organizer and of one speaker.

    Attributes:
        group: The computers.
        browser: The browser, whose `microphone` plays recordings.
        microphone: The microphone of the first speaker's phone.
        organizer: The organizer's page.
        fieldwork: The recordings.
        folder: The folder that receives the models, the transcripts and the screenshots.
        epochs: The passes of each job, or None for the default.
    """

    group: Group
    browser: Browser
    microphone: Microphone
    organizer: OrganizerPage
    fieldwork: Fieldwork
    folder: Path
    epochs: float | None

    def start_collection(self) -> None:
        """Ask for recordings of all sentences."""
        page, sentences = self.organizer.page, self.fieldwork.recordings_by_sentence()
        file = self.group.home(Computer.HOST) / "sentences.txt"
        file.write_text("\n".join(sentences), encoding="utf-8")
        self.organizer.go("Collect")
        page.get_by_label("File of sentences").set_input_files(file)
        page.get_by_label("Hours of speech").fill(str(math.ceil(len(sentences) / CLIPS_IN_AN_HOUR)))
        self._start_collecting(SENTENCES)

    def record(self) -> None:
        """Let the first speaker read a few sentences, and the others the rest."""
        files, notes = self.fieldwork.recordings_by_sentence(), Notes()
        link = (self.folder / "link.txt").read_text(encoding="utf-8")
        with phone_page.new_phone(self.browser, permissions=["microphone"], ignore_https_errors=True) as profile:
            phone = phone_page.join_page(profile, link, f"Speaker {PEOPLE}")
            for count in range(1, CLIPS_IN_CHROMIUM + 1):
                shown = phone.locator("#prompt .cell").inner_text()
                sentence = sentence_key(shown)
                self.microphone.record(phone, audio.decode(files[sentence].read_bytes()))
                phone.get_by_role("button", name="Record again").wait_for()
                phone.locator("#data").screenshot(path=self.folder / "screenshots/speech.png")
                phone.get_by_role("button", name="Add", exact=True).tap()
                phone_page.shows(phone, "#count", f"{count} added")
                expect(phone.locator("#prompt .cell")).not_to_have_text(shown, timeout=SLOW_MS)  # a moment later
                notes.sentences.add(sentence)
            phone_page.submit(phone)
            profile.storage_state(path=self.folder / "phone.json")
        (self.group.home(Computer.HOST) / NOTES).write_bytes(msgspec.json.encode(notes))
        self._run_scripted_phones("record", link, str(self.fieldwork.folder), NOTES, "--people", str(PEOPLE - 1))

    def confirm_people(self) -> None:
        """Confirm everybody."""
        self._open(SENTENCES)
        self.organizer.sees("#job-people", f"{PEOPLE} people wait for you")
        self.organizer.press("Confirm all")
        self.organizer.page.get_by_role("button", name="Confirm all").wait_for(state="detached")

    def listen(self) -> Counts:
        """Let people check one another's recordings, and count the votes."""
        notes, summary = self._notes(), self.organizer.page.locator("#job-summary")
        self._open(SENTENCES)
        # A listener gets only clips that the validator has checked, and the scripts have sent all of theirs at once.
        received = re.compile(rf"Recordings received\s*{len(notes.sentences):,}")
        self._await(summary.filter(has_text=received, has_not_text="not checked yet"))
        with self._first_phone() as phone:
            sentence = sentence_key(phone_page.hear_next_clip(phone))
            phone_page.vote(phone, "The words differ" if sentence in notes.spoiled else "It is right")
        votes = 1 + int(self._run_scripted_phones("listen", NOTES)["listened"]["votes"])
        self._take_screenshot("collection")
        return {"votes": votes}

    def close_collection(self) -> Counts:
        """Close the collection, and count the recordings that its download has and lacks."""
        self._open(SENTENCES)
        self.organizer.press("Close the collection")
        self._submit("Prepare the dataset")
        with zipfile.ZipFile(self._download("Download the dataset")) as dataset:
            tables = [dataset.read(name).decode() for name in dataset.namelist() if name.endswith("metadata.csv")]
        kept = {sentence_key(row["text"]) for table in tables for row in csv.DictReader(io.StringIO(table))}
        notes = self._notes()
        return {
            "sent": len(notes.sentences),
            "spoiled": len(notes.spoiled),
            "spoiled_kept": len(kept & notes.spoiled.keys()),
            "unspoiled_lost": len(notes.sentences - notes.spoiled.keys() - kept),
        }

    def start_first_job(self) -> None:
        """Start the default model's job on the collection and the ELAN files."""
        page = self.organizer.page
        self._open(SENTENCES)
        page.get_by_role("link", name="Train on it").click()
        page.locator("#plan-folder").set_input_files(self.fieldwork.archive)
        self._submit("Make a plan")
        ready = re.compile(f"with the {len(MEMBERS)} computers that are ready|on this computer alone")
        self._await(page.locator(".choices li:has-text('Overnight')", has_text=ready))
        self._take_screenshot("plan")
        page.route("**/tasks", self._adjust_job)
        self.organizer.press("Start the overnight job")
        self._await(page.locator("#job-title:visible", has_text="overnight"))
        page.unroute("**/tasks")

    def train_first_model(self) -> Counts:
        """Wait for the first job, download its model as the folder `first`, and count the members that trained it."""
        page = self.organizer.page
        self._open(FIRST_JOB)
        self._await(page.locator("#job-summary", has_text=HALF_OR_MORE).or_(page.locator("#record")))
        self._take_screenshot("training")
        return self._finish_job("first")

    def add_interview(self) -> None:
        """Start a collection of the new speaker's recording."""
        form = self.organizer.page.locator("#collect")
        self.organizer.go("Collect")
        form.get_by_role("radio", name="Transcripts").check()
        form.get_by_label("Your archive").set_input_files(self.fieldwork.untranscribed)
        self._start_collecting(INTERVIEWS)

    def draft(self) -> Counts:
        """Have the first model draft the recording, and count its parts."""
        self._open(INTERVIEWS)
        self.organizer.sees("#recordings-model", "overnight")
        self._submit("Add and draft")
        self._await(self.organizer.page.locator("#texts-counts", has_text=re.compile(r"Waiting\s*([\d,]+)\s*\1 with")))
        return {"parts": self._count_parts("Waiting")}

    def correct(self) -> Counts:
        """Let people correct the drafts, download the ELAN file, and count the parts that have got a text."""
        with self._first_phone() as phone:
            with phone.expect_response(lambda each: '"next"' in (each.request.post_data or "")) as part:
                phone_page.hear_part(phone)
            text = self.fieldwork.said_in(base64.b64decode(part.value.json()["clip"]))
            phone.locator("#writing").screenshot(path=self.folder / "screenshots/writing.png")
            phone.get_by_label("What is said").fill(text or "")
            phone_page.answer_part(phone, "Save my text" if text else "I cannot tell")
        self._run_scripted_phones("correct", str(self.fieldwork.folder), NOTES)
        self._open(INTERVIEWS)
        self._submit("Prepare the transcripts")
        with zipfile.ZipFile(self._download("Download the transcripts")) as download:
            [name] = (each for each in download.namelist() if each.endswith(".eaf"))
            (self.folder / "interview.eaf").write_bytes(download.read(name))
        self._take_screenshot("transcripts")
        return {"parts_corrected": self._count_parts("Checked")}

    def start_second_job(self) -> None:
        """Start the quick job that goes on from the first model, with the corrections too."""
        self._open(INTERVIEWS)
        self._submit("Adapt the model quickly")
        self._await(self.organizer.page.locator("#job-title", has_text="after job"))

    def train_second_model(self) -> Counts:
        """Wait for the second job, download its model as the folder `second`, and count the members that trained it."""
        self._open(SECOND_JOB)
        self._await(self.organizer.page.locator("#job-others", has_text="Compared with job"))
        return self._finish_job("second")

    def _start_collecting(self, title: str) -> None:
        page = self.organizer.page
        page.locator("#collect").get_by_label("Title").fill(title)
        page.locator("#collect").get_by_label("License").select_option("CC-BY-4.0")
        self._submit("Start collecting")
        warning = page.get_by_role("button", name="Start anyway")
        started = page.locator("#job-title:visible", has_text=title)
        self._await(warning.or_(started))
        if warning.is_visible():  # such as that the file is short
            _say(page.locator("#collect-task").inner_text())
            warning.click()
            started.wait_for()

    def _submit(self, button: str) -> None:
        """Press a `button` that starts a task, and wait until the page no longer shows an earlier attempt's error."""
        with self.organizer.page.expect_response("**/tasks"):
            self.organizer.press(button)
        earlier = self.organizer.page.locator(ERRORS)
        with contextlib.suppress(PageTimeoutError):  # it has failed again, which `_await` reports
            earlier.first.wait_for(state="detached", timeout=REPORT_MS)

    def _adjust_job(self, route: Route) -> None:
        """Ask for the passes that `local` takes too, and admit the members even if the host alone would be as fast."""
        form = route.request.post_data or ""
        [action] = re.findall(r"\{.*\}", form)
        changes = {"epochs": self.epochs, "is_here": False} if json.loads(action)["action"] == "train" else {}
        route.continue_(post_data=form.replace(action, json.dumps(json.loads(action) | changes)))

    def _finish_job(self, name: str) -> Counts:
        """Wait until the open job has ended, and unpack its model as the folder with this `name`."""
        page = self.organizer.page
        self._await(page.get_by_role("button", name="Share the model"))
        self._await(page.locator("#job-model:not(:has(.working, #prepare))", has_text="Download the model"))
        self._take_screenshot(name)
        with (
            zipfile.ZipFile(self._download("Download the model")) as model,
            tempfile.TemporaryDirectory(dir=self.folder) as unpacked,
        ):
            model.extractall(unpacked)
            [export] = Path(unpacked).iterdir()
            filesystem.remove(self.folder / name)  # of an interrupted step
            export.rename(self.folder / name)
        samples = page.locator("#job-audits td[data-label='Samples']").all_inner_texts()
        return {f"{name}_trainers": sum(each != "0" for each in samples)}

    def _count_parts(self, tile: str) -> int:
        [count] = re.findall(rf"{tile}\s*([\d,]+)", self.organizer.sees("#texts-counts", tile).inner_text())
        return int(count.replace(",", ""))

    def _open(self, title: str | re.Pattern[str]) -> None:
        """Open the page of the collection or the job with a `title`."""
        page = self.organizer.page
        self.organizer.go("Overview")
        page.get_by_role("link", name=title, exact=True).click()
        page.locator("#job-summary .lead").wait_for()

    def _await(self, wanted: Locator) -> None:
        """Wait without a limit for something on the organizer's page, and print each minute what the page is doing.

        Raises:
            StepFailedError: The page shows an error instead.
        """
        page = self.organizer.page
        error = page.locator(ERRORS)
        while True:
            with contextlib.suppress(PageTimeoutError):
                wanted.or_(error).first.wait_for(timeout=REPORT_MS)
                if wanted.count():
                    return
                raise StepFailedError(" ".join(error.all_inner_texts()))
            _say(" ".join(page.locator("#job-title, #job-summary, .working").filter(visible=True).all_inner_texts()))

    def _download(self, name: str) -> Path:
        self._await(self.organizer.page.get_by_role("link", name=name))
        return self.organizer.download(name)

    @contextlib.contextmanager
    def _first_phone(self) -> Iterator[Page]:
        """Open the page again on the phone of the first speaker."""
        address, _, _ = (self.folder / "link.txt").read_text(encoding="utf-8").partition("#")
        state = self.folder / "phone.json"
        with phone_page.new_phone(self.browser, storage_state=state, ignore_https_errors=True) as profile:
            phone = phone_page.open_page(profile, address)
            phone.locator("#listen:visible, #write:visible").first.wait_for()
            yield phone

    def _notes(self) -> Notes:
        """Return which sentences the phones have recorded, and which of those they have spoiled."""
        return msgspec.json.decode((self.group.home(Computer.HOST) / NOTES).read_bytes(), type=Notes)

    def _run_scripted_phones(self, *arguments: str) -> dict[str, Event]:
        command = [sys.executable, "-m", "benchmarks.support.speakers", *arguments]
        return hosted_group.finish(self.group.spawn(Computer.HOST, command), seconds=None)

    def _take_screenshot(self, name: str) -> None:
        page, file = self.organizer.page, self.folder / "screenshots" / name
        page.screenshot(path=file.with_suffix(".png"), full_page=True)
        file.with_suffix(".txt").write_text(page.locator("main").inner_text(), encoding="utf-8")


def _say(text: str) -> None:
    print(time.strftime("  %H:%M"), *text.split(), file=sys.stderr)


@contextlib.contextmanager
def new_weekend(fieldwork: Fieldwork, folder: Path, models: Path, epochs: float | None) -> Iterator[Weekend]:
    """Start a host and its members in a `folder`, or start them again. `models` is their cache of the Hub."""
    chromium = Brand.CHROMIUM.executable or sys.exit(Brand.CHROMIUM.absence)
    for name in ("computers", "screenshots"):
        (folder / name).mkdir(exist_ok=True)
    microphone = Microphone(folder / "microphone.wav")
    flags = ["--disable-gpu", "--disable-background-networking", *microphone.flags]
    with (
        hosted_group.group(folder / "computers", models) as group,
        group.network.joined(Computer.HOST),
        sync_playwright() as playwright,
    ):
        started = group.set_up()
        (folder / "link.txt").write_text(started["invitation"]["page_link_by_address"], encoding="utf-8")
        with playwright.chromium.launch(executable_path=chromium, args=flags) as browser:
            page = browser.new_page(viewport={"width": 1200, "height": 800})
            page.set_default_timeout(SLOW_MS)
            page.on("pageerror", lambda error: print(error.stack, file=sys.stderr))
            page.on("dialog", lambda question: _say(question.message))
            page.on("dialog", lambda question: question.accept())
            page.goto(started["organizer_page"]["url"])
            try:
                yield Weekend(group, browser, microphone, OrganizerPage(page), fieldwork, folder, epochs)
            except Exception:
                page.screenshot(path=folder / "screenshots/failure.png", full_page=True)
                raise
