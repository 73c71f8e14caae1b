"""Who goes on when a majority of the view is gone for good."""

from collections.abc import Mapping

import msgspec

from hydra_node.collective.protocol.events import Role


class Standing(msgspec.Struct, frozen=True):
    """Where a member stands, as it tells those who think of taking over."""

    epoch: int
    height: int
    role: Role


STRANDED = frozenset({Role.WAITING, Role.BACK})
"""Those who can only go on through the chain."""
ABSENT_WINDOWS = 20
"""For how many times the wait of a takeover those who came back wait for a majority of all to be back."""


def enough_back(members: int, absent: int, waited: float, window: float) -> int:
    """How many of so many members must have come back with a state, after so many seconds, to go on from it.

    One, if nobody is `absent` who may have kept a newer one: the others' disks are damaged.
    """
    return 1 if not absent or waited >= ABSENT_WINDOWS * window else members // 2 + 1


def takers(standings: Mapping[str, Standing], enough: int = 1) -> tuple[str, ...]:
    """Those of the newest epoch that wait, who has come furthest first: it goes on alone until the others join it.

    Nobody, while one of them has its majority. Where all were gone, those who are back go on from what they kept once
    all who are back are `enough`, also with states of older epochs: somebody of a majority kept the newest state.
    """
    epoch = max((standing.epoch for standing in standings.values()), default=0)
    present = {peer: standing for peer, standing in standings.items() if standing.epoch == epoch}
    if any(standing.role in {Role.MEMBER, Role.BLIND} for standing in present.values()):
        return ()
    waiting = [peer for peer, standing in present.items() if standing.role is Role.WAITING]
    back = [peer for peer, standing in standings.items() if standing.role is Role.BACK]
    if not waiting and len(back) >= enough:
        waiting = [peer for peer in back if peer in present]
    return tuple(sorted(waiting, key=lambda peer: (-present[peer].height, peer)))
