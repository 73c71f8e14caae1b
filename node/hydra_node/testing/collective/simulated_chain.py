"""What members of a simulated swarm see of a chain: takeovers as the contract ViewArbiter has them, in virtual time."""

from dataclasses import dataclass, field

from hydra_node.collective.protocol.ruling import Ruling

WINDOW = 8.0
"""Seconds from a takeover's proposal until it is in effect."""


@dataclass(slots=True)
class SimulatedChain:
    """`pending` is the takeover that waits: who proposed it, who goes on, and when it takes effect."""

    founders: list[str] = field(default_factory=list)
    pending: tuple[str, frozenset[str], float] | None = None
    objections: int = 0

    def read(self, now: float, known: Ruling) -> Ruling:
        """What somebody knows who reads the chain now: while a takeover waits, nobody's time is made longer."""
        if self.pending is not None and now >= self.pending[2]:
            self.founders.append(self.pending[0])
            self.pending = None
        return Ruling(tuple(self.founders), known.until if self.pending is not None else now + WINDOW / 2)

    def propose(self, now: float, going: tuple[str, ...]) -> None:
        """The first of `going` proposes that these take over; only more of them displace others."""
        if self.pending is None or len(going) > len(self.pending[1]):
            self.pending = (going[0], frozenset(going), now + WINDOW)

    def object(self) -> None:
        """A majority is alive."""
        self.pending = None
        self.objections += 1
