"""A virtual-time model of the takeover logic of the ViewArbiter contract."""

from dataclasses import dataclass, field

from hydra_node.collective.protocol.ruling import Ruling

WINDOW = 8.0
"""Seconds from a takeover's proposal until it takes effect."""


@dataclass(slots=True)
class SimulatedChain:
    """Takeover state; `pending` is (proposer, members, effective time)."""

    founders: list[str] = field(default_factory=list)
    pending: tuple[str, frozenset[str], float] | None = None
    objections: int = 0

    def read(self, now: float, known: Ruling) -> Ruling:
        """Return the current ruling. Leases are not renewed while a takeover is pending."""
        if self.pending is not None and now >= self.pending[2]:
            self.founders.append(self.pending[0])
            self.pending = None
        return Ruling(tuple(self.founders), known.until if self.pending is not None else now + WINDOW / 2)

    def propose(self, now: float, candidates: tuple[str, ...]) -> None:
        """Propose a takeover led by the first candidate. Only a larger set replaces a pending proposal."""
        if self.pending is None or len(candidates) > len(self.pending[1]):
            self.pending = (candidates[0], frozenset(candidates), now + WINDOW)

    def object(self) -> None:
        """Cancel the pending takeover because a quorum is alive."""
        self.pending = None
        self.objections += 1
