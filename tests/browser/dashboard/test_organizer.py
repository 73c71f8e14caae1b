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
from playwright.sync_api import Route, expect

from harness.organizer_page import SLOW_MS
from harness.scripted_person import ScriptedPerson, encode_upload
from hydra_node import Client, Config, HostedNetwork
from hydra_node.jobs.kept_models import RECORD_FILE, KeptModel, model_folder
from hydra_node.jobs.records import save_record
from tests.support.gateway import phone_browser
from tests.support.organizer import Organizer, organizer_in
from tests.support.recordings import speak

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
WORDS = ["maji", "soko", "mvua", "leo", "kesho", "mtoto", "shamba", "njia", "moto", "samaki"]
SENTENCES = [f"{first} {second} sasa" for first in WORDS for second in WORDS]
_clips = itertools.count()


@dataclass
class Speaker:
    """A scripted phone, which has joined the network of `owner` with its own `link`."""

    link: str
    owner: Client

    def do(self, act: Callable[[ScriptedPerson], Awaitable[Any]], name: str = "") -> Any:
        async def run() -> Any:
            async with ScriptedPerson.opening(self.link, name) as person:
                self.link = person.link
                return await act(person)

        with ThreadPoolExecutor(1) as thread:  # Playwright has this thread's event loop
            return thread.submit(asyncio.run, run()).result()

    def record(self, collection: int, *sentences: str) -> str:
        """Send a recording of each of these sentences, and return the commitment."""
        indices = {each.text: each.index for each in self.owner.collection(collection).sentences()}

        async def send(person: ScriptedPerson) -> str:
            offered = await person.wait_for_campaign(collection)
            rows = [{"audio": speak(next(_clips))} for _ in sentences]
            return (await person.submit(offered, encode_upload(offered, rows, [indices[each] for each in sentences])))[
                "commitment"
            ]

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
    speaker = Speaker(network.status().invitations[0].page_link, owner)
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
    speaker.record(market, *SENTENCES[:2])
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
    first = speaker.record(farm, *SENTENCES[2:4])
    sees_kept(organizer, 2)
    organizer.press("Prepare the dataset")
    organizer.sees("#job-actions", "Download the dataset (2 items")
    speaker.record(farm, SENTENCES[4])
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


def listed(organizer: Organizer, search: str, *rows: tuple[str, int]) -> None:
    """Search the sentences, and expect these texts with their numbers of recordings."""
    organizer.page.get_by_label("Search the sentences").fill(search)
    cells = organizer.page.locator("#sentence-list td:not([data-label=Actions])")
    expect(cells).to_have_text([str(cell) for row in rows for cell in row], timeout=SLOW_MS)


def keep_model(home: Path, number: int, title: str, script: str) -> None:
    """Make it look as if a job had ended, whose model is a `script` for texts."""
    unused = {"ended_at": 1, "spec_hash": b"", "checkpoint": "", "step": 1, "metrics": {}, "assessment": None}
    kept = KeptModel(number=number, title=title, result=["the trained model wins"], is_final=True, **unused)
    save_record(model_folder(home, number) / RECORD_FILE, kept)
    (model_folder(home, number) / "predict.py").write_text(f"# Run this model: python predict.py TEXT\n{script}")


def test_mend_a_sentence_add_more_close_reopen_and_back_up(
    organizer: Organizer, speaker: Speaker, tmp_path: Path
) -> None:
    page, typo, mended, hostile = organizer.page, "ndizi mbvu sasa", "ndizi mbivu sasa", "ndizi <b>tamu</b>"
    number = start_collection(organizer, "Fruit", [*SENTENCES, typo])
    speaker.record(number, typo, SENTENCES[0])
    sees_kept(organizer, 2)
    organizer.sees("#sentence-list", "1 to 10 of 101")
    organizer.press("Next")
    organizer.sees("#sentence-list", "11 to 20 of 101")
    organizer.check_view("sentences")

    listed(organizer, "NDIZI", (typo, 1))
    organizer.press(f"Correct: {typo}")
    page.get_by_label("Corrected sentence").fill(mended)
    page.get_by_label("Also correct the recording").check()
    organizer.check_view("sentence-correction")
    organizer.press("Save")
    organizer.sees("#sentence-counts", "101 in use, 1 retired")
    page.get_by_label("Type them").fill(f"{hostile}\n\n{SENTENCES[5]}")
    (tmp_path / "more.txt").write_text("ndizi kubwa\nembe dogo\n")
    page.get_by_label("Or choose a text file").set_input_files(tmp_path / "more.txt")
    organizer.press("Add the sentences")
    organizer.sees("#sentences-added", "3 new sentences were added")
    expect(
        page.get_by_text(f"Left out sentences that repeat an earlier one (1), such as {SENTENCES[5]}")
    ).to_be_visible()
    listed(organizer, "ndizi", (hostile, 0), ("ndizi kubwa", 0), (mended, 0))
    organizer.check_view("sentences-added")
    for sentence, retired in ((hostile, 2), ("ndizi kubwa", 3)):
        organizer.press(f"Retire: {sentence}")
        organizer.sees("#sentence-counts", f"{retired} retired")
    page.get_by_label("Show only the retired ones").check()
    organizer.press("Restore: ndizi kubwa")
    listed(organizer, "ndizi", (hostile, 0), (typo, 1))
    offered = {each.text for each in speaker.owner.collection(number).sentences() if not each.is_retired}
    assert offered == {*SENTENCES, mended, "ndizi kubwa", "embe dogo"}

    organizer.press("Close the collection")
    organizer.press("Reopen the collection")
    assert "Fruit" not in speaker.titles()
    page.get_by_label("Hours in all").fill("0.2")
    organizer.check_view("reopening")
    organizer.press("Go on collecting")
    organizer.sees("#job-title", "collecting")
    expect(page.locator("#reopen")).to_be_hidden(timeout=SLOW_MS)
    summary = speaker.owner.collection(number).summary()
    assert len(summary.campaigns) == 2 and summary.items_wanted > 200
    organizer.sees("#job-summary", f"of {summary.items_wanted}")
    speaker.record(number, "embe dogo")
    regretted = speaker.record(number, "ndizi kubwa")
    sees_kept(organizer, 4)
    organizer.go("Collect")
    expect(page.locator("#collect-list tr", has_text="Fruit")).to_have_text([re.compile("collecting.*4 of")])

    # A backup does not outlast a withdrawal.
    organizer.go("Backup")
    organizer.press("Make a backup")
    organizer.sees("#backup-task", "Download the backup")
    organizer.check_view("backup")
    speaker.withdraw(number, regretted)
    organizer.sees("#backup-task", "Somebody has withdrawn data")
    assert not list(organizer.home.glob("dashboard/*/backup/**/*.zip"))
    page.goto(f"{page.url.partition('#')[0]}#job/{summary.campaigns[1]}")
    sees_kept(organizer, 3)
    organizer.sees("#job-withdrawn", "One item was withdrawn")
    organizer.check_view("withdrawn")
    organizer.press("Erase them now")
    expect(page.locator("#job-withdrawn")).to_be_empty(timeout=SLOW_MS)
    assert not list(organizer.home.glob(f"host/withdrawn/{number}/*"))
    organizer.press("Close the collection")
    organizer.sees("#job-actions", "Reopen the collection")
    keep_model(organizer.home, 90, "Shouting", "import sys; print(sys.argv[1].upper())")
    organizer.go("Backup")
    organizer.press("Make a backup")
    backup = organizer.download("Download the backup")

    # The chain of a restored network knows none of the collection's campaigns.
    with organizer_in(page.context.browser, tmp_path / "restored", "--restore", str(backup)) as restored:
        restored.page.locator("#campaigns").get_by_role("link", name="Fruit").click()
        sees_kept(restored, 3)
        restored.sees("#sentence-counts", "103 in use, 2 retired")
        restored.check_view("restored")
        restored.page.get_by_role("link", name="Review the data").click()
        card = restored.page.locator(".items li", has_text=SENTENCES[0])
        expect(card.locator("audio")).to_have_js_property("duration", 2, timeout=SLOW_MS)
        card.get_by_role("button", name="Cut off").click()
        expect(card).to_have_attribute("data-state", "dropped", timeout=SLOW_MS)
        restored.page.go_back()
        restored.press("Prepare the dataset")
        dataset = restored.download("Download the dataset (2 items")
        assert sentences_in(dataset) == {f"hydra-dataset-{number}": ["embe dogo", mended]}

        restored.go("Results")
        restored.sees("#results-list", "The trained model wins")
        restored.page.get_by_role("link", name="90. Shouting").click()
        restored.press("Prepare the model")
        restored.page.get_by_label("Type a text").fill("habari")
        restored.press("Try it")
        restored.sees("#try-answer output", "HABARI")
        restored.check_view("earlier-model")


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


def test_the_hosts_problems_are_shown_on_every_page(organizer: Organizer) -> None:
    def add_problem(route: Route) -> None:
        group = route.fetch().json()
        route.fulfill(json=group | {"problems": [*group["problems"], "the disk is <b>full</b>; free some space"]})

    with organizer.page.context.new_page() as page:
        page.route("**/group", add_problem)
        for view in ("backup", "collect"):
            page.goto(f"{organizer.page.url.partition('#')[0]}#{view}")
            expect(page.locator("#troubles summary")).to_have_text(["The disk is <b>full</b>"], timeout=SLOW_MS)
            expect(page.locator("#troubles")).to_contain_text("free some space")
        page.unroute_all(behavior="ignoreErrors")
