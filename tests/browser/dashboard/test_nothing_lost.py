"""On the organizer's page, no typed text is lost, and no decision is taken that the organizer has not made."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, expect

from hydra_node import CampaignRequest, Client, Config
from hydra_node.collection import parts
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.texts import ORGANIZER, TextState
from hydra_node.datasets import audio
from hydra_node.jobs.kept_models import RECORD_FILE, KeptModel, model_folder
from hydra_node.jobs.records import save_record
from tests.support.annotations import eaf
from tests.support.gateway import phone_browser
from tests.support.ipfs.datasets import write_files
from tests.support.organizer import Organizer, organizer_in
from tests.unit.transcription.test_archive import conversation

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
STARTS = [1, 13, 25]
SENTENCES, ARCHIVE, TABLE_MODEL, SPEECH_MODEL = 1, 2, 8, 9


def keep_model(home: Path, number: int, script: str) -> None:
    """Give a host a model whose job its chain does not know, as a restore does."""
    folder = model_folder(home, number)
    folder.mkdir(parents=True)
    (folder / "predict.py").write_text(script, encoding="utf-8")
    unknown = {"spec_hash": b"", "checkpoint": "", "metrics": {}, "assessment": None, "result": []}
    save_record(
        folder / RECORD_FILE, KeptModel(number=number, title="Old", ended_at=1, step=1, is_final=True, **unknown)
    )


@pytest.fixture(scope="module")
def organizer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Organizer]:
    folder = tmp_path_factory.mktemp("organizer")
    sentences = "\n".join(
        ["Ọmọ náà ti dé ilé.", *(f"Mo ra {each} ní ọjà." for each in ("ẹja", "ẹran", "iṣu", "àgbàdo"))]
    )
    write_files(folder, {"story.wav": audio.encode(conversation(STARTS, 30)), "sentences.txt": sentences})
    with phone_browser() as browser, organizer_in(browser, folder / "home") as organizer:
        owner = Client(Config.load(home=organizer.home), confirm=lambda _: True)
        terms = {"license_name": "CC-BY-4.0", "consent": "I give my voice."}
        owner.create_campaign(CampaignRequest(prompts=str(folder / "sentences.txt"), hours=0.1, title="Read", **terms))
        owner.create_campaign(CampaignRequest(archive=str(folder / "story.wav"), title="Stories", **terms))
        yield organizer
        assert organizer.alerts == []


def visit(organizer: Organizer, job: int) -> None:
    organizer.page.goto(f"{organizer.page.url.partition('#')[0]}#job/{job}")
    organizer.page.reload()


@pytest.fixture
def disputed(organizer: Organizer) -> Collection:
    """Return the archive's collection, whose page is open, with two different texts of each part."""
    collection = Collections(organizer.home / "host").get(ARCHIVE)
    assert collection is not None
    for number, part in enumerate(parts.list_parts(collection.state)):
        parts.write_texts(collection, part.clip, {"ada": f"wa {number}", "bola": "", ORGANIZER: None})
    organizer.page.evaluate("sessionStorage.clear()")
    visit(organizer, ARCHIVE)
    expect(cards(organizer)).to_have_count(3)
    return collection


def cards(organizer: Organizer) -> Locator:
    return organizer.page.locator("#texts-list li")


def states(collection: Collection) -> list[TextState]:
    return [each.transcript.state for each in parts.list_parts(collection.state)]


def test_a_double_click_settles_one_part_and_can_be_undone(organizer: Organizer, disputed: Collection) -> None:
    page, choice = organizer.page, cards(organizer).first.get_by_role("button", name="Use this").first
    choice.click()
    expect(cards(organizer)).to_have_count(2)
    choice.hover()  # the next card's, by now
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    organizer.sees("#texts-decided", "Saved: wa 0")
    organizer.check_view("decided")
    assert states(disputed) == [TextState.WRITTEN, TextState.DISPUTED, TextState.DISPUTED]
    organizer.press("Undo")
    expect(cards(organizer)).to_have_count(3)
    assert states(disputed) == [TextState.DISPUTED] * 3


def test_a_typed_text_outlasts_another_decision_and_a_reload(organizer: Organizer, disputed: Collection) -> None:
    field = cards(organizer).last.get_by_label("Your own text")
    field.fill("my own words")
    cards(organizer).first.get_by_role("button", name="Leave it out").click()
    expect(cards(organizer)).to_have_count(2)
    expect(field).to_have_value("my own words")
    organizer.page.reload()
    expect(field).to_have_value("my own words")
    cards(organizer).last.get_by_role("button", name="Save my text").click()
    organizer.sees("#texts-decided", "Saved: my own words")
    assert parts.list_parts(disputed.state)[-1].transcript.text == "my own words"


@pytest.mark.usefixtures("disputed")
def test_a_decision_takes_a_prepared_download_back(organizer: Organizer) -> None:
    page = organizer.page
    organizer.press("Prepare the transcripts")
    organizer.sees("#transcripts-result", "into a new folder")
    cards(organizer).first.get_by_role("button", name="Use this").first.click()
    for _ in range(2):
        organizer.sees("#transcripts", "do this again")
        expect(page.get_by_role("link", name="Download the transcripts")).to_have_count(0)
        expect(page.locator("#job-outcome img")).to_be_visible()
        expect(page.locator("#troubles .bad")).to_have_count(0)
        page.reload()
    organizer.press("Prepare the transcripts")
    assert organizer.download("Download the transcripts").stat().st_size > 0
    expect(page.locator("#transcripts .field-error")).to_have_count(0)


def test_the_page_asks_which_tier_is_the_transcript(organizer: Organizer, tmp_path: Path) -> None:
    tiers = ({"name": name, "texts": [(1, 3, "")]} for name in ("Mboshi", "Lingala"))
    write_files(tmp_path, {"b.wav": audio.encode(conversation([1], 4)), "b.eaf": eaf(*tiers, media=["b.wav"])})
    visit(organizer, ARCHIVE)
    organizer.page.get_by_label("Recordings to write down").set_input_files(sorted(tmp_path.glob("b.*")))
    organizer.page.locator("#recordings-model").select_option("")
    organizer.press("Add and draft")
    organizer.sees("#recordings .field-error", re.compile("Mboshi.*Lingala.*“Tiers to fill”"))
    organizer.page.locator("#recordings-tier").fill("Mboshi")
    organizer.press("Add and draft")
    organizer.sees("#recordings-result", "Parts added: 1")
    organizer.press("Remove: b.wav")
    expect(organizer.page.locator("#texts-tables")).not_to_contain_text("b.wav")


def test_a_sentence_is_found_without_accents_and_keeps_its_typed_correction(organizer: Organizer) -> None:
    page = organizer.page
    visit(organizer, SENTENCES)
    page.locator("#sentences [name=typed]").fill("A new one")
    organizer.press("Correct: Ọmọ")
    page.get_by_label("Corrected sentence").fill("Ọmọ náà ti lọ.")
    page.reload()
    page.locator("#sentence-search").fill("omo")
    expect(page.locator("#sentence-list tbody tr")).to_have_count(1)
    organizer.press("Correct: Ọmọ")
    expect(page.get_by_label("Corrected sentence")).to_have_value("Ọmọ náà ti lọ.")
    expect(page.locator("#sentences [name=typed]")).to_have_value("A new one")
    page.locator("#sentences [type=submit]").click()
    organizer.sees("#sentences-added", "1 new sentence")
    expect(page.locator("#sentences [name=typed]")).to_have_value("")


def test_the_words_of_a_new_collection_outlast_a_reload(organizer: Organizer) -> None:
    organizer.go("Collect")
    organizer.page.get_by_label("What people agree to").fill("Mo gbà.")
    organizer.page.reload()
    expect(organizer.page.get_by_label("What people agree to")).to_have_value("Mo gbà.")


def test_each_row_of_a_table_gets_its_answer(organizer: Organizer, tmp_path: Path) -> None:
    script = (
        """# python predict.py ROWS.csv\nprint("label,p(Oak),p(Birch)" + "\\nOak,0.9,0.1" * 343 + "\\nBirch,0.2,0.8")"""
    )
    keep_model(organizer.home, TABLE_MODEL, script)
    visit(organizer, TABLE_MODEL)
    organizer.press("Prepare the model")
    organizer.page.locator("#try-file").set_input_files(write_files(tmp_path, {"rows.csv": "x\n1\n"}))
    expect(organizer.page.locator("#try-answer tbody tr")).to_have_count(344)
    organizer.check_view("answers")
    saved = organizer.download("Download the answers for 344 rows").read_text(encoding="utf-8-sig")
    assert saved.splitlines()[-1] == "344,Birch,0.2,0.8"


def test_a_job_that_cannot_be_repeated_is_not_offered(organizer: Organizer, disputed: Collection) -> None:
    keep_model(organizer.home, SPEECH_MODEL, "# python predict.py RECORDING")
    parts.write_texts(disputed, parts.list_parts(disputed.state)[0].clip, {ORGANIZER: "wa"})
    organizer.sees("#texts-again", f"only the model of job {SPEECH_MODEL}")
    expect(organizer.page.get_by_role("button", name="Train again")).to_have_count(0)
