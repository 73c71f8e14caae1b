"""A campaign's policy, submissions and scores."""

from __future__ import annotations

from typing import Any

from hydra_node.chain.contracts.lifecycle import opening
from hydra_node.chain.contracts.projection import Submission
from hydra_node.datasets.columns import with_role
from hydra_node.datasets.records import is_table
from hydra_node.protocol.campaigns.coverage import campaign_coverage
from hydra_node.protocol.campaigns.policy import CampaignPolicy, InvalidPolicyError, ItemSchema
from hydra_node.protocol.campaigns.scores import InvalidScoresError, Scores, read_scores
from hydra_node.web.dashboard.pages.phases import phase_of
from hydra_node.web.dashboard.snapshot import Snapshot

MAX_SUBMISSIONS = 200
MAX_GROUPS = 100


def policy_of(snapshot: Snapshot, number: int) -> CampaignPolicy | None:
    """Return a campaign's policy, or None if it is unavailable or invalid."""
    terms = opening(snapshot.history, number).terms
    document = snapshot.document(terms.spec_cid)
    if not isinstance(document, bytes):
        return None
    try:
        return CampaignPolicy.from_bytes(document, digest=terms.spec_hash)
    except InvalidPolicyError:
        return None


def row(snapshot: Snapshot, number: int) -> dict[str, Any]:
    """Return a campaign's title, status and terms."""
    job, campaign = snapshot.projection.jobs[number], snapshot.projection.campaigns[number]
    policy = policy_of(snapshot, number)
    return {
        "number": number,
        **phase_of(snapshot, number),
        "reward_wei": str(job.reward),
        "bond_wei": str(campaign.terms.bond),
        "title": policy.title if policy else None,
        "licences": list(policy.licences) if policy else [],
        "max_items": policy.max_items if policy else None,
        "shape": _shape(policy.item_schema) if policy else None,
        "classes": policy.item_schema.classes if policy else None,
        "sealed": policy is not None and policy.sealed,
        "count": sum(each.job_id == number for each in snapshot.projection.submissions.values()),
    }


def _shape(schema: ItemSchema) -> list[int]:
    """Return the shape of an item as people count it: a table row has columns, not bytes."""
    columns = schema.typed_columns()
    return [len(with_role(columns, "input"))] if is_table(columns) else list(schema.shape)


def details(snapshot: Snapshot, number: int) -> dict[str, Any]:
    """Return the sections of a campaign's page."""
    scores = scores_of(snapshot, number)
    submissions = [(key, each) for key, each in snapshot.projection.submissions.items() if each.job_id == number]
    rows = [_submission(snapshot, key, each, scores) for key, each in submissions[:MAX_SUBMISSIONS]]
    policy = policy_of(snapshot, number)
    scored = scores.groups if scores else ()
    groups = campaign_coverage(policy, scored)[:MAX_GROUPS] if policy else []
    return row(snapshot, number) | {"submissions": rows, "groups": [each._asdict() for each in groups]}


def scores_of(snapshot: Snapshot, number: int) -> Scores | None:
    """Return a campaign's scores, or None if they are unpublished, unavailable or invalid."""
    result = snapshot.projection.rewards.get(number)
    document = snapshot.document(result.evidence_cid) if result else None
    if document is None:
        return None
    try:
        return read_scores(document)
    except InvalidScoresError:
        return None


def _submission(snapshot: Snapshot, key: int, submission: Submission, scores: Scores | None) -> dict[str, Any]:
    fields = {
        "number": key,
        "contributor": snapshot.name(submission.contributor),
        "account": submission.contributor,
        "mine": snapshot.is_mine(submission.contributor),
        "state": submission.state.name.lower(),
        "items": submission.item_count,
    }
    if scores is not None:
        for entry in scores.submissions:
            if entry.id == key:
                fields |= {
                    "accepted": len(entry.accepted),
                    "reward_wei": str(entry.amount),
                    "why": scores.explain(entry),
                }
    return fields
