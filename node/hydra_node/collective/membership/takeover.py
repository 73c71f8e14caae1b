"""Selection of the peers that take over after a permanent loss of quorum."""

from collections.abc import Mapping

import msgspec

from hydra_node.collective.protocol.events import Role


class MemberProgress(msgspec.Struct, frozen=True):
    """A member's log position and role, as reported to peers considering a takeover."""

    epoch: int
    height: int
    role: Role


STRANDED = frozenset({Role.WAITING, Role.RESTARTED})
"""Roles that can make progress only through a takeover."""
ABSENT_WINDOWS = 20
"""Number of takeover windows for which restarted peers wait for a majority to restart."""


def restart_quorum(members: int, absent: int, waited: float, window: float) -> int:
    """Return how many members must have restarted with a checkpoint to resume after `waited` seconds.

    One suffices if no member that might hold a newer checkpoint is `absent`: the others have lost theirs.
    """
    return 1 if not absent or waited >= ABSENT_WINDOWS * window else members // 2 + 1


def rank_candidates(peer_progress: Mapping[str, MemberProgress], required: int = 1) -> tuple[str, ...]:
    """Return the stranded peers of the latest epoch, most up to date first. The first founds the next epoch.

    Empty while any peer of that epoch has a quorum. After a total outage, `required` peers must have restarted,
    counting checkpoints of older epochs: a majority includes a peer with the latest checkpoint.
    """
    epoch = max((progress.epoch for progress in peer_progress.values()), default=0)
    present = {peer: progress for peer, progress in peer_progress.items() if progress.epoch == epoch}
    if any(progress.role in {Role.MEMBER, Role.LEASE_EXPIRED} for progress in present.values()):
        return ()
    waiting = [peer for peer, progress in present.items() if progress.role is Role.WAITING]
    restarted = [peer for peer, progress in peer_progress.items() if progress.role is Role.RESTARTED]
    if not waiting and len(restarted) >= required:
        waiting = [peer for peer in restarted if peer in present]
    return tuple(sorted(waiting, key=lambda peer: (-present[peer].height, peer)))
