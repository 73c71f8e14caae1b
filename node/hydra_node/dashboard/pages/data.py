"""Data campaigns: what they ask for, what was submitted, what the validators made of it."""

from __future__ import annotations

from typing import Any

from hydra_node.campaigns.claims import evidence_of
from hydra_node.campaigns.policy import CampaignPolicy, InvalidPolicyError
from hydra_node.campaigns.scores import InvalidScoresError, Scores, read_scores
from hydra_node.chain.bindings.structs import Submission
from hydra_node.chain.enums import Kind
from hydra_node.dashboard.pages.phases import phase_of
from hydra_node.dashboard.snapshot import Snapshot

SHOWN = 20
MAX_SUBMISSIONS = 200


def page(seen: Snapshot) -> dict[str, Any]:
    """The newest campaigns first."""
    numbers = sorted((number for number, job in seen.books.jobs.items() if job.kind == Kind.CAMPAIGN), reverse=True)
    return {"campaigns": [_campaign(seen, number) for number in numbers[:SHOWN]]}


def policy_of(seen: Snapshot, number: int) -> CampaignPolicy | None:
    """The campaign's terms for people; None while nobody serves them."""
    opened = seen.history.find("JobOpened", jobId=number)[0]
    document = seen.document(str(opened.args["specCid"]))
    if not isinstance(document, bytes):
        return None
    try:
        return CampaignPolicy.from_bytes(document, digest=bytes(opened.args["specHash"]))
    except InvalidPolicyError:
        return None


def _campaign(seen: Snapshot, number: int) -> dict[str, Any]:
    job, campaign = seen.books.jobs[number], seen.books.campaigns.get(number)
    policy, scores = policy_of(seen, number), scores_of(seen, number)
    submissions = [(key, each) for key, each in seen.books.submissions.items() if each.job_id == number]
    return {
        "number": number,
        **phase_of(seen, number),
        "reward_wei": str(job.deposited),
        "bond_wei": str(campaign.terms.bond) if campaign else "0",
        "takes_data": campaign is not None and seen.now < campaign.commit_end,
        "title": policy.title if policy else None,
        "consent": policy.consent if policy else None,
        "licences": list(policy.licences) if policy else [],
        "max_items": policy.max_items if policy else None,
        "shape": list(policy.item_schema.shape) if policy else None,
        "classes": policy.item_schema.classes if policy else None,
        "sealed": policy is not None and policy.sealed,
        "count": len(submissions),
        "submissions": [_submission(seen, key, each, scores) for key, each in submissions[:MAX_SUBMISSIONS]],
    }


def scores_of(seen: Snapshot, number: int) -> Scores | None:
    """What the validators published of a campaign; None while it is not there, or not here."""
    tallied = seen.history.find("Tallied", jobId=number)
    document = seen.document(evidence_of(seen.history, tallied[-1])) if tallied else None
    if document is None:
        return None
    try:
        return read_scores(document)
    except InvalidScoresError:
        return None


def _submission(seen: Snapshot, key: int, submission: Submission, scores: Scores | None) -> dict[str, Any]:
    row = {
        "number": key,
        "contributor": seen.name(submission.contributor),
        "account": submission.contributor,
        "mine": seen.is_mine(submission.contributor),
        "state": submission.state.name.lower(),
        "items": submission.item_count,
    }
    if scores is not None:
        for entry in scores.submissions:
            if entry.id == key:
                row |= {"accepted": len(entry.accepted), "reward_wei": str(entry.amount), "why": scores.why(entry)}
    return row
