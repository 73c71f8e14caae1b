"""People judge answers on their phones, write better ones and withdraw, and then compare two models blindly."""

import contextlib
import re
import zipfile
from pathlib import Path

import datasets
import pytest
import torch
import transformers
from playwright.sync_api import Page, Response, expect

from harness.phone_page import TIMEOUT_MS, join_page, new_phone, shows, submit
from tests.support.commands import run_in
from tests.support.gateway import check_layout, phone_browser
from tests.support.judging import sums
from tests.support.organizer import organizer_in
from tests.support.reviews import save_moderator, write_rows
from tests.support.training.pretrained import save_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
PAIRS, QUESTIONS = 20, 10
DISPUTED, IMPROVED, REGRETTED, PERSONAL = (f"{number} and {number}?" for number in range(4))
BETTER, WRITTEN_IN_HASTE, WITH_ADDRESS = "<b>Two</b>, of course", "Who cares?", "Ask ada.lovelace@gmail.com"
GIVEN = "#submitted article > div > .given > li"


def save_speaker(folder: Path, letters: str) -> Path:
    """Save a language model that says only some `letters`."""
    save_model("llama", folder, tie_word_embeddings=False)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    with torch.no_grad():
        model.get_input_embeddings().weight.fill_(10)
        model.lm_head.weight.zero_()[transformers.AutoTokenizer.from_pretrained(folder)(letters).input_ids] = 2
    model.save_pretrained(folder)
    return folder


def judge_next(page: Page, is_better, own_answers=None) -> tuple[str, int]:
    """Judge the pair that a phone shows, and return its question and the place of the chosen answer."""
    question = page.locator("#prompt .whole").inner_text()
    answers = page.locator(".option .whole").all_inner_texts()
    [place] = [at for at, each in enumerate(answers) if is_better(question, each)]
    page.locator(".option").nth(place).tap()
    if own := (own_answers or {}).get(question):
        page.get_by_text("Write a better answer").tap()
        page.locator("#own-answer").fill(own)
        if own == BETTER:
            page.reload()
            expect(page.locator("#own-answer")).to_have_value(own, timeout=TIMEOUT_MS)
            expect(page.locator(".option .whole")).to_have_text(answers)
            expect(page.locator(".option input").nth(place)).to_be_checked()
            check_layout(page, "judging")
    page.locator("#add").tap()
    expect(page.locator("#prompt .whole:visible", has_text=re.compile(f"^{re.escape(question)}$"))).to_have_count(0)
    return question, place


def test_people_judge_answers_and_compare_two_models(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HYDRA_MODERATION", str(save_moderator(tmp_path / "moderator")))
    with contextlib.ExitStack() as stack:
        browser = stack.enter_context(phone_browser())
        organizer = stack.enter_context(organizer_in(browser, tmp_path / "judging"))
        page = organizer.page
        organizer.go("Collect")
        page.get_by_label("Judgments of a model").check()
        organizer.check_view("collect-comparison")
        page.get_by_label("Judgments of answers").check()
        page.get_by_label("File of answers").set_input_files(write_rows(tmp_path / "pairs.jsonl", sums(PAIRS)))
        page.get_by_label("Ask each person for their").fill("region")
        page.locator("#collect").get_by_label("Title").fill("Sums")
        page.locator("#collect").get_by_label("License").select_option(index=1)
        organizer.press("Start collecting")
        link = organizer.sees("#job-outcome p > .selectable", "#class=").inner_text()

        phones, places = {}, set()
        for name, region in {"Ada": "coast", "Bola": "coast", "Chidi": "hills"}.items():

            def is_better(question: str, answer: str, region: str = region) -> bool:
                return answer.startswith("It is") != ((question, region) == (DISPUTED, "hills"))

            phones[name] = phone = join_page(new_phone(browser), link, name)
            phone.locator("#group-fields").get_by_label("region").fill(region)
            phone.locator("#save-groups").tap()
            own = {IMPROVED: BETTER, REGRETTED: WRITTEN_IN_HASTE, PERSONAL: WITH_ADDRESS} if name == "Ada" else {}
            judged = [judge_next(phone, is_better, own) for _ in range(PAIRS)]
            assert len(dict(judged)) == PAIRS
            places |= {place for _, place in judged}
            expect(phone.locator("#items li", has_text="Your choice")).to_have_count(PAIRS)
            phone.locator("#consent").check()
            phone.locator("#submit").tap()
            if own:  # the gate then withholds that item
                shows(phone, "dialog[open]", "This looks like personal data")
                phone.get_by_role("button", name="Submit them anyway").tap()
            shows(phone, "#data-status", "Thank you")
        assert places == {0, 1}

        ada = phones["Ada"]
        ada.get_by_role("button", name="Show more").tap()
        expect(ada.locator(GIVEN, has_text=BETTER)).to_have_count(1, timeout=TIMEOUT_MS)
        check_layout(ada, "judged")
        ada.locator(GIVEN, has_text=WRITTEN_IN_HASTE).get_by_role("button", name="Withdraw").tap()
        ada.get_by_role("button", name="Yes, withdraw it").tap()
        shows(ada, "#unsent-count", "Nothing waits")

        organizer.sees("#job-curves", re.compile(r"Contested\s*1\D.*Written answers\s*1(\D|$)", re.DOTALL))
        organizer.check_view("judged-answers")
        organizer.press("Prepare the dataset")
        with zipfile.ZipFile(organizer.download("Download the dataset")) as downloaded:
            downloaded.extractall(tmp_path)
        rows = datasets.load_dataset(str(tmp_path / "hydra-dataset-1"), cache_dir=str(tmp_path / "c"), split="train")
        chosen = {each[0]["content"] for each in rows["chosen"]}
        assert {each for each in chosen if not each.startswith("It is")} == {BETTER} and len(chosen) >= PAIRS
        page.get_by_role("link", name="See where people disagree").click()
        assert "region: hills" in organizer.sees("li.panel:has-text('groups differ')", DISPUTED).inner_text()
        organizer.check_view("disagreements")

        questions = tmp_path / "questions.txt"
        questions.write_text("\n".join(f"Say word {number}" for number in range(QUESTIONS)))
        models = [save_speaker(tmp_path / "older-model", "abcde"), save_speaker(tmp_path / "newer-model", "vwxyz")]
        arguments = ("--prompts", str(questions), *(f"--answers-from={each}" for each in models), "--answer-tokens=12")
        created = run_in(
            organizer.home, "campaign", "create", *arguments, "--yes", "--no-wait", password=None, timeout=600
        )
        assert created.returncode == 0, created.stderr

        fetched = list[Response]()
        ada.reload()
        ada.on("requestfinished", lambda request: fetched.append(request.response()))
        title = ada.locator("#campaign option", has_text="Answers to judge").text_content().strip()
        [number] = re.findall(r"\((\d+)\)$", title)
        ada.locator("#campaign").select_option(label=title)
        shows(ada, "#prompt", "Say word")
        check_layout(ada, "comparing-models")
        for _ in range(QUESTIONS):
            judge_next(ada, lambda _, answer: set(answer) <= set("vwxyz"))
        submit(ada)
        bodies = [each.body() for each in fetched if each.ok and "json" in each.headers.get("content-type", "")]
        assert any(b"Say word" in each for each in bodies) and not any(b"er-model" in each for each in bodies)

        page.goto(re.sub(r"#.*", f"#job/{number}", page.url))
        organizer.sees("#job-curves", re.compile(r"People prefer \S*newer-model"))
        organizer.sees("#job-curves tr:has-text('newer-model')", re.compile(r"100%\s*72% and 100%"))
        organizer.check_view("model-shares")
        assert ada.page_errors() == []
