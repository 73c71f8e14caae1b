"""What the trainers of a machine have earned."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from hydra_node.chain.bindings.events import Claimed, JobEnded, TrainerBanned, TrainerJoined
from hydra_node.chain.events.store import EventStore
from hydra_node.daemon.activity import Activity


@dataclass(frozen=True)
class Earning:
    """The pay of one wallet for training in one job.

    Attributes:
        job: The job's number.
        wallet: The wallet's name.
        paid_wei: What has reached the wallet, according to the chain.
        pending_wei: The trainer's own count of what it is still owed, if validators confirm its work.
    """

    job: int
    wallet: str
    paid_wei: int
    pending_wei: int


def earnings_of(history: EventStore, wallets: Mapping[str, str], trainers: Iterable[Activity]) -> list[Earning]:
    """Return the paid and the pending pay in each training job that the wallets have joined, newest job first.

    Args:
        history: The chain's events.
        wallets: The names of the wallets, by address.
        trainers: The status reports of their trainers, which count the samples that are not paid yet.
    """
    worked = {
        (each.wallet, number): job.samples * job.rate_wei for each in trainers for number, job in each.jobs.items()
    }
    found = []
    for address, wallet in wallets.items():
        for job in {event.job_id for event in history.find(TrainerJoined, trainer=address)}:
            paid = sum(event.amount for event in history.find(Claimed, job_id=job, account=address))
            has_ended = bool(history.find(JobEnded, job_id=job))
            is_banned = bool(history.find(TrainerBanned, job_id=job, trainer=address))
            pending = 0 if has_ended or is_banned else max(0, worked.get((wallet, job), 0) - paid)
            found.append(Earning(job, wallet, paid, pending))
    return sorted(found, key=lambda each: each.job, reverse=True)
