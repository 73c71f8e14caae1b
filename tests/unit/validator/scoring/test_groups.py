"""Rare classes and sparse regions earn more, and their contributors are not mistaken for attackers."""

import numpy as np
import pytest

from hydra_node.protocol.campaigns.scores import Standing
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from tests.support.validator.digits_campaign import VIEW, cast


def test_the_rarer_the_class_the_higher_the_pay_of_the_invited() -> None:
    campaign = cast(1)
    threes = [item for item in campaign.reference if VIEW.label(item) == 3]
    others = [item for item in campaign.reference if VIEW.label(item) != 3]
    lot = RevealedSubmission(
        0, "", tuple(item for item in campaign.submissions[0].items if VIEW.label(item) == 3), standing=Standing.INVITED
    )
    common, rare, absent = (score_campaign(others + threes[:kept], [lot], VIEW, seed=1).score for kept in (99, 5, 0))
    assert 1.1 * common < rare < absent


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_every_honest_submission_of_one_class_is_paid(seed: int) -> None:
    campaign = cast(seed)
    by_class = (
        tuple(item for item in campaign.submissions[0].items if VIEW.label(item) == label) for label in range(10)
    )
    lots = [RevealedSubmission(number, str(number), items) for number, items in enumerate(by_class)]
    scored = score_campaign(campaign.reference, lots, VIEW, seed=seed).submissions
    assert all(entry.score for entry in scored)
    assert np.mean([accepted for entry in scored for accepted in entry.accepted]) >= 0.9


@pytest.mark.slow
@pytest.mark.parametrize("attacker", [2, 4], ids=["noise", "wrong labels"])
@pytest.mark.parametrize("count", [10, 100])
def test_padding_earns_at_most_two_percent_more(attacker: int, count: int) -> None:
    campaign = cast(1)
    good = campaign.submissions[0].items[:200]
    alone, padded = (
        score_campaign(campaign.reference, [RevealedSubmission(1, "0x", items)], VIEW, seed=1).score
        for items in (good, good + campaign.submissions[attacker].items[:count])
    )
    assert padded <= 1.02 * alone
