"""One file has all of the page's words, and a faulty translation is refused before anybody reads it."""

import json
import re
from pathlib import Path

import pytest

from hydra_node.errors import HydraError
from hydra_node.gateway.translation import WORDS_FILE, Translation
from hydra_node.protocol.campaigns import wording
from hydra_validator.scoring.rule import REASONS
from scripts import page_words

LICENSE = "You give it under the license {license}."
SIGNED = {"Hydra submissions", "Commit", "Redeem", "Revoke", "Hydra forwarder", "Move", "Permit"}
NOT_SHOWN = {*SIGNED, "Bearer ${person.secret}", "Only for this group"}


def write(folder: Path, **fields: object) -> Path:
    file = folder / "sw.json"
    file.write_text(json.dumps({"language": "sw", "direction": "ltr", "words": {}} | fields), encoding="utf-8-sig")
    return file


def test_the_file_for_translators_is_current() -> None:
    assert set(Translation.load(WORDS_FILE).words) == set(page_words.english_texts()), "python -m scripts.page_words"


def test_no_script_has_words_that_bypass_the_file() -> None:
    source = "\n".join(path.read_text(encoding="utf-8") for path in page_words.SCRIPTS)
    source = re.sub(r'/\*\*[\s\S]*?\*/|(?<!:)// .*|console\.warn\(.*|class: "[^"]*"', "", source)
    literals = {each[1:-1] for each in re.findall(r'"[^"\n]*"|`[^`\n]*`', page_words.CALL.sub("", source))}
    worded = {each for each in literals if re.search(r"^[A-Z][a-z]+([ .:]|$)|^[a-z]+ [a-z]+\b|\} [A-Za-z]", each)}
    assert {each for each in worded - NOT_SHOWN if "uint256" not in each} == set()


def test_the_page_has_words_for_every_rejection_by_the_scorer() -> None:
    script = (page_words.STATIC / "data" / "reasons.js").read_text(encoding="utf-8")
    assert set(REASONS) - {"", "unchecked"} <= set(re.findall(r'([\w-]+)"?: t\(', script))


def test_the_organizers_page_proposes_the_consent_that_phones_can_translate() -> None:
    document = (page_words.PACKAGE / "dashboard" / "static" / "index.html").read_text(encoding="utf-8")
    assert f">{wording.CONSENT}</textarea>" in document


def test_the_layout_names_no_side() -> None:
    assert re.findall(r"\b(?:left|right)\b", (page_words.STATIC / "style.css").read_text(encoding="utf-8")) == []


def test_what_is_not_translated_stays_english_and_is_reported(tmp_path: Path) -> None:
    translation = Translation.load(write(tmp_path, words={"Skip": "Ruka", LICENSE: "", "Of an old release": "Zamani"}))
    assert b'"words":{"Skip":"Ruka"}' in translation.to_module()
    assert f"leaves {len(Translation.load(WORDS_FILE).words) - 1} of" in translation.describe_gaps()


@pytest.mark.parametrize(
    ("fields", "complaint"),
    [
        ({"words": {LICENSE: "Leseni ni {leseni}."}}, "expected {license}"),
        ({"language": "pt_BR"}, "language"),
        ({"direction": "right"}, "direction"),
    ],
)
def test_a_faulty_file_is_refused(tmp_path: Path, fields: dict[str, object], complaint: str) -> None:
    with pytest.raises(HydraError, match=complaint):
        Translation.load(write(tmp_path, **fields))
