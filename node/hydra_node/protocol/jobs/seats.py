"""Read from the chain's events who has a seat in a training job, and who waits for one.

A *seat* is one of a job's limited places for trainers. Validators give seats by lot; see docs/explanation/audit.md.
"""

from collections.abc import Sequence
from typing import NamedTuple

from hydra_node.chain.bindings.events import Allocated, Released, Staked, TrainingOpened, WithdrawRequested
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore
from hydra_node.protocol.jobs.registration import JoinedTrainers, enrollment_of
from hydra_node.system.terminal import pluralize


class Occupancy(NamedTuple):
    """How many of a training job's places (seats) for trainers are taken, and who waits for one.

    Attributes:
        seats: The maximum number of trainers.
        min_trainers: The number of trainers that the job needs in order to begin.
        seated: The wallets that have a seat. Validators free the seat of a trainer that is absent.
        waiting: The wallets that wait for a seat. They may have been offline for any length of time.
    """

    seats: int
    min_trainers: int
    seated: Sequence[str]
    waiting: Sequence[str]

    @property
    def is_full(self) -> bool:
        """Whether all of the job's places for trainers are taken."""
        return len(self.seated) >= self.seats

    def __str__(self) -> str:
        return f"{len(self.seated)} of {pluralize(self.seats, 'place')} taken, {len(self.waiting)} waiting"


def occupancy_of(client: ChainClient, job_id: int) -> Occupancy:
    """Return who has a place in a training job and who waits for one, from the local events. No request is sent."""
    (opened,) = client.history.find(TrainingOpened, job_id=job_id)
    terms = opened.terms
    enrollment = enrollment_of(client, job_id)
    waiting = candidates(client.history, enrollment, terms.stake)
    return Occupancy(terms.seats, terms.min_trainers, list(enrollment.active().values()), list(waiting.values()))


def candidates(history: EventStore, enrollment: JoinedTrainers, stake: int) -> dict[str, str]:
    """Return the trainers that wait for a place in a job and can back it with `stake` wei, as wallets by peer ID.

    A trainer that has had a place before always qualifies, because its stake is still locked in the job.
    """
    return {
        peer: wallet
        for peer, wallet in enrollment.waiting().items()
        if wallet in enrollment.seated_in or free_stake(history, wallet) >= stake
    }


def free_stake(history: EventStore, wallet: str) -> int:
    """Return the wei of a wallet's trainer stake that is neither locked by a job nor being withdrawn, from events."""
    return history.fold(_FREE_STAKE, role=Role.TRAINER, operator=wallet)


def _add_changes(free: int, changes: Sequence[Staked | Released | Allocated | WithdrawRequested]) -> int:
    return free + sum(each.amount if isinstance(each, Staked | Released) else -each.amount for each in changes)


_FREE_STAKE = Fold((Staked, Released, Allocated, WithdrawRequested), 0, _add_changes)
