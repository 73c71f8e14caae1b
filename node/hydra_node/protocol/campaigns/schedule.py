"""Estimate when a campaign pays its contributors, if its validators are online and nobody appeals.

Times are in seconds on the chain's clock.
"""

import math

from hydra_node.chain.bindings.events import ResultProposed
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.clock import chain_time

_WINDOW_DIVISOR = 10  # a window allows for twice the work, of which four fifths are done when submissions arrive
_FINALITY_WAITS = 3  # before ballots are committed, before they are revealed, and for the pay itself
_MINUTE, _HOUR, _DAY = 60, 3600, 86_400


def settling_seconds(window: int, appeal_seconds: int, finality_seconds: int) -> int:
    """Estimate the seconds from the close of a full campaign until its contributors can claim their pay.

    A phase of the vote ends as soon as every validator has acted, so the vote takes little more than the final scoring.

    Args:
        window: The campaign's voting window, which is the most time allowed for each phase of the vote.
        appeal_seconds: How long the result can be appealed.
        finality_seconds: How long a block takes to become final.
    """
    scoring = max(0, window - finality_seconds) // _WINDOW_DIVISOR
    return scoring + appeal_seconds + _FINALITY_WAITS * finality_seconds


def expected_pay_at(history: EventStore, campaign: int, now: int, finality_seconds: int) -> int | None:
    """Estimate the chain time at which a campaign will pay its contributors, given the current chain time `now`.

    Returns:
        The time, or None if the campaign has ended, or an appeal has already delayed it beyond the estimate.
    """
    job = job_state(history, campaign)
    if job.ended_at:
        return None
    proposed = history.find(ResultProposed, job_id=campaign)
    if proposed:
        final_at = proposed[-1].appeal_end + finality_seconds
        return final_at if now <= final_at else None
    work_end = job.work_end if job.started_at else now + job.duration
    planned = work_end + settling_seconds(job.window, job.appeal_seconds, finality_seconds)
    return max(planned, now + job.appeal_seconds + finality_seconds)


def format_wait(seconds: int) -> str:
    """Format a waiting time for people, rounded up, such as "40 min", "13 h" or "7 days"."""
    if seconds > 3 * _DAY:
        return f"{math.ceil(seconds / _DAY)} days"
    if seconds > 3 * _HOUR:
        return f"{math.ceil(seconds / _HOUR)} h"
    return f"{max(1, math.ceil(seconds / _MINUTE))} min"


def has_closed(client: ChainClient, campaign: int) -> bool:
    """Return whether it is too late to submit to a campaign, or to invite to it. Blocking."""
    job = client.escrow.job(campaign)
    return bool(job.ended_at) or chain_time(client.rpc) >= job.work_end
