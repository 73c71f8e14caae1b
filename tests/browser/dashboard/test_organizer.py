"""An organizer runs several collections and codes from the page, while scripted phones record. Nothing is trained."""

import asyncio
import csv
import io
import itertools
import json
import re
import zipfile
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import expect

from harness.organizer_page import SLOW_MS
from harness.scripted_person import ScriptedPerson, encode_upload
from hydra_node import Client, Config, HostedNetwork
from tests.integration.hosting.test_collections import WORDS, speak
from tests.support.gateway import phone_browser
from tests.support.organizer import Organizer, organizer_in

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
SENTENCES = [f"{first} {second} sasa" for first in WORDS for second in WORDS]
_clips = itertools.count()


@dataclass
class Speaker:
    """A scripted phone, which has joined with its own `link`."""

    link: str

    def do(self, act: Callable[[ScriptedPerson], Awaitable[Any]], name: str = "") -> Any:
        async def run() -> Any:
            async with ScriptedPerson.opening(self.link, name) as person:
                self.link = person.link
                return await act(person)

        with ThreadPoolExecutor(1) as thread:  # Playwright has this thread's event loop
            return thread.submit(asyncio.run, run()).result()

    def record(self, collection: int, *sentences: int) -> str:
        """Send a recording of each of these sentences, and return the commitment."""

        async def send(person: ScriptedPerson) -> str:
            offered = await person.wait_for_campaign(collection)
            rows = [{"audio": speak(next(_clips))} for _ in sentences]
            return (await person.submit(offered, encode_upload(offered, rows, sentences)))["commitment"]

        return self.do(send)

    def withdraw(self, collection: int, commitment: str) -> None:
        self.do(lambda person: person.ask("/data/withdrawals", b"{}", campaign=collection, commitment=commitment))

    def titles(self) -> list[str]:
        return [each["title"] for each in self.do(lambda person: person.ask("/data/campaigns"))["campaigns"]]


@pytest.fixture(scope="module")
def organizer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Organizer]:
    with phone_browser() as browser, organizer_in(browser, tmp_path_factory.mktemp("group") / "home") as organizer:
        yield organizer


@pytest.fixture(scope="module")
def owner(organizer: Organizer) -> Client:
    return Client(Config.load(home=organizer.home))


@pytest.fixture(scope="module")
def speaker(owner: Client) -> Speaker:
    network = HostedNetwork(owner)
    speaker = Speaker(network.status().invitations[0].page_link)
    speaker.do(lambda person: person.ask("/people/me"), "Amani")
    network.confirm_people("Amani")
    return speaker


def ask_for_collection(organizer: Organizer, title: str, sentences: list[str] = SENTENCES) -> None:
    organizer.go("Collect")
    form = organizer.page.locator("#collect")
    file = {"name": "sentences.txt", "mimeType": "text/plain", "buffer": "\n".join(sentences).encode()}
    form.get_by_label("File of sentences").set_input_files(file)
    form.get_by_label("Hours of speech").fill("0.05")
    form.get_by_label("Title").fill(title)
    form.get_by_label("License").select_option("CC-BY-4.0")
    organizer.press("Start collecting")


def start_collection(organizer: Organizer, title: str, sentences: list[str] = SENTENCES) -> int:
    ask_for_collection(organizer, title, sentences)
    organizer.sees("#job-title", title)
    return int(organizer.page.url.rpartition("/")[2])


def sees_kept(organizer: Organizer, recordings: int) -> None:
    organizer.sees("#job-summary", re.compile(rf"Recordings kept{recordings}(People|\d+ not)"))


def sentences_in(download: Path) -> dict[str, list[str]]:
    """Return the sentence of each recording in a zip file of datasets, by the dataset's folder."""
    found: dict[str, list[str]] = {}
    with zipfile.ZipFile(download) as archive:
        for name in (each for each in archive.namelist() if each.endswith("/metadata.csv")):
            rows = csv.DictReader(io.StringIO(archive.read(name).decode()))
            found.setdefault(name.partition("/")[0], []).extend(row["text"] for row in rows)
    return {name: sorted(texts) for name, texts in found.items()}


def test_codes_titles_and_downloads_of_several_collections(organizer: Organizer, speaker: Speaker) -> None:
    page = organizer.page
    ask_for_collection(organizer, "Market")
    organizer.sees("#collect-task", re.compile("Waiting for the (campaign|network)"))
    organizer.press("Cancel")
    organizer.sees("#collect-list", "canceled")
    expect(page.locator("#collect-task")).to_be_empty(timeout=SLOW_MS)
    assert "Market" not in speaker.titles()

    market = start_collection(organizer, "Market")
    first_link = organizer.sees("#job-outcome p > .selectable", "#class=").inner_text()
    speaker.record(market, 0, 1)
    organizer.go("People")
    page.get_by_label("Name of the code").fill("Class <b>5</b>")
    page.get_by_label("How many people it admits").fill("200")
    page.get_by_role("button", name="Make the code").dblclick()
    expect(page.locator("#people-codes .tag")).to_have_text(["Code 1", "Class <b>5</b>"], timeout=SLOW_MS)
    organizer.check_view("codes")
    organizer.start()  # as a second `host start` does
    assert first_link in organizer.printed

    ask_for_collection(organizer, "market ")
    organizer.sees(".field:has(#collect-name) .field-error", "“Title” is that of another collection")
    farm = start_collection(organizer, "Farm")
    organizer.sees("#job-outcome p > .selectable", first_link)
    page.get_by_label("Code to show").select_option(label="Class <b>5</b>")
    expect(page.locator("#job-outcome p > .selectable")).not_to_have_text(first_link)

    # A download never passes for the whole collection once that has grown.
    first = speaker.record(farm, 2, 3)
    sees_kept(organizer, 2)
    organizer.press("Prepare the dataset")
    organizer.sees("#job-actions", "Download the dataset (2 items")
    speaker.record(farm, 4)
    sees_kept(organizer, 3)
    organizer.sees("#job-actions", re.compile(r"Download what had come by .* \(2 items"))
    organizer.check_view("outdated-download")
    organizer.press("Close the collection")
    organizer.press("Prepare the dataset")
    assert sentences_in(organizer.download("Download the dataset (3 items")) == {
        f"hydra-dataset-{farm}": sorted(SENTENCES[2:5])
    }

    organizer.go("Collect")
    for title in ("Market", "Farm"):
        page.locator("#datasets").get_by_label(title).check()
    organizer.press("Prepare the dataset")
    both = sentences_in(organizer.download("Download the dataset (5 items"))
    assert both == {f"hydra-dataset-{market}": sorted(SENTENCES[:2]), f"hydra-dataset-{farm}": sorted(SENTENCES[2:5])}
    organizer.check_view("several-downloads")
    speaker.withdraw(farm, first)
    organizer.sees("#datasets-task", "Somebody has withdrawn data")
    assert not list(organizer.home.glob("dashboard/*/dataset*/output/*"))

    organizer.go("Train")
    for title in ("Market", "Farm"):
        page.locator("#plan").get_by_label(title).check()
    organizer.check_view("several-sources")
    with page.expect_request("**/tasks") as request:
        organizer.press("Make a plan")
    assert request.value.response().ok
    [saved] = organizer.home.glob("dashboard/*/train/action.json")
    assert sorted(json.loads(saved.read_text())["campaigns"]) == [market, farm]
    organizer.press("Cancel")
    expect(page.locator("#plan-task")).to_be_empty(timeout=SLOW_MS)
    page.reload()


def test_a_plan_of_two_files_and_a_job_that_is_canceled_as_it_starts(organizer: Organizer, owner: Client) -> None:
    def table(name: str, rows: range) -> dict[str, Any]:
        lines = [f"{row % 17},{row % 13},{'oak' if row % 17 + row % 13 > 14 else 'elm'}" for row in rows]
        return {"name": name, "mimeType": "text/csv", "buffer": "\n".join(["width,height,label", *lines]).encode()}

    page = organizer.page
    organizer.go("Train")
    files = [table("north.csv", range(120)), table("south.csv", range(120, 200))]
    page.get_by_label("Files", exact=True).set_input_files(files)
    organizer.press("Make a plan")
    organizer.sees("#train-plan h2", "Plan for north.csv + south.csv")
    expect(page.get_by_text("It learns to predict the column label.")).to_be_visible()
    shown = page.locator("#train-plan").text_content()
    assert sum(map(int, re.search(r"learns from (\d+) samples, and is tested on (\d+)", shown).groups())) == 200
    assert "south.csv: 80 row(s)" in shown.lower() and "--" not in shown
    page.locator("#train-plan details").evaluate_all("all => all.forEach(each => each.open = true)")
    organizer.check_view("plan-of-two-files")

    organizer.press("Start the quick job")
    organizer.sees("#plan-task", re.compile("Waiting for the (job|network)"))
    organizer.press("Cancel")
    organizer.sees("#train-list", re.compile("canceled|stopped"))
    expect(page.locator("#plan-task")).to_be_empty(timeout=SLOW_MS)
    [job] = owner.jobs()
    assert owner.session.reader.escrow.job(job.number).canceled_at
