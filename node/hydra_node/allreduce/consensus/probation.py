"""Admission to a swarm with a roster: peers that have never contributed hold at most half of a view's votes."""

from collections.abc import Sequence

from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log

PROBATION_STEPS = 16
"""Steps without a view change after which a member that has never contributed yields its seat to a waiting peer."""


def next_members(context: Context, log: Log, remaining: Sequence[str], joining: Sequence[str]) -> tuple[str, ...]:
    """Return the next view, given the current members that may stay and the candidates in order of arrival."""
    roster, limit = context.roster, context.options.max_members
    if roster is None:
        return (*remaining, *sorted(joining))[:limit]
    candidates, proven = [*remaining, *joining], {*roster.members, *context.contributors, *remaining[:1]}
    unproven = [peer for peer in candidates if peer not in proven]
    count = len(candidates) - len(unproven)
    seats = max(0, min(count, limit - count))
    if len(unproven) > seats and log.step >= log.lineage[-1].record.step + PROBATION_STEPS:
        del unproven[0]
    return tuple(peer for peer in candidates if peer in proven or peer in unproven[:seats])[:limit]
