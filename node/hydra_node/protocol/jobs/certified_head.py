"""A job's head: how far its committee has certified the training, and which launch continues from there.

The committee moves the head in two ways, by certifying steps and by restarting (see docs/explanation/audit.md). This
module reads those moves from the chain's events. The third move, a seating, changes neither step nor launch.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import Certified, Restarted, Seated
from hydra_node.chain.bindings.structs import Certificate, Launch
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore

LEAD_SEGMENTS = 2
"""How many segments trainers work ahead of the head. It bounds what a restart costs them."""


class Restart(NamedTuple):
    """The beginning of a launch, with the number of steps that were certified before it."""

    step: int
    launch: Launch


class Certification(NamedTuple):
    """The steps from `first_step` up to `certificate.step`, which `signers` members certified in launch `launch`."""

    launch: int
    first_step: int
    certificate: Certificate
    signers: int


@dataclass(frozen=True, slots=True)
class CertifiedHead:
    """All moves of a job's committee so far. Trainers are named by their wallets.

    Attributes:
        restarts: The restart that began each launch, in order.
        certifications: The certification of each segment, in order.
        link: The digest of the latest move, which the next one must name.
        seatings: The number of seatings.
    """

    restarts: tuple[Restart, ...] = ()
    certifications: tuple[Certification, ...] = ()
    link: bytes = bytes(32)
    seatings: int = 0

    @property
    def step(self) -> int:
        """The number of certified steps."""
        return self.certifications[-1].certificate.step if self.certifications else 0

    @property
    def record(self) -> bytes:
        """The digest of the last certified record; empty at step 0."""
        return self.certifications[-1].certificate.record if self.certifications else b""

    @property
    def state(self) -> bytes:
        """The digest of the state after the certified steps; empty at step 0, where the program defines it."""
        return self.certifications[-1].certificate.state if self.certifications else b""

    @property
    def launch(self) -> int:
        """The number of the current launch; 0 before the first."""
        return len(self.restarts)

    @property
    def first_step(self) -> int:
        """The step at which the current launch began."""
        return self.restarts[-1].step if self.restarts else 0

    @property
    def roster(self) -> tuple[str, ...]:
        """The first members of the current launch."""
        return tuple(self.restarts[-1].launch.roster) if self.restarts else ()

    @property
    def expelled(self) -> frozenset[str]:
        """The trainers that the committee has convicted. Only a final round slashes them."""
        return frozenset(wallet for restart in self.restarts for wallet in restart.launch.expelled)

    def is_level_with(self, other: "CertifiedHead") -> bool:
        """Return whether another head has the same launches and step, as it does if only seatings lie between them."""
        return self.restarts == other.restarts and self.step == other.step

    def is_open_to(self, wallet: str) -> bool:
        """Return whether the current launch takes a trainer in, or is reserved for another one's turn."""
        if not self.restarts:
            return False
        return wallet in self.roster or self.step >= self.restarts[-1].launch.opens_at

    def is_due(self, step: int, segment_steps: int) -> bool:
        """Return whether a trainer should work on `step`. A swarm that asks for a certified one is a rival branch."""
        return self.step <= step < self.step_limit(segment_steps)

    def step_limit(self, segment_steps: int) -> int:
        """Return the first step that trainers must not begin yet."""
        return self.step + LEAD_SEGMENTS * segment_steps


def certified_head_of(
    history: EventStore, job_id: int, before: ContractEvent | None = None, *, final: bool = False
) -> CertifiedHead:
    """Return a job's head as of the last refresh of `history`, or just `before` one of its events.

    With `final`, only moves count that no reorganization of the chain can take back.
    """
    return history.fold(_HEAD, before=before, final=final, job_id=job_id)


def _advance(head: CertifiedHead, moves: Sequence[Certified | Restarted | Seated]) -> CertifiedHead:
    restarts = list(head.restarts)
    certifications = list(head.certifications)
    step = head.step
    for move in moves:
        if isinstance(move, Restarted):
            restarts.append(Restart(move.step, move.launch))
        elif isinstance(move, Certified):
            certifications.append(Certification(move.launch, step, move.certificate, move.signers))
            step = move.certificate.step
    seatings = head.seatings + sum(isinstance(move, Seated) for move in moves)
    return CertifiedHead(tuple(restarts), tuple(certifications), moves[-1].link, seatings)


_HEAD = Fold((Certified, Restarted, Seated), CertifiedHead(), _advance)
