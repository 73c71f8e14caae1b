"""What a sponsor asks for in the policy decides what contributors earn."""

import pytest

from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.scores import InvalidScoresError, Standing
from hydra_node.protocol.campaigns.wanted_groups import parse_wants
from hydra_validator.scoring import report
from hydra_validator.scoring.pay import InvitedPlace
from hydra_validator.scoring.results import CampaignScore, SubmissionScore
from hydra_validator.scoring.rule import REASONS
from hydra_validator.scoring.score import GroupTally, score_campaign
from tests.support.items import raw_item
from tests.support.validator.digits_campaign import VIEW, cast

CAMPAIGN = cast(1)
POLICY = CampaignPolicy(
    title="digits", columns=VIEW.columns, reference="bafy", license="CC0-1.0", consent="I agree.", max_items=500,
    price_wei=10**18, wants=parse_wants(["class=3", "class!=4 +2%"], VIEW),
)  # fmt: skip
HONEST = CAMPAIGN.submissions[:2]


def scored() -> CampaignScore:
    return score_campaign(CAMPAIGN.reference, HONEST, VIEW, seed=1)


def test_the_policy_survives_the_store() -> None:
    assert CampaignPolicy.from_bytes(POLICY.canonical_bytes(), digest=POLICY.digest()) == POLICY


def test_an_item_earns_the_best_extra_of_its_groups_however_small() -> None:
    tally, entries = GroupTally(VIEW, POLICY.wants), []
    for label in (4, 7, 3):
        verdicts = SubmissionScore(
            label, "0x" + str(label) * 40, (35,) * 20 + (0,), ("",) * 20 + (REASONS[-1],), "", standing=Standing.INVITED
        )
        entries.append(tally.add(verdicts, [raw_item(bytes(64), label)] * 21))
    score = CampaignScore(tuple(entries), tally.groups([raw_item(bytes(64), 7)] * 2))
    about = report.ReportHeader(
        chain_id=1, job_id=1, round_id=1, budget=3520, seed=bytes(32), reference="bafy", price=32
    )
    document, tree = report.build(
        about, dict.fromkeys((4, 7, 3), report.PayloadRef(bytes(32), "cid", InvitedPlace("0x" + "1" * 40, 100))), score
    )
    found = report.verify(document, tree.root, tree.total)
    assert [entry.amount for entry in found.submissions] == [700, 714, 1050]
    assert found.groups[-2:] == ((10, 0, 21, 20), (11, 1, 42, 40))
    document["submissions"][0]["extra"] = 10**6
    with pytest.raises(InvalidScoresError, match="extra score"):
        report.verify(document, tree.root, tree.total)


def test_nobody_is_paid_above_the_price() -> None:
    about = report.ReportHeader(
        chain_id=1, job_id=1, round_id=1, budget=10**24, seed=bytes(32), reference="bafy", price=POLICY.price_wei
    )
    payloads = {entry.submission_id: report.PayloadRef(bytes(32), "cid") for entry in HONEST}
    score = scored()
    document, tree = report.build(about, payloads, score)
    assert tree.total == sum(10**18 * entry.score // 32 for entry in score.submissions) < 10**21
    assert report.verify(document, tree.root, tree.total).price == str(10**18)
