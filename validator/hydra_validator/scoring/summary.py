"""The published report of a campaign as a JSON summary."""

from __future__ import annotations

from collections import Counter
from typing import Any

from hydra_validator.scoring.report import Report
from hydra_validator.scoring.rule import BUCKETS

_STEP = 8  # buckets in one bin of the score distribution


def summary(report: Report) -> dict[str, Any]:
    """Reasons, score distribution, and by class: its share of the reference and of the accepted items, and how much
    of what was submitted was accepted. `acceptance_gap` is the widest difference between two classes."""
    reasons = Counter(report.reasons[reason] or "accepted" for entry in report.submissions for reason in entry.reasons)
    buckets = [bucket for entry in report.submissions for bucket in entry.buckets if bucket]
    known, accepted = (sum(getattr(group, name) for group in report.groups) for name in ("reference", "accepted"))
    groups = [
        {
            "class": group.label,
            "reference_share": round(group.reference / max(1, known), 4),
            "accepted_share": round(group.accepted / max(1, accepted), 4),
            "acceptance": round(group.accepted / group.submitted, 4) if group.submitted else None,
        }
        for group in report.groups
    ]
    rates = [group["acceptance"] for group in groups if group["acceptance"] is not None]
    return {
        "campaign": report.job,
        "rule": report.rule,
        "items": dict(reasons.most_common()),
        "scores": {
            f"{low}-{low + _STEP - 1}": sum(low <= bucket < low + _STEP for bucket in buckets)
            for low in range(1, BUCKETS + 1, _STEP)
        },
        "groups": groups,
        "acceptance_gap": round(max(rates) - min(rates), 4) if rates else None,
        "submissions": [
            {
                "submission": entry.id,
                "contributor": entry.contributor,
                "items": len(entry.buckets),
                "accepted": sum(bucket > 0 for bucket in entry.buckets),
                "amount_wei": int(entry.amount),
                "fault": entry.fault,
            }
            for entry in report.submissions
        ],
    }
