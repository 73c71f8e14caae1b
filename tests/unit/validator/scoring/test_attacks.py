"""What does not pay: splitting, copying, noise, blends, noisy copies, and asking the rule itself for advice."""

from collections.abc import Sequence

import numpy as np
import pytest

from hydra_node.datasets.items import Item
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from tests.support.validator.digits_campaign import VIEW, Cast, cast, items

Array = np.ndarray
SPARE = 150
QUERIES = 200


def pixels(found: Sequence[Item]) -> tuple[Array, Array]:
    return (
        np.array([VIEW.pixels(item).ravel() for item in found], dtype=np.float64),
        np.array([VIEW.label(item) for item in found]),
    )


def earned(campaign: Cast, *hostile: tuple[Item, ...]) -> tuple[int, int]:
    """(score of the two honest contributors, score of those who come after them)."""
    extra = [RevealedSubmission(10 + i, f"0x{i:040x}", found) for i, found in enumerate(hostile)]
    scored = score_campaign(campaign.reference, (*campaign.submissions[:2], *extra), VIEW, seed=1).submissions
    return sum(entry.score for entry in scored[:2]), sum(entry.score for entry in scored[2:])


def same_class(labels: Array, chosen: Array, rng: np.random.Generator) -> Array:
    return np.array([rng.choice(np.flatnonzero(labels == labels[i])) for i in chosen])


def forged(campaign: Cast, how: str, rng: np.random.Generator) -> tuple[Item, ...]:
    known, labels = pixels(campaign.submissions[0].items if how == "own blends" else campaign.reference)
    chosen = rng.integers(0, len(known), SPARE)
    if how == "noisy reference":
        return items(known[chosen] + rng.normal(0, 1.6, (SPARE, 64)), labels[chosen])
    if how == "noisy copies of another":
        theirs, classes = pixels(campaign.submissions[0].items[:SPARE])
        return items(theirs + rng.normal(0, 1.6, theirs.shape), classes)
    other = same_class(labels, chosen, rng)
    share = rng.uniform(0.3, 0.7, (SPARE, 1))
    return items(known[chosen] * share + known[other] * (1 - share), labels[chosen])


@pytest.mark.slow
@pytest.mark.parametrize("how", ["noisy reference", "noisy copies of another", "blends"])
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.slow), pytest.param(3, marks=pytest.mark.slow)])
def test_what_is_made_from_others_data_earns_nothing(how: str, seed: int) -> None:
    campaign = cast(seed)
    _, theirs = earned(campaign, forged(campaign, how, np.random.default_rng(seed)))
    assert theirs == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sources", "noise"), [(1, 0.15), (1, 0.25), (2, 0.15), (5, 0.05), pytest.param(3, 0.1, marks=pytest.mark.slow)]
)
def test_neither_more_noise_nor_small_lots_help(sources: int, noise: float) -> None:
    """Averages of some reference items with noise, from one wallet and from ten."""
    campaign = cast(2)
    rng = np.random.default_rng(1)
    known, labels = pixels(campaign.reference)
    chosen = rng.integers(0, len(known), SPARE)
    parts = np.stack([known[chosen], *(known[same_class(labels, chosen, rng)] for _ in range(sources - 1))])
    made = items(parts.mean(axis=0) + rng.normal(0, 16 * noise, (SPARE, 64)), labels[chosen])
    assert earned(campaign, made)[1] == 0
    assert earned(campaign, *(made[i::10] for i in range(10)))[1] == 0


def test_too_few_items_are_refused_by_name() -> None:
    campaign = cast(1)
    few = RevealedSubmission(9, "0x9", campaign.submissions[1].items[:8])
    assert set(score_campaign(campaign.reference, [few], VIEW, seed=1).submissions[0].reasons) <= {
        "too-few-items", "label-mismatch", "out-of-distribution",
    }  # fmt: skip


@pytest.mark.slow
def test_ten_wallets_earn_what_one_does() -> None:
    campaign = cast(1)
    whole = campaign.submissions[1]
    alone = score_campaign(campaign.reference, [campaign.submissions[0], whole], VIEW, seed=1).submissions
    parts = [RevealedSubmission(10 + i, f"0x{i:040x}", whole.items[i::10]) for i in range(10)]
    split = score_campaign(campaign.reference, [campaign.submissions[0], *parts], VIEW, seed=1).submissions
    assert sum(entry.score for entry in split[1:]) <= 1.02 * alone[1].score
    assert split[0] == alone[0]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["noisy reference", "blends", "own blends"])
def test_padding_with_bad_items_adds_nothing(how: str) -> None:
    campaign = cast(1)
    good, bad = campaign.submissions[0].items, forged(campaign, how, np.random.default_rng(1))
    alone, *padded = (
        score_campaign(campaign.reference, [RevealedSubmission(0, "", good + bad[:count])], VIEW, seed=1).score
        for count in (0, 10, 40, SPARE)
    )
    assert max(padded) <= 1.02 * alone


def test_no_item_is_accepted_twice() -> None:
    campaign = cast(1)
    twice = tuple(item for item in campaign.submissions[0].items for _ in range(2))
    (scored,) = score_campaign(campaign.reference, [RevealedSubmission(0, "", twice)], VIEW, seed=1).submissions
    assert scored.score and not any(scored.accepted[1::2])


@pytest.mark.slow
def test_sending_the_same_data_twice_earns_nothing_more() -> None:
    campaign = cast(1)
    once, _ = earned(campaign)
    assert earned(campaign, campaign.submissions[0].items) == (once, 0)


@pytest.mark.slow
def test_an_attacker_with_the_rule_in_hand_earns_nothing_with_noise() -> None:
    """It starts from noise and keeps of each round of changes those that the rule finds less strange."""
    campaign = cast(1)
    rng = np.random.default_rng(1)
    drafts, labels = rng.integers(0, 17, (20, 64)).astype(np.float64), rng.integers(0, 10, 20)
    best = np.full(20, np.iinfo(np.int64).max)
    for _ in range(QUERIES // 20):
        tried = np.clip(drafts + rng.normal(0, 3, drafts.shape), 0, 16)
        entry = score_campaign(campaign.reference, [RevealedSubmission(1, "0x", items(tried, labels))], VIEW, seed=1)
        strangeness = np.array(entry.submissions[0].anomaly)
        better = strangeness < best
        drafts[better], best[better] = tried[better], strangeness[better]
    assert earned(campaign, items(drafts, labels))[1] == 0
