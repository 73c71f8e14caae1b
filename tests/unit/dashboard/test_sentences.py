"""Searching and paging a collection's sentences."""

import unicodedata

import pytest

from hydra_node.campaigns.editing import Sentence
from hydra_node.dashboard.sentences import _page, _Selection

SENTENCES = [Sentence(index, f"Sentence {index:05}", 0, index % 1000 == 0) for index in reversed(range(50_000))]


@pytest.mark.parametrize(
    ("selection", "matches", "start", "indices"),
    [
        (_Selection(start=10), 49_950, 10, range(11, 21)),
        (_Selection(search="4999 sentence"), 15, 0, [4999, 14999, 24999, 34999, 44999, *range(49990, 49995)]),
        (_Selection(search=" 0300", retired=True), 1, 0, [3000]),
        (_Selection(retired=True, start=50), 50, 40, range(40_000, 50_000, 1000)),  # after a last page has emptied
        (_Selection(search="nothing", start=20), 0, 0, []),
    ],
)
def test_a_page_of_many_sentences(selection, matches, start, indices) -> None:
    page = _page(SENTENCES, selection)
    assert (page["matches"], page["start"], page["offered"], page["retired"]) == (matches, start, 49_950, 50)
    assert [each.index for each in page["sentences"]] == list(indices)


def test_an_accent_is_found_however_it_was_typed() -> None:
    sentence = Sentence(0, unicodedata.normalize("NFC", "Ọmọ náà"), 0, False)
    assert _page([sentence], _Selection(search=unicodedata.normalize("NFD", "ọmọ NÁÀ")))["sentences"] == [sentence]
