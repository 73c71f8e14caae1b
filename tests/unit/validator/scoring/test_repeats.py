"""Ordinary people have equal rows. They stay in the dataset, while copies add nothing."""

import json
import random
from collections.abc import Callable
from itertools import compress
from pathlib import Path
from string import ascii_lowercase
from typing import Any

import numpy as np
import pytest

from harness.lots import Corpus
from hydra_node.protocol.campaigns.scores import Standing
from hydra_validator.scoring.results import RevealedSubmission, SubmissionScore
from hydra_validator.scoring.score import score_campaign
from tests.support.submissions import read_items

Row = dict[str, Any]
Score = Callable[..., tuple[SubmissionScore, ...]]


def people(count: int, seed: int) -> list[Row]:
    """Return distinct people, half of whom work 40 hours."""
    draw, rows = random.Random(seed), []
    for _ in range(count):
        age = draw.randrange(20, 65)
        hours = draw.choice([40, draw.randrange(10, 70)])
        school = draw.choice(["primary", "secondary", "college"])
        label = "high" if draw.gauss(age, 4) > 45 else "low"
        rows.append({"age": age, "hours": hours, "school": school, "sex": draw.choice("FM"), "label": label})
    return rows


REFERENCE = people(300, 0)


@pytest.fixture
def score(tmp_path: Path) -> Score:
    def write(rows: list[Row]) -> Path:
        (path := tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        return path

    def run(
        *lots: list[Row], reference: list[Row] = REFERENCE, standing: Standing = Standing.STRANGER
    ) -> tuple[SubmissionScore, ...]:
        corpus = Corpus.read(write(reference))
        entries = [
            RevealedSubmission(number, str(number), tuple(read_items(write(lot), corpus.view)), standing=standing)
            for number, lot in enumerate(lots)
        ]
        return score_campaign(corpus.items, entries, corpus.view, seed=1).submissions

    return run


@pytest.mark.parametrize("reference_size", [60, pytest.param(300, marks=pytest.mark.slow)])
def test_ordinary_people_stay_as_the_dataset_grows(score: Score, reference_size: int) -> None:
    lots = [people(150, seed) for seed in (1, 2, 3)]
    scored = score(*lots, reference=REFERENCE[:reference_size])
    kept = np.concatenate([entry.accepted for entry in scored])
    is_ordinary = np.array([row["hours"] == 40 for lot in lots for row in lot])
    assert kept.mean() >= 0.95 and abs(kept[is_ordinary].mean() - kept[~is_ordinary].mean()) <= 0.03
    assert score(lots[0], reference=REFERENCE[:reference_size])[0] == scored[0]


@pytest.mark.parametrize("standing", [Standing.STRANGER, Standing.INVITED])
def test_a_submission_of_copies_adds_nothing(score: Score, standing: Standing) -> None:
    lot = people(40, 1)
    (first,) = score(lot, standing=standing)
    kept = list(compress(lot, first.accepted))  # a rejected row is not in the dataset, so it would be judged anew
    _, *copies = score(lot, kept, REFERENCE[:50], standing=standing)
    assert not any(any(entry.accepted) for entry in copies)


def test_padding_earns_nothing_and_stays_only_at_the_usual_rate(score: Score) -> None:
    honest = people(100, 1)
    (alone,), (padded,) = score(honest), score(honest + REFERENCE + honest)
    assert padded.score == alone.score and sum(padded.accepted) <= 120


def test_one_row_cannot_take_the_whole_allowance(score: Score) -> None:
    (entry,) = score(people(100, 1) + REFERENCE[:1] * 20)
    assert sum(entry.accepted[100:]) <= 10


def test_copies_with_wrong_labels_do_not_stay(score: Score) -> None:
    unusual = [row for row in people(300, 1) if row["hours"] != 40]
    flipped = [row | {"label": "low" if row["label"] == "high" else "high"} for row in REFERENCE[:40]]
    (entry,) = score(unusual + flipped)
    assert entry.score and sum(entry.accepted[-40:]) <= 10


def test_short_texts_recur_in_any_spelling(score: Score) -> None:
    draw = random.Random(1)
    words = ["".join(draw.choices(ascii_lowercase, k=5)) for _ in range(80)]
    long = [{"text": " ".join(draw.sample(words, 10))} for _ in range(130)]
    reference = long[:100] + [{"text": "thank you"}] * 40
    (entry,) = score(long[100:] + [{"text": "thank you"}, {"text": "Thank you!"}] * 6, reference=reference)
    assert all(entry.accepted[30:])
