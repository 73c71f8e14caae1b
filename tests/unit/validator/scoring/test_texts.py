"""Texts: near copies and noise are found, honest ones accepted."""

from __future__ import annotations

import csv
import gzip
import time

import numpy as np
import pytest
from hydra_node.protocol.campaigns.item_schema import ItemSchema

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.capacity import Capacity
from hydra_validator.scoring.score import RevealedSubmission, score_campaign
from tests.support.data import require_data

WIDTH = 1024
SCHEMA = ItemSchema(modality="text", dtype="u1", shape=(WIDTH,), scale=255, classes=3)


def item(text: str, label: int) -> Item:
    return Item(text.encode()[:WIDTH].ljust(WIDTH, b"\0"), label)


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
        RevealedSubmission(4, "0x4", (Item(b"\xff" * WIDTH, 1), Item(bytes(WIDTH), 1))),
    ]
    scored = score_campaign([item(*each) for each in known], submissions, SCHEMA, seed=1).submissions
    # Compared as numbers: a failure must not print the texts.
    shares = [round(float(np.mean(entry.accepted)), 3) for entry in scored]
    assert shares[0] >= 0.94
    assert shares[1:] == [0, 0, 0]
    assert scored[3].reasons == ("not-text", "not-text")


@pytest.mark.slow
def test_texts_that_all_collide_stay_within_the_accepted_work() -> None:
    texts = [f"a long common opening of the text {index}" for index in range(8000)]
    items, started = [Item(text.encode().ljust(64, b"\0"), 0) for text in texts], time.process_time()
    schema = SCHEMA.replace(shape=(64,))
    score_campaign(items[:30], [RevealedSubmission(i, "0x", tuple(items[i::4])) for i in range(4)], schema, seed=1)
    assert time.process_time() - started < Capacity(schema, 30, 4, 2000).window
