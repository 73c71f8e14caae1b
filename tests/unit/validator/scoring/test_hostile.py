"""Hostile submissions get a named reason, never a crash, and never harm the others."""

import functools

import numpy as np
import pytest

from harness.lots import with_label
from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_validator.scoring.results import CampaignScore, RevealedSubmission, SubmissionScore
from hydra_validator.scoring.score import InvalidReferenceError, score_campaign
from tests.support.items import array_view, make_item, raw_item, text_view
from tests.support.validator.digits_campaign import VIEW, Cast, cast

ATTACKER = "0x" + "aa" * 20


@pytest.fixture(scope="module")
def campaign() -> Cast:
    return cast(1)


@functools.cache
def undisturbed() -> CampaignScore:
    """What the first two get where nobody attacks."""
    campaign = cast(1)
    return score_campaign(campaign.reference, campaign.submissions[:2], VIEW, seed=5)


def attack(campaign: Cast, items: tuple[Item, ...], fault: str = "") -> SubmissionScore:
    hostile = RevealedSubmission(9, ATTACKER, items, fault)
    result = score_campaign(campaign.reference, (*campaign.submissions[:2], hostile), VIEW, seed=5)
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
        (raw_item(b"", 1), "malformed"),
        (raw_item(bytes(63), 1), "malformed"),
        (raw_item(bytes(64 * 4), 1), "malformed"),
        (raw_item(bytes(64), 10), "malformed"),
        (raw_item(b"\xff" * 64, 1), "out-of-distribution"),
        (raw_item(bytes(64), 1), "out-of-distribution"),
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
    sevens = tuple(with_label(VIEW, item, 7) for item in campaign.submissions[4].items)
    entry = attack(campaign, sevens)
    assert entry.score == 0 and entry.reasons.count("label-mismatch") > len(sevens) / 2


@pytest.mark.slow
def test_a_mislabeled_early_copy_takes_nothing_from_the_owner(campaign: Cast) -> None:
    victim = campaign.submissions[0]
    wrong = tuple(with_label(VIEW, item, (VIEW.label(item) + 1) % 10) for item in victim.items)
    result = score_campaign(
        campaign.reference, (RevealedSubmission(9, ATTACKER, wrong), *campaign.submissions[:2]), VIEW, seed=5
    )
    assert sum(result.submissions[0].accepted) <= 0.05 * len(wrong)
    assert sum(result.submissions[1].accepted) >= 0.98 * sum(undisturbed().submissions[0].accepted)


@pytest.mark.slow
def test_floats_that_are_not_numbers() -> None:
    view = array_view((4,), classes=2, dtype="float32")
    rng = np.random.default_rng(0)
    good = [make_item(view, row, int(row[0] > 0)) for row in rng.normal(size=(60, 4))]
    bad = [np.array([0, np.nan, 0, 0]), np.array([np.inf, 0, 0, 0]), np.array([3e38, -3e38, 0, 0])]
    hostile = RevealedSubmission(1, ATTACKER, tuple(raw_item(row.astype("<f4").tobytes(), 0) for row in bad))
    entry = score_campaign(good, [hostile], view, seed=1).submissions[0]
    assert entry.reasons == ("malformed", "malformed", "out-of-distribution")


def test_nobody_submitted(campaign: Cast) -> None:
    assert score_campaign(campaign.reference, [], VIEW, seed=1).score == 0


@pytest.mark.parametrize("size", [0, 5])
def test_a_reference_too_small_is_named(campaign: Cast, size: int) -> None:
    with pytest.raises(InvalidReferenceError, match=f"{size} items"):
        score_campaign(campaign.reference[:size], campaign.submissions, VIEW, seed=1)


def test_a_malformed_reference_is_named(campaign: Cast) -> None:
    with pytest.raises(InvalidReferenceError, match="item 30 of the reference set is malformed"):
        score_campaign((*campaign.reference[:30], raw_item(b"", 0)), campaign.submissions, VIEW, seed=1)


def test_a_reference_of_one_repeated_item_is_named(campaign: Cast) -> None:
    with pytest.raises(InvalidReferenceError, match="1 of them distinct"):
        score_campaign((campaign.reference[0],) * 30, campaign.submissions, VIEW, seed=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "view",
    [
        array_view((40, 33, 3), classes=2, scale=255),
        array_view((32, 32), classes=2, dtype="float32"),
        text_view(8, classes=2),
        array_view((1,), classes=2, dtype="float32"),
    ],
)
def test_nothing_crashes_on_data_without_variety(view: RowView) -> None:
    """Every mixture of one repeated item and of random ones, as reference and as submission."""
    rng = np.random.default_rng(1)
    (column,) = view.content_columns
    width = int(np.prod(column.shape))
    dtype = np.dtype(column.dtype or "uint8")
    plain = (raw_item(np.full(width, 97, dtype).tobytes(), 0),) * 40
    varied = tuple(raw_item(rng.uniform(97, 122, width).astype(dtype).tobytes(), 1) for _ in range(40))
    almost = tuple(raw_item(bytes([33 + place]) + view.content(plain[0])[1:], 0) for place in range(40))
    for reference, given in ((almost, plain), (almost, varied), (varied, plain), (varied, varied[:20] + plain)):
        entries = [RevealedSubmission(1, ATTACKER, given), RevealedSubmission(2, ATTACKER, given[:1])]
        scored = score_campaign(reference, entries, view, seed=1).submissions
        assert scored[0].score == 0 and len(scored[0].reasons) == len(given)
