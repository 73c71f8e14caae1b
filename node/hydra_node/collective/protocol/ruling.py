"""On-chain arbitration of takeovers after a permanent loss of quorum."""

import math
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Ruling:
    """Takeover history and lease. Each takeover starts an epoch; `founders[i]` is the first member of epoch i + 1.

    The lease expires at `until` on the local clock. The member then pauses until it reads a newer ruling, since it may
    have missed a takeover. Without a chain (`has_chain`) there are no founders and the lease never expires.

    The log begins at `first_step` with a view of exactly the peers in `anchor`, or of any peers if that is None.

    Members without a chain may be `trusted`: a takeover then needs no signatures as proof, and an operator can declare
    that the members that are absent are `gone` for good.
    """

    founders: tuple[str, ...] = ()
    until: float = math.inf
    has_chain: bool = True
    anchor: frozenset[str] | None = None
    first_step: int = 0
    trusted: bool = False
    gone: bool = False

    @property
    def epoch(self) -> int:
        """The current epoch."""
        return len(self.founders)

    def founder(self, epoch: int) -> str | None:
        """Return the founder of `epoch`, or None if the chain has no such takeover."""
        return self.founders[epoch - 1] if 0 < epoch <= len(self.founders) else None


RulingProvider = Callable[[], Ruling]
"""Called frequently, so it must not block."""


_NO_CHAIN = Ruling(has_chain=False)


def no_chain() -> Ruling:
    """Return the ruling for a swarm without a chain."""
    return _NO_CHAIN
