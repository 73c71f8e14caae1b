"""The page of one campaign or training job."""

from __future__ import annotations

from typing import Any

from hydra_node.chain.contracts.lifecycle import end_reason
from hydra_node.errors import printable
from hydra_node.web.dashboard.pages import activity, data, money, training
from hydra_node.web.dashboard.pages.phases import phase_of
from hydra_node.web.dashboard.snapshot import Snapshot


def page(snapshot: Snapshot, number: int) -> dict[str, Any] | None:
    """Return a job's page, or None if it does not exist."""
    projection = snapshot.projection
    if number not in projection.trainings and number not in projection.campaigns:
        return None
    job, details = projection.jobs[number], training.details if number in projection.trainings else data.details
    return {
        **details(snapshot, number),
        "number": number,
        "kind": job.kind.name.lower(),
        **phase_of(snapshot, number),
        "sponsor": {"name": snapshot.name(job.sponsor), "account": job.sponsor},
        "ended": printable(end_reason(snapshot.history, number)[:300]) if job.ended_at else "",
        "ended_at": job.ended_at,
        "work_end": job.work_end,
        "escrow": money.escrow(snapshot, number),
        "transactions": activity.transactions(snapshot, number),
    }
