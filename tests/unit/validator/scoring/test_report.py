"""The report of a scoring round leads to its root and total, and to no other."""

import copy
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.chain.rewards import NO_ROOT, RewardTree
from hydra_node.chain.rewards import leaf as hash_leaf
from hydra_node.ipfs.ipld import dag
from hydra_node.protocol.campaigns.scores import InvalidScoresError, Standing
from hydra_validator.committee.judge import reimburse
from hydra_validator.scoring.pay import InvitedPlace
from hydra_validator.scoring.report import PayloadRef, ReportHeader, build, verify
from hydra_validator.scoring.results import CampaignScore, SubmissionScore
from tests.support.chain.merkle import verify as verify_proof

ALICE, BOB = "0x" + "aA" * 20, "0x" + "bb" * 20
ABOUT = ReportHeader(
    chain_id=1337, job_id=3, round_id=1, budget=10**21, seed=bytes(32), reference="bafy", price=32 * 10**18
)


def scored(submission_id: int, who: str, *buckets: int) -> SubmissionScore:
    reasons = tuple("" if bucket else "near-duplicate" for bucket in buckets)
    return SubmissionScore(submission_id, who, buckets, reasons, "", standing=Standing.INVITED)


SCORE = CampaignScore(
    (
        scored(1, ALICE, 64, 0, 12),
        scored(2, BOB, 3, 0),
        scored(3, ALICE, 7),
        SubmissionScore(4, BOB, (), (), "payload-unavailable"),
    )
)
PAYLOADS = {i: PayloadRef(bytes([i]) * 32, f"cid{i}", InvitedPlace(BOB, 10)) for i in range(1, 5)}


def made() -> tuple[Any, RewardTree]:
    document, tree = build(ABOUT, PAYLOADS, SCORE)
    return dag.decode(dag.encode(document)), tree


def test_a_report_survives_the_store_and_verifies() -> None:
    document, tree = made()
    report = verify(document, tree.root, tree.total)
    assert [int(entry.amount) for entry in report.submissions] == [76 * 10**18, 3 * 10**18, 7 * 10**18, 0]
    assert tree.total == sum(int(entry.amount) for entry in report.submissions) <= ABOUT.budget


def test_items_beyond_the_budget_are_not_accepted() -> None:
    score = CampaignScore((SubmissionScore(1, BOB, (32, 32, 32), ("",) * 3, ""),))
    document, tree = build(replace(ABOUT, budget=2 * ABOUT.price), {1: PayloadRef(bytes(32), "cid")}, score)
    report = verify(document, tree.root, tree.total)
    assert report.of(1).accepted == (0, 1)
    assert report.explain(report.of(1)) == "1 over budget"
    document["submissions"][0] |= {"buckets": bytes([32] * 3), "reasons": bytes(3)}
    with pytest.raises(InvalidScoresError, match="not paid"):
        verify(document, tree.root, tree.total)


def test_every_leaf_has_a_proof_that_the_chain_accepts() -> None:
    _, tree = made()
    assert [reward.account for reward in tree.rewards] == [ALICE.lower(), BOB]
    for reward in tree.rewards:
        leaf = hash_leaf(3, reward.account, reward.cumulative, reward.evidence)
        assert verify_proof(tree.root, leaf, tree.proof(reward.account))
    with pytest.raises(KeyError):
        tree.proof("0x" + "cc" * 20)


@pytest.mark.parametrize(
    ("path", "value"),
    [
        (("submissions", 0, "buckets"), bytes([64, 0, 13])),
        (("submissions", 0, "buckets"), bytes([64, 0])),
        (("submissions", 0, "buckets"), bytes([65, 0, 11])),
        (("submissions", 1, "reasons"), bytes([0, 0])),
        (("submissions", 1, "amount"), "1"),
        (("submissions", 1, "contributor"), ALICE.lower()),
        (("submissions", 2, "items_root"), bytes(32)),
        (("leaves", 0, "cumulative"), "5"),
        (("leaves", 0, "account"), "nobody"),
        (("submissions", 0, "invitation"), None),
        (("submissions", 1, "reasons"), bytes([0, 1])),
        (("total",), "5"),
        (("job",), "9" * 80),
        (("submissions", 0, "id"), "9" * 80),
        (("job",), 4),
        (("price",), str(10**18)),
        (("price",), "0"),
        (("version",), 2),
        (("submissions",), None),
    ],
)
def test_a_changed_report_is_refused(path: tuple[Any, ...], value: object) -> None:
    document, tree = made()
    changed = copy.deepcopy(document)
    place = changed
    for part in path[:-1]:
        place = place[part]
    place[path[-1]] = value
    with pytest.raises(InvalidScoresError):
        verify(changed, tree.root, tree.total)


def test_another_root_or_total_is_refused() -> None:
    document, tree = made()
    with pytest.raises(InvalidScoresError, match="root"):
        verify(document, bytes(32), tree.total)
    with pytest.raises(InvalidScoresError, match="sum"):
        verify(document, tree.root, tree.total + 1)


def test_a_campaign_in_which_nothing_was_accepted_has_a_report_too() -> None:
    document, tree = build(ABOUT, PAYLOADS, CampaignScore((scored(1, ALICE, 0),)))
    assert (tree.root, tree.total) == (NO_ROOT, 0)
    verify(document, NO_ROOT, 0)


@given(st.integers(0, 2**96 - 1), st.lists(st.integers(0, 6_400_000), max_size=30))
def test_a_reimbursement_never_takes_more_than_the_fee(fee: int, weights: list[int]) -> None:
    gains = {str(account): weight for account, weight in enumerate(weights)}
    after = reimburse(gains, {}, "challenger", fee)
    parts, reward = [gain - after[account] for account, gain in gains.items()], min(fee, sum(weights))
    assert sum(after.values()) == sum(weights)
    assert sum(parts) <= reward
    if sum(weights):
        assert reward - sum(parts) < len(weights)
        assert all(part == 0 for part, weight in zip(parts, weights, strict=True) if weight == 0)
