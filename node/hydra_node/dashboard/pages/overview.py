"""The Overview page: totals, active jobs and recent activity."""

from __future__ import annotations

from typing import Any

from hydra_node.chain.enums import Kind, Role
from hydra_node.dashboard.pages.activity import recent_activity
from hydra_node.dashboard.pages.phases import phase_of
from hydra_node.dashboard.snapshot import Snapshot

MAX_ACTIVITY = 15


def page(snapshot: Snapshot) -> dict[str, Any]:
    projection = snapshot.projection
    active = {number: job for number, job in projection.jobs.items() if not job.ended_at}
    return {
        "numbers": {
            "campaigns": sum(job.kind == Kind.CAMPAIGN for job in projection.jobs.values()),
            "jobs": sum(job.kind == Kind.TRAINING for job in projection.jobs.values()),
            "items": sum(each.item_count for each in projection.submissions.values()),
            "validators": _count_stakers(snapshot, Role.VALIDATOR),
            "trainers": _count_stakers(snapshot, Role.TRAINER),
            "paid_wei": str(sum(projection.claimed.values())),
        },
        "going_on": [
            {
                "number": number,
                "kind": job.kind.name.lower(),
                "reward_wei": str(job.reward),
                **phase_of(snapshot, number),
            }
            for number, job in sorted(active.items(), reverse=True)
        ],
        "happened": recent_activity(snapshot, MAX_ACTIVITY),
    }


def _count_stakers(snapshot: Snapshot, wanted: Role) -> int:
    return sum(role == wanted and stake.active > 0 for (role, _), stake in snapshot.projection.stakes.items())
