"""No choice of characters makes a text much costlier to read than its size suggests."""

import time
import unicodedata
from collections.abc import Callable

import pytest

from hydra_node.datasets import items, unicode
from hydra_node.datasets.columns import Column
from hydra_node.datasets.readers import personal_data
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_validator.scoring.encoders import fit_encoder
from hydra_validator.scoring.score import NO_MODELS
from tests.support.items import make_item, text_view


def read_category(text: str) -> object:
    return RowView((Column("name", "category", shape=(len(text.encode()),)),)).is_well_formed(
        items.join([text.encode()])
    )


@pytest.mark.parametrize("read", [unicode.fold, personal_data.find, read_category])
def test_a_run_of_accents_stalls_nobody(read: Callable[[str], object]) -> None:
    read("@a\u0301")  # pays for what a process loads only once
    started = time.thread_time()
    read("@a" + "\u0301" * 100_000 + "\u0316" * 100_000)
    assert time.thread_time() - started < 3, "sorting these as one run takes ten billion steps"


def test_ordinary_words_are_normalized_whole() -> None:
    text = "Tiếng Việt, 한국어\ncafé " * 100
    assert unicode.normalize("NFC", unicodedata.normalize("NFD", text)) == text


def test_ligatures_do_not_lengthen_what_is_compared() -> None:
    found = [make_item(text_view(300), "\ufdfa" * 99 + ending) for ending in ("one", "two")]
    first, second = fit_encoder(text_view(300), NO_MODELS, found, seed=0).encode(found).appearance
    assert (first == second).all()
