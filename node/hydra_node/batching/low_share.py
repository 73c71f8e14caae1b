"""Tells a trainer when it keeps getting few samples, and why."""

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum

import numpy as np

STEPS = 10
_LOW = 0.5  # of an equal share
_RECOVERED = 0.8


class Reason(StrEnum):
    """Why a trainer's share is low."""

    SLOW = "slow"
    LATE = "late"


_EXPLANATIONS = {
    Reason.SLOW: "It takes longer than the others to compute and send its samples, and gets more once it is faster",
    Reason.LATE: "Its results arrived too late or were rejected, so the steps went ahead without them",
}


@dataclass(frozen=True, slots=True)
class ShareShortfall:
    """The mean `samples` per step that a trainer has recently contributed, and the mean `equal_share`."""

    samples: float
    equal_share: float
    reason: Reason

    def __str__(self) -> str:
        return (
            f"this trainer contributed {self.samples:.1f} samples per step in the last {STEPS} steps, where an equal "
            f"share is {self.equal_share:.1f}. {_EXPLANATIONS[self.reason]}. "
            "Check its CPU limit, other programs on this machine, and its upload speed"
        )


class LowShareMonitor:
    """Watches the committed steps of the member `me`. It gives notice once, and again only after a recovery."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._steps: deque[tuple[int, int, float]] = deque(maxlen=STEPS)
        self._told = False

    def observe(self, shares: Mapping[str, int], contributors: Collection[str]) -> ShareShortfall | None:
        """Record a step's local batch sizes and who delivered them; return a notice if one is due."""
        if self._me not in shares:
            return None
        own = shares[self._me]
        self._steps.append((own, own if self._me in contributors else 0, sum(shares.values()) / len(shares)))
        assigned, delivered, equal_share = np.mean(self._steps, axis=0).tolist()
        if delivered >= _RECOVERED * equal_share:
            self._told = False
        if self._told or len(self._steps) < STEPS or delivered >= _LOW * equal_share:
            return None
        self._told = True
        return ShareShortfall(delivered, equal_share, Reason.SLOW if assigned < _LOW * equal_share else Reason.LATE)
