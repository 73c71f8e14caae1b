"""The Overview page: tables of the training jobs and campaigns, and the network's totals."""

from __future__ import annotations

from typing import Any

from hydra_node.chain.enums import Role
from hydra_node.web.dashboard.pages import data, training
from hydra_node.web.dashboard.snapshot import Snapshot

MAX_JOBS, MAX_CAMPAIGNS = 50, 20


def page(snapshot: Snapshot) -> dict[str, Any]:
    """Return the latest jobs and campaigns, newest first, and also older jobs that local wallets sponsor."""
    projection = snapshot.projection
    jobs = sorted(projection.trainings, reverse=True)
    own = [number for number in jobs[MAX_JOBS:] if snapshot.is_mine(projection.jobs[number].sponsor)]
    campaigns = sorted(projection.campaigns, reverse=True)
    return {
        "jobs": [training.row(snapshot, number) for number in jobs[:MAX_JOBS] + own[:MAX_JOBS]],
        "campaigns": [data.row(snapshot, number) for number in campaigns[:MAX_CAMPAIGNS]],
        "validators": _count_stakers(snapshot, Role.VALIDATOR),
        "trainers": _count_stakers(snapshot, Role.TRAINER),
        "paid_wei": str(sum(projection.claimed.values())),
    }


def _count_stakers(snapshot: Snapshot, wanted: Role) -> int:
    return sum(role == wanted and stake.active > 0 for (role, _), stake in snapshot.projection.stakes.items())
