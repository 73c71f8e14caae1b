"""Texts: near copies and noise are found, honest ones accepted."""

import csv
import gzip
import time

import numpy as np
import pytest

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.capacity import Capacity
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from tests.support.data import require_data
from tests.support.items import raw_item, text_view

WIDTH = 1024
VIEW = text_view(WIDTH, classes=3)


def item(text: str, label: int) -> Item:
    return raw_item(text.encode()[:WIDTH], label)


@pytest.fixture(scope="module")
def tweets() -> list[tuple[str, int]]:
    with gzip.open(require_data("hate_offensive_tweets.csv.gz"), "rt", encoding="utf-8") as file:
        found = [(row["tweet"], int(row["class"])) for row in csv.DictReader(file)]
    return [found[i] for i in np.random.default_rng(1).permutation(len(found))[:1200]]


@pytest.mark.slow
def test_honest_texts_pass_and_edited_copies_do_not(tweets: list[tuple[str, int]]) -> None:
    rng = np.random.default_rng(2)
    known, honest = tweets[:700], tweets[700:]
    letters = ["".join(map(chr, rng.integers(97, 123, 80))) for _ in range(100)]
    copies = [(text + " !", label) for text, label in honest[:200]]
    submissions = [
        RevealedSubmission(1, "0x1", tuple(item(*each) for each in honest)),
        RevealedSubmission(2, "0x2", tuple(item(text, 1) for text in letters)),
        RevealedSubmission(3, "0x3", tuple(item(*each) for each in copies)),
        RevealedSubmission(4, "0x4", (raw_item(b"\xff" * WIDTH, 1), raw_item(bytes(WIDTH), 1))),
    ]
    scored = score_campaign([item(*each) for each in known], submissions, VIEW, seed=1).submissions
    # Compared as numbers: a failure must not print the texts.
    shares = [round(float(np.mean(entry.accepted)), 3) for entry in scored]
    assert shares[0] >= 0.94
    assert shares[1:] == [0, 0, 0]
    assert scored[3].reasons == ("malformed", "malformed")


@pytest.mark.slow
def test_texts_that_all_collide_stay_within_the_accepted_work() -> None:
    texts = [f"a long common opening of the text {index}" for index in range(8000)]
    items, started = [raw_item(text.encode(), 0) for text in texts], time.process_time()
    view = text_view(64, classes=3)
    score_campaign(items[:30], [RevealedSubmission(i, "0x", tuple(items[i::4])) for i in range(4)], view, seed=1)
    assert time.process_time() - started < Capacity(view, 30, 4, 2000).window
