"""What a sponsor asks for in the policy decides what contributors earn."""

from __future__ import annotations

import numpy as np
import pytest

from hydra_node.campaigns.policy import CampaignPolicy
from hydra_validator.scoring import report
from hydra_validator.scoring.score import CampaignScore, score_campaign
from tests.support.validator.digits_campaign import SCHEMA, cast

CAMPAIGN = cast(1)
POLICY = CampaignPolicy(
    title="digits", item_schema=SCHEMA, reference="bafy", licences=("CC0-1.0",), consent="I agree.", max_items=500,
    price_wei=10**18, weights={3: 50, 7: 10}, max_items_each=100,
)  # fmt: skip
HONEST = CAMPAIGN.submissions[:2]


def scored(**wishes: object) -> CampaignScore:
    return score_campaign(CAMPAIGN.reference, HONEST, SCHEMA, seed=1, **wishes)  # type: ignore[arg-type]


def test_the_policy_survives_the_store() -> None:
    assert CampaignPolicy.from_bytes(POLICY.to_bytes(), digest=POLICY.digest()) == POLICY


@pytest.mark.slow
def test_classes_are_worth_what_the_sponsor_says() -> None:
    plain, weighted = (
        np.array(scored(**wishes).submissions[0].buckets) for wishes in ({}, {"weights": POLICY.weights})
    )
    labels = np.array([item.label for item in HONEST[0].items])
    for label, weight in ((3, 0.5), (7, 0.1), (4, 1)):
        ratio = weighted[labels == label].sum() / plain[labels == label].sum()
        assert abs(ratio - weight) <= 0.03
    assert ((plain > 0) == (weighted > 0)).all()


def test_one_contributor_is_paid_for_no_more_than_the_limit() -> None:
    both = [replaced.contributor for replaced in HONEST]
    assert len(set(both)) == 2
    score = scored(max_items_each=POLICY.max_items_each)
    assert [sum(entry.accepted) for entry in score.submissions] == [100, 100]
    assert "over-the-limit" in score.submissions[0].reasons


def test_nobody_is_paid_above_the_price() -> None:
    about = report.Round(
        chain_id=1, job_id=1, round_id=1, budget=10**24, seed=bytes(32), reference="bafy", price=POLICY.price_wei
    )
    payloads = {entry.submission_id: report.Payload(bytes(32), "cid") for entry in HONEST}
    score = scored()
    document, tree = report.build(about, payloads, score)
    assert tree.total == sum(10**18 * entry.score // 64 for entry in score.submissions) < 10**21
    assert report.verify(document, tree.root, tree.total).price == str(10**18)
