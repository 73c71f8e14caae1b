"""Hostile submissions get a named reason, never a crash, and never harm the others."""

from __future__ import annotations

import functools

import numpy as np
import pytest
from hydra_node.protocol.campaigns.item_schema import ItemSchema

from hydra_node.datasets.items import Item
from hydra_validator.scoring.score import (
    CampaignScore,
    InvalidReferenceError,
    RevealedSubmission,
    SubmissionScore,
    score_campaign,
)
from tests.support.validator.digits_campaign import SCHEMA, Cast, cast

ATTACKER = "0x" + "aa" * 20


@pytest.fixture(scope="module")
def campaign() -> Cast:
    return cast(1)


@functools.cache
def undisturbed() -> CampaignScore:
    """What the first two get where nobody attacks."""
    campaign = cast(1)
    return score_campaign(campaign.reference, campaign.submissions[:2], SCHEMA, seed=5)


def attack(campaign: Cast, items: tuple[Item, ...], fault: str = "") -> SubmissionScore:
    hostile = RevealedSubmission(9, ATTACKER, items, fault)
    result = score_campaign(campaign.reference, (*campaign.submissions[:2], hostile), SCHEMA, seed=5)
    for before, after in zip(undisturbed().submissions, result.submissions[:2], strict=True):
        assert sum(after.accepted) >= 0.98 * sum(before.accepted)
    return result.submissions[2]


@pytest.mark.slow
def test_empty(campaign: Cast) -> None:
    entry = attack(campaign, ())
    assert (entry.fault, entry.score, entry.reasons) == ("empty", 0, ())


@pytest.mark.slow
def test_unavailable_payload_scores_zero_with_its_reason(campaign: Cast) -> None:
    entry = attack(campaign, (), "payload-unavailable")
    assert (entry.fault, entry.score) == ("payload-unavailable", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("item", "reason"),
    [
        (Item(b"", 1), "wrong-shape"),
        (Item(bytes(63), 1), "wrong-shape"),
        (Item(bytes(64 * 4), 1), "wrong-shape"),
        (Item(bytes(64), 10), "label-out-of-range"),
        (Item(b"\xff" * 64, 1), "out-of-distribution"),
        (Item(bytes(64), 1), "out-of-distribution"),
    ],
)
def test_worthless_items(campaign: Cast, item: Item, reason: str) -> None:
    entry = attack(campaign, (item,) * 3)
    assert entry.reasons == (reason,) * 3
    assert entry.buckets == (0, 0, 0)


@pytest.mark.slow
def test_all_identical_pays_at_most_one(campaign: Cast) -> None:
    entry = attack(campaign, (campaign.submissions[4].items[0],) * 40)
    assert sum(entry.accepted) <= 1
    entry = attack(campaign, (campaign.submissions[0].items[0],) * 40)
    assert entry.reasons == ("exact-duplicate",) * 40


@pytest.mark.slow
def test_items_of_the_reference_are_duplicates(campaign: Cast) -> None:
    entry = attack(campaign, campaign.reference[:50])
    assert sum(entry.accepted) == 0
    assert "exact-duplicate" in entry.reasons


@pytest.mark.slow
def test_giving_every_item_one_label_earns_nothing(campaign: Cast) -> None:
    sevens = tuple(Item(item.features, 7) for item in campaign.submissions[4].items)
    entry = attack(campaign, sevens)
    assert entry.score == 0 and entry.reasons.count("label-mismatch") > len(sevens) / 2


@pytest.mark.slow
def test_a_mislabeled_early_copy_takes_nothing_from_the_owner(campaign: Cast) -> None:
    victim = campaign.submissions[0]
    wrong = tuple(Item(item.features, (item.label + 1) % 10) for item in victim.items)
    result = score_campaign(
        campaign.reference, (RevealedSubmission(9, ATTACKER, wrong), *campaign.submissions[:2]), SCHEMA, seed=5
    )
    assert sum(result.submissions[0].accepted) <= 0.05 * len(wrong)
    assert sum(result.submissions[1].accepted) >= 0.98 * sum(undisturbed().submissions[0].accepted)


@pytest.mark.slow
def test_floats_that_are_not_numbers() -> None:
    schema = ItemSchema(dtype="f4", shape=(4,), scale=1.0, classes=2)
    rng = np.random.default_rng(0)
    good = [Item(row.astype("<f4").tobytes(), int(row[0] > 0)) for row in rng.normal(size=(60, 4))]
    bad = [np.array([0, np.nan, 0, 0]), np.array([np.inf, 0, 0, 0]), np.array([3e38, -3e38, 0, 0])]
    hostile = RevealedSubmission(1, ATTACKER, tuple(Item(row.astype("<f4").tobytes(), 0) for row in bad))
    entry = score_campaign(good, [hostile], schema, seed=1).submissions[0]
    assert entry.reasons == ("not-finite", "not-finite", "out-of-distribution")


def test_nobody_submitted(campaign: Cast) -> None:
    assert score_campaign(campaign.reference, [], SCHEMA, seed=1).score == 0


@pytest.mark.parametrize("size", [0, 5])
def test_a_reference_too_small_is_named(campaign: Cast, size: int) -> None:
    with pytest.raises(InvalidReferenceError, match=f"{size} items"):
        score_campaign(campaign.reference[:size], campaign.submissions, SCHEMA, seed=1)


def test_a_malformed_reference_is_named(campaign: Cast) -> None:
    with pytest.raises(InvalidReferenceError, match="item 30 of the reference set is malformed"):
        score_campaign((*campaign.reference[:30], Item(b"", 0)), campaign.submissions, SCHEMA, seed=1)


def test_a_reference_of_one_repeated_item_is_named(campaign: Cast) -> None:
    with pytest.raises(InvalidReferenceError, match="1 of them distinct"):
        score_campaign((campaign.reference[0],) * 30, campaign.submissions, SCHEMA, seed=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "schema",
    [
        ItemSchema(modality="image", dtype="u1", shape=(40, 33, 3), scale=255, classes=2),
        ItemSchema(modality="image", dtype="f4", shape=(32, 32), scale=1, classes=2),
        ItemSchema(modality="text", dtype="u1", shape=(8,), scale=255, classes=2),
        ItemSchema(dtype="f4", shape=(1,), scale=1, classes=2),
    ],
)
def test_nothing_crashes_on_data_without_variety(schema: ItemSchema) -> None:
    """Every mixture of one repeated item and of random ones, as reference and as submission."""
    rng = np.random.default_rng(1)
    width = int(np.prod(schema.shape))
    dtype = np.dtype("u1" if schema.dtype == "u1" else "<f4")
    plain = (Item(np.full(width, 97, dtype).tobytes(), 0),) * 40
    varied = tuple(Item(rng.uniform(97, 122, width).astype(dtype).tobytes(), 1) for _ in range(40))
    almost = tuple(Item(bytes([33 + place]) + plain[0].features[1:], 0) for place in range(40))
    for reference, given in ((almost, plain), (almost, varied), (varied, plain), (varied, varied[:20] + plain)):
        entries = [RevealedSubmission(1, ATTACKER, given), RevealedSubmission(2, ATTACKER, given[:1])]
        scored = score_campaign(reference, entries, schema, seed=1).submissions
        assert scored[0].score == 0 and len(scored[0].reasons) == len(given)
