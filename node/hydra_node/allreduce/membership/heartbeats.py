"""Whom a member exchanges heartbeats with.

A small view is a full mesh. In a larger one the followers watch only the leader, so that their traffic does not grow
with the view. They return to the full mesh whenever they may have to act without the leader.
"""

from collections.abc import Collection

from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log

MAX_MESH = 8


def watched_peers(context: Context, log: Log, doubted: Collection[str]) -> tuple[str, ...]:
    """Return the members that this one pings and times out.

    Args:
        doubted: Members that the leader reports down, or that accused it. Such reports are checked, not believed.
    """
    view, leader = log.view, log.view.members[0]
    everyone = (
        len(view.members) <= MAX_MESH
        or leader == context.me
        or context.should_remove(leader)
        or bool(context.suspects)
        or len(view.members) - len(context.down) < view.majority
        or context.finished(log)  # each member waits until the others have the last step
    )
    others = (peer for peer in view.members if peer != context.me)
    return tuple(peer for peer in others if everyone or peer == leader or peer in context.down or peer in doubted)
