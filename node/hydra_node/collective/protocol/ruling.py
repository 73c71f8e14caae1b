"""What a chain says about who goes on with a swarm that has lost its majority for good."""

import math
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Ruling:
    """Each takeover begins an epoch. `founders` are those who went on alone at first, of epoch 1, 2 and so on.

    A member takes part until `until`, by its own clock, and then waits for a newer ruling: somebody may have taken over
    without its knowledge. A swarm without a chain (`by_chain`) has neither takeovers nor an end.
    """

    founders: tuple[str, ...] = ()
    until: float = math.inf
    by_chain: bool = True

    @property
    def epoch(self) -> int:
        """The newest one."""
        return len(self.founders)

    def founder(self, epoch: int) -> str | None:
        """Who began `epoch`; None if the chain knows of no such takeover."""
        return self.founders[epoch - 1] if 0 < epoch <= len(self.founders) else None


Rule = Callable[[], Ruling]
"""Asked often, so it answers from memory."""


_NOTHING = Ruling(by_chain=False)


def no_chain() -> Ruling:
    """Nobody takes over."""
    return _NOTHING
