"""The review marks wrong labels and answers, and spares honest people who are unlike the reference."""

import numpy as np
import pytest
from sklearn.datasets import load_digits

from hydra_node.collection.review.comparing import Bought, Contradicted, compare
from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.scoring_models.catalog import ScoringModels

REGION = Column("region", "category", "unused", shape=(20,))
TABLE = (Column("age", "number"), Column("income", "number"), Column("y", "category", "label", ("0", "1")), REGION)
QUESTIONS = (Column("q", "text", "prompt", shape=(40,)), Column("a", "text", "completion", shape=(40,)), REGION)


def marked(columns, reference, lots, *, owners="abcdefghij", prompted=()) -> dict[int, Contradicted]:
    def encode(rows):
        return [items.encode(columns, row) for row in rows]

    bought = {number + 1: Bought(owners[number], dict(enumerate(encode(lot)))) for number, lot in enumerate(lots)}
    results = compare(RowView(columns), encode(reference), bought, ScoringModels(), prompted)
    return {number: each.contradicts for number, each in results.items() if each.contradicts}


def people(seed: int, count: int = 100, *, wrong: int = 0, youngest: int = 20, region: str = "north"):
    random = np.random.default_rng(seed)
    rows = []
    for place, (income, luck) in enumerate(random.normal(size=(count, 2)).tolist()):
        label = int(income + luck / 3 > 0) ^ (place < wrong)
        rows.append({"age": youngest + 30 * random.random(), "income": income, "y": str(label), "region": region})
    return rows


def test_wrong_labels_contradict_the_reference_even_in_a_majority() -> None:
    lots = [people(1), people(2, wrong=100), people(3, wrong=100), people(4, wrong=50)]
    assert marked(TABLE, people(0), lots) == dict.fromkeys([2, 3, 4], Contradicted.REFERENCE)


def test_small_submissions_of_one_contributor_count_together() -> None:
    lots = [people(seed, 3, wrong=3) for seed in range(1, 9)]
    assert len(marked(TABLE, people(0), lots, owners="a" * 8)) >= 7


@pytest.mark.parametrize("group", [{"youngest": 60}, {"region": "south"}])
def test_a_new_group_is_spared_even_if_the_opposite_holds_for_it(group) -> None:
    assert marked(TABLE, people(0), [people(1), people(2, wrong=100, **group)]) == {}


def test_a_new_group_is_judged_by_its_own_members() -> None:
    lots = [people(seed, wrong=wrong, region="south") for seed, wrong in enumerate([0, 0, 0, 100], 1)]
    assert marked(TABLE, people(0), lots) == {4: Contradicted.OTHERS}


def test_members_of_a_new_group_who_agree_are_not_outvoted_by_the_reference() -> None:
    lots = [people(seed, wrong=100, region="south") for seed in (1, 2)]
    assert marked(TABLE, people(0, 400), lots) == {}


def test_swapped_thin_classes_are_found_also_in_a_submission_for_each() -> None:
    digits = load_digits()
    columns = (Column("x", "array", shape=(8, 8), dtype="uint8"), Column("y", "category", "label", tuple("0123456")))

    def rows(digit: int, start: int, count: int, label: int):
        images = np.random.default_rng(0).permutation(digits.images[digits.target == digit])
        return [{"x": image.astype(np.uint8), "y": str(label)} for image in images[start : start + count]]

    reference = [row for digit in range(7) for row in rows(digit, 0, 2 if digit in (0, 6) else 25, digit)]
    honest = rows(0, 10, 20, 0) + rows(6, 10, 20, 6)
    assert marked(columns, reference, [honest, rows(0, 40, 20, 6), rows(6, 40, 20, 0)]).keys() == {2, 3}


def answers(wording: str, region: str = "north"):
    return [{"q": f"Question {number}?", "a": wording.format(number), "region": region} for number in range(12)]


@pytest.mark.parametrize(
    ("known", "lots", "expected"),
    [
        (1, [answers("Room {}"), answers("room  {}."), answers("no idea")], {3: Contradicted.OTHERS}),
        (12, [answers("Room {}"), answers("no idea"), answers("no idea")], dict.fromkeys([2, 3], "the reference")),
        (1, [answers("In room {}"), answers("It is {}"), answers("Try {}")], {}),
        (12, [answers("Room {}"), answers("Room {}"), answers("Chamber {}", "south")], {}),
    ],
    ids=["outvoted", "the reference decides", "free wording", "another dialect"],
)
def test_answers_to_the_same_prompt(known, lots, expected) -> None:
    assert marked(QUESTIONS, answers("Room {}")[:known], lots, prompted=["q"]) == expected


def test_nobody_is_marked_where_labels_are_a_matter_of_taste() -> None:
    columns = (Column("film", "number"), Column("stars", "category", "label", tuple("12345678")))
    ratings = np.random.default_rng(0).integers(1, 9, size=(3, 200))
    reference, *lots = ([{"film": float(n), "stars": str(stars)} for n, stars in enumerate(own)] for own in ratings)
    assert marked(columns, reference, lots, prompted=["film"]) == {}
