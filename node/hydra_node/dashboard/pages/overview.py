"""The first page: how things stand, and what happened last."""

from __future__ import annotations

from typing import Any

from hydra_node.chain.enums import Kind, Role, State
from hydra_node.dashboard.pages.activity import story
from hydra_node.dashboard.pages.phases import phase_of
from hydra_node.dashboard.snapshot import Snapshot

HAPPENINGS = 15
_OVER = {State.SETTLED, State.REFUNDED}


def page(seen: Snapshot) -> dict[str, Any]:
    """The numbers, what goes on, the newest happenings."""
    held = seen.books
    going_on = {number: job for number, job in held.jobs.items() if job.state not in _OVER}
    return {
        "numbers": {
            "campaigns": sum(job.kind == Kind.CAMPAIGN for job in held.jobs.values()),
            "jobs": sum(job.kind == Kind.TRAINING for job in held.jobs.values()),
            "items": sum(each.item_count for each in held.submissions.values()),
            "validators": _with_stake(seen, Role.VALIDATOR),
            "trainers": _with_stake(seen, Role.TRAINER),
            "paid_wei": str(sum(held.claimed.values())),
        },
        "going_on": [
            {
                "number": number,
                "kind": job.kind.name.lower(),
                "reward_wei": str(job.deposited),
                **phase_of(seen, number),
            }
            for number, job in sorted(going_on.items(), reverse=True)
        ],
        "happened": story(seen, HAPPENINGS),
    }


def _with_stake(seen: Snapshot, wanted: Role) -> int:
    return sum(role == wanted and stake.active > 0 for (role, _), stake in seen.books.stakes.items())
