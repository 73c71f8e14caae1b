"""People whom the reference lacks are accepted, and paid more if invited, while fraud among them is not."""

import csv
import gzip
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

from harness import data, shifts
from harness.campaign_trial import Trial, load_models
from harness.lots import Corpus
from hydra_node.protocol.campaigns.policy import TABLE_FEE_ITEMS
from hydra_node.protocol.campaigns.scores import Standing
from hydra_node.protocol.scoring_models import catalog
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.rule import ORDINARY
from hydra_validator.scoring.score import score_campaign
from tests.support.data import require_data
from tests.support.hub import require_model
from tests.support.items import array_view, make_item
from tests.support.submissions import read_items
from tests.support.validator.digits_campaign import cast

Row = dict[str, Any]
GROUPS: dict[str, Callable[[Row], bool]] = {
    "foreign-born": lambda row: row["native_country"] not in ("United-States", ""),
    "Asian, Native or other": lambda row: row["race"] not in ("White", "Black"),
    "Black men": lambda row: (row["race"], row["sex"]) == ("Black", "Male"),
    "Black women": lambda row: (row["race"], row["sex"]) == ("Black", "Female"),
}


class Outcome(NamedTuple):
    accepted: float
    pay: float  # per submitted item


@dataclass
class Tables:
    """Scores rows by way of CSV files, as a sponsor and a contributor would provide them."""

    folder: Path

    def write(self, rows: list[Row]) -> Path:
        path = self.folder / "table.csv"
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([rows[0].keys(), *(row.values() for row in rows)])
        return path

    def score(self, reference: list[Row], rows: list[Row], standing: Standing = Standing.STRANGER) -> Outcome:
        corpus = Corpus.read(self.write(reference))
        lot = RevealedSubmission(0, "", tuple(read_items(self.write(rows), corpus.view)), standing=standing)
        (entry,) = score_campaign(corpus.items, [lot], corpus.view, seed=1).submissions
        return Outcome(float(np.mean(entry.accepted)), entry.score / len(rows))


@pytest.fixture
def tables(tmp_path: Path) -> Tables:
    return Tables(tmp_path)


@pytest.fixture(params=[1, 2, 3])
def census(request: pytest.FixtureRequest) -> list[Row]:
    with gzip.open(require_data(data.CENSUS), "rt") as file:
        rows = list(csv.DictReader(file))
    random.Random(request.param).shuffle(rows)
    return rows


def patients(count: int, seed: int, *, region: str = "north", height: float = 178) -> list[Row]:
    draw, rows = random.Random(seed), []
    for _ in range(count):
        size, ill = draw.gauss(height, 7), draw.random() < 0.5
        body = {"height": size, "span": draw.gauss(size, 2), "weight": draw.gauss(size - 100, 4)}
        signs = {"pulse": draw.gauss(70 + 20 * ill, 8), "fever": draw.gauss(37 + ill, 0.4)}
        rows.append(body | signs | {"region": region, "label": "ill" if ill else "well"})
    return rows


def mislabel_half(rows: list[Row]) -> list[Row]:
    first, second = sorted({row["label"] for row in rows})
    return rows[::2] + [row | {"label": first if row["label"] == second else second} for row in rows[1::2]]


def shuffle_columns(rows: list[Row]) -> list[Row]:
    draw = random.Random(1)
    return [{name: draw.choice(rows)[name] for name in row} for row in rows]


@pytest.mark.smoke
def test_an_absent_group_is_paid_unless_its_rows_are_wrong(tables: Tables) -> None:
    reference, absent = patients(400, 1), patients(100, 3, region="south", height=162)
    typical, honest = tables.score(reference, patients(100, 2)), tables.score(reference, absent)
    assert honest.accepted >= 0.95 and 0.95 <= honest.pay / typical.pay <= 1.05
    assert tables.score(reference, absent, Standing.INVITED).pay >= 1.5 * typical.pay
    assert tables.score(reference, mislabel_half(absent)).pay <= 0.25 * typical.pay
    assert tables.score(reference, shuffle_columns(absent)).pay <= 0.25 * typical.pay
    assert tables.score(reference, [row | {"pulse": 9999} for row in absent]).accepted == 0


@pytest.mark.parametrize("region", ["NORTH", "nor\u200dth", "x5304", ""])
def test_another_name_does_not_make_a_copy_new(tables: Tables, region: str) -> None:
    reference = patients(200, 1)
    copies = [row | {"region": region, "pulse": row["pulse"] + 30} for row in reference[:50]]
    assert tables.score(reference, copies).accepted == 0


@pytest.mark.parametrize("change", [{"region": "NORTH"}, {"region": ""}, {"weight": -500}])
def test_spoiling_rows_earns_no_bonus(tables: Tables, change: Row) -> None:
    reference, lot = patients(200, 1), patients(100, 2)
    assert tables.score(reference, [row | change for row in lot]).pay <= 1.05 * tables.score(reference, lot).pay


def test_noise_and_garbage_are_rejected_where_columns_are_independent(tables: Tables) -> None:
    draw = random.Random(1)

    def rows(count: int, number: Callable[[], float], names: str) -> list[Row]:
        return [
            {key: number() for key in "abcde"} | {key: draw.choice(names) for key in "fghijk"} | {"label": place % 2}
            for place in range(count)
        ]

    skewed = partial(draw.lognormvariate, 0, 1)
    reference = rows(300, skewed, "pq")
    assert tables.score(reference, rows(60, skewed, "pq")).accepted >= 0.9
    assert tables.score(reference, rows(60, partial(draw.uniform, 0, 20), "pq")).accepted == 0
    assert tables.score(reference, rows(60, skewed, "uvw")).accepted == 0


def test_one_rejection_does_not_void_the_smallest_lot(tables: Tables) -> None:
    first, *others = patients(12, 2)
    assert tables.score(patients(200, 1), [first | {"pulse": 9999}, *others]).accepted >= 0.8


def test_duplicates_in_the_reference_change_nothing(tables: Tables) -> None:
    reference, lot = patients(300, 1), patients(100, 2)
    assert tables.score(reference * 2, lot) == tables.score(reference, lot)


def test_the_declared_scale_of_pixels_changes_nothing() -> None:
    """Arrays have a scale of 1 by default, which must not turn every gray into white."""
    campaign = cast(1)
    lots = [replace(campaign.submissions[0], items=campaign.submissions[0].items[:50])]
    right, default = (
        score_campaign(campaign.reference, lots, array_view((8, 8), classes=10, scale=scale), seed=1)
        for scale in (16, 1)
    )
    assert right == default


@pytest.mark.slow
def test_wide_embeddings_are_accepted() -> None:
    draw = np.random.default_rng(1)
    labels = draw.integers(5, size=2500)
    rows = (4 * np.eye(20)[labels] + draw.normal(size=(2500, 20))) @ draw.normal(size=(20, 1024))
    view = array_view((1024,), classes=5, dtype="float32")
    found = tuple(make_item(view, row, int(label)) for row, label in zip(rows, labels, strict=True))
    (entry,) = score_campaign(found[:2200], [RevealedSubmission(0, "", found[2200:])], view, seed=1).submissions
    assert np.mean(entry.accepted) >= 0.95


@pytest.mark.slow
@pytest.mark.parametrize(
    ("white_men", "least_pay"), [(300, 0.9), pytest.param(450, 1.0, marks=pytest.mark.smoke), (500, 1.1)]
)
def test_minorities_of_a_census_are_paid(tables: Tables, census: list[Row], white_men: int, least_pay: float) -> None:
    majority = [row for row in census[:2000] if (row["race"], row["sex"]) == ("White", "Male")]
    others = [row for row in census[:2000] if (row["race"], row["sex"]) != ("White", "Male")]
    reference = majority[:white_men] + others[: 500 - white_men]
    typical = tables.score(reference, majority[500:700])
    typical_invited = tables.score(reference, majority[500:700], Standing.INVITED)
    for name, is_member in GROUPS.items():
        group = list(filter(is_member, census[2000:]))[:100]
        outcome = tables.score(reference, group)
        assert outcome.accepted >= 0.9 and 0.9 <= outcome.pay / typical.pay <= 1.05, name
        assert tables.score(reference, group, Standing.INVITED).pay >= least_pay * typical_invited.pay, name

    high_earners = [row for row in census[2000:] if (row["sex"], row["label"]) == ("Female", ">50K")][:100]
    invited = tables.score(reference, high_earners, Standing.INVITED)
    assert invited.accepted >= 0.95 and invited.pay >= typical.pay


@pytest.mark.slow
def test_rare_classes_that_overlap_with_others_are_paid(tables: Tables, census: list[Row]) -> None:
    """Lodgers, single parents and distant relatives are hard to tell apart from their other cells."""
    for row in census:
        row["income"], row["label"] = row["label"], row.pop("relationship")
    rare = [[row for row in census if row["label"] == name] for name in ("Other-relative", "Unmarried")]
    common = [row for row in census[:600] if row["label"] not in ("Other-relative", "Unmarried")]
    for lot in (rare[0][3:63], rare[0][3:53] + rare[1][3:53]):
        assert tables.score(common + rare[0][:3] + rare[1][:3], lot).pay >= 0.9 * ORDINARY


@pytest.mark.slow
def test_spoiled_rows_of_a_census_earn_little(tables: Tables, census: list[Row]) -> None:
    reference, lot = census[:500], census[500:700]
    honest = tables.score(reference, lot)
    assert tables.score(reference, mislabel_half(lot)).pay <= 0.25 * honest.pay
    assert tables.score(reference, shuffle_columns(lot)).pay == 0


@pytest.mark.slow
@pytest.mark.parametrize("size", [12, 24])
def test_splitting_wrong_rows_among_wallets_costs_more_than_it_earns(
    tables: Tables, census: list[Row], size: int
) -> None:
    spoiled = mislabel_half(census[500 : 500 + 10 * size])
    random.Random(1).shuffle(spoiled)
    prices = [size * tables.score(census[:500], spoiled[wallet::10]).pay / ORDINARY for wallet in range(10)]
    assert np.mean(prices) <= TABLE_FEE_ITEMS


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("name", "model"), [(data.INTENTS, catalog.TEXT_ENCODER), (data.PHOTOS, catalog.IMAGE_ENCODER)]
)
def test_other_conditions_are_paid_but_copies_under_them_and_junk_are_not(name: str, model: str) -> None:
    require_model(model)
    corpus = Corpus.read(require_data(name))
    trial = Trial(corpus, [], load_models(corpus), seed=1)
    (typical,) = trial.score(trial.honest[:100])
    for condition, change in shifts.conditions(corpus, trial.random).items():
        honest, copies = trial.score(corpus.edit(trial.honest[:100], change), corpus.edit(trial.reference[:30], change))
        assert np.mean(honest.accepted) >= 0.9 and 0.9 <= honest.score / typical.score <= 1.15, condition
        assert copies.score == 0, condition
    if corpus.view.is_picture:
        trial.dishonest["corners"] = corpus.edit(trial.reference[200:], lambda photo: photo.crop((0, 0, 40, 40)))
    else:
        salad = trial.dishonest["salad of one class"][100:]
        trial.dishonest["hyphenated salad"] = corpus.edit(salad, lambda text: "-".join(text.split()))
    junk = trial.score(*(lot[:100] for lot in trial.dishonest.values()))
    assert sum(entry.score for entry in junk) <= 0.05 * typical.score
