"""Read from the chain's events how many steps of a training job are certified, and who continues from there.

A job's *certified head* is its last certified step, with the digests of that step and of the model after it. The job's
committee of validators makes three kinds of *move* on chain (see docs/explanation/audit.md):

- It certifies further steps.
- It restarts the trainers from the certified head, which drops the uncertified steps. The run of the trainers between
  two restarts is a *launch*.
- It changes which trainers have a seat, that is, a place in the job. Such a *seating* changes neither the step nor the
  launch.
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
"""How many segments (runs of steps that validators certify at once) trainers may work ahead of certification.

A restart of the training discards all uncertified steps, so this number bounds the work that trainers can lose unpaid.
"""


class Restart(NamedTuple):
    """An order of a job's validators that the trainers start again from the last certified step.

    Attributes:
        step: The number of steps that were certified before the restart.
        launch: The trainers with which the new run begins, and those that are expelled.
    """

    step: int
    launch: Launch


class Certification(NamedTuple):
    """One run of consecutive training steps that a job's validators have certified on chain.

    Attributes:
        launch: The number of the launch (the run of trainers between two restarts) that computed the steps.
        first_step: The first certified step. The steps end before `certificate.step`.
        certificate: The digests of the last step and of the state after it, and the CID of the steps' file.
        signers: The number of validators that signed.
    """

    launch: int
    first_step: int
    certificate: Certificate
    signers: int


@dataclass(frozen=True, slots=True)
class CertifiedHead:
    """The progress of a training job as its validators have recorded it on chain: certified steps and restarts.

    Each restart begins a *launch*, which is one run of the job's trainers. Trainers are named by their wallets.

    Attributes:
        restarts: The restart that began each launch, in order.
        certifications: Each certified run of steps, in order.
        link: The digest of the validators' latest certification, restart or seating. The next one must name it.
        seatings: How often the validators have changed which trainers have a place in the job.
    """

    restarts: tuple[Restart, ...] = ()
    certifications: tuple[Certification, ...] = ()
    link: bytes = bytes(32)
    seatings: int = 0

    @property
    def step(self) -> int:
        """The number of training steps that validators have certified so far."""
        return self.certifications[-1].certificate.step if self.certifications else 0

    @property
    def record(self) -> bytes:
        """The digest of the record of the last certified training step, or empty bytes if no step is certified."""
        return self.certifications[-1].certificate.record if self.certifications else b""

    @property
    def state(self) -> bytes:
        """The digest of the model and optimizer after the last certified step, or empty bytes if there is none."""
        return self.certifications[-1].certificate.state if self.certifications else b""

    @property
    def launch(self) -> int:
        """The number of the current launch, that is, how often validators have started the trainers. 0 at first."""
        return len(self.restarts)

    @property
    def first_step(self) -> int:
        """The step from which the trainers began after the latest restart, or 0 if there was none."""
        return self.restarts[-1].step if self.restarts else 0

    @property
    def roster(self) -> tuple[str, ...]:
        """The wallets of the trainers that validators named to begin training after the latest restart."""
        return tuple(self.restarts[-1].launch.roster) if self.restarts else ()

    @property
    def expelled(self) -> frozenset[str]:
        """The wallets of the trainers that validators have expelled for cheating. A later vote slashes them."""
        return frozenset(wallet for restart in self.restarts for wallet in restart.launch.expelled)

    def is_level_with(self, other: CertifiedHead) -> bool:
        """Return whether `other` records the same progress: the same restarts and the same number of certified steps.

        The two may still differ in which trainers have a place in the job.
        """
        return self.restarts == other.restarts and self.step == other.step

    def is_open_to(self, wallet: str) -> bool:
        """Return whether the trainer with this `wallet` may take part in the current run of the job's training.

        Validators start each run with a restart that names its first trainers. Any other trainer may take part only
        once the number of certified steps has reached the restart's `opens_at`. Before the first run, the result is
        False.
        """
        if not self.restarts:
            return False
        return wallet in self.roster or self.step >= self.restarts[-1].launch.opens_at

    def is_due(self, step: int, segment_steps: int) -> bool:
        """Return whether a trainer should work on `step`: it is uncertified, but not too far ahead of certification.

        `segment_steps` is the number of steps that validators certify at once. If the other trainers ask for a step
        that is already certified, they have diverged from the certified steps, and that work would not be paid.
        """
        return self.step <= step < self.step_limit(segment_steps)

    def step_limit(self, segment_steps: int) -> int:
        """Return the first step that trainers must not begin until more are certified, `segment_steps` at a time."""
        return self.step + LEAD_SEGMENTS * segment_steps


def certified_head_of(
    history: EventStore, job_id: int, before: ContractEvent | None = None, *, final: bool = False
) -> CertifiedHead:
    """Return a training job's certified steps and restarts, as of the last refresh of `history`.

    Args:
        history: The chain's events.
        job_id: The training job.
        before: An event at which to stop, in order to get the state just before it.
        final: Whether to count only events that no reorganization of the chain can take back.
    """
    return history.fold(_HEAD, before=before, final=final, job_id=job_id)


def _advance(head: CertifiedHead, moves: Sequence[Certified | Restarted | Seated]) -> CertifiedHead:
    """Return the certified head after further certifications, restarts and seatings."""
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
