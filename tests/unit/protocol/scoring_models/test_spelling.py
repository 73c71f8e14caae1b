"""Disguised words are restored, and all others are left as their authors wrote them."""

import time

import pytest

from hydra_node.protocol.scoring_models.spelling import normalize


@pytest.mark.parametrize(
    "written",
    [
        "I dsepise rainy days",
        "I despse rainy days",
        "I d e s p i s e rainy days",
        "I despise r.a.i.n.y days",
        "I despiserainydays",
        "I d3sp1$e r4iny days",
        "I d\u0435s\u0440ise rainy days",  # Cyrillic
        "I des\u200bpise r\u00e4iny \uff44ays",  # invisible, accented and wide
    ],
)
def test_disguised_words_are_restored(written: str) -> None:
    assert normalize(written) == "I despise rainy days"


@pytest.mark.parametrize(
    "text",
    [
        "Nigam, Fagot, Dyck, Takeshita and Nazia went from Penistone to Niger.",
        "they arent hatin, we dinnae want wahala",
        "It's a B in 4th grade, $5 for an mp3, says @h4te.",
        "\u043f\u0440\u0438\u0432\u0435\u0442 \u4f60\u597d",
        "",
    ],
)
def test_names_dialects_numbers_and_other_languages_are_kept(text: str) -> None:
    assert normalize(text) == text


@pytest.mark.parametrize("unit", ["a", "a ", "a'", "a" * 40 + " ", "\ufdfa" * 40 + " "], ids=range(5))
def test_hostile_text_takes_little_time(unit: str) -> None:
    started = time.process_time()
    normalize(unit * (10_000 // len(unit)))
    assert time.process_time() - started < 2
