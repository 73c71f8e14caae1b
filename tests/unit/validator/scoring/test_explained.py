"""A score can be explained, and a campaign's report summarized."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from hydra_node.campaigns.policy import CampaignPolicy
from hydra_node.datasets import items
from hydra_node.storage.ipld import dag
from hydra_validator.campaign.explanation import NoSuchItemError, measures, verdict
from hydra_validator.campaign.published import Published
from hydra_validator.scoring import report
from hydra_validator.scoring.score import score_campaign, seed_of
from hydra_validator.scoring.summary import summary
from tests.support.validator.digits_campaign import SCHEMA, Cast, cast

BLOCK = bytes(range(32))


@pytest.fixture(scope="module")
def campaign() -> Cast:
    return cast(1)


@pytest.fixture(scope="module")
def published(campaign: Cast) -> Published:
    score = score_campaign(campaign.reference, campaign.submissions, SCHEMA, seed=seed_of(BLOCK, 3))
    about = report.Round(chain_id=1, job_id=3, round_id=1, budget=10**21, seed=BLOCK, reference="bafy")
    roots = {s.submission_id: items.root([items.item_hash(item) for item in s.items]) for s in campaign.submissions}
    document, tree = report.build(about, {i: report.Payload(root, "cid") for i, root in roots.items()}, score)
    policy = CampaignPolicy(
        title="<digits>", item_schema=SCHEMA, reference="bafy", licences=("CC0-1.0",), consent="I agree.", max_items=500
    )
    found = report.verify(dag.decode(dag.encode(document)), tree.root, tree.total)
    return Published(3, policy, found)


def saved(folder: Path, found: tuple[items.Item, ...]) -> Path:
    pixels = np.stack([np.frombuffer(item.features, np.uint8).reshape(8, 8) for item in found])
    np.savez(folder / "mine.npz", X=pixels, y=np.array([item.label for item in found]))
    return folder / "mine.npz"


@pytest.mark.slow
def test_a_contributor_sees_what_was_measured(published: Published, campaign: Cast, tmp_path: Path) -> None:
    flipped = campaign.submissions[4]
    facts = verdict(published, flipped.submission_id, 0)
    assert (facts["verdict"], facts["score"]) == ("label-mismatch", "0 of 64")
    file = saved(tmp_path, flipped.items)
    facts = measures(published, campaign.reference, flipped.submission_id, 0, file)
    assert float(facts["label"].split("%")[0]) < 5 and "anomaly" in facts


def test_another_file_explains_nothing(published: Published, campaign: Cast, tmp_path: Path) -> None:
    file = saved(tmp_path, campaign.submissions[0].items)
    with pytest.raises(NoSuchItemError, match="does not match submission 5"):
        measures(published, campaign.reference, 5, 0, file)


@pytest.mark.parametrize(("submission", "item", "told"), [(9, 0, "no submission 9"), (1, 420, "0 to 419")])
def test_what_does_not_exist_is_named(published: Published, submission: int, item: int, told: str) -> None:
    with pytest.raises(NoSuchItemError, match=told):
        verdict(published, submission, item)


def test_the_report_adds_up(published: Published, campaign: Cast) -> None:
    facts = summary(published.report)
    assert sum(facts["items"].values()) == sum(len(entry.items) for entry in campaign.submissions)
    assert sum(facts["scores"].values()) == facts["items"]["accepted"]
    assert [group["class"] for group in facts["groups"]] == list(range(10))
    assert 0 < facts["acceptance_gap"] < 1
