"""Who has a job's seats and who waits for one, as the chain's events say. See docs/explanation/audit.md."""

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
    """A job's number of `seats`, the `min_trainers` that it needs to begin, and who is `seated` or `waiting`.

    The committee frees the seat of an absent trainer, whereas a waiting one may have been offline for any time.
    """

    seats: int
    min_trainers: int
    seated: Sequence[str]
    waiting: Sequence[str]

    @property
    def is_full(self) -> bool:
        return len(self.seated) >= self.seats

    def __str__(self) -> str:
        return f"{len(self.seated)} of {pluralize(self.seats, 'place')} taken, {len(self.waiting)} waiting"


def occupancy_of(client: ChainClient, job_id: int) -> Occupancy:
    """Return a training job's occupancy as of the last refresh of the client's history. It sends no request."""
    (opened,) = client.history.find(TrainingOpened, job_id=job_id)
    terms = opened.terms
    enrollment = enrollment_of(client, job_id)
    waiting = candidates(client.history, enrollment, terms.stake)
    return Occupancy(terms.seats, terms.min_trainers, list(enrollment.active().values()), list(waiting.values()))


def candidates(history: EventStore, enrollment: JoinedTrainers, stake: int) -> dict[str, str]:
    """Return the waiting trainers' wallets by peer, except for those that no longer have the job's `stake`, in wei."""
    return {
        peer: wallet
        for peer, wallet in enrollment.waiting().items()
        if wallet in enrollment.seated_in or free_stake(history, wallet) >= stake
    }


def free_stake(history: EventStore, wallet: str) -> int:
    """Return a wallet's trainer stake that is neither allocated nor unbonding, in wei."""
    return history.fold(_FREE_STAKE, role=Role.TRAINER, operator=wallet)


def _add_changes(free: int, changes: Sequence[Staked | Released | Allocated | WithdrawRequested]) -> int:
    return free + sum(each.amount if isinstance(each, Staked | Released) else -each.amount for each in changes)


_FREE_STAKE = Fold((Staked, Released, Allocated, WithdrawRequested), 0, _add_changes)
