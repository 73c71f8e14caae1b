"""A campaign's published report holds the verdict on every item and the totals of every class."""

import pytest

from hydra_node.ipfs.ipld import dag
from hydra_validator.scoring import report
from hydra_validator.scoring.score import score_campaign, seed_of
from tests.support.validator.digits_campaign import VIEW, cast

BLOCK = bytes(range(32))


@pytest.mark.slow
def test_the_report_adds_up() -> None:
    campaign = cast(1)
    score = score_campaign(campaign.reference, campaign.submissions, VIEW, seed=seed_of(BLOCK, 3))
    about = report.ReportHeader(
        chain_id=1, job_id=3, round_id=1, budget=10**21, seed=BLOCK, reference="bafy", price=10**17
    )
    payloads = {each.submission_id: report.PayloadRef(bytes(32), "cid") for each in campaign.submissions}
    document, tree = report.build(about, payloads, score)
    found = report.verify(dag.decode(dag.encode(document)), tree.root, tree.total)

    reasons = [found.reasons[reason] for entry in found.submissions for reason in entry.reasons]
    assert len(reasons) == sum(len(each.items) for each in campaign.submissions)
    assert reasons.count("") == sum(bucket > 0 for entry in found.submissions for bucket in entry.buckets)
    assert [number for number, *_ in found.groups] == list(range(10))
    rates = [accepted / submitted for _, _, submitted, accepted in found.groups]
    assert 0 < max(rates) - min(rates) < 1
    (flipped,) = (entry for entry in found.submissions if entry.id == campaign.submissions[4].submission_id)
    assert (found.reasons[flipped.reasons[0]], flipped.buckets[0]) == ("label-mismatch", 0)
